//! A permission that names a namespace ends with it, and returns with its restore.

use std::time::Duration;

use ratoon_access::tables::{ENDED_GRANTS, EndedGrants};
use ratoon_core::FEATURES;
use ratoon_model::limits::GRANTS_MAX;
use ratoon_model::proto::v1;
use ratoon_store::State;
use ratoon_testkit::*;

const EVERYONE: &str = "tenant guest token pattern";

fn token() -> BearerToken {
    BearerToken { client: name("pattern"), secret: [1; 20] }
}

fn clone_for(target: &str, guest: &str) -> Command {
    let (source, target) = ("default".into(), target.into());
    let grants = vec![format!("{guest}=write")];
    v1::CreateCloneRequest { source, target, grants, ..Default::default() }.into()
}

/// The clone `shop`, in which `EVERYONE` may write.
pub fn with_shop() -> Replica {
    let mut replica = Replica::with_records();
    replica.create_client("tenant", &["shop=own", "default=read"]);
    replica.create_client("guest", &[]);
    replica.create_client("pattern", &["shop*=own"]);
    let ttl = Duration::from_hours(1);
    replica.run(Command::create_access_token(&token(), ttl, vec!["shop=write".into()])).unwrap();
    replica.run(clone_for("shop", "guest")).unwrap();
    assert_eq!(writers(&replica), EVERYONE);
    replica
}

/// Who may write to `shop`. Also checks that a restart changes nothing.
pub fn writers(replica: &Replica) -> String {
    let register = replica.state.register();
    assert_eq!(State::load(&replica.view(), FEATURES).unwrap().register(), register);
    let may_write = |who: &&str| {
        let client = match *who {
            "token" => register.bearer(&token(), replica.state.time()).map(Into::into),
            client => register.client(&name(client), &[0; 32]),
        };
        client.is_ok_and(|client| client.has(&name("shop"), Permission::Write))
    };
    Vec::from_iter(EVERYONE.split(' ').filter(may_write)).join(" ")
}

/// Returns the index of the drop.
pub fn drop_shop(replica: &mut Replica) -> Index {
    let drop =
        v1::DropNamespaceRequest { name: "shop".into(), recursive: true, ..Default::default() };
    replica.run(drop).unwrap();
    replica.state.applied()
}

fn set_grants(client: &str, grants: &[&str]) -> Command {
    Command::update_client(name(client), None, Some(Grants::parse(grants).unwrap()), None)
}

#[test]
fn only_a_pattern_reaches_the_next_namespace_of_a_name() {
    let ends: [fn(&mut Replica); 4] = [
        |replica| _ = drop_shop(replica),
        |replica| _ = replica.run(Command::purge_namespace(name("shop"))).unwrap(),
        |replica| {
            let tenant = replica.state.register().clients[&name("tenant")].clone();
            replica.run_as(&tenant, Command::drop_collection(collection("shop/c"))).unwrap();
            replica.run_as(&tenant, Command::drop_namespace(name("shop"))).unwrap();
        },
        |replica| {
            replica.run(Command::set_ttl("shop", Duration::from_secs(1))).unwrap();
            replica.run_steps_after(2_000);
        },
    ];
    for end in ends {
        let mut replica = with_shop();
        let request = replica.state.register().bearer(&token(), replica.state.time()).unwrap();
        end(&mut replica);
        replica.run(Command::create_namespace(name("shop"))).unwrap();

        assert_eq!(writers(&replica), "pattern");
        let register = replica.state.register();
        assert_eq!(register.clients[&name("tenant")].grants.to_texts(), ["default=read"]);
        assert_refused(register.confirm(&request, replica.state.time()), Code::Unavailable);
    }
}

#[test]
fn every_kind_of_restore_returns_the_permissions_and_the_next_drop_ends_them() {
    let restores: [fn(Index) -> Command; 4] = [
        |dropped| restore("shop", dropped - 1),
        |_| Command::restore(&name("shop"), Revision::Now, 0),
        |index| v1::RevertRequest { scope: "shop".into(), index, ..Default::default() }.into(),
        |dropped| from_copy(dropped - 1),
    ];
    for restore in restores {
        let mut replica = with_shop();
        replica
            .run(Command::clone_namespace(name("shop"), name("shop-copy"), Revision::Now))
            .unwrap();
        let dropped = drop_shop(&mut replica);
        replica.run(restore(dropped)).unwrap();
        assert_eq!(writers(&replica), EVERYONE);
        assert_eq!(replica.count_in(&[&ENDED_GRANTS]), 0);

        replica.advance_merge(dropped + 1, 10);
        drop_shop(&mut replica);
        assert_eq!(writers(&replica), "pattern");
    }
}

