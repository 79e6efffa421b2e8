//! Handles the records that return in a mirror, because a watermark has set its time back.
//!
//! That happens if the source's clock was ahead, and the source is then restored or replaced.
//! Elsewhere, what has expired by the GC horizon has expired for all later readers. Here it has
//! not, so the layer remembers the last such watermark. It already remembers the pages that lead up
//! to the watermark, because they skip the records that are equal on both sides.

use ratoon_model::kv::View;
use ratoon_model::types::{CommitTime, Index, LayerId};

use super::ahead::expired_ahead;
use crate::error::StateError;
use crate::read::read_view::ReadView;
use crate::stored::{AtIndex, Commit, Layer};
use crate::tables::TIME_SET_BACKS;
use crate::transaction::Transaction;
use crate::visibility::watermark_at;

/// The last index at which expired records may have returned in a layer, or were about to; 0 if there
/// is none.
pub fn set_back_at(view: &dyn View, layer: LayerId) -> Result<Index, StateError> {
    Ok(TIME_SET_BACKS.get(view, &layer)?.map_or(0, |row| row.index))
}

/// What a reader sees at a GC horizon, but with a time that no later reader is behind. So a version
/// that has expired by this time may be deleted.
pub fn for_all_readers(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    horizon: Commit,
) -> Result<Commit, StateError> {
    let Some(watermark) = watermark_at(view, id, layer, horizon.index)? else { return Ok(horizon) };
    if set_back_at(view, id)? <= watermark.index {
        return Ok(watermark);
    }
    // No watermark sets the time back to before this cluster's own.
    Ok(Commit { time: watermark.time.not_after(horizon.time), ..watermark })
}

/// Remembers this entry if a watermark with this time would return records. Call it before the
/// watermark.
pub fn note_set_back(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &Layer,
    time: CommitTime,
) -> Result<(), StateError> {
    let last = ReadView::published(id, layer, tx.index(), time);
    if !expired_ahead(tx, time, &last, &[], 1)?.is_empty() {
        TIME_SET_BACKS.put(tx, &id, &AtIndex { index: tx.index() });
    }
    Ok(())
}
