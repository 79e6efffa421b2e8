//! Order, round trips and golden bytes of keys.
#![allow(clippy::unwrap_used)]

use data_encoding::HEXLOWER;
use proptest::prelude::*;

use super::*;
use crate::store::expiries::ExpiryTable;

/// Bytes from a small set, so that prefixes, zeros and terminators collide.
fn tricky_bytes() -> impl Strategy<Value = Bytes> {
    let byte = prop_oneof![Just(0x00), Just(0x01), Just(0xfe), Just(0xff), Just(b'a')];
    prop::collection::vec(byte, 0..6).prop_map(Bytes::from)
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..3_u64, any::<u64>(), Just(u64::MAX)]
}

fn collection_name() -> impl Strategy<Value = CollectionName> {
    ("[a-z0-9][a-z0-9._-]{0,3}", "[a-z0-9][a-z0-9._-]{0,3}")
        .prop_map(|(namespace, name)| CollectionName::parse(&namespace, &name).unwrap())
}

fn any_lock() -> impl Strategy<Value = LockName> {
    (collection_name(), tricky_bytes()).prop_map(|(collection, key)| LockName { collection, key })
}

fn owner() -> impl Strategy<Value = RetainedBy> {
    prop_oneof![
        number().prop_map(RetainedBy::Layer),
        number().prop_map(RetainedBy::Log),
        number().prop_map(RetainedBy::MergeBase),
        (number(), collection_name())
            .prop_map(|(collection_id, name)| RetainedBy::Tag { collection_id, name: name.name }),
    ]
}

fn any_key() -> impl Strategy<Value = Key> {
    let versioned = || (number(), tricky_bytes(), number());
    prop_oneof![
        prop::sample::select(vec![Key::Applied, Key::ConfState, Key::Cluster, Key::Counters]),
        collection_name().prop_map(|name| Key::Namespace(name.namespace)),
        collection_name().prop_map(Key::Collection),
        (number(), number())
            .prop_map(|(collection_id, index)| Key::Descriptor { collection_id, index }),
        number().prop_map(Key::Layer),
        (collection_name(), number())
            .prop_map(|(name, collection_id)| Key::Dropped { name, collection_id }),
        (number(), number(), owner()).prop_map(|(layer, index, owner)| Key::Retention {
            layer,
            index,
            owner
        }),
        (number(), collection_name())
            .prop_map(|(collection_id, name)| Key::Tag { collection_id, name: name.name }),
        (number(), collection_name())
            .prop_map(|(id, name)| Key::Deadline(Expiring::Tag(id, name.name))),
        any_lock().prop_map(Key::Lock),
        any_lock().prop_map(|name| Key::Due(1, Expiring::Lock(name))),
        number().prop_map(|id| Key::Node(NodeId(id))),
        number().prop_map(|id| Key::RemovedNode(NodeId(id))),
        number().prop_map(|id| Key::Priority(NodeId(id))),
        number().prop_map(|id| Key::Pin(NodeId(id))),
        any::<[u8; 32]>().prop_map(Key::Token),
        collection_name().prop_map(|name| Key::Client(name.name)),
        number().prop_map(|index| Key::Audit(AuditPart::Data, index)),
        any::<u64>().prop_map(|index| Key::Audit(AuditPart::Access, index)),
        (collection_name(), any::<[u8; 8]>())
            .prop_map(|(name, id)| Key::AccessToken(name.name, TokenId(id))),
        number().prop_map(|index| Key::Audit(AuditPart::Clones, index)),
        "[a-z]{0,3}".prop_map(|client| Key::AuditShare(AuditPart::Data, client)),
        (collection_name(), any::<[u8; 8]>())
            .prop_map(|(name, id)| Key::TokenRestriction(name.name, TokenId(id))),
        collection_name()
            .prop_map(|name| Key::Invitation { guest: name.name, namespace: name.namespace }),
        number().prop_map(|id| Key::Deadline(Expiring::Collection(id))),
        (number(), collection_name())
            .prop_map(|(ms, name)| Key::Due(ms, Expiring::Namespace(name.name))),
        (number(), number()).prop_map(|(collection_id, index)| Key::Log { collection_id, index }),
        (number(), number()).prop_map(|(id, index)| Key::Deadline(Expiring::Undo(id, index))),
        (number(), number()).prop_map(|(layer, end)| Key::Window { layer, end }),
        (number(), number()).prop_map(|(layer, id)| Key::Publication { layer, id }),
        number().prop_map(Key::Arrival),
        number().prop_map(Key::MergeBase),
        collection_name().prop_map(|name| Key::BranchBase(name.namespace)),
        Just(Key::PrefixLengths),
        number().prop_map(Key::Incoming),
        number().prop_map(Key::TrimmedExpiries),
        number().prop_map(Key::ExpiryCursor),
        number().prop_map(Key::TimeSetBack),
        "[a-z]{1,3}\\*?|\\*".prop_map(|pattern| Key::Account(pattern.parse().unwrap())),
        (collection_name(), any::<[u8; 32]>())
            .prop_map(|(name, digest)| Key::Upload(name.name, digest.to_vec().into())),
        (number(), collection_name(), any::<[u8; 32]>())
            .prop_map(|(ms, name, digest)| Key::UploadOrder(ms, name.name, digest.to_vec().into())),
        (any::<[u8; 32]>(), number())
            .prop_map(|(digest, id)| Key::ChunkUse(digest.to_vec().into(), id)),
        number().prop_map(Key::MergeOutcome),
        number().prop_map(|load| Key::KeptKeys(load, "last".into())),
        number().prop_map(|index| Key::Deadline(Expiring::MergeOutcome(index))),
        number().prop_map(|index| Key::Deadline(Expiring::Load(index))),
        number().prop_map(Key::Session),
        number().prop_map(Key::PackChange),
        (collection_name(), number()).prop_map(|(name, key)| Key::KeyedAnswer(name.name, key)),
        (collection_name(), number())
            .prop_map(|(name, number)| Key::AnswerOrder(name.name, number)),
        versioned().prop_map(|(layer, key, index)| Key::Record { layer, key, index }),
        versioned().prop_map(|(layer, start, index)| Key::Range { layer, start, index }),
        versioned().prop_map(|(layer, key, index)| Key::Change { layer, index, key }),
        number().prop_map(Key::Time),
    ]
}

