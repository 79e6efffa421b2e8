//! The ordered key-value view that the state machine reads and the batch that it writes.
//!
//! RocksDB implements it in production, an in-memory fake in simulations.

use std::collections::BTreeMap;

use bytes::Bytes;
use thiserror::Error;

use crate::empty_ranges::EmptyRanges;
use crate::types::{Code, Failure, RegisteredClient, UnixTime};

/// A column family of the state database.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Family {
    /// Everything else: collections, nodes, sessions, the applied index.
    Meta,
    Records,
    Ranges,
    /// What each index wrote, by layer.
    Changes,
    /// Commit time to index.
    Times,
}

impl Family {
    pub const ALL: [Family; 5] =
        [Family::Meta, Family::Records, Family::Ranges, Family::Changes, Family::Times];

    /// The name on disk.
    pub fn name(self) -> &'static str {
        match self {
            Family::Meta => "meta",
            Family::Records => "records",
            Family::Ranges => "ranges",
            Family::Changes => "changes",
            Family::Times => "times",
        }
    }
}

/// Every key of `Family::Records` ends with a version of this length.
pub const VERSION_BYTES: usize = 8;

/// Classifies a failure by who has to act.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoreFault {
    /// Stored bytes do not match their checksum, or contradict each other: the node repairs its
    /// state, and the operator replaces a node with a corrupt log.
    Corrupt,
    /// The operator frees disk space and restarts the node.
    DiskFull,
    /// The node is stopping, or a snapshot has replaced this state: the caller retries the read.
    Closed,
    /// The operator checks the disk.
    Other,
}

/// The store failed. A node that cannot write its state must stop, unless the state is corrupt: that is
/// repaired.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[error("{attempted}: {cause}")]
pub struct KvError {
    pub attempted: String,
    /// The store's own message.
    pub cause: String,
    pub fault: StoreFault,
}

/// A consistent, immutable view of the state.
pub trait View: Send + Sync {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError>;

    /// Returns a cursor over a column family. It has no position until the first seek.
    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a>;

    /// A cursor that only moves forward, and may miss the rows from `end` on. So a store need not
    /// skip the deleted rows after a range, however many there are.
    fn cursor_before<'a>(&'a self, family: Family, _end: &[u8]) -> Box<dyn Cursor + 'a> {
        self.cursor(family)
    }

    /// A cursor over `Family::Records` that only supports `seek` and `next`. It may miss rows whose
    /// keys differ from the requested key in more than the version, so a store can skip files by
    /// their bloom filters.
    fn version_cursor<'a>(&'a self) -> Box<dyn Cursor + 'a> {
        self.cursor(Family::Records)
    }

    /// The client whose permissions limit the history that clones inherit; see
    /// `store/read/sources.rs`. `None` means that there is no limit.
    fn reader(&self) -> Option<&RegisteredClient> {
        None
    }

    /// The time of day at which a client reads this view; see `store/read/hiding.rs`. `None`
    /// means the time of its last entry.
    fn time_of_day(&self) -> Option<UnixTime> {
        None
    }

    /// What scans have learnt about this state. It differs between replicas, so the views of the
    /// applier have none.
    fn empty_ranges(&self) -> Option<&EmptyRanges> {
        None
    }

    /// The space that the rows from `start` to before `end` take. A store with files estimates it
    /// from their indexes, without what is not flushed; so the result differs between replicas.
    fn stored_bytes(&self, family: Family, start: &[u8], end: &[u8]) -> Result<u64, KvError> {
        let mut cursor = self.cursor(family);
        let mut bytes = 0;
        cursor.seek(start);
        while let Some((key, value)) = cursor.entry().filter(|(key, _)| *key < end) {
            bytes += (key.len() + value.len()) as u64;
            cursor.next();
        }
        cursor.status().map(|()| bytes)
    }
}

/// Iterates over keys in byte order.
pub trait Cursor: Send {
    /// Moves to the first key at or after `key`.
    fn seek(&mut self, key: &[u8]);
    /// Moves to the last key at or before `key`.
    fn seek_for_prev(&mut self, key: &[u8]);
    fn next(&mut self);
    fn prev(&mut self);
    /// The current key and value; None past either end or after an error.
    fn entry(&self) -> Option<(&[u8], &[u8])>;
    /// Distinguishes the end of the rows from an error; call it whenever `entry` is None.
    fn status(&self) -> Result<(), KvError>;

