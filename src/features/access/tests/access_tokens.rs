//! Access tokens: who creates them, and how long they last. `credentials.rs` revokes them.

use std::time::Duration;

use ratoon_access::tables::TOKEN_PARENTS;
use ratoon_core::{FEATURES, admin};
use ratoon_model::limits::ACCESS_TOKENS_OF_CLIENT_MAX;
use ratoon_model::proto::internal::v1::{S3Key, StepClock, UpdateClient};
use ratoon_model::proto::v1;
use ratoon_store::State;
use ratoon_testkit::memory::Machine;
use ratoon_testkit::*;

const TTL_MS: u64 = 1_000;

fn token(number: u8) -> BearerToken {
    BearerToken { client: name("app"), secret: [number; 20] }
}

fn create_app() -> Command {
    Command::create_client(name("app"), [0; 32], Grants::parse(&["default=write"]).unwrap())
}

/// The client `app` has `token(0)`.
fn with_token() -> Replica {
    let mut replica = Replica::with_collection();
    replica.run(create_app()).unwrap();
    replica
        .run(Command::create_access_token(&token(0), Duration::from_millis(TTL_MS), Vec::new()))
        .unwrap();
    replica
}

/// Also checks that a restart changes nothing.
fn bearer(replica: &Replica, token: &BearerToken) -> Result<RegisteredClient, Failure> {
    assert_eq!(
        State::load(&replica.view(), FEATURES).unwrap().register(),
        replica.state.register()
    );
    replica.state.register().bearer(token, replica.state.time())
}

#[test]
fn a_bearer_has_the_grants_of_the_client_until_the_token_expires() {
    let mut replica = with_token();
    let app = bearer(&replica, &token(0)).unwrap();
    replica.run_as(&app, put_to("c", "k", "1")).unwrap();
    assert_refused(replica.run_as(&app, clone_now("c", "d")), Code::PermissionDenied);
    assert_refused(bearer(&replica, &token(1)), Code::Unauthenticated);
    let of_another_client = BearerToken { client: name("admin"), ..token(0) };
    assert_refused(bearer(&replica, &of_another_client), Code::Unauthenticated);
    replica.clock_ms += TTL_MS;
    replica.put("time", "passes");
    assert!(bearer(&replica, &token(0)).unwrap_err().message.contains("expired"));
}

#[test]
fn a_client_creates_tokens_only_for_itself_and_expired_ones_do_not_count() {
    let mut replica = with_token();
    let app = replica.state.register().clients[&name("app")].clone();
    let mut create = |token: &BearerToken, passed_ms| {
        replica.clock_ms += passed_ms;
        replica.run_as(
            &app,
            Command::create_access_token(token, Duration::from_millis(TTL_MS), Vec::new()),
        )
    };
    assert_refused(
        create(&BearerToken { client: name("admin"), ..token(1) }, 0),
        Code::PermissionDenied,
    );
    for number in 1..ACCESS_TOKENS_OF_CLIENT_MAX {
        create(&token(number as u8), 0).unwrap();
    }
    assert_refused(create(&token(255), 0), Code::LimitReached);
    create(&token(255), TTL_MS).unwrap();
    assert_eq!(replica.state.register().access_tokens.len(), 1);
}

#[test]
fn a_restored_cluster_accepts_no_token_of_the_original() {
    let mut replica = with_token();
    replica.write_batch();
    Machine::refound(&replica.store, 3).unwrap();
    assert!(State::load(&replica.view(), FEATURES).unwrap().register().access_tokens.is_empty());
}

fn token_of(client: &str, number: u8) -> BearerToken {
    BearerToken { client: name(client), ..token(number) }
}

/// Creates a token, with another one or on the authority of a node.
fn create(replica: &mut Replica, parent: Option<&BearerToken>, child: &BearerToken) {
    let command = Command::create_access_token(child, Duration::from_millis(TTL_MS), Vec::new());
    match parent {
        Some(parent) => replica.run_as(&bearer(replica, parent).unwrap(), command).unwrap(),
        None => replica.run(command).unwrap(),
    };
}

