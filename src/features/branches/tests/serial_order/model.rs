//! A collection as a plain map, and what the writes of clients do to it.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use ratoon_api::files::{Chunk, File};
use ratoon_store::read;
use ratoon_testkit::*;

pub type Key = &'static str;
pub type Values = BTreeMap<Key, Item>;
/// With the version of each.
pub type Content = BTreeMap<Key, (Item, Index)>;

pub const KEYS: &[Key] = &["a", "b", "c", "d", "e", "f"];
/// The content of `Item::File(n)` is a chunk of n bytes.
pub const FILE_SIZES: [u64; 2] = [1, 2];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Item {
    Counter(i64),
    Document { price: Option<u64>, is_seen: bool },
    File(u64),
}

#[derive(Clone, Debug)]
pub enum ClientWrite {
    Put(Key, Item),
    /// With the precondition that the key is as the model says.
    PutIfCurrent(Key, Item),
    /// With the previous version as its precondition.
    PutIfStale(Key, Item),
    Patch(Key),
    Increment(Key),
    Delete(Key),
    DeleteFrom(Key),
}

pub fn chunk(size: u64) -> Chunk {
    Chunk::new(Bytes::from(vec![0; size as usize]), false).unwrap()
}

impl Item {
    pub fn of(record: &Record) -> Item {
        if let Some(file) = record.file() {
            return Item::File(file.size);
        }
        let json: serde_json::Value = serde_json::from_slice(&record.value).unwrap();
        match json.as_i64() {
            Some(count) => Item::Counter(count),
            None => Item::Document { price: json["price"].as_u64(), is_seen: json["seen"] == true },
        }
    }

    pub fn put(self) -> Action {
        let json = match self {
            Item::Counter(count) => count.to_string(),
            Item::Document { price: Some(price), is_seen: false } => {
                format!(r#"{{"price":{price}}}"#)
            }
            Item::Document { .. } => unreachable!("only a patch writes {self:?}"),
            Item::File(size) => {
                return File { size, chunks: vec![chunk(size).reference], ..File::default() }.put();
            }
        };
        Action::put(json, "application/json")
    }
}

impl ClientWrite {
    pub fn command(&self, content: &Content) -> Command {
        let version = |key: Key| content.get(key).map(|(_, version)| *version);
        let single = match *self {
            ClientWrite::Put(key, item) => write(key, Condition::Always, item.put()),
            ClientWrite::PutIfCurrent(key, item) => {
                write(key, version(key).map_or(Condition::Absent, Condition::Version), item.put())
            }
            ClientWrite::PutIfStale(key, item) => {
                let stale = version(key).map_or(1, |current| current - 1);
                write(key, Condition::Version(stale), item.put())
            }
            ClientWrite::Increment(key) => write(
                key,
                Condition::Always,
                Action::Increment { by: 1, expiry: Default::default() },
            ),
            ClientWrite::Delete(key) => delete(key),
            ClientWrite::Patch(key) => return patch_in("c", key, r#"{"seen":true}"#),
            ClientWrite::DeleteFrom(key) => return delete_range("c", key, ""),
        };
        write_to("c", single)
    }

    pub fn effect(&self, before: &Content, index: Index) -> Result<Content, Code> {
        let old = |key: Key| before.get(key).map(|(item, _)| *item);
        let mut after = before.clone();
        match *self {
            ClientWrite::Put(key, item) | ClientWrite::PutIfCurrent(key, item) => {
                after.insert(key, (item, index));
            }
            ClientWrite::PutIfStale(..) => return Err(Code::ConditionFailed),
            ClientWrite::Patch(key) => {
                let price = match old(key) {
                    Some(Item::Document { price, .. }) => price,
                    Some(Item::Counter(_)) | None => None,
                    Some(Item::File(_)) => return Err(Code::NotJson),
                };
                after.insert(key, (Item::Document { price, is_seen: true }, index));
            }
            ClientWrite::Increment(key) => {
                let Item::Counter(count) = old(key).unwrap_or(Item::Counter(0)) else {
                    return Err(Code::NotInteger);
                };
                after.insert(key, (Item::Counter(count + 1), index));
            }
            ClientWrite::Delete(key) => after.retain(|other, _| *other != key),
            ClientWrite::DeleteFrom(key) => after.retain(|other, _| *other < key),
        }
        Ok(after)
    }
}

pub fn key_of(record: &Record) -> Key {
    KEYS.iter().find(|key| record.key == key.as_bytes()).unwrap()
}

/// What the replica shows. Scans and gets must agree.
pub fn content(replica: &Replica, name: &str, revision: Revision) -> Content {
    let view = replica.view();
    let name = collection(name);
    let options = ScanOptions { revision, ..ScanOptions::default() };
    let scanned = read::scan(&view, &name, &options).unwrap().records;
    let keys: Vec<Bytes> = KEYS.iter().copied().map(Bytes::from).collect();
    let (got, _) = read::multi_get(&view, &name, &keys, &options.revision, false).unwrap();
    assert_eq!(scanned, got);
    got.iter().map(|record| (key_of(record), (Item::of(record), record.version))).collect()
}

pub fn values_of(content: &Content) -> Values {
    content.iter().map(|(key, (item, _))| (*key, *item)).collect()
}

/// The content after one entry has written those of the values that differ.
pub fn advanced(before: &Content, values: Values, index: Index) -> Content {
    let with_version = |(key, item): (Key, Item)| match before.get(key) {
        Some(&(old, version)) if old == item => (key, (item, version)),
        _ => (key, (item, index)),
    };
    values.into_iter().map(with_version).collect()
}

pub fn changed_keys(before: &Content, after: &Content) -> Vec<Key> {
    KEYS.iter().copied().filter(|key| before.get(key) != after.get(key)).collect()
}

fn key() -> impl Strategy<Value = Key> {
    prop::sample::select(KEYS)
}

/// There are few, so that two sides often agree.
fn item() -> impl Strategy<Value = Item> {
    prop_oneof![
        (1..3_i64).prop_map(Item::Counter),
        (1..3_u64).prop_map(|price| Item::Document { price: Some(price), is_seen: false }),
        prop::sample::select(&FILE_SIZES[..]).prop_map(Item::File),
    ]
}

pub fn values() -> impl Strategy<Value = Values> {
    prop::collection::vec((key(), item()), 1..12).prop_map(Values::from_iter)
}

pub fn client_write() -> impl Strategy<Value = ClientWrite> {
    prop_oneof![
        (key(), item()).prop_map(|(key, item)| ClientWrite::Put(key, item)),
        (key(), item()).prop_map(|(key, item)| ClientWrite::PutIfCurrent(key, item)),
        (key(), item()).prop_map(|(key, item)| ClientWrite::PutIfStale(key, item)),
        key().prop_map(ClientWrite::Patch),
        key().prop_map(ClientWrite::Increment),
        key().prop_map(ClientWrite::Delete),
        key().prop_map(ClientWrite::DeleteFrom),
    ]
}