proptest! {
    #[test]
    fn every_key_round_trips(key in any_key()) {
        prop_assert_eq!(Key::decode(key.family(), &key.encode()).unwrap(), key);
    }

    #[test]
    fn different_keys_of_a_family_have_different_bytes(a in any_key(), b in any_key()) {
        prop_assert_eq!(a == b, a.family() == b.family() && a.encode() == b.encode());
    }

    #[test]
    fn records_sort_by_layer_then_key_then_newest_version_first(
        a in (number(), tricky_bytes(), number()),
        b in (number(), tricky_bytes(), number()),
    ) {
        let row = |(layer, key, index): &(u64, Bytes, u64)| {
            Key::Record { layer: *layer, key: key.clone(), index: *index }.encode()
        };
        let order = (a.0, &a.1, std::cmp::Reverse(a.2)).cmp(&(b.0, &b.1, std::cmp::Reverse(b.2)));
        prop_assert_eq!(row(&a).cmp(&row(&b)), order);
    }

    #[test]
    fn collections_sort_by_namespace_then_name(a in collection_name(), b in collection_name()) {
        let row = |name: &CollectionName| Key::Collection(name.clone()).encode();
        prop_assert_eq!(row(&a).cmp(&row(&b)), a.cmp(&b));
    }

    #[test]
    fn a_prefix_of_rows_is_a_prefix_of_user_keys(prefix in tricky_bytes(), key in tricky_bytes()) {
        let row = version_row(&versions_of(7, &key), 9);
        let start = keys_with_prefix(7, &prefix);
        prop_assert_eq!(row.starts_with(&start), key.starts_with(&prefix));
        prop_assert_eq!(row >= start && row < after_prefix(&start), key.starts_with(&prefix));
    }

    #[test]
    fn rows_and_user_keys_are_in_the_same_order(
        bound in tricky_bytes(), key in tricky_bytes(), index in number(),
    ) {
        let row = version_row(&versions_of(7, &key), index);
        prop_assert_eq!(row >= versions_of(7, &bound), key >= bound);
    }
}

/// One key of each kind, with its name and its encoding in hex.
pub fn examples() -> Vec<(&'static str, Key, &'static str)> {
    let collection = CollectionName::parse("prod", "users").unwrap();
    let layer = 6;
    let index = 7;
    let key = Bytes::from_static(b"a\x00b");
    let tag = Name::parse("tag", "t").unwrap();
    let retention = |owner| Key::Retention { layer: 1, index: 2, owner };
    let by_tag = RetainedBy::Tag { collection_id: 2, name: tag.clone() };
    vec![
        ("applied", Key::Applied, "01"),
        ("conf-state", Key::ConfState, "02"),
        ("cluster", Key::Cluster, "03"),
        ("counters", Key::Counters, "04"),
        ("namespace", Key::Namespace(collection.namespace.clone()), "1070726f64"),
        ("collection", Key::Collection(collection.clone()), "1170726f64007573657273"),
        (
            "descriptor",
            Key::Descriptor { collection_id: 2, index: 1 },
            "120000000000000002fffffffffffffffe",
        ),
        ("layer", Key::Layer(2), "130000000000000002"),
        (
            "dropped",
            Key::Dropped { name: collection, collection_id: 2 },
            "1470726f64007573657273000000000000000002",
        ),
        (
            "retention-layer",
            retention(RetainedBy::Layer(3)),
            "1500000000000000010000000000000002010000000000000003",
        ),
        (
            "retention-tag",
            retention(by_tag),
            "150000000000000001000000000000000202000000000000000274",
        ),
        ("tag", Key::Tag { collection_id: 2, name: tag }, "16000000000000000274"),
        ("node", Key::Node(NodeId(3)), "200000000000000003"),
        ("removed-node", Key::RemovedNode(NodeId(3)), "210000000000000003"),
        ("pin", Key::Pin(NodeId(3)), "220000000000000003"),
        (
            "token",
            Key::Token([0xaa; 32]),
            "23aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
        ),
        ("session", Key::Session(4), "300000000000000004"),
        (
            "record",
            Key::Record { layer, key: key.clone(), index },
            "00000000000000066100ff620001fffffffffffffff8",
        ),
        (
            "range",
            Key::Range { layer, start: key.clone(), index },
            "00000000000000066100ff620001fffffffffffffff8",
        ),
        (
            "expiry",
            Key::Expiry(ExpiryKey {
                table: ExpiryTable::Stored,
                layer,
                ahead_ms: 1,
                ms: 2,
                version: index,
                key: key.clone(),
            }),
            "a20000000000000006000000000000000100000000000000020000000000000007610062",
        ),
        ("change", Key::Change { layer, index, key }, "00000000000000060000000000000007610062"),
        ("time", Key::Time(8), "0000000000000008"),
    ]
}

#[test]
fn the_encoding_of_keys_is_stable() {
    for (name, key, hex) in examples() {
        assert_eq!(HEXLOWER.encode(&key.encode()), hex, "{name}");
    }
}