fn from_copy(backup_index: Index) -> Command {
    let (scope, source) = ("shop".into(), "shop-copy".into());
    v1::RestoreRequest { scope, source, backup_index, ..Default::default() }.into()
}

#[test]
fn other_content_under_the_name_gets_no_permissions() {
    let mut replica = with_shop();
    replica
        .run(Command::clone_namespace(name("default"), name("shop-copy"), Revision::Now))
        .unwrap();
    let dropped = drop_shop(&mut replica);

    // An owner cannot claim that its copy is from a backup.
    for (client, backup_index) in [("admin", 0), ("admin", dropped), ("pattern", dropped - 1)] {
        let mut replica = replica.fork();
        let client = replica.state.register().clients[&name(client)].clone();
        replica.run_as(&client, from_copy(backup_index)).unwrap();
        assert_eq!(writers(&replica), "pattern");
    }
}

#[test]
fn each_of_two_namesakes_returns_with_its_own_permissions() {
    let mut replica = with_shop();
    let first = drop_shop(&mut replica);
    replica.run(clone_for("shop", "tenant")).unwrap();
    let second = drop_shop(&mut replica);

    for (dropped, expected) in [(first, EVERYONE), (second, "tenant pattern")] {
        let mut replica = replica.fork();
        replica.run(restore("shop", dropped - 1)).unwrap();
        assert_eq!(writers(&replica), expected);
    }
}

#[test]
fn a_restore_does_not_undo_what_was_changed_since_the_drop() {
    let again = |client| {
        let create = Command::create_client(name(client), [0; 32], Grants::default());
        vec![Command::drop_client(name(client)), create]
    };
    let id = token().id().to_string();
    let revoke = v1::RevokeAccessTokenRequest { client: "pattern".into(), id, session: None };
    let cases = [
        (vec![set_grants("tenant", &["default=read"])], "guest token pattern"),
        (vec![set_grants("tenant", &["shop=read"])], "guest token pattern"),
        (again("tenant"), "guest token pattern"),
        (again("guest"), "tenant token pattern"),
        (vec![set_grants("guest", &["shop=read"])], "tenant token pattern"),
        (vec![set_grants("guest", &["other=read"])], EVERYONE),
        (vec![revoke.into()], "tenant guest pattern"),
        (vec![set_grants("pattern", &[])], "tenant guest"),
    ];
    for (commands, expected) in cases {
        let mut replica = with_shop();
        let dropped = drop_shop(&mut replica);
        for command in &commands {
            replica.run(command.clone()).unwrap();
        }
        replica.run(restore("shop", dropped - 1)).unwrap();
        assert_eq!(writers(&replica), expected, "{commands:?}");
    }
}

#[test]
fn the_clones_of_a_test_suite_displace_only_invitations() {
    let mut replica = with_shop();
    let dropped = drop_shop(&mut replica);
    for _ in 0..2 * GRANTS_MAX {
        replica.run(clone_for("test", "tenant")).unwrap();
        replica.run(Command::purge_namespace(name("test"))).unwrap();
    }
    let EndedGrants(ended) = ENDED_GRANTS.require(&replica.view(), &name("tenant")).unwrap();
    assert_eq!(ended.len(), 1 + GRANTS_MAX);

    replica.run(restore("shop", dropped - 1)).unwrap();
    assert_eq!(writers(&replica), EVERYONE);
}

#[test]
fn a_cluster_of_the_first_level_ends_only_invitations() {
    let mut replica = with_shop();
    replica.state.counters.feature_level = FIRST_LEVEL;
    drop_shop(&mut replica);
    assert_eq!(writers(&replica), "tenant token pattern");
    assert_eq!(replica.count_in(&[&ENDED_GRANTS]), 0);
}
