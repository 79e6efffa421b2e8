//! Access tokens: who creates them, and how long they last. `credentials.rs` revokes them.

use std::time::Duration;

use ratoon_core::FEATURES;
use ratoon_model::limits::ACCESS_TOKENS_OF_CLIENT_MAX;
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
