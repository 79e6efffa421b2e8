//! The tables of merges and loads.

use bincode::{BorrowDecode, Encode};
use bytes::Bytes;
use ratoon_model::proto::v1::PackedBytes;
use ratoon_model::types::{CollectionId, Index, LayerId, Name, Risk};
use ratoon_store::stored::Commit;
use ratoon_store::table::{AnyTable, Fate, Table};

use super::merge::messages::{BranchBase, Merge};

pub const ALL: &[&dyn AnyTable] =
    &[&MERGES, &MERGE_OUTCOMES, &KEPT_KEYS, &MERGE_BASES, &BRANCH_BASES];

/// The merges that run in the background, by the index at which they began.
pub const MERGES: Table<Index, Merge> = Table::of_messages(
    0x1b,
    Fate::Shown(Risk::Merges, |index, merge| vec![format!("{index} in {}", merge.namespace)]),
);
/// Those that have ended.
pub const MERGE_OUTCOMES: Table<Index, Merge> = Table::of_messages(0x55, Fate::Kept);
/// The groups of the kept keys of each load, by their last key.
pub const KEPT_KEYS: Table<(Index, Bytes), PackedBytes> = Table::of_messages(0x59, Fate::Kept);
/// The merge bases of cloned collections, by the id of the clone.
pub const MERGE_BASES: Table<CollectionId, MergeBase> = Table::of_rows(0x54, Fate::Kept);
/// The merge bases of cloned namespaces, by the name of the clone.
pub const BRANCH_BASES: Table<Name, BranchBase> = Table::of_messages(0x5c, Fate::Kept);

/// What a clone and its source had in common after their last merge or update; the clone's id is the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct MergeBase {
    /// The collection that the clone is merged into.
    pub source_id: CollectionId,
    /// The layer of the side whose changes were merged: a layer of the clone after a merge, and a
    /// layer of the source after an update.
    pub layer: LayerId,
    pub at: Commit,
    /// The clone contains the base from this index on.
    pub since: u64,
}

ratoon_model::formats! {
    MergeBase = "merge base row", 1;
}
