//! Requests, entries and replies: round trips and golden bytes.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::types::{
    Action, Addresses, ClientCommand, CollectionName, Command, Condition, Grants, Name,
    NamespaceCommand, NodeId, SessionSequence, SnapshotId, TokenId, Write, WriteBatch,
};

fn collection() -> CollectionName {
    CollectionName::parse("default", "c").unwrap()
}

fn addresses() -> Addresses {
    Addresses { raft: "a:1".into(), bulk: "a:2".into(), api: "a:3".into(), version: 0 }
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
        Command::Namespace(NamespaceCommand::Create(namespace.clone())),
        Command::Namespace(NamespaceCommand::Drop(namespace)),
        Command::create_collection(collection()),
        Command::drop_collection(collection()),
        Command::Write(WriteBatch {
            writes: vec![
                write("a", Condition::Always, put("1")),
                write("b", Condition::Always, Action::Delete),
                write("c", Condition::Absent, Action::Check),
                write("d", Condition::Version(9), put("")),
            ],
        }),
        Command::OpenSession,
        Command::CreateToken {
            secret_hash: [3; 32],
            ttl_ms: 9,
            learner: true,
            host: String::new(),
        },
        Command::RevokeToken(TokenId([4; 8])),
        Command::RedeemToken { secret_hash: [3; 32], addresses: addresses(), keys: Box::default() },
        Command::RotateAuthority(crate::types::Keyring::of_node((NodeId(1), [2; 32])).into()),
        Command::SetNodeAddresses { node: NodeId(2), addresses: addresses() },
        Command::AddLearner(NodeId(2)),
        Command::PromoteNode(NodeId(2)),
        Command::RemoveNode(NodeId(2)),
        Command::SetPin { receiver: NodeId(2), index: 8, snapshot },
        Command::SetPin { receiver: NodeId(2), index: 0, snapshot: None },
        Command::ReleasePin(NodeId(2)),
        Command::ComputeDigest,
        Command::StepClock { by_ms: -5, is_confirmed: true },
        Command::Client(ClientCommand::Create {
            name: client(),
            key: [5; 32],
            grants: Grants::admin(),
        }),
        Command::Client(ClientCommand::Update {
            name: client(),
            key: Some([6; 32]),
            grants: Some(Grants::default()),
            disabled: Some(false),
        }),
        Command::Client(ClientCommand::Update {
            name: client(),
            key: None,
            grants: None,
            disabled: None,
        }),
        Command::Client(ClientCommand::Drop(client())),
    ]
}

#[test]
fn commands_and_replies_round_trip() {
    for command in commands() {
        for session in [None, Some(SessionSequence { session: 5, sequence: 6 })] {
            let request = Request { session, client: None, command: command.clone() };
            assert_eq!(decode_request(encode_request(&request)), Ok(request));
        }
    }
    for reply in [
        Reply::Done,
        Reply::Written { existed: vec![true, false] },
        Reply::Session(3),
        Reply::Node(NodeId(4)),
        Reply::CollectionCreated { collection_id: 5, created_unix_ms: 6 },
        Reply::ClockConfirmed(7),
    ] {
        assert_eq!(decode_reply(encode_reply(&reply)), Ok(reply));
    }
    let entry = encode_entry(77, b"request");
    assert_eq!(decode_entry(entry), Ok((77, Bytes::from_static(b"request"))));
}

#[test]
fn the_encoding_of_an_entry_is_stable() {
    let request = encode_request(&Request {
        client: Some(crate::types::Principal { name: client(), key: [7; 8] }),
        session: Some(SessionSequence { session: 5, sequence: 6 }),
        command: Command::Write(WriteBatch {
            writes: vec![write("k", Condition::Always, put("v"))],
        }),
    });
    let hex = data_encoding::HEXLOWER.encode(&encode_entry(1, &request));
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
