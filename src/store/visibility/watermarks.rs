//! Makes the writes of many log entries visible atomically, for a copy from another cluster. A
//! merge must not block the writers of its target, and uses `windows.rs` instead.
//!
//! A *layer* stores the records of a collection, each with its *version*: the log index of its
//! write. A *frozen* layer refuses the writes of clients, and readers see it as it was at one
//! index, the *watermark*. Rows that are written after the watermark are *staged*. For example:
//!
//! | index | entry | readers see the versions up to |
//! |---|---|---|
//! | 10 | `set_watermark` freezes the layer | 10 |
//! | 11, 12 | rows are staged | 10 |
//! | 13 | `set_watermark` again: publishes them | 13 |
//! | 14 | more rows are staged | 13 |
//! | 15 | `thaw`: publishes them, and accepts writes again | the newest |
//!
//! If the change is aborted, `roll_back` deletes the staged rows instead.
//!
//! Every watermark and thaw is stored as a `Watermark` row, so that a later read of index 12 still
//! sees only the versions up to 10. The row of a thaw has no time.

use ratoon_model::kv::View;
use ratoon_model::types::{Code, CollectionName, Failure, Index, LayerId, UnixTime};

use crate::error::StateError;
use crate::stored::{Commit, FreezeReason, Frozen, Layer, Watermark};
use crate::tables::WATERMARKS;
use crate::transaction::Transaction;

/// The last watermark or thaw of a layer at or before an index. `first_watermark` is 0 if there has
/// been none.
fn last_watermark(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    index: Index,
) -> Result<Option<(Index, Watermark)>, StateError> {
    if layer.changes.first_watermark == 0 || index < layer.changes.first_watermark {
        return Ok(None);
    }
    WATERMARKS.of(&id).up_to(&index).last(view)
}

/// The index of the first watermark or thaw after an index.
pub fn next_watermark(
    view: &dyn View,
    id: LayerId,
    index: Index,
) -> Result<Option<Index>, StateError> {
    let later = WATERMARKS.of(&id).starting_at(&(index + 1));
    Ok(later.first(view)?.map(|(index, _)| index))
}

/// The watermark that readers saw at an index. None: the layer was not frozen then.
pub fn watermark_at(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    index: Index,
) -> Result<Option<Commit>, StateError> {
    match last_watermark(view, id, layer, index)? {
        Some((watermark_index, Watermark { time: Some(time) })) => {
            Ok(Some(Commit { index: watermark_index, time }))
        }
        Some((_, Watermark { time: None })) | None => Ok(None),
    }
}

/// The highest version that a reader of an index sees.
pub fn version_at(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    index: Index,
) -> Result<Index, StateError> {
    Ok(watermark_at(view, id, layer, index)?.map_or(index, |watermark| watermark.index))
}

/// What a reader sees at the layer's GC horizon, the oldest index that can be read. Garbage
/// collection keeps this and everything newer.
pub fn oldest_readable(view: &dyn View, id: LayerId, layer: &Layer) -> Result<Commit, StateError> {
    Ok(watermark_at(view, id, layer, layer.gc_horizon.index)?.unwrap_or(layer.gc_horizon))
}

/// The index of a mirror's newest watermark whose time is at most `unix_time`. The watermarks of a
/// mirror carry the time of its source cluster.
pub fn watermark_by_time(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    unix_time: UnixTime,
) -> Result<Option<Index>, StateError> {
    let Some(Frozen { reason: FreezeReason::Mirror, watermark, .. }) = layer.frozen else {
        return Ok(None);
    };
    // A binary search over indexes, because the times of watermarks ascend.
    let mut low = layer.changes.first_watermark;
    let mut high = watermark.index + 1;
    let mut found = None;
    while low < high {
        let middle = low + (high - low) / 2;
        match watermark_at(view, id, layer, middle)? {
            Some(watermark) if watermark.time.unix > unix_time => high = watermark.index,
            watermark => {
                low = middle + 1;
                found = watermark.map(|watermark| watermark.index);
            }
        }
    }
    Ok(found)
}

/// Fails if the layer is frozen.
pub fn require_thawed(name: &CollectionName, layer: &Layer) -> Result<(), Failure> {
    let Some(frozen) = &layer.frozen else { return Ok(()) };
    let (code, problem) = match frozen.reason {
        FreezeReason::Rollback(_) => (Code::CollectionBusy, "is discarding unpublished changes"),
        FreezeReason::Fetch => {
            let message = format!("{name} is the target of an unfinished fetch, push or restore");
            let hint = "run that command again to finish it, or end it with `ratoon mirror drop`";
            return Err(Failure::new(Code::ReadOnly, message).hint(hint));
        }
        FreezeReason::Mirror => (Code::ReadOnly, "is a mirror"),
        FreezeReason::Fence => (Code::ReadOnly, "is fenced in favour of a mirror"),
    };
    Err(Failure::new(code, format!("{name} {problem}")))
}

/// Fails if the layer is frozen, or the target of a running merge. A running merge permits only
/// writes of single keys.
pub fn require_idle(name: &CollectionName, layer: &Layer) -> Result<(), Failure> {
    if layer.staging.is_some() {
        let message = format!("{name} is the target of a running merge, restore or load");
        return Err(Failure::new(Code::CollectionBusy, message));
    }
    require_thawed(name, layer)
}

/// Deletes old watermarks, up to `rows_max` of them. The last watermark at or before `to`
/// stays, because readers of `to` need it.
pub fn trim_watermarks(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    to: Index,
    rows_max: usize,
) -> Result<(), StateError> {
    if layer.changes.first_watermark == 0 {
        return Ok(());
    }

    let watermarks = WATERMARKS.of(&id).starting_at(&layer.changes.first_watermark).up_to(&to);
    let watermarks: Vec<_> = watermarks.rows(tx).take(rows_max).collect::<Result<_, _>>()?;
    if let Some(((kept, _), obsolete)) = watermarks.split_last() {
        obsolete.iter().for_each(|(index, _)| WATERMARKS.delete(tx, &(id, *index)));
        layer.changes.first_watermark = *kept;
    }
    Ok(())
}
