//! Requests, entries and replies: round trips and golden bytes.

use std::time::Duration;

use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_model::codec::*;
use ratoon_model::types::{
    Action, Addresses, ClusterTime, CollectionName, Command, Condition, Grants, Name, NodeId,
    Request, SessionSequence, SnapshotId, TokenId, Write, WriteBatch,
};

fn collection() -> CollectionName {
    CollectionName::parse("default", "c").unwrap()
}

fn addresses() -> Addresses {
    Addresses { raft: "a:1".into(), bulk: "a:2".into(), api: "a:3".into(), ..Default::default() }
}

fn client() -> Name {
    Name::parse("client", "app").unwrap()
}

fn write(key: &'static str, condition: Condition, action: Action) -> Write {
    Write { collection: collection(), key: Bytes::from(key), condition, action }
}

fn put(value: &'static str) -> Action {
    Action::put(Bytes::from(value), "text/plain")
}

fn commands() -> Vec<Command> {
    let namespace = Name::parse("namespace", "n").unwrap();
    let snapshot = Some((SnapshotId::of(b"manifest"), NodeId(4)));
    vec![
        Command::create_namespace(namespace.clone()),
        Command::drop_namespace(namespace),
        Command::create_collection(collection()),
        Command::drop_collection(collection()),
        Command::write(WriteBatch {
            writes: vec![
                write("a", Condition::Always, put("1")),
                write("b", Condition::Always, Action::Delete),
                write("c", Condition::Absent, Action::Check),
                write("d", Condition::Version(9), put("")),
            ],
        }),
        Command::OPEN_SESSION,
        Command::create_token([3; 32], Duration::from_millis(9), true, String::new()),
        Command::revoke_token(TokenId([4; 8])),
        Command::redeem_token([3; 32], addresses(), Default::default()),
        Command::rotate_authority(ratoon_model::types::Keyring::of_node((NodeId(1), [2; 32]))),
        Command::set_node_addresses(NodeId(2), addresses()),
        Command::add_learner(NodeId(2)),
        Command::promote_node(NodeId(2)),
        Command::remove_node(NodeId(2)),
        Command::set_pin(NodeId(2), 8, snapshot),
        Command::set_pin(NodeId(2), 0, None),
        Command::release_pin(NodeId(2)),
        Command::COMPUTE_DIGEST,
        Command::step_clock(-5, true),
        Command::create_client(client(), [5; 32], Grants::admin()),
        Command::update_client(client(), Some([6; 32]), Some(Grants::default()), Some(false)),
        Command::update_client(client(), None, None, None),
        Command::drop_client(client()),
    ]
}

#[test]
fn commands_and_replies_round_trip() {
    for command in commands() {
        for session in [None, Some(SessionSequence { session: 5, sequence: 6 })] {
            let request = Request { session, client: None, command: command.clone() };
            FEATURES.plan_request(encode_request(&request)).unwrap();
            assert_eq!(decode_request(encode_request(&request)), Ok(request));
        }
    }
    let entry = encode_entry(ClusterTime::from_millis(77), b"request");
    assert_eq!(
        decode_entry(entry),
        Ok((ClusterTime::from_millis(77), Bytes::from_static(b"request")))
    );
}

#[test]
fn a_request_with_a_field_of_a_newer_release_is_not_decoded_without_it() {
    let field_99 = [0x98, 0x06, 1];
    for command in commands() {
        let bytes = [&encode_request(&command.into())[..], &field_99].concat();
        assert!(matches!(decode_request(bytes.into()), Err(DecodeError::Unknown { .. })));
    }
}

#[test]
fn the_encoding_of_an_entry_is_stable() {
    let request = encode_request(&Request {
        client: Some(ratoon_model::types::Principal { name: client(), key: [7; 8] }),
        session: Some(SessionSequence { session: 5, sequence: 6 }),
        command: Command::write(WriteBatch {
            writes: vec![write("k", Condition::Always, put("v"))],
        }),
    });
    let hex = data_encoding::HEXLOWER.encode(&encode_entry(ClusterTime::from_millis(1), &request));
    assert_eq!(
        hex,
        "0801123c\
         0a0408051006\
         32240a220a0c0a0764656661756c74120163\
         12016b\
         220f0a0176120a746578742f706c61696e\
         ba0203617070d1020707070707070707"
    );
}
