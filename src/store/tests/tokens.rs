//! Join tokens and enrollment.

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::kv::Family;
use ratoon_model::limits::{ADDRESS_BYTES_MAX, NODES_MAX, TOKEN_TTL_MAX, TOKENS_MAX};
use ratoon_model::types::{ClusterTime, JoinKeys, UnixTime};
use ratoon_store::cluster::tokens::TOKENS_REMEMBERED_MAX;
use ratoon_store::stored::{self, Token};
use ratoon_store::tables::JOIN_TOKENS;
use ratoon_testkit::*;

fn create(replica: &mut Replica, hash: [u8; 32], ttl_ms: u64) -> Result<EncodedResponse, Failure> {
    replica.run(Command::create_token(hash, Duration::from_millis(ttl_ms), false, String::new()))
}

fn redeem(replica: &mut Replica, hash: [u8; 32], host: &str) -> Result<EncodedResponse, Failure> {
    replica.run(Command::redeem_token(
        hash,
        addresses(host),
        JoinKeys { key: host.as_bytes().to_vec().into(), ..join_keys() },
    ))
}

fn numbered(number: usize) -> [u8; 32] {
    *blake3::hash(&number.to_le_bytes()).as_bytes()
}

#[test]
fn a_token_enrols_one_node_and_is_used_up() {
    let mut replica = Replica::new();
    create(&mut replica, [1; 32], 1000).unwrap();
    let command = Command::redeem_token([1; 32], addresses("two"), join_keys());
    let created = replica.request(&command.into());
    assert_eq!(node_in(created.reply), Ok(NodeId(2)));
    assert!(created.nodes_changed && !created.pins_changed);
    assert_eq!(replica.state.nodes()[1].addresses, addresses("two"));
    assert!(!replica.state.conf_state().contains(NodeId(2)), "enrolled, not yet a member");
    let used = redeem(&mut replica, [1; 32], "two").unwrap_err();
    assert_eq!(used.code, Code::TokenUsed);
    assert!(used.hint.contains("ratoon node remove 2"), "{}", used.hint);
    assert_refused(redeem(&mut replica, [2; 32], "two"), Code::TokenUnknown);
    assert_eq!(replica.state.nodes().len(), 2);
}

#[test]
fn a_join_whose_answer_was_lost_can_be_repeated_with_the_same_key() {
    let mut replica = Replica::new();
    create(&mut replica, [1; 32], 1000).unwrap();
    for _ in 0..2 {
        assert_eq!(node_in(redeem(&mut replica, [1; 32], "two")), Ok(NodeId(2)));
    }
    assert_refused(redeem(&mut replica, [1; 32], "three"), Code::TokenUsed);
    assert_eq!(replica.state.nodes().len(), 2);
}

#[test]
fn a_learner_token_marks_the_node() {
    let mut replica = Replica::new();
    let create = Command::create_token([1; 32], Duration::from_millis(1), true, String::new());
    replica.run(create).unwrap();
    redeem(&mut replica, [1; 32], "two").unwrap();
    assert!(replica.state.nodes()[1].learner);
}

#[test]
fn tokens_expire_by_commit_time() {
    let mut replica = Replica::new();
    create(&mut replica, [1; 32], 1000).unwrap();
    replica.clock_ms += 1000;
    assert_refused(redeem(&mut replica, [1; 32], "two"), Code::TokenExpired);
    // A later leader's clock lags, but commit time never decreases, so the join token stays
    // expired.
    replica.clock_ms -= 500;
    assert_refused(redeem(&mut replica, [1; 32], "two"), Code::TokenExpired);
}

#[test]
fn the_time_to_live_of_a_token_is_checked() {
    let mut replica = Replica::new();
    assert_refused(
        create(&mut replica, [1; 32], milliseconds(TOKEN_TTL_MAX) + 1),
        Code::InvalidArgument,
    );
    assert_refused(create(&mut replica, [1; 32], 0), Code::InvalidArgument);
    create(&mut replica, [1; 32], milliseconds(TOKEN_TTL_MAX)).unwrap();
    assert_refused(create(&mut replica, [1; 32], 1000), Code::AlreadyExists);
}

