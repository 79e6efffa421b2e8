//! Fuzzes the decoding and the validation of requests.

use std::time::Duration;

use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_fuzz::{Target, round_trips};
use ratoon_model::codec::{decode_request, encode_request};
use ratoon_model::proto::internal::v1 as wire;
use ratoon_model::types::{
    Action, Addresses, CloneCollection, CollectionName, Command, Condition, CopyBelow, CreateTag,
    DeleteRange, Dependants, Expiry, Grants, LayerId, Name, NodeId, Purge, Request, Revision,
    SessionSequence, SettingsChange, TokenId, Write, WriteBatch,
};

fn commands() -> Vec<(&'static str, Command)> {
    let namespace = Name::parse("namespace", "n").unwrap();
    let collection = CollectionName::parse("default", "c").unwrap();
    let addresses = Addresses {
        raft: "a:1".into(),
        bulk: "a:2".into(),
        api: "a:3".into(),
        version: 5,
        name: String::new(),
    };
    let write = |key: &'static str, condition, action| Write {
        collection: collection.clone(),
        key: Bytes::from(key),
        condition,
        action,
    };
    let put = |expiry| Action::Put { value: "v".into(), content_type: "text/plain".into(), expiry };
    let writes = vec![
        write("a", Condition::Always, put(Expiry::Never)),
        write("d", Condition::Always, put(Expiry::AfterMs(9))),
        write("e", Condition::Always, put(Expiry::AtUnixMs(10))),
        write("f", Condition::Always, Action::Patch { patch: "{}".into() }),
        write("b", Condition::Absent, Action::Delete),
        write("c", Condition::Version(300), Action::Check),
    ];
    let secret_hash = [3; 32];
    let node = NodeId(2);
    vec![
        ("create-namespace", Command::create_namespace(namespace.clone())),
        ("drop-namespace", Command::drop_namespace(namespace)),
        ("write", Command::write(WriteBatch { writes })),
        ("open-session", Command::OPEN_SESSION),
        (
            "create-token",
            Command::create_token(secret_hash, Duration::from_millis(9), true, String::new()),
        ),
        ("redeem-token", Command::redeem_token(secret_hash, addresses.clone(), Default::default())),
        ("set-node-addresses", Command::set_node_addresses(node, addresses)),
        ("add-learner", Command::add_learner(node)),
        ("promote-node", Command::promote_node(node)),
        ("remove-node", Command::remove_node(node)),
        (
            "set-pin",
            Command::set_pin(node, 8, Some((ratoon_snapshot_proto::Digest([7; 32]), NodeId(4)))),
        ),
        ("set-log-pin", Command::set_pin(node, 0, None)),
        ("release-pin", Command::release_pin(node)),
        ("revoke-token", Command::revoke_token(TokenId([4; 8]))),
        ("compute-digest", Command::COMPUTE_DIGEST),
        ("step-clock", Command::step_clock(-5, true)),
        ("create-client", Command::create_client(tag(), [5; 32], grants())),
        ("update-client", Command::update_client(tag(), Some([6; 32]), Some(grants()), Some(true))),
        ("drop-client", Command::drop_client(tag())),
    ]
}

fn commands_of_collections() -> Vec<(&'static str, Command)> {
    let name = CollectionName::parse("default", "c").unwrap();
    let target = CollectionName::parse("default", "d").unwrap();
    let settings = SettingsChange {
        undo_ms: None,
        history_ms: Some(1),
        value_bytes_max: Some(2),
        schema_label: Some("s".into()),
        content_type: Some("t".into()),
    };
    let revision = Revision::Index(9);
    let clone = CloneCollection {
        source: name.clone(),
        revision: Revision::Tag(Name::parse("tag", "t").unwrap()),
        target: target.clone(),
        settings: settings.clone(),
    };
    let namespaces = Command::clone_namespace(
        name.namespace.clone(),
        Name::parse("namespace", "n").unwrap(),
        Revision::Time(8),
    );
    let range = DeleteRange { collection: name.clone(), start: "a".into(), end: "b".into() };
    let copy = CopyBelow { layer: 5, from: "a".into(), to: "b".into() };
    let materialized = name.clone();
    let usual = SettingsChange::default();
    let dependants = Dependants::Cascade;
    vec![
        ("create-collection", Command::create_collection_with(name.clone(), usual)),
        ("configure-collection", Command::configure_collection(name.clone(), settings)),
        ("rename-collection", Command::rename_collection(name.clone(), target)),
        ("drop-collection", Command::drop_collection_with(name.clone(), dependants)),
        ("restore", Command::restore_dropped(name.clone())),
        ("truncate-collection", Command::truncate_collection(name.clone())),
        ("clone-collection", Command::clone_collection(clone)),
        ("clone-namespace", namespaces),
        ("delete-range", Command::delete_range(range)),
        ("create-tag", create_tag(&name, revision)),
        ("drop-tag", Command::drop_tag(name.clone(), tag())),
        ("set-quota", Command::set_quota("a", 5)),
        ("purge", purge()),
        ("trim-changes", wire::TrimChanges { layer: 5, to: 6 }.into()),
        ("materialize-collection", Command::materialize_collection(materialized, true)),
        ("copy-below", Command::CopyBelow(copy)),
        ("end-copy", Command::end_copy(LayerId(5), true)),
        ("trim-times", wire::TrimTimes { to_ms: 7 }.into()),
    ]
}

fn grants() -> Grants {
    Grants::parse(&["operate", "a=own", "b=read"]).unwrap()
}

fn tag() -> Name {
    Name::parse("tag", "t").unwrap()
}

fn create_tag(collection: &CollectionName, revision: Revision) -> Command {
    Command::create_tag(CreateTag { collection: collection.clone(), tag: tag(), revision })
}

fn purge() -> Command {
    Command::Purge(Purge { layer: 5, from: "a".into(), to: "b".into(), to_above: 6 })
}

#[test]
pub fn requests() {
    let session = Some(SessionSequence { session: 5, sequence: 6 });
    let mut examples: Vec<(&str, Vec<u8>)> = [commands(), commands_of_collections()]
        .concat()
        .into_iter()
        .map(|(name, command)| (name, encode_request(&Request::from(command)).to_vec()))
        .collect();
    let command = Command::OPEN_SESSION;
    examples
        .push(("in-session", encode_request(&Request { session, client: None, command }).to_vec()));
    Target::new("request", examples).run(|input| {
        let decode = |bytes: &[u8]| {
            let bytes = Bytes::copy_from_slice(bytes);
            FEATURES.plan_request(bytes.clone())?;
            decode_request(bytes)
        };
        round_trips(input, decode, encode_request)
    });
}
