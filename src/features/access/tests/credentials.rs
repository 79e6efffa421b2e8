//! Keys, access tokens and S3 keys: what a request with each may do, and what revokes it.

use std::sync::Arc;
use std::time::Duration;

use Kind::{Key, S3, Token};
use ratoon_access::s3_keys;
use ratoon_access::tables::INVITATIONS;
use ratoon_core::FEATURES;
use ratoon_model::kv::Family;
use ratoon_model::limits::GRANTS_MAX;
use ratoon_model::proto::internal::v1::S3Key;
use ratoon_model::proto::v1;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::UnixTime;
use ratoon_replica::Live;
use ratoon_store::State;
use ratoon_testkit::*;

const TTL_MS: u64 = 60_000;
const ALL: [Kind; 3] = [Key, Token, S3];

#[derive(Clone, Copy, PartialEq, Debug)]
enum Kind {
    Key,
    Token,
    S3,
}

fn token(number: u8) -> BearerToken {
    BearerToken { client: name("app"), secret: [number; 20] }
}

fn set_s3_key(secret: &str) -> Command {
    let key = S3Key { client: "app".into(), secret: secret.into(), ..S3Key::default() };
    FileCommand::SetS3Key(key).into()
}

fn set_grants(grants: &[&str]) -> Command {
    Command::update_client(name("app"), None, Some(Grants::parse(grants).unwrap()), None)
}

fn set_disabled(disabled: bool) -> Command {
    Command::update_client(name("app"), None, None, Some(disabled))
}

fn clone_for(target: &str, grants: &[&str]) -> Command {
    let grants = grants.iter().map(ToString::to_string).collect();
    v1::CreateCloneRequest {
        source: "default".into(),
        target: target.into(),
        grants,
        ..Default::default()
    }
    .into()
}

/// The client `app` may write to `default/c`, and has a credential of each kind.
fn with_app() -> Replica {
    let mut replica = Replica::new();
    replica.run(Command::create_collection(collection("c"))).unwrap();
    replica.create_client("app", &["default=write"]);
    replica
        .run(Command::create_access_token(&token(0), Duration::from_millis(TTL_MS), Vec::new()))
        .unwrap();
    replica.run(set_s3_key("first")).unwrap();
    replica
}

/// Begins a request. Also checks that a restart changes nothing.
fn authenticate(replica: &Replica, kind: Kind) -> Option<RegisteredClient> {
    let register = replica.state.register();
    assert_eq!(State::load(&replica.view(), FEATURES).unwrap().register(), register);
    match kind {
        Key => register.client(&name("app"), &[0; 32]).ok().map(Arc::unwrap_or_clone),
        Token => register.bearer(&token(0), replica.state.time()).ok(),
        S3 => {
            let (client, secret) =
                s3_keys::s3_client(&replica.view(), register, &name("app")).unwrap()?;
            (secret == "first").then_some(client)
        }
    }
}

fn confirm(replica: &Replica, request: &RegisteredClient) -> Result<(), Code> {
    replica.state.register().confirm(request, replica.state.time()).map_err(|failure| failure.code)
}

#[test]
fn a_revoked_credential_begins_no_request_continues_none_and_commits_none() {
    let revoke = v1::RevokeAccessTokenRequest {
        client: "app".into(),
        id: token(0).id().to_string(),
        session: None,
    };
    let renew = |byte| Command::update_client(name("app"), Some([byte; 32]), None, None);
    let create = Command::create_client(name("app"), [0; 32], Grants::admin());
    let keyring = Replica::new().state.register().keyring.clone();
    let rotate = |grace_ends| Command::rotate_authority(keyring.rotated(grace_ends));
    let cases: [(Vec<Command>, &[Kind]); 9] = [
        (vec![revoke.into()], &[Token]),
        (vec![set_s3_key("second")], &[S3]),
        (vec![rotate(UnixTime::ZERO)], &[S3]),
        (vec![rotate(UnixTime::MAX)], &[]),
        (vec![set_disabled(true)], &ALL),
        (vec![set_disabled(true), set_disabled(false)], &[Token, S3]),
        (vec![renew(1)], &ALL),
        (vec![renew(1), renew(0)], &[Token, S3]),
        (vec![Command::drop_client(name("app")), create], &[Token, S3]),
    ];
    for (commands, revoked) in cases {
        for kind in ALL {
            let mut replica = with_app();
            let request = authenticate(&replica, kind).unwrap();
            for command in &commands {
                replica.run(command.clone()).unwrap();
            }
            let refusals = [
                authenticate(&replica, kind).is_none().then_some(Code::Unauthenticated),
                confirm(&replica, &request).err(),
                replica.run_as(&request, put_to("c", "k", "1")).err().map(|failure| failure.code),
            ];
            let expected = revoked.contains(&kind).then_some(Code::Unauthenticated);
            assert_eq!(refusals, [expected; 3], "{kind:?} after {commands:?}");
        }
    }
}

#[test]
fn a_request_stops_when_its_token_expires() {
    let mut replica = with_app();
    let request = authenticate(&replica, Token).unwrap();
    replica.clock_ms += TTL_MS;
    replica.put("time", "passes");
    assert_eq!(confirm(&replica, &request), Err(Code::Unauthenticated));
}

#[test]
fn a_gained_permission_lifts_a_denial_and_only_a_lost_one_stops_a_request() {
    for kind in ALL {
        for gain in [set_grants(&["d*=own"]), clone_for("pr", &["app=read"])] {
            let mut replica = with_app();
            let request = authenticate(&replica, kind).unwrap();
            let now = replica.state.time();
            replica.state.register().confirm_denial(&request, now).unwrap();
            replica.run(gain).unwrap();
            assert_eq!(confirm(&replica, &request), Ok(()));
            assert_refused(
                replica.state.register().confirm_denial(&request, now),
                Code::Unavailable,
            );
            replica.run(set_grants(&["default=read"])).unwrap();
            assert_eq!(confirm(&replica, &request), Err(Code::Unavailable));
        }
    }
}