    /// Like `entry`, but it need not read the value of a record. So it may succeed where `entry`
    /// fails.
    fn head(&self) -> Option<RowHead<'_>> {
        self.entry().map(|(key, value)| RowHead::whole(key, value))
    }

    fn key(&self) -> Option<&[u8]> {
        self.head().map(|head| head.key)
    }

    /// The whole row whose head the cursor has.
    fn require_entry(&self) -> Result<(&[u8], &[u8]), KvError> {
        if let Some(entry) = self.entry() {
            return Ok(entry);
        }
        self.status()?;
        Err(KvError {
            attempted: "reading the state".to_owned(),
            cause: "a cursor lost its row".to_owned(),
            fault: StoreFault::Corrupt,
        })
    }
}

/// The beginning of a row; see `codec/versions.rs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RowHead<'a> {
    pub key: &'a [u8],
    /// The whole row, or all of it but the value of a record.
    pub bytes: &'a [u8],
    /// The length of the whole row, which is the same on all replicas.
    pub row_bytes: usize,
}

impl<'a> RowHead<'a> {
    pub fn whole(key: &'a [u8], bytes: &'a [u8]) -> Self {
        RowHead { key, bytes, row_bytes: bytes.len() }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Deletion {
    /// The key may have been written more than once.
    Any,
    /// The key was written exactly once.
    Single,
}

/// The writes of a batch to one key. The deletion comes first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyWrites {
    pub deletion: Option<Deletion>,
    pub put: Option<Vec<u8>>,
}

impl KeyWrites {
    fn bytes(&self, key: usize) -> usize {
        let deletion = self.deletion.map_or(0, |_| key);
        deletion + self.put.as_ref().map_or(0, |value| key + value.len())
    }
}

/// The writes of a batch to one family. Deletions are separate, so that a search for the next row
/// does not step over thousands of them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FamilyWrites {
    pub deletions: BTreeMap<Vec<u8>, Deletion>,
    pub puts: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// An atomic write batch. Only the last put of a key is kept.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Batch {
    families: [FamilyWrites; Family::ALL.len()],
    bytes: usize,
}

impl Batch {
    /// Adds a put to the batch. Like the other methods, it returns the previous writes to the key.
    pub fn put(&mut self, family: Family, key: Vec<u8>, value: Vec<u8>) -> KeyWrites {
        let deletion = self.family(family).deletions.get(&key).copied();
        self.set(family, key, KeyWrites { deletion, put: Some(value) })
    }

    /// Removes a key that may have been written more than once.
    pub fn delete(&mut self, family: Family, key: Vec<u8>) -> KeyWrites {
        self.set(family, key, KeyWrites { deletion: Some(Deletion::Any), put: None })
    }

    /// Removes a key that was written exactly once.
    pub fn single_delete(&mut self, family: Family, key: Vec<u8>) -> KeyWrites {
        let FamilyWrites { deletions, puts } = self.family(family);
        let deletion = if puts.contains_key(&key) {
            // The put is dropped from the batch, so the store never has it.
            deletions.get(&key).copied()
        } else {
            Some(Deletion::Single)
        };
        self.set(family, key, KeyWrites { deletion, put: None })
    }

    /// Replaces the writes to a key.
    pub fn set(&mut self, family: Family, key: Vec<u8>, writes: KeyWrites) -> KeyWrites {
        let FamilyWrites { deletions, puts } = &mut self.families[family as usize];
        let key_bytes = key.len();
        self.bytes += writes.bytes(key_bytes);
        // The last map that needs the key gets it, so a plain put or deletion copies none.
        let (deletion, put) = match (writes.deletion, writes.put) {
            (None, None) => (deletions.remove(&key), puts.remove(&key)),
            (None, Some(value)) => (deletions.remove(&key), puts.insert(key, value)),
            (Some(deletion), None) => {
                let put = puts.remove(&key);
                (deletions.insert(key, deletion), put)
            }
            (Some(deletion), Some(value)) => {
                (deletions.insert(key.clone(), deletion), puts.insert(key, value))
            }
        };
        let previous = KeyWrites { deletion, put };
        self.bytes -= previous.bytes(key_bytes);
        previous
    }

    pub fn family(&self, family: Family) -> &FamilyWrites {
        &self.families[family as usize]
    }

    pub fn len(&self) -> usize {
        self.families.iter().map(|writes| writes.deletions.len() + writes.puts.len()).sum()
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl From<KvError> for Failure {
    fn from(error: KvError) -> Failure {
        let code = match error.fault {
            StoreFault::Corrupt => {
                let hint =
                    "ask another node; `ratoon status` shows whether this one can be repaired";
                let message = format!("this node is corrupt: {error}");
                return Failure::new(Code::Unavailable, message).hint(hint);
            }
            StoreFault::DiskFull => Code::DiskFull,
            // A snapshot replaced the state during the read.
            StoreFault::Closed => Code::NotReady,
            StoreFault::Other => Code::LocalFault,
        };
        Failure::new(code, error.to_string())
    }
}
