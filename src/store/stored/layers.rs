//! Rows of layers, and of the versions in them.

use std::collections::BTreeMap;

use bincode::{BorrowDecode, Encode};
use ratoon_model::types::{ClusterTime, CollectionId, LayerId, RunningTime};

use super::{ChangeLog, Commit, Frozen, Settings, Staging};

/// Where the records of a collection are stored; the layer id is the key. A truncated collection
/// continues in a new layer.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Layer {
    /// The collection that writes, or wrote, to it.
    pub collection_id: CollectionId,
    /// Layers that a read falls through to when this one has no version of a key, nearest first.
    pub below: Vec<LayerRef>,
    /// The index at which the layer's collection was dropped or truncated. Nothing is written to
    /// the layer from then on.
    pub closed_at: Option<u64>,
    pub settings: Settings,
    /// Content of the collection when the layer was last written to.
    pub counts: Counts,
    /// Content of the layer itself.
    pub stored: LayerStored,
    /// The oldest commit from which all history is readable. A read below it needs a retention
    /// reference at exactly the index of the read. The horizon never moves back.
    pub gc_horizon: Commit,
    /// Monotonic time at which the last pass of garbage collection began; 0: there was none.
    pub passed_at: ClusterTime,
    /// The garbage collection pass in progress.
    pub pass: Option<Pass>,
    /// Progress of a materialization.
    pub copies: Copies,
    pub retentions: u64,
    pub changes: ChangeLog,
    pub frozen: Option<Frozen>,
    pub staging: Option<Staging>,
    /// What quotas charge for the content types of its versions.
    pub type_bytes: u64,
}

impl Layer {
    /// The counts without staged rows.
    pub fn published_counts(&self) -> Counts {
        self.frozen.and_then(|frozen| frozen.published_counts).unwrap_or(self.counts)
    }

    /// Whether garbage collection is removing the whole layer. If so, no new reader or retention
    /// reference may use it.
    pub fn is_being_removed(&self) -> bool {
        self.pass.as_ref().is_some_and(|pass| pass.everything)
    }

    /// Whether the layer was closed before the GC horizon. If so, its dropped collection cannot be
    /// restored, and only retention references keep content.
    pub fn is_out_of_history(&self) -> bool {
        self.is_being_removed()
            || self.closed_at.is_some_and(|closed_at| closed_at <= self.gc_horizon.index)
    }

    /// Whether records are being copied from the layers below.
    pub fn is_copying(&self) -> bool {
        self.copies.wanted && self.closed_at.is_none()
    }

    /// The highest version that a copy can have; the layer's own writes are newer. 0: nothing to
    /// copy.
    pub fn copies_to(&self) -> u64 {
        self.below.first().map_or(0, |nearest| nearest.max_version)
    }
}

/// Records copied into a layer from those below it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Copies {
    /// Whether to continue until everything is copied. Otherwise a garbage collection pass removes
    /// the copies.
    pub wanted: bool,
    /// Whether everything was copied. The copies then count like the layer's own writes, and reads
    /// no longer use the layers below.
    pub complete: bool,
    /// First user key of the range that was copied last.
    pub last_from: Vec<u8>,
    /// First user key that is left to copy; None: all keys are copied.
    pub next_key: Option<Vec<u8>>,
    /// Copies in the layer; 0 once they are complete.
    pub records: u64,
    pub bytes: u64,
}

impl Copies {
    /// Whether the layer may contain copies.
    pub fn have_begun(&self) -> bool {
        self.next_key.as_ref().is_none_or(|next| !next.is_empty())
    }
}

impl Default for Copies {
    fn default() -> Self {
        let next_key = Some(Vec::new());
        Copies {
            wanted: false,
            complete: false,
            last_from: Vec::new(),
            next_key,
            records: 0,
            bytes: 0,
        }
    }
}

/// A layer as a read sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct LayerRef {
    pub layer: LayerId,
    /// The highest version that the read sees.
    pub max_version: u64,
    /// A version that the read skips, because a merge had staged it and not yet published it.
    pub hidden: Option<u64>,
    /// The duration that is added to the expiry of the layer's records. A clone of an earlier
    /// revision gives each record the TTL that it had left at that revision.
    pub shift: RunningTime,
    /// Whether the layer has range deletions.
    pub ranges: bool,
}