#[test]
fn the_drop_of_a_clone_stops_only_the_requests_that_rely_on_it() {
    for kind in ALL {
        let mut replica = with_app();
        replica.run(clone_for("pr", &["app=write"])).unwrap();
        let [in_clone, elsewhere] = ["pr", "default"].map(|namespace| {
            let request = authenticate(&replica, kind).unwrap();
            request.require(&name(namespace), Permission::Write).unwrap();
            request
        });
        replica.run_as(&in_clone, put_to("pr/c", "k", "1")).unwrap();

        replica.run(Command::purge_namespace(name("pr"))).unwrap();
        replica.run(clone_for("pr", &[])).unwrap();
        assert_eq!(confirm(&replica, &in_clone), Err(Code::Unavailable));
        assert_eq!(confirm(&replica, &elsewhere), Ok(()));
        assert_refused(elsewhere.require(&name("pr"), Permission::Read), Code::PermissionDenied);
        assert_refused(replica.run_as(&in_clone, put_to("pr/c", "k", "1")), Code::PermissionDenied);
    }
}

#[test]
fn an_invitation_begins_after_the_rows_of_its_clone_and_ends_before_them() {
    let mut replica = with_app();
    for target in ["dropped", "kept"] {
        replica.run(clone_for(target, &["app=read"])).unwrap();
    }
    let live = Live::<MemoryState>::new(None, replica.state.register().clone(), FEATURES);
    replica.run(Command::purge_namespace(name("dropped"))).unwrap();
    replica.run(clone_for("new", &["app=read"])).unwrap();
    let readable = || {
        let app = live.register().client(&name("app"), &[0; 32]).unwrap();
        ["dropped", "kept", "new"].map(|namespace| app.has(&name(namespace), Permission::Read))
    };
    assert_eq!(live.change_state(replica.state.register(), readable), [false, true, false]);
    assert_eq!(readable(), [false, true, true]);
}

#[test]
fn invitations_are_independent_of_the_grants_and_end_with_the_guest() {
    let mut replica = with_app();
    replica.run(clone_for("old", &["app=write"])).unwrap();
    for number in 0..=GRANTS_MAX {
        replica.run(clone_for(&format!("pr-{number}"), &["app=read"])).unwrap();
    }
    assert_refused(
        replica.run(clone_for("refused", &["app=read", "typo=read"])),
        Code::ClientNotFound,
    );
    replica.run(set_grants(&[])).unwrap();
    let readable = |replica: &Replica| {
        let app = authenticate(replica, Key).unwrap();
        ["old", "pr-0", "refused"].map(|namespace| app.has(&name(namespace), Permission::Read))
    };
    assert_eq!(readable(&replica), [true, true, false]);
    let listed =
        ratoon_access::describe_client(&replica.view(), &authenticate(&replica, Key).unwrap());
    assert_eq!(listed.unwrap().guest_grants[..2], ["old=write", "pr-0=read"]);

    replica.run(Command::drop_client(name("app"))).unwrap();
    replica.create_client("app", &[]);
    assert_eq!(readable(&replica), [false; 3]);
}

#[test]
fn a_restricted_token_permits_only_what_its_grants_and_its_client_both_permit() {
    let mut replica = with_app();
    let create = Command::create_access_token(
        &token(1),
        Duration::from_millis(TTL_MS),
        vec!["*=read".into()],
    );

    replica.run(create).unwrap();
    replica.run(clone_for("pr", &["app=own"])).unwrap();

    let restarted = State::load(&replica.view(), FEATURES).unwrap();
    let request = restarted.register().bearer(&token(1), restarted.time()).unwrap();
    assert!(request.has(&name("default"), Permission::Read));
    assert!(request.has(&name("pr"), Permission::Read));
    assert!(!request.has(&name("other"), Permission::Read));
    let escalate =
        Command::create_access_token(&token(2), Duration::from_millis(TTL_MS), Vec::new());
    for command in [put_to("c", "k", "1"), put_to("pr/c", "k", "1"), escalate] {
        assert_refused(replica.run_as(&request, command), Code::PermissionDenied);
    }
    replica.run(set_grants(&["default=read"])).unwrap();
    assert_eq!(confirm(&replica, &request), Ok(()));
}

#[test]
fn an_s3_request_reads_no_invitations_from_the_disk() {
    let mut replica = with_app();
    replica.run(clone_for("pr", &["app=read"])).unwrap();
    let row = (name("app"), name("pr"));
    replica.put_row(Family::Meta, INVITATIONS.encode_key(&row), "unreadable");
    let found = s3_keys::s3_client(&replica.view(), replica.state.register(), &name("app"));
    let (request, _) = found.unwrap().unwrap();
    assert!(request.has(&name("pr"), Permission::Read));
}

#[test]
fn a_restricted_token_revokes_itself_but_no_other_token() {
    let mut replica = with_app();
    replica
        .run(Command::create_access_token(
            &token(1),
            Duration::from_millis(TTL_MS),
            vec!["*=read".into()],
        ))
        .unwrap();
    let bearer = replica.state.register().bearer(&token(1), replica.state.time()).unwrap();
    let revoke = |number| v1::RevokeAccessTokenRequest {
        client: "app".into(),
        id: token(number).id().to_string(),
        session: None,
    };
    assert_refused(replica.run_as(&bearer, revoke(0)), Code::PermissionDenied);
    replica.run_as(&bearer, revoke(1)).unwrap();
    assert_eq!(confirm(&replica, &bearer), Err(Code::Unauthenticated));
}