fn revoke(token: &BearerToken) -> Command {
    let (client, id) = (token.client.to_string(), token.id().to_string());
    v1::RevokeAccessTokenRequest { client, id, session: None }.into()
}

#[test]
fn a_token_ends_with_each_of_its_ancestors_and_with_no_other_token() {
    // Each has made the next one.
    let line = [token_of("ops", 1), token_of("ops", 2), token_of("app", 3), token_of("app", 4)];
    let change = |key, grants, disabled| Command::update_client(name("ops"), key, grants, disabled);
    let cases = [
        (revoke(&line[3]), 3),
        (revoke(&line[2]), 2),
        (revoke(&line[1]), 1),
        (revoke(&line[0]), 0),
        (change(None, Some(Grants::admin()), None), 4),
        (change(None, Some(Grants::default()), None), 2),
        (change(None, Some(Grants::default()), Some(true)), 0),
        (change(None, None, Some(true)), 0),
        (change(Some([1; 32]), None, None), 0),
        (Command::drop_client(name("ops")), 0),
    ];
    for (command, left) in cases {
        let mut replica = with_token();
        replica.create_client("ops", &["admin"]);
        let mut parent = None;
        for token in &line {
            create(&mut replica, parent.replace(token), token);
        }

        replica.run(command.clone()).unwrap();
        let valid = line.each_ref().map(|token| bearer(&replica, token).is_ok());
        assert_eq!(valid, [0, 1, 2, 3].map(|position| position < left), "{command:?}");
        assert_eq!(replica.count_in(&[&TOKEN_PARENTS]), usize::saturating_sub(left, 1));
        bearer(&replica, &token(0)).unwrap();
    }
}

#[test]
fn a_step_of_the_clock_does_not_let_a_child_outlive_its_parent() {
    let mut replica = with_token();
    replica.run(StepClock { by_ms: 500, is_confirmed: false }).unwrap();
    let parent = bearer(&replica, &token(0)).unwrap();
    let ttl = Duration::from_millis(TTL_MS - 100);
    replica.run_as(&parent, Command::create_access_token(&token(1), ttl, Vec::new())).unwrap();

    replica.clock_ms += TTL_MS - 400;
    replica.put("time", "passes");
    for number in [0, 1] {
        assert_refused(bearer(&replica, &token(number)), Code::Unauthenticated);
    }
}

#[test]
fn a_token_takes_access_away_but_gives_none_that_outlasts_it() {
    let mut replica = with_token();
    create(&mut replica, None, &token_of("admin", 1));
    let with_token = bearer(&replica, &token_of("admin", 1)).unwrap();
    let with_key = RegisteredClient::first([0; 32]);

    let change = |key, grants, disabled| Command::update_client(name("app"), key, grants, disabled);
    let backup = |key: &'static str| {
        Command::from(BackupCommand::Set(v1::SetBackupRequest {
            key: key.into(),
            ..Default::default()
        }))
    };
    let giving = [
        create_app(),
        change(Some([1; 32]), None, None),
        change(None, Some(Grants::admin()), None),
        change(None, None, Some(false)),
        Command::create_token([1; 32], Duration::from_secs(1), false, String::new()),
        FileCommand::SetS3Key(S3Key::default()).into(),
        backup("key"),
        v1::SetRemoteRequest::default().into(),
    ];
    for command in giving {
        assert_refused(admin::refuse_lasting_access(&with_token, &command), Code::PermissionDenied);
        admin::refuse_lasting_access(&with_key, &command).unwrap();
    }

    let absence = UpdateClient { expected_absence_ms: Some(1), ..Default::default() };
    let drop = Command::drop_client(name("app"));
    for command in
        [change(None, None, Some(true)), drop, revoke(&token(0)), absence.into(), backup("")]
    {
        admin::refuse_lasting_access(&with_token, &command).unwrap();
    }
}

#[test]
fn a_cluster_of_the_first_level_records_no_parents() {
    let mut replica = with_token();
    replica.state.counters.feature_level = FIRST_LEVEL;
    create(&mut replica, Some(&token(0)), &token(1));
    assert_eq!(replica.count_in(&[&TOKEN_PARENTS]), 0);
}