#[test]
fn node_ids_are_never_reused() {
    let mut replica = Replica::new();
    assert_eq!(replica.enrol("two"), NodeId(2));
    replica.conf_change(Command::remove_node(NodeId(2)), members(&[1], &[]));
    assert_eq!(replica.enrol("two-again"), NodeId(3));
}

#[test]
#[ignore = "slow: make test-all"]
fn usable_tokens_are_limited_and_expired_ones_do_not_count() {
    let mut replica = Replica::new();
    for number in 0..TOKENS_MAX {
        create(&mut replica, numbered(number), 1000).unwrap();
    }
    assert_refused(create(&mut replica, [1; 32], 1000), Code::LimitReached);
    redeem(&mut replica, numbered(0), "two").unwrap();
    create(&mut replica, [1; 32], 1000).unwrap();
    replica.clock_ms += 1000;
    create(&mut replica, [2; 32], 1000).unwrap();
    assert_refused(redeem(&mut replica, numbered(5), "x"), Code::TokenExpired);
    // Expired tokens are deleted after a long time.
    replica.clock_ms += milliseconds(TOKEN_TTL_MAX);
    create(&mut replica, [3; 32], 1000).unwrap();
    assert_refused(redeem(&mut replica, numbered(5), "x"), Code::TokenUnknown);
    assert_refused(redeem(&mut replica, numbered(0), "x"), Code::TokenUnknown);
}

#[test]
fn the_total_number_of_tokens_is_limited() {
    let mut replica = Replica::new();
    for number in 0..TOKENS_REMEMBERED_MAX {
        replica.clock_ms += 1;
        let expires_ms = replica.clock_ms;
        let row = Token {
            expires: ClusterTime::from_millis(expires_ms),
            expires_at: UnixTime::from_millis(expires_ms),
            learner: false,
            used_by: None,
            host: String::new(),
            client: String::new(),
        };
        let key = JOIN_TOKENS.encode_key(&numbered(number));
        replica.batch.put(Family::Meta, key, stored::encode(&row));
    }
    for number in 0..3 {
        create(&mut replica, [number; 32], 1).unwrap();
    }
    // The tokens that expired first were deleted.
    assert_refused(redeem(&mut replica, numbered(2), "x"), Code::TokenUnknown);
    assert_refused(redeem(&mut replica, numbered(3), "x"), Code::TokenExpired);
}

#[test]
fn the_number_of_enrolled_nodes_is_limited() {
    let mut replica = Replica::new();
    for number in 1..NODES_MAX {
        replica.enrol(&format!("host{number}"));
    }
    create(&mut replica, [1; 32], 1000).unwrap();
    assert_refused(redeem(&mut replica, [1; 32], "one-more"), Code::LimitReached);
    replica.conf_change(Command::remove_node(NodeId(2)), members(&[1], &[]));
    redeem(&mut replica, [1; 32], "one-more").unwrap();
}

#[test]
fn only_an_enrolled_node_can_change_its_addresses() {
    let mut replica = Replica::new();
    let set = |node, addresses| Command::set_node_addresses(node, addresses);
    let moved = |host, version| Addresses { version, ..addresses(host) };
    replica.run(set(NodeId(1), moved("moved", 2))).unwrap();
    assert_eq!(replica.state.nodes()[0].addresses, moved("moved", 2));
    // A delayed request of an earlier start has no effect.
    replica.run(set(NodeId(1), moved("earlier", 1))).unwrap();
    assert_eq!(replica.state.nodes()[0].addresses, moved("moved", 2));
    assert_refused(replica.run(set(NodeId(9), addresses("x"))), Code::NodeNotFound);
    let long = Addresses { api: "a".repeat(ADDRESS_BYTES_MAX + 1), ..addresses("x") };
    assert_refused(replica.run(set(NodeId(1), long)), Code::InvalidArgument);
}
