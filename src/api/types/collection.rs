//! Arguments of requests about collections.

use bytes::Bytes;

use super::{CollectionName, Name, Revision, Scope};

// Plain data without invariants, so the protobuf messages are used directly.
pub use crate::v1::{
    CollectionSettings as SettingsChange, Dependants, MergeRules, Note, OnConflict,
    ReplicationAction, Resolution,
};

/// Creates a collection with the records that another had at a revision, without copying them.
#[derive(Clone, PartialEq, Debug)]
pub struct CloneCollection {
    /// The collection to clone.
    pub source: CollectionName,
    /// The revision whose records the clone begins with.
    pub revision: Revision,
    /// The name of the clone, which must be free.
    pub target: CollectionName,
    /// Settings that differ from those of the source.
    pub settings: SettingsChange,
}

/// Deletes the keys from `start` up to `end`, exclusive. A client must set at least one bound.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeleteRange {
    /// The collection.
    pub collection: CollectionName,
    /// First key to delete; empty: no lower bound.
    pub start: Bytes,
    /// The key after the last one to delete; empty: no upper bound.
    pub end: Bytes,
}

/// The keys from `start` up to `end`, exclusive. The default contains all keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyBounds {
    /// The first key; empty: no lower bound.
    pub start: Bytes,
    /// The key after the last one; empty: no upper bound.
    pub end: Bytes,
}

impl KeyBounds {
    /// The keys that begin with `prefix`.
    pub fn of_prefix(prefix: impl Into<Bytes>) -> KeyBounds {
        let start = prefix.into();
        // 0xff has no successor, so the byte before it is increased.
        let kept = start.iter().rposition(|byte| *byte != 0xff).map_or(0, |at| at + 1);
        let mut end = start[..kept].to_vec();
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        KeyBounds { start, end: end.into() }
    }

    /// Only this key.
    pub fn of_key(key: Bytes) -> KeyBounds {
        // A bound may not be longer than a key, and the longest key is the prefix of no other.
        if key.len() >= crate::limits::KEY_BYTES_MAX {
            return KeyBounds::of_prefix(key);
        }
        KeyBounds { end: [&key, &[0][..]].concat().into(), start: key }
    }

    /// Whether these are the bounds that a program computes from an empty prefix: from the lowest
    /// key to no end, or to a character that programs append to a prefix to get its end.
    pub fn is_everything(&self) -> bool {
        const PREFIX_ENDS: [&str; 6] = ["", "~", "\x7f", "\u{ff}", "\u{ffff}", "\u{10ffff}"];
        let is_from_first = matches!(self.start[..], [] | [0]);
        let is_to_last = self.end.starts_with(&[0xff])
            || PREFIX_ENDS.iter().any(|end| self.end == end.as_bytes());
        is_from_first && is_to_last
    }

    /// Whether `key` is within the bounds.
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && (self.end.is_empty() || *key < *self.end)
    }
}

/// Names a revision of a collection, and keeps it readable until the tag is dropped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CreateTag {
    /// The collection.
    pub collection: CollectionName,
    /// The tag's name, unique in the collection.
    pub tag: Name,
    /// The revision.
    pub revision: Revision,
}

/// How a clone is merged. The default writes all its changes to its source, and refuses conflicts.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct MergeOptions {
    /// The revision of the clone to merge, for example the revision that was reviewed.
    pub revision: Revision,
    /// Merge in the other direction: the target is the clone, and gets the changes of its source.
    pub update: bool,
    /// What happens to records that both sides have changed.
    pub rules: MergeRules,
    /// A precondition: the merge changes this collection or namespace.
    pub target: Option<Scope>,
    /// A precondition: no record of the target was written after this revision.
    pub if_unchanged_since: Option<Revision>,
    /// The message and author for the commit history of the target.
    pub note: Note,
}

impl From<OnConflict> for MergeOptions {
    fn from(on_conflict: OnConflict) -> MergeOptions {
        let rules = MergeRules { on_conflict: on_conflict.into(), ..MergeRules::default() };
        MergeOptions { rules, ..MergeOptions::default() }
    }
}
