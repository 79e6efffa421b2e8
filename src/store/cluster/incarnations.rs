//! Tells the history of this cluster from that of a copy of its disks.
//!
//! Indexes and terms cannot do that, because both sides go on from the same ones. So a process that
//! lets others rely on its history first records an *incarnation*: a random id. A copy shares the
//! incarnations up to the fork, and never continues one, because it runs in a new process.
//!
//! ```text
//! original   a1 a2 a3 ─┬─ a4 a5 b1      the copy has never recorded a4, a5 or b
//! copy                 └─ c1 c2         the original has never recorded c
//! ```
//!
//! An incarnation counts the markers that it leaves in object stores. A mirror remembers the newest
//! incarnation at its position. The rows are never deleted, so both proofs work at any age.

use std::cmp::Reverse;

use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::{AdvanceIncarnation, Incarnation};
use ratoon_model::types::{Code, Failure, Index};

use crate::error::{RequestError, StateError};
use crate::tables::INCARNATIONS;
use crate::transaction::Transaction;

/// Begins an incarnation, or counts one more of its markers.
pub fn advance(
    tx: &mut Transaction<'_>,
    AdvanceIncarnation { began_index, id }: AdvanceIncarnation,
) -> Result<Incarnation, RequestError> {
    let row = if began_index == 0 {
        Incarnation { began_index: tx.index(), id, markers: 0 }
    } else if let Some(row) = find(tx, began_index, id)? {
        Incarnation { markers: row.markers + 1, ..row }
    } else {
        return Err(Failure::new(Code::ConditionFailed, "the incarnation is unknown").into());
    };
    INCARNATIONS.put(tx, &Reverse(row.began_index), &row);
    Ok(row)
}

/// Whether this history has recorded the incarnation, with at least that many markers.
pub fn includes(view: &dyn View, wanted: &Incarnation) -> Result<bool, StateError> {
    let row = find(view, wanted.began_index, wanted.id)?;
    Ok(row.is_some_and(|row| row.markers >= wanted.markers))
}

/// The id of the last incarnation that began at or before an index; 0 if there is none.
pub fn newest_at(view: &dyn View, index: Index) -> Result<u64, StateError> {
    let newest = INCARNATIONS.scan().starting_at(&Reverse(index)).first(view)?;
    Ok(newest.map_or(0, |(_, row)| row.id))
}

/// Whether an incarnation that began before this index has left a marker.
pub fn has_markers_before(view: &dyn View, index: Index) -> Result<bool, StateError> {
    let earlier = INCARNATIONS.scan().starting_at(&Reverse(index.saturating_sub(1)));
    for row in earlier.rows(view) {
        if row?.1.markers > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

fn find(view: &dyn View, began_index: Index, id: u64) -> Result<Option<Incarnation>, StateError> {
    Ok(INCARNATIONS.get(view, &Reverse(began_index))?.filter(|row| row.id == id))
}