impl LayerRef {
    /// The expiry of one of the layer's records as this reader sees it.
    pub fn shifted(&self, expires: Option<RunningTime>) -> Option<RunningTime> {
        expires.map(|deadline| deadline.after(self.shift))
    }
}

/// Number and size of a collection's records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Counts {
    /// Keys whose newest version is a value, expired or not.
    pub records: u64,
    pub bytes: u64,
    /// Whether the counts are estimates, because a range was deleted or the clone began at an
    /// earlier index.
    pub inexact: bool,
}

/// Content of a layer itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct LayerStored {
    /// Versions of records.
    pub versions: u64,
    pub bytes: u64,
    /// The content that these versions reference if they are files, whether it is shared or not.
    pub file_bytes: u64,
    pub ranges: u64,
    /// Index of the first write, or of the last copy of a materialized clone. A clone as of an
    /// earlier index skips the layer. 0: the layer is empty.
    pub first_write: u64,
    /// Superseded versions and tombstones that a pass may remove; an estimate.
    pub superseded: u64,
    /// Versions that the last pass kept because of a retention reference. They count as
    /// `superseded` again once a reference is released.
    pub retained: u64,
    /// Earliest expiry of its records, or a time in the past if another pass may delete more.
    pub next_expiry: Option<RunningTime>,
    /// Whether the layer has ever had a record with an expiry.
    pub has_expiry: bool,
}

/// A pass of garbage collection over a layer.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Pass {
    /// The lowest index that was retained when the pass began. No lower index can be retained
    /// afterwards.
    pub lowest_retained: u64,
    /// First user key that is left to process.
    pub next_key: Vec<u8>,
    /// The progress within `next_key`: its versions above this index are done; 0: none are.
    pub next_above: u64,
    /// Whether the pass removes everything, because the layer can no longer be read.
    pub everything: bool,
    /// Whether a step has run while the layer had staged rows.
    pub met_staging: bool,
    /// The earliest expiry among the versions that the pass has kept.
    pub next_expiry: Option<RunningTime>,
    /// Superseded versions kept so far because they are above the GC horizon.
    pub deferred: u64,
    /// Superseded versions kept so far because of a retention reference.
    pub retained: u64,
}

/// What the old versions of a layer cost other namespaces; the layer id is the key. See
/// `gc/loans.rs`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Loans {
    /// The bytes that each namespace is charged, as the last pass has counted them.
    pub debts: BTreeMap<String, u64>,
    /// The bytes that the layer's own namespace is not charged.
    pub credit_bytes: u64,
    /// The debts that the running pass has counted so far.
    pub counted: BTreeMap<String, u64>,
}

/// One version of one record; layer, key and index are the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub enum Record<'a> {
    /// Deleted at this version.
    Tombstone,
    Value {
        /// The time from which the record counts as deleted.
        expires: Option<RunningTime>,
        /// MIME type or empty.
        content_type: &'a str,
        value: &'a [u8],
    },
}

impl Record<'_> {
    pub fn type_bytes(&self) -> usize {
        match self {
            Record::Tombstone => 0,
            Record::Value { content_type, .. } => content_type.len(),
        }
    }

    pub fn value_bytes(&self) -> usize {
        match self {
            Record::Tombstone => 0,
            Record::Value { value, .. } => value.len(),
        }
    }
}

/// A range tombstone; layer, start and index are the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct RangeEnd {
    /// The exclusive end of the deleted range; None: no upper bound.
    pub key: Option<Vec<u8>>,
}

/// Keys over which the same range tombstone is the newest; layer and start are the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Cover {
    /// The exclusive end; None: no upper bound.
    pub end: Option<Vec<u8>>,
    /// The index of that tombstone.
    pub newest: u64,
    /// No tombstone over these keys starts before this key.
    pub reach: Vec<u8>,
}

/// The total size of the start and end keys of a layer's range tombstones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct RangeBounds {
    pub bytes: u64,
}
