//! Enrollment tokens: each registers one key, for one client, for a limited time.

use ratoon_access::enrollment::token_hash;
use ratoon_model::proto::internal::v1::{CreateClient, UpdateClient};
use ratoon_model::types::{Code, Command, Grants, Principal, Request};
use ratoon_store::read;
use ratoon_testkit::*;

const TTL_MS: u64 = 60_000;

fn token(number: u8) -> Vec<u8> {
    token_hash(&[number; 32]).unwrap().to_vec()
}

/// A cluster whose client `lyon` has the token 1.
fn hub() -> Replica {
    let mut replica = Replica::with_collection();
    let (name, key) = ("lyon".to_owned(), token(1).into());
    replica
        .run(CreateClient { name, key, grants: Vec::new(), token_ttl_ms: Some(TTL_MS) })
        .unwrap();
    replica
}

fn redeem(client: &str, number: u8, key: u8) -> UpdateClient {
    let (key, redeemed_token) = (Some(vec![key; 32].into()), Some(token(number).into()));
    UpdateClient { name: client.to_owned(), key, redeemed_token, ..Default::default() }
}

fn renew(client: &str, number: u8) -> UpdateClient {
    let (key, token_ttl_ms) = (Some(token(number).into()), Some(TTL_MS));
    UpdateClient { name: client.to_owned(), key, token_ttl_ms, ..Default::default() }
}

fn key_of(replica: &Replica) -> [u8; 32] {
    read::client(&replica.view(), &name("lyon")).unwrap().unwrap().key
}

#[test]
fn a_token_registers_one_key_and_a_retry_succeeds_after_it_has_expired() {
    let mut hub = hub();
    hub.run(redeem("lyon", 1, 7)).unwrap();
    assert_refused(hub.run(redeem("lyon", 1, 8)), Code::TokenUsed);

    hub.clock_ms += TTL_MS;
    hub.run(redeem("lyon", 1, 7)).unwrap();
    assert_eq!(key_of(&hub), [7; 32]);
}

#[test]
fn a_token_is_refused_for_another_client_and_after_its_expiry() {
    let mut hub = hub();
    hub.run(Command::create_client(name("oslo"), [9; 32], Grants::default())).unwrap();
    for (client, number) in [("lyon", 2), ("oslo", 1), ("nobody", 1)] {
        assert_refused(hub.run(redeem(client, number, 7)), Code::TokenUnknown);
    }

    hub.clock_ms += TTL_MS;
    assert_refused(hub.run(redeem("lyon", 1, 7)), Code::TokenExpired);
}

#[test]
fn whatever_revokes_a_key_also_revokes_a_token() {
    let update = |key, disabled| Command::update_client(name("lyon"), key, None, disabled);
    let anew = Command::create_client(name("lyon"), [9; 32], Grants::default());
    let revocations = [
        vec![update(None, Some(true)), update(None, Some(false))],
        vec![update(Some([9; 32]), None)],
        vec![renew("lyon", 2).into()],
        vec![Command::drop_client(name("lyon")), anew],
    ];
    for commands in revocations {
        let mut hub = hub();
        commands.into_iter().for_each(|command| drop(hub.run(command).unwrap()));
        assert!(hub.run(redeem("lyon", 1, 7)).is_err());
        assert_ne!(key_of(&hub), [7; 32]);
    }
}

#[test]
fn a_new_token_locks_the_old_key_out_at_once() {
    let mut hub = hub();
    hub.run(redeem("lyon", 1, 7)).unwrap();
    hub.run(renew("lyon", 2)).unwrap();
    assert_ne!(key_of(&hub), [7; 32]);

    assert_refused(hub.run(redeem("lyon", 1, 7)), Code::TokenUnknown);
    hub.run(redeem("lyon", 2, 8)).unwrap();
    assert_eq!(key_of(&hub), [8; 32]);
}

#[test]
fn an_administrator_cannot_trade_its_own_key_for_a_token() {
    let mut hub = hub();
    hub.run(Command::create_client(name("root"), [9; 32], Grants::admin())).unwrap();
    let client = Some(Principal { name: name("root"), key: [9; 8] });
    let request = Request { client, session: None, command: renew("root", 2).into() };
    assert_refused(hub.request(&request).reply, Code::InvalidArgument);
}
