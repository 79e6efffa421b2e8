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

use bytes::Bytes;
use ratoon_model::kv::{Family, View};
use ratoon_model::limits::GARBAGE_STEP_BYTES_MAX;
use ratoon_model::proto::internal::v1::AdvanceLayer;
use ratoon_model::types::{Code, CollectionName, CommitTime, Failure, Index, LayerId};

use super::DeletedRows;
use super::publications::{complete_publication, leave_publications};
use crate::store::change_log::{self, Changed, changes_from};
use crate::store::error::{RequestError, StateError};
use crate::store::expiries::{ahead, set_back, upkeep};
use crate::store::key::record_row;
use crate::store::read::merge_iterator::ScanBudget;
use crate::store::sizes::type_charge;
use crate::store::stored::{self, Commit, FreezeReason, Frozen, Layer, Watermark};
use crate::store::tables::{LAYERS, WATERMARKS};
use crate::store::transaction::Transaction;
use crate::store::{collections, hooks};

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

/// The index of a mirror's newest watermark whose time is at most `unix_ms`. The watermarks of a
/// mirror carry the time of its source cluster.
pub fn watermark_by_time(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    unix_ms: u64,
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
            Some(watermark) if watermark.time.unix_ms > unix_ms => high = watermark.index,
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

/// The methods that get a layer's row change it in memory. The caller stores it with `put_layer`.
/// Makes this entry the watermark of a layer. `time` decides what has expired there.
pub fn set_watermark(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    reason: FreezeReason,
    time: CommitTime,
) -> Result<(), StateError> {
    set_back::note_set_back(tx, id, layer, time)?;
    complete_publication(tx, id, layer)?;
    let watermark = Commit { index: tx.index(), time };
    layer.frozen = Some(Frozen { reason, watermark, published_counts: None });
    put_watermark(tx, id, layer, Some(time));
    Ok(())
}

/// Publishes the staged rows, and accepts writes again.
pub fn thaw(tx: &mut Transaction<'_>, id: LayerId, layer: &mut Layer) -> Result<(), StateError> {
    complete_publication(tx, id, layer)?;
    layer.frozen = None;
    put_watermark(tx, id, layer, None);
    Ok(())
}

/// Discards the staged rows. If there are any, or if a thaw would revive expired records, the
/// layer is marked, so that the leader proposes steps of `roll_back`. Otherwise it thaws
/// immediately.
pub fn discard_staged(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
) -> Result<(), StateError> {
    // `published_counts` is set when the first row is staged.
    let has_staged_rows = layer.frozen.is_some_and(|it| it.published_counts.is_some());
    let needs_steps = has_staged_rows || ahead::has_expired_ahead(tx, id, layer)?;
    match &mut layer.frozen {
        Some(Frozen { reason, watermark, .. }) if needs_steps => {
            *reason = FreezeReason::Rollback(watermark.index + 1);
            Ok(())
        }
        _ => thaw(tx, id, layer),
    }
}

fn put_watermark(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    time: Option<CommitTime>,
) {
    let index = tx.index();
    WATERMARKS.put(tx, &(id, index), &Watermark { time });
    if layer.changes.first_watermark == 0 {
        layer.changes.first_watermark = index;
    }
}

/// Applies one step of the rollback for which a layer is frozen. Does nothing if the rollback
/// has finished.
pub fn advance_layer(tx: &mut Transaction<'_>, step: &AdvanceLayer) -> Result<(), RequestError> {
    let Some(mut layer) = LAYERS.get(tx, &step.layer)? else { return Ok(()) };
    if let Some(Frozen { reason: FreezeReason::Rollback(from), .. }) = layer.frozen {
        roll_back(tx, step.layer, &mut layer, from, ScanBudget::of_step(step.rows))?;
        collections::put_layer(tx, step.layer, &layer)?;
    }
    Ok(())
}

/// Deletes some staged rows, from the version `from` on. After the last staged row, it deletes
/// the records that have expired only at the watermark, and then thaws the layer.
fn roll_back(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    from: Index,
    budget: ScanBudget,
) -> Result<(), RequestError> {
    let rows_max = budget.rows;
    // One more row than the limit shows where the next step begins.
    let staged = changes_from(tx, id, from, Bytes::new());
    let staged: Vec<_> = staged.take(rows_max + 1).collect::<Result<_, _>>()?;
    let Some(frozen) = layer.frozen else { return Ok(()) };
    let mut deleted_bytes = 0;
    for (position, Changed { version: index, key, .. }) in staged.into_iter().enumerate() {
        if position == rows_max || deleted_bytes > GARBAGE_STEP_BYTES_MAX {
            layer.frozen = Some(Frozen { reason: FreezeReason::Rollback(index), ..frozen });
            return Ok(());
        }
        deleted_bytes += delete_staged(tx, id, layer, key, index)?;
    }
    layer.counts = frozen.published_counts.unwrap_or(layer.counts);
    // A running pass of garbage collection may have counted a staged version as the newest of
    // its key.
    layer.counts.inexact |= layer.pass.is_some() && layer.stored.has_expiry;
    let is_done = ahead::delete_expired_ahead(tx, id, layer, budget)?;
    if is_done {
        return Ok(thaw(tx, id, layer)?);
    }
    // A watermark publishes the tombstones, so that the next step does not roll them back.
    Ok(set_watermark(tx, id, layer, FreezeReason::Rollback(tx.index() + 1), frozen.watermark.time)?)
}

/// Deletes one staged version and its change. Returns the bytes of its key and value.
pub fn delete_staged(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    key: Bytes,
    index: Index,
) -> Result<u64, StateError> {
    let row = record_row(id, &key, index);
    let stored = tx.get(Family::Records, &row)?;
    let stored = stored.ok_or_else(|| StateError::corrupt("a staged row is missing"))?;
    let (record, stamp) = stored::decode_stamped(&stored)?;
    let mut deleted = DeletedRows::default();
    deleted.add(index, stamp);
    leave_publications(tx, id, &deleted)?;
    let chunks = record.references()?;
    let file_bytes = hooks::count_references(tx, layer.collection_id, &chunks, -1)?;
    layer.stored.file_bytes = layer.stored.file_bytes.saturating_sub(file_bytes);
    let bytes = (key.len() + record.value_bytes()) as u64;
    layer.stored.versions = layer.stored.versions.saturating_sub(1);
    layer.stored.bytes = layer.stored.bytes.saturating_sub(bytes);
    layer.type_bytes = layer.type_bytes.saturating_sub(type_charge(record.type_bytes()));
    tx.rows.single_delete(Family::Records, row);
    upkeep::unindex_expiry(tx, id, &key, index, &record);
    change_log::remove_change(tx, id, layer, index, &key)?;
    Ok(bytes)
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
