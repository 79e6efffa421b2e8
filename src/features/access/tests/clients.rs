//! Clients and their permissions, as they are checked when an entry is applied.

use std::time::Duration;

use ratoon_core::FEATURES;
use ratoon_model::limits::SESSIONS_MAX;
use ratoon_model::proto::v1;
use ratoon_model::types::{
    CloneCollection, Code, CollectionName, Command, Dependants, EncodedResponse, Failure, Grants,
    Principal, Request, Revision, SessionSequence,
};
use ratoon_store::cluster::tokens;
use ratoon_store::transaction::audit::AUDIT_ENTRIES_MAX;
use ratoon_store::{Outcome, State, read};
use ratoon_testkit::*;

fn create(replica: &mut Replica, client: &str, grants: &[&str]) {
    let name = name(client);
    let grants = Grants::parse(grants).unwrap();
    replica.run(Command::create_client(name, [0; 32], grants)).unwrap();
}

fn update(client: &str, grants: Option<&[&str]>, disabled: Option<bool>) -> Command {
    let grants = grants.map(|grants| Grants::parse(grants).unwrap());
    Command::update_client(name(client), None, grants, disabled)
}

fn sender(client: &str) -> Option<Principal> {
    Some(Principal { name: name(client), key: [0; 8] })
}

/// Applies a command of a client.
fn run_as(
    replica: &mut Replica,
    client: &str,
    command: impl Into<Command>,
) -> Result<EncodedResponse, Failure> {
    let client = sender(client);
    replica.request(&Request { client, session: None, command: command.into() }).reply
}

fn run_in(replica: &mut Replica, client: &str, session: u64, command: Command) -> Outcome {
    let session = Some(SessionSequence { session, sequence: 1 });
    replica.request(&Request { client: sender(client), session, command })
}

#[test]
fn nothing_that_a_client_sent_is_applied_after_it_was_disabled() {
    let mut replica = Replica::with_collection();
    create(&mut replica, "app", &["default=write"]);
    run_as(&mut replica, "app", put_to("c", "k", "1")).unwrap();
    replica.run(update("app", None, Some(true))).unwrap();
    assert_refused(run_as(&mut replica, "app", put_to("c", "k", "2")), Code::Unauthenticated);
    replica.write_batch();
    replica.state = State::load(&replica.view(), FEATURES).unwrap();
    assert_refused(run_as(&mut replica, "app", put_to("c", "k", "2")), Code::Unauthenticated);
    replica.assert_shows("c", "k=1");
    replica.run(update("app", None, Some(false))).unwrap();
    run_as(&mut replica, "app", put_to("c", "k", "2")).unwrap();
    replica.run(Command::drop_client(name("app"))).unwrap();
    assert_refused(run_as(&mut replica, "app", put_to("c", "k", "3")), Code::ClientNotFound);
    replica.assert_shows("c", "k=2");
}

#[test]
fn a_command_needs_a_right_in_every_namespace_that_it_concerns() {
    let mut replica = Replica::with_collection();
    replica.put("k", "1");
    create(&mut replica, "app", &["default=own", "lab=read"]);
    run_as(&mut replica, "app", clone_now("c", "d")).unwrap();
    let lab = |name: &str| CollectionName::parse("lab", name).unwrap();
    let rename = Command::rename_collection(collection("d"), lab("d"));
    assert_refused(run_as(&mut replica, "app", rename), Code::PermissionDenied);
    // The response does not reveal whether a namespace or collection exists.
    for namespace in ["lab", "none"] {
        let name = CollectionName::parse(namespace, "c").unwrap();
        let drop = Command::drop_collection(name);
        assert_refused(run_as(&mut replica, "app", drop), Code::PermissionDenied);
    }
    // A clone in another namespace is not dropped with its source.
    replica.run(Command::create_namespace(name("lab"))).unwrap();
    let clone = CloneCollection {
        source: collection("d"),
        revision: Revision::Now,
        target: lab("e"),
        settings: Default::default(),
    };
    replica.run(Command::clone_collection(clone)).unwrap();
    let cascade = || drop_with("c", Dependants::Cascade);
    assert_refused(run_as(&mut replica, "app", cascade()), Code::PermissionDenied);
    assert_eq!(listed(&replica, None).unwrap().len(), 3, "nothing was dropped");
    replica.run(cascade()).unwrap();
}

#[test]
fn a_refused_command_can_be_repeated_with_more_permissions() {
    let mut replica = Replica::with_collection();
    create(&mut replica, "app", &[]);
    let session = session_in(run_as(&mut replica, "app", Command::OPEN_SESSION));
    let put = put_to("c", "k", "1");
    assert_refused(run_in(&mut replica, "app", session, put.clone()).reply, Code::PermissionDenied);
    replica.run(update("app", Some(&["default=write"]), None)).unwrap();
    run_in(&mut replica, "app", session, put).reply.unwrap();
    replica.assert_shows("c", "k=1");
}

