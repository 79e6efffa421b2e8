//! The encoding of keys, which sort like their fields.
//!
//! A key is the tag of its table, followed by its fields. Numbers are big-endian. A name is followed
//! by 00 unless it is the last field, so that `a` sorts before `ab` whatever follows.

mod owners;
mod records;

use std::cmp::Reverse;

use bytes::Bytes;
use ratoon_model::kv::Family;
use ratoon_model::pack::PackId;
use ratoon_model::types::{
    ClusterTime, CollectionId, CollectionName, LayerId, Name, NamespacePattern, NodeId, Scope,
    TokenId,
};

use super::error::StateError;

pub use owners::{Expiring, RetainedBy};
pub use records::{
    UserKey, change_row, keys_with_prefix, record_key, record_row, split_change, split_version,
    version_row, versions_of,
};

/// A key, or one of its fields.
pub trait Key: Sized {
    /// Whether 00 must separate it from a later field.
    const IS_TEXT: bool = false;

    fn write(&self, bytes: &mut Vec<u8>);

    /// Takes it from the start of `bytes`. It never panics, and accepts exactly what `write` writes.
    fn read(bytes: &mut &[u8]) -> Option<Self>;

    /// Writes a field that others follow.
    fn write_prefix(&self, bytes: &mut Vec<u8>) {
        self.write(bytes);
        bytes.extend(Self::IS_TEXT.then_some(0));
    }

    fn read_prefix(bytes: &mut &[u8]) -> Option<Self> {
        let field = Self::read(bytes)?;
        if Self::IS_TEXT {
            *bytes = bytes.strip_prefix(&[0])?;
        }
        Some(field)
    }

    /// Reads a key that takes all of `bytes`.
    fn decode(mut bytes: &[u8]) -> Option<Self> {
        Self::read(&mut bytes).filter(|_| bytes.is_empty())
    }
}

/// The key of a table with a single row.
impl Key for () {
    fn write(&self, _: &mut Vec<u8>) {}

    fn read(_: &mut &[u8]) -> Option<()> {
        Some(())
    }
}

impl<const N: usize> Key for [u8; N] {
    fn write(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(self);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        bytes.split_off(..N)?.try_into().ok()
    }
}

impl Key for bool {
    fn write(&self, bytes: &mut Vec<u8>) {
        bytes.push(u8::from(*self));
    }

    fn read(bytes: &mut &[u8]) -> Option<bool> {
        bytes.split_off_first().filter(|byte| **byte <= 1).map(|byte| *byte == 1)
    }
}

impl Key for u64 {
    fn write(&self, bytes: &mut Vec<u8>) {
        self.to_be_bytes().write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<u64> {
        Key::read(bytes).map(u64::from_be_bytes)
    }
}

impl Key for ClusterTime {
    fn write(&self, bytes: &mut Vec<u8>) {
        self.as_millis().write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<ClusterTime> {
        Key::read(bytes).map(ClusterTime::from_millis)
    }
}

/// A number whose highest value comes first.
impl Key for Reverse<u64> {
    fn write(&self, bytes: &mut Vec<u8>) {
        (!self.0).write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        u64::read(bytes).map(|inverted| Reverse(!inverted))
    }
}

impl Key for CollectionId {
    fn write(&self, bytes: &mut Vec<u8>) {
        self.0.write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<CollectionId> {
        Key::read(bytes).map(CollectionId)
    }
}

impl Key for LayerId {
    fn write(&self, bytes: &mut Vec<u8>) {
        self.0.write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<LayerId> {
        Key::read(bytes).map(LayerId)
    }
}

impl Key for NodeId {
    fn write(&self, bytes: &mut Vec<u8>) {
        self.0.write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<NodeId> {
        Key::read(bytes).map(NodeId)
    }
}

impl Key for TokenId {
    fn write(&self, bytes: &mut Vec<u8>) {
        self.0.write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<TokenId> {
        Key::read(bytes).map(TokenId)
    }
}

/// Any bytes. They must be the last field.
impl Key for Bytes {
    fn write(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(self);
    }

    fn read(bytes: &mut &[u8]) -> Option<Bytes> {
        Some(Bytes::copy_from_slice(std::mem::take(bytes)))
    }
}

/// Any text. It must be the last field.
impl Key for String {
    fn write(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(self.as_bytes());
    }

    fn read(bytes: &mut &[u8]) -> Option<String> {
        str::from_utf8(std::mem::take(bytes)).ok().map(str::to_owned)
    }
}

/// It must be the last field.
impl Key for PackId {
    fn write(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&self.to_bytes());
    }

    fn read(bytes: &mut &[u8]) -> Option<PackId> {
        PackId::from_bytes(std::mem::take(bytes))
    }
}

/// It must be the last field.
impl Key for NamespacePattern {
    fn write(&self, bytes: &mut Vec<u8>) {
        self.to_string().write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        String::read(bytes)?.parse().ok()
    }
}

impl Key for Name {
    const IS_TEXT: bool = true;

    fn write(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(self.as_str().as_bytes());
    }

    fn read(bytes: &mut &[u8]) -> Option<Name> {
        let length = memchr::memchr(0, bytes).unwrap_or(bytes.len());
        Name::parse("name", str::from_utf8(bytes.split_off(..length)?).ok()?).ok()
    }
}

impl Key for CollectionName {
    const IS_TEXT: bool = true;

    fn write(&self, bytes: &mut Vec<u8>) {
        self.namespace.write_prefix(bytes);
        self.name.write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Key::read(bytes).map(|(namespace, name)| CollectionName { namespace, name })
    }
}

/// A namespace comes before its collections. It must be the last field.
impl Key for Scope {
    fn write(&self, bytes: &mut Vec<u8>) {
        self.namespace.write_prefix(bytes);
        self.name.iter().for_each(|name| name.write(bytes));
    }

    fn read(bytes: &mut &[u8]) -> Option<Scope> {
        let namespace = Name::read_prefix(bytes)?;
        let name = if bytes.is_empty() { None } else { Some(Name::read(bytes)?) };
        Some(Scope { namespace, name })
    }
}

impl<A: Key, B: Key> Key for (A, B) {
    const IS_TEXT: bool = B::IS_TEXT;

    fn write(&self, bytes: &mut Vec<u8>) {
        self.0.write_prefix(bytes);
        self.1.write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some((A::read_prefix(bytes)?, B::read(bytes)?))
    }
}

impl<A: Key, B: Key, C: Key> Key for (A, B, C) {
    const IS_TEXT: bool = C::IS_TEXT;

    fn write(&self, bytes: &mut Vec<u8>) {
        self.0.write_prefix(bytes);
        self.1.write_prefix(bytes);
        self.2.write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some((A::read_prefix(bytes)?, B::read_prefix(bytes)?, C::read(bytes)?))
    }
}

/// The first key after all that begin with `prefix`, which is not all FF.
pub fn after_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while end.pop_if(|byte| *byte == 0xff).is_some() {}
    // Layer ids count up from 1 and never reach FF..FF.
    let last = end.last_mut().expect("a prefix begins with a tag or a layer, which are not all FF");
    *last += 1;
    end
}

/// The error for a stored key that cannot be decoded.
pub fn invalid(family: Family, key: &[u8]) -> StateError {
    let shown = &key[..key.len().min(24)];
    let family = family.name();
    StateError::corrupt(format!("family {family} has a row with the invalid key {shown:02x?}"))
}
