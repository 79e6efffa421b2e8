//! Writes of records.

use bytes::Bytes;

use super::{CollectionName, Index};

/// Writes that are executed atomically. Each key may appear once.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct WriteBatch {
    /// The writes. Their order has no effect: all preconditions are checked before anything is
    /// written.
    pub writes: Vec<Write>,
}

impl<const N: usize> From<[Write; N]> for WriteBatch {
    fn from(writes: [Write; N]) -> WriteBatch {
        WriteBatch { writes: writes.into() }
    }
}

impl From<Vec<Write>> for WriteBatch {
    fn from(writes: Vec<Write>) -> WriteBatch {
        WriteBatch { writes }
    }
}

/// One write of a batch: an action on a key, under a precondition.
#[derive(Clone, PartialEq, Debug)]
pub struct Write {
    /// The collection.
    pub collection: CollectionName,
    /// The key: 1 byte to 4 KiB, any bytes.
    pub key: Bytes,
    /// The precondition. The whole batch is refused if it is not met.
    pub condition: Condition,
    /// What to do with the key.
    pub action: Action,
}

impl Write {
    /// An unconditional write.
    pub fn new(collection: &CollectionName, key: impl Into<Bytes>, action: Action) -> Write {
        let condition = Condition::Always;
        Write { collection: collection.clone(), key: key.into(), condition, action }
    }

    /// Stores a value.
    pub fn put(
        collection: &CollectionName,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Write {
        Write::new(collection, key, Action::put(value, ""))
    }

    /// Merges a JSON document into the value.
    pub fn patch(
        collection: &CollectionName,
        key: impl Into<Bytes>,
        patch: impl Into<Bytes>,
    ) -> Write {
        Write::new(collection, key, Action::Patch { patch: patch.into() })
    }

    /// Adds to a value that is an integer.
    pub fn increment(collection: &CollectionName, key: impl Into<Bytes>, by: i64) -> Write {
        Write::new(collection, key, Action::Increment { by, expiry: Expiry::Never })
    }

    /// Removes the value.
    pub fn delete(collection: &CollectionName, key: impl Into<Bytes>) -> Write {
        Write::new(collection, key, Action::Delete)
    }

    /// Sets an expiry. Only affects a put, and an increment that creates its record.
    pub fn expires(mut self, at: Expiry) -> Write {
        if let Action::Put { expiry, .. } | Action::Increment { expiry, .. } = &mut self.action {
            *expiry = at;
        }
        self
    }

    /// Adds the condition that the key does not exist.
    pub fn if_absent(self) -> Write {
        Write { condition: Condition::Absent, ..self }
    }

    /// Adds the condition that the key exists with exactly this version.
    pub fn if_version(self, version: Index) -> Write {
        Write { condition: Condition::Version(version), ..self }
    }
}

/// The precondition of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// No condition.
    Always,
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The key exists with exactly this version.
    Version(Index),
}

/// The action of a write.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    /// Stores a value.
    Put {
        /// The value: up to 4 MiB, any bytes.
        value: Bytes,
        /// MIME type, at most 255 bytes; empty: the content type of the collection.
        content_type: String,
        /// When the record expires.
        expiry: Expiry,
    },
    /// Merges a JSON document into the value (RFC 7396); an absent value counts as `{}`. Content
    /// type and expiry do not change.
    Patch {
        /// A JSON document of up to 4 MiB.
        patch: Bytes,
    },
    /// Adds to a value that is a 64-bit decimal integer; an absent value counts as 0. Content type
    /// and expiry of an existing record do not change.
    Increment {
        /// The amount to add; may be negative.
        by: i64,
        /// When the record expires, if the increment creates it.
        expiry: Expiry,
    },
    /// Deletes the key.
    Delete,
    /// Writes nothing; only checks the precondition.
    Check,
}

impl Action {
    /// Stores a value that never expires.
    pub fn put(value: impl Into<Bytes>, content_type: impl Into<String>) -> Action {
        let value = value.into();
        let content_type = content_type.into();
        Action::Put { value, content_type, expiry: Expiry::Never }
    }
}

/// When a record expires, by the commit time of the cluster. Expired records are invisible.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Expiry {
    /// Never.
    #[default]
    Never,
    /// This many milliseconds after the write.
    AfterMs(u64),
    /// At this time, milliseconds since 1970.
    AtUnixMs(u64),
}