#[test]
#[ignore = "slow: make test-all"]
fn sessions_belong_to_their_client() {
    let mut replica = Replica::with_collection();
    create(&mut replica, "app", &["default=own"]);
    create(&mut replica, "other", &["default=own"]);
    let session = session_in(run_as(&mut replica, "app", Command::OPEN_SESSION));
    let foreign = run_in(&mut replica, "other", session, put_to("c", "k", "1")).reply;
    assert_refused(foreign, Code::SessionExpired);
}

#[test]
fn a_new_client_does_not_inherit_the_sessions_of_a_dropped_one_with_its_name() {
    let mut replica = Replica::with_collection();
    create(&mut replica, "app", &["admin"]);
    let sessions = [(); 2].map(|()| session_in(run_as(&mut replica, "app", Command::OPEN_SESSION)));
    run_in(&mut replica, "app", sessions[0], Command::drop_client(name("app"))).reply.unwrap();
    create(&mut replica, "app", &["default=write"]);
    for session in sessions {
        let inherited = run_in(&mut replica, "app", session, put_to("c", "k", "1")).reply;
        assert_refused(inherited, Code::SessionExpired);
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn a_client_with_many_sessions_evicts_its_own() {
    let mut replica = Replica::with_collection();
    create(&mut replica, "app", &["default=write"]);
    let session = session_in(run_as(&mut replica, "app", Command::OPEN_SESSION));
    for _ in 0..=SESSIONS_MAX {
        run_as(&mut replica, "admin", Command::OPEN_SESSION).unwrap();
    }
    run_in(&mut replica, "app", session, put_to("c", "k", "1")).reply.unwrap();
}

#[test]
fn the_last_administrator_cannot_be_removed() {
    let mut replica = Replica::new();
    let attempts = || {
        [
            update("admin", None, Some(true)),
            update("admin", Some(&[]), None),
            Command::drop_client(name("admin")),
        ]
    };
    for command in attempts() {
        assert_refused(replica.run(command), Code::InvalidArgument);
    }
    create(&mut replica, "second", &["admin"]);
    replica.run(update("second", None, Some(true))).unwrap();
    for command in attempts() {
        assert_refused(replica.run(command), Code::InvalidArgument);
    }
    replica.run(update("second", None, Some(false))).unwrap();
    // Each may disable the other, but not both.
    run_as(&mut replica, "second", update("admin", None, Some(true))).unwrap();
    let late = run_as(&mut replica, "admin", update("second", None, Some(true)));
    assert_refused(late, Code::Unauthenticated);
    let clients = read::clients(&replica.view()).unwrap();
    assert_eq!(clients.iter().map(|it| it.disabled).collect::<Vec<_>>(), [true, false]);
}

#[test]
fn creating_a_client_twice_has_one_effect() {
    let mut replica = Replica::new();
    create(&mut replica, "app", &["a=read"]);
    create(&mut replica, "app", &["a=read"]);
    let grants = Grants::admin();
    let other = Command::create_client(name("app"), [1; 32], grants);
    assert_refused(replica.run(other), Code::AlreadyExists);
    let missing = replica.run(update("missing", None, None));
    assert_refused(missing, Code::ClientNotFound);
}

#[test]
fn the_audit_names_the_client_of_each_administrative_change() {
    let mut replica = Replica::with_collection();
    create(&mut replica, "app", &["default=own"]);
    run_as(&mut replica, "app", clone_now("c", "d")).unwrap();
    run_as(&mut replica, "app", put_to("d", "k", "1")).unwrap();
    run_as(&mut replica, "app", delete_range("d", "a", "b")).unwrap();
    run_as(&mut replica, "app", Command::drop_collection(collection("none"))).unwrap_err();
    run_as(&mut replica, "admin", update("app", Some(&["default=read"]), Some(true))).unwrap();
    replica.enrol("two");
    let entries = audit_log(&replica);
    let shown =
        |entry: &v1::LogEntry| format!("{} {} {}", entry.client, entry.action, entry.object);
    let shown: Vec<String> = entries.iter().map(shown).collect();
    assert_eq!(
        shown[..4],
        [
            " create client app with default=own",
            "app clone collection default/c to default/d",
            "app delete range default/d from \"a\" to \"b\"",
            "admin update client app with default=read disabled",
        ]
    );
    assert!(shown[5].starts_with(" join node 2 with token "), "{}", shown[5]);
    let older = ratoon_store::read::log::audit(&replica.view(), entries[2].index).unwrap().entries;
    assert!(older.iter().rev().eq(&entries[..2]));
}

#[test]
fn a_new_client_with_an_old_name_does_not_inherit_requests() {
    let mut replica = Replica::with_collection();
    create(&mut replica, "app", &["default=write"]);
    replica.run(Command::drop_client(name("app"))).unwrap();
    replica.run(Command::create_client(name("app"), [2; 32], Grants::admin())).unwrap();
    assert_refused(run_as(&mut replica, "app", put_to("c", "k", "1")), Code::Unauthenticated);
}

#[test]
fn the_owner_of_a_namespace_can_neither_bloat_the_audit_nor_displace_changes_of_access() {
    let mut replica = Replica::with_collection();
    create(&mut replica, "app", &["default=own"]);
    replica.state.counters.audited[0] = AUDIT_ENTRIES_MAX;
    for _ in 0..3 {
        run_as(&mut replica, "app", delete_range("c", "a".repeat(4096).leak(), "b")).unwrap();
    }
    let [created, deleted] = &audit_log(&replica)[..] else { panic!() };
    assert!(created.action == "create client" && deleted.object.len() < 200);
}

#[test]
fn a_client_whose_refused_patches_cause_much_work_must_wait_and_others_need_not() {
    use ratoon_model::types::Write;
    let mut replica = Replica::with_collection();
    create(&mut replica, "app", &["default=write"]);
    let nested = |inner: &str| format!("{}{inner}{}", r#"{"a":"#.repeat(60), "}".repeat(60));
    replica.put("k", &nested(&format!("{:?}", "x".repeat(3_000_000))));
    let c = collection("c");
    let attack = || {
        Command::write(
            [Write::patch(&c, "k", nested("1")), Write::delete(&c, "none").if_version(1)].into(),
        )
    };
    let session = session_in(run_as(&mut replica, "app", Command::OPEN_SESSION));
    run_in(&mut replica, "app", session, put_to("c", "early", "1")).reply.unwrap();
    for code in [Code::ConditionFailed, Code::ConditionFailed, Code::Overloaded] {
        assert_refused(run_as(&mut replica, "app", attack()), code);
        replica.write_batch();
        replica.state = State::load(&replica.view(), FEATURES).unwrap();
    }
    // A retry gets its outcome: a refusal would claim that it was not executed.
    run_in(&mut replica, "app", session, put_to("c", "early", "1")).reply.unwrap();
    run_as(&mut replica, "admin", put_to("c", "other", "1")).unwrap();
    replica.clock_ms += 1_000;
    run_as(&mut replica, "app", put_to("c", "other", "2")).unwrap();
}

#[test]
fn the_tokens_of_an_administrator_end_with_its_key_or_its_permissions() {
    let new_key = Command::update_client(name("bob"), Some([2; 32]), None, None);
    for change in [
        update("bob", None, Some(true)),
        update("bob", Some(&[]), None),
        new_key,
        Command::drop_client(name("bob")),
    ] {
        let mut replica = Replica::new();
        create(&mut replica, "bob", &["admin"]);
        for (client, secret_hash) in [("admin", [1; 32]), ("bob", [2; 32])] {
            let token =
                Command::create_token(secret_hash, Duration::from_secs(1), false, String::new());
            run_as(&mut replica, client, token).unwrap();
        }
        replica.run(change).unwrap();
        let left = tokens::tokens(&replica.view()).unwrap();
        assert_eq!(left.iter().map(|token| &token.client).collect::<Vec<_>>(), ["admin"]);
    }
}

#[test]
fn a_client_that_floods_the_audit_displaces_only_its_own_entries() {
    let mut replica = Replica::new();
    let owner = replica.create_client("owner", &["default=own"]);
    let flooder = replica.create_client("flooder", &[]);
    let mut indexes = Vec::new();
    replica.run_as(&owner, Command::create_collection(collection("c"))).unwrap();
    for number in 0..10 {
        if number == 3 {
            replica.state.counters.audited[0] = AUDIT_ENTRIES_MAX;
        }
        let token = BearerToken { client: name("flooder"), secret: [number; 20] };
        replica
            .run_as(
                &flooder,
                Command::create_access_token(&token, Duration::from_millis(1), Vec::new()),
            )
            .unwrap();
        indexes.push(replica.state.applied());
    }
    let audit = audit_log(&replica);
    let of = |client| audit.iter().filter(move |entry| entry.client == client);
    assert_eq!(of("owner").count(), 1);
    assert_eq!(Vec::from_iter(of("flooder").map(|entry| entry.index)), indexes[7..]);
}
