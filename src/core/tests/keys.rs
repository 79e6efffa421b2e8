//! Order, round trips and golden bytes of keys.

use std::cmp::Reverse;
use std::fmt::Debug;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use proptest::prelude::*;
use ratoon_core::FEATURES;
use ratoon_model::types::{
    ClusterTime, CollectionId, CollectionName, LayerId, Name, NodeId, Scope,
};
use ratoon_store::key::{
    Expiring, Key, RetainedBy, UserKey, after_prefix, change_row, keys_with_prefix, record_row,
    version_row, versions_of,
};
use ratoon_store::table::KeyRange;
use ratoon_store::tables::*;

/// Bytes from a small set, so that prefixes, zeros and terminators collide.
fn tricky_bytes() -> impl Strategy<Value = Bytes> {
    let byte = prop_oneof![Just(0x00), Just(0x01), Just(0xfe), Just(0xff), Just(b'a')];
    prop::collection::vec(byte, 0..6).prop_map(Bytes::from)
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..3_u64, any::<u64>(), Just(u64::MAX)]
}

fn collection_id() -> impl Strategy<Value = CollectionId> {
    number().prop_map(CollectionId)
}

fn collection_name() -> impl Strategy<Value = CollectionName> {
    ("[a-z0-9][a-z0-9._-]{0,3}", "[a-z0-9][a-z0-9._-]{0,3}")
        .prop_map(|(namespace, name)| CollectionName::parse(&namespace, &name).unwrap())
}

fn owner() -> impl Strategy<Value = RetainedBy> {
    prop_oneof![
        number().prop_map(LayerId).prop_map(RetainedBy::Layer),
        number().prop_map(RetainedBy::Log),
        collection_id().prop_map(RetainedBy::MergeBase),
        (collection_id(), collection_name())
            .prop_map(|(collection_id, name)| RetainedBy::Tag { collection_id, name: name.name }),
    ]
}

fn expiring() -> impl Strategy<Value = Expiring> {
    prop_oneof![
        collection_id().prop_map(Expiring::Collection),
        collection_name().prop_map(|name| Expiring::Namespace(name.name)),
        (collection_id(), number()).prop_map(|(id, index)| Expiring::Undo(id, index)),
        (collection_id(), collection_name()).prop_map(|(id, name)| Expiring::Tag(id, name.name)),
        tricky_bytes()
            .prop_map(Expiring::Row)
            .prop_filter("has a tag", |it| *it != Expiring::Row(Bytes::new())),
    ]
}

fn encoded(key: &impl Key) -> Vec<u8> {
    let mut bytes = Vec::new();
    key.write(&mut bytes);
    bytes
}

fn assert_round_trips<K: Key + PartialEq + Debug>(key: K) {
    assert_eq!(K::decode(&encoded(&key)), Some(key));
}

proptest! {
    #[test]
    fn every_field_round_trips(
        name in collection_name(), bytes in tricky_bytes(), number in number(), owner in owner(),
        expiring in expiring(),
    ) {
        assert_round_trips((number, Reverse(number), owner));
        assert_round_trips((NodeId(number), expiring));
        assert_round_trips((name.clone(), number > 1, bytes.clone()));
        assert_round_trips((name.namespace.clone(), name.name.clone()));
        assert_round_trips((number, UserKey(bytes), Reverse(number)));
        assert_round_trips(Scope::from(&name.namespace));
        assert_round_trips(Scope::from(&name));
    }

    #[test]
    fn keys_sort_like_their_fields(
        a in (collection_name(), number(), tricky_bytes()),
        b in (collection_name(), number(), tricky_bytes()),
    ) {
        prop_assert_eq!(encoded(&a).cmp(&encoded(&b)), a.cmp(&b));
    }

    #[test]
    fn records_sort_by_layer_then_key_then_newest_version_first(
        a in (number(), tricky_bytes(), number()),
        b in (number(), tricky_bytes(), number()),
    ) {
        let row = |(layer, key, index): &(u64, Bytes, u64)| {
            record_row(LayerId(*layer), key, *index)
        };
        let order = (a.0, &a.1, std::cmp::Reverse(a.2)).cmp(&(b.0, &b.1, std::cmp::Reverse(b.2)));
        prop_assert_eq!(row(&a).cmp(&row(&b)), order);
    }

    #[test]
    fn collections_sort_by_namespace_then_name(a in collection_name(), b in collection_name()) {
        let row = |name: &CollectionName| COLLECTIONS.encode_key(name);
        prop_assert_eq!(row(&a).cmp(&row(&b)), a.cmp(&b));
    }

    #[test]
    fn a_prefix_of_rows_is_a_prefix_of_user_keys(prefix in tricky_bytes(), key in tricky_bytes()) {
        let row = version_row(&versions_of(LayerId(7), &key), 9);
        let start = keys_with_prefix(LayerId(7), &prefix);
        prop_assert_eq!(row.starts_with(&start), key.starts_with(&prefix));
        prop_assert_eq!(row >= start && row < after_prefix(&start), key.starts_with(&prefix));
    }

    #[test]
    fn rows_and_user_keys_are_in_the_same_order(
        bound in tricky_bytes(), key in tricky_bytes(), index in number(),
    ) {
        let row = version_row(&versions_of(LayerId(7), &key), index);
        prop_assert_eq!(row >= versions_of(LayerId(7), &bound), key >= bound);
    }
}

