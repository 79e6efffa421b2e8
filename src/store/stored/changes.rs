//! Rows for change feeds, merges and replications.

use bincode::{BorrowDecode, Encode};
use ratoon_model::types::{ClusterTime, CollectionId, LayerId};

use super::{Commit, CommitTime, Counts};

/// Metadata of a layer's change log: its rows in the column family `changes`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct ChangeLog {
    pub bytes: u64,
    /// All changes that became visible after this index are stored.
    pub trimmed_to: u64,
    /// Index of the layer's oldest `Watermark`; 0: it has none.
    pub first_watermark: u64,
    /// The end of the layer's last window; 0: it has had none. See `store/visibility/windows.rs`.
    pub last_window_end: u64,
}

/// The rows that a running merge has written to a layer. See `store/visibility/windows.rs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Staging {
    /// The version under which all these rows are stored.
    pub version: u64,
    /// What they add to the layer's counts when they are published.
    pub records: i64,
    pub bytes: i64,
    /// Whether the writes of clients are blocked, because they came faster than the merge could
    /// catch up.
    pub blocks_writers: bool,
}

/// A layer that clients cannot write to. See `store/visibility/watermarks.rs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Frozen {
    pub reason: FreezeReason,
    /// The commit that readers see.
    pub watermark: Commit,
    /// The counts without the staged rows, if there are staged rows above the watermark.
    pub published_counts: Option<Counts>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub enum FreezeReason {
    /// The staged rows are being deleted. Staged rows with a lower version than this are already
    /// gone.
    Rollback(u64),
    Fetch,
    Mirror,
    Fence,
}

/// What readers of a layer see from an index on, until the next watermark; layer and index are the
/// key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Watermark {
    /// The time that decides what has expired. If it is set, readers see the layer as of the
    /// watermark's index. If it is None, the layer was thawed, and readers see the index that they
    /// ask for.
    pub time: Option<CommitTime>,
}

/// A change of a collection as a whole; index and collection id are the key. If `before` and
/// `after` are equal, the settings have changed.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct CollectionEvent {
    /// The name and layer of the collection before the event; None if it did not exist.
    pub before: Option<Placement>,
    pub after: Option<Placement>,
    /// Whether the collection was created without records.
    pub is_empty: bool,
    /// Whether the collection was dropped together with its history.
    pub is_purged: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Placement {
    pub namespace: String,
    pub name: String,
    pub layer: LayerId,
}

/// Backpressure for a lagging mirror: writes are refused from a monotonic time on, unless the
/// mirror of a slot reports progress.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct LagGuard {
    pub namespace: String,
    pub slot: String,
    /// The collection whose writes are guarded; 0: all collections of the namespace.
    pub collection_id: CollectionId,
    pub until: ClusterTime,
}

/// Changes of the same kind in one version; layer, index and the last user key are the key. See
/// `store/change_log.rs`.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct ChangeGroup<'a> {
    pub change: Change,
    /// The keys of the group other than the last, sorted.
    pub earlier_keys: Vec<&'a [u8]>,
}

/// What a write did.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub enum Change {
    /// Stored a value.
    Put,
    /// Wrote a tombstone.
    Delete,
    /// Deleted a range that begins at the key.
    DeleteRange {
        /// The exclusive end of the range; None: no upper bound.
        end: Option<Vec<u8>>,
    },
}
