//! The table of named watches.

use bincode::{BorrowDecode, Encode};
use ratoon_model::types::{ClusterTime, CollectionId, CollectionName, CommitTime, Risk};
use ratoon_store::table::{AnyTable, Fate, Table};

pub const ALL: &[&dyn AnyTable] = &[&SLOTS];

/// By their namespace and their own name.
pub const SLOTS: Table<CollectionName, Slot> =
    Table::of_rows(0x1a, Fate::Shown(Risk::MirroredSources, mirrored_scope));

/// A slot, which retains the changes after an index for one reader; namespace and name are the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Slot {
    /// The collection or namespace that the slot covers, in human-readable form.
    pub scope: String,
    /// The collection that the slot covers; 0: all collections of the namespace.
    pub collection_id: CollectionId,
    pub index: u64,
    /// The monotonic commit time of `index`, which the store forgets while a reader is idle.
    pub index_time: Option<ClusterTime>,
    pub bytes_max: u64,
    /// Changes up to this index were deleted in spite of the slot.
    pub lost_to: u64,
    /// The client that owns the slot. If empty, the first client that sets the slot becomes its
    /// owner.
    pub client: String,
    pub set_at: CommitTime,
    pub lag_ms_max: u64,
    /// The last report of the mirror that reads this slot; None if the reader is not a mirror.
    pub mirror: Option<MirrorReport>,
    /// Whether its reader has yet to receive the complete content of the scope.
    pub needs_content: bool,
}

/// What a mirror has reported to its source. The times are by the source's monotonic clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct MirrorReport {
    /// The time as of which the mirror has the source's content; 0: it has no content yet.
    pub published_at: ClusterTime,
    /// The time of the first report with that content.
    pub progressed_at: ClusterTime,
}

ratoon_model::formats! {
    Slot = "slot row", 3;
}

fn mirrored_scope(_: CollectionName, Slot { scope, client, mirror, .. }: Slot) -> Vec<String> {
    Vec::from_iter(mirror.map(|_| format!("{scope} (mirrored by {client})")))
}