/// One key of each kind, with its name and its encoding in hex.
pub fn examples() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let collection = CollectionName::parse("prod", "users").unwrap();
    let layer = LayerId(6);
    let index = 7;
    let key = Bytes::from_static(b"a\x00b");
    let tag = Name::parse("tag", "t").unwrap();
    let retention = |owner| RETENTIONS.encode_key(&(LayerId(1), 2, owner));
    let by_tag = RetainedBy::Tag { collection_id: CollectionId(2), name: tag.clone() };
    vec![
        ("applied", APPLIED.encode_key(&()), "01"),
        ("conf-state", CONF_STATE.encode_key(&()), "02"),
        ("cluster", CLUSTER.encode_key(&()), "03"),
        ("counters", COUNTERS.encode_key(&()), "04"),
        ("namespace", NAMESPACES.encode_key(&collection.namespace), "1070726f64"),
        ("collection", COLLECTIONS.encode_key(&collection), "1170726f64007573657273"),
        (
            "descriptor",
            DESCRIPTORS.encode_key(&(CollectionId(2), Reverse(1))),
            "120000000000000002fffffffffffffffe",
        ),
        ("layer", LAYERS.encode_key(&LayerId(2)), "130000000000000002"),
        (
            "dropped",
            DROPPED.encode_key(&(collection, CollectionId(2))),
            "1470726f64007573657273000000000000000002",
        ),
        (
            "retention-layer",
            retention(RetainedBy::Layer(LayerId(3))),
            "1500000000000000010000000000000002010000000000000003",
        ),
        (
            "retention-tag",
            retention(by_tag),
            "150000000000000001000000000000000202000000000000000274",
        ),
        ("tag", TAGS.encode_key(&(CollectionId(2), tag)), "16000000000000000274"),
        ("node", NODES.encode_key(&NodeId(3)), "200000000000000003"),
        ("removed-node", REMOVED_NODES.encode_key(&NodeId(3)), "210000000000000003"),
        ("pin", PINS.encode_key(&NodeId(3)), "220000000000000003"),
        (
            "token",
            JOIN_TOKENS.encode_key(&[0xaa; 32]),
            "23aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
        ),
        ("session", SESSIONS.encode_key(&4), "300000000000000004"),
        ("record", record_row(layer, &key, index), "00000000000000066100ff620001fffffffffffffff8"),
        (
            "range",
            RANGES.encode_key(&(layer, UserKey(key.clone()), Reverse(index))),
            "00000000000000066100ff620001fffffffffffffff8",
        ),
        (
            "expiry",
            STORED_EXPIRIES.encode_key(&(layer, (1, 2), (index, key.clone()))),
            "a20000000000000006000000000000000100000000000000020000000000000007610062",
        ),
        ("change", change_row(layer, index, &key), "00000000000000060000000000000007610062"),
        ("time", TIMES.encode_key(&ClusterTime::from_millis(8)), "0000000000000008"),
    ]
}

#[test]
fn the_encoding_of_keys_is_stable() {
    for (name, key, hex) in examples() {
        assert_eq!(HEXLOWER.encode(&key), hex, "{name}");
    }
}

#[test]
fn no_two_tables_share_a_key() {
    let tables = Vec::from_iter(FEATURES.tables());
    for table in &tables {
        let KeyRange { family, start, .. } = table.range();
        let owners = tables.iter().filter(|other| other.has_key(family, &start));
        assert_eq!(owners.count(), 1, "the tag {start:02x?} in {family:?}");
    }
}
