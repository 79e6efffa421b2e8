//! Freezes a layer, and publishes or discards the rows above its watermark. See
//! `visibility/watermarks.rs`.

use bytes::Bytes;
use ratoon_model::kv::{Family, View};
use ratoon_model::limits::GARBAGE_STEP_BYTES_MAX;
use ratoon_model::proto::internal::v1::AdvanceLayer;
use ratoon_model::types::{CommitTime, Index, LayerId};

use crate::change_log::{self, Changed, changes_from};
use crate::error::{RequestError, StateError};
use crate::expiries::ahead::{self, expired_ahead};
use crate::expiries::{set_back, upkeep};
use crate::key::record_row;
use crate::layers;
use crate::read::lookup::Lookup;
use crate::read::merge_iterator::ScanBudget;
use crate::read::read_view::ReadView;
use crate::sizes::type_charge;
use crate::stored::{self, Commit, Encoded, FreezeReason, Frozen, Layer, Watermark};
use crate::tables::{EXPIRY_CURSORS, LAYERS, WATERMARKS};
use crate::transaction::{Transaction, hooks};
use crate::visibility::DeletedRows;
use crate::visibility::publications::{complete_publication, leave_publications};
use crate::write::{self, Values};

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
    let id = LayerId(step.layer);
    let Some(mut layer) = LAYERS.get(tx, &id)? else { return Ok(()) };
    if let Some(Frozen { reason: FreezeReason::Rollback(from), .. }) = layer.frozen {
        roll_back(tx, id, &mut layer, from, ScanBudget::of_step(step.rows))?;
        layers::put_layer(tx, id, &layer)?;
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
    let is_done = delete_expired_ahead(tx, id, layer, budget)?;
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

/// Stages the next tombstones in a layer without other staged rows. Returns whether all
/// tombstones are staged now.
pub fn delete_expired_ahead(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    mut budget: ScanBudget,
) -> Result<bool, RequestError> {
    let cursor = EXPIRY_CURSORS.get(tx, &id)?;
    let from = cursor.as_ref().map_or(&[][..], |Encoded(from)| from);

    let watermark = ReadView::published(id, layer, tx.index(), tx.time());
    let mut lookup = Lookup::new(tx);
    let mut tombstones = Values::new();
    let mut next = None;

    // One more row than the budget shows where the next step begins. Nobody reads a closed layer.
    let count_max = if layer.closed_at.is_none() { budget.rows + 1 } else { 0 };
    for row in expired_ahead(tx, tx.time(), &watermark, from, count_max)? {
        if budget.is_spent() {
            next = Some(row.encode());
            break;
        }

        // The row of the expiry index may belong to a version that was replaced since.
        let found = lookup.find_size(&watermark, &row.key)?;
        let bytes = row.key.len() + found.as_ref().map_or(0, |found| found.taken);
        budget = budget.minus(ScanBudget { rows: 1, bytes: bytes as u64 });
        if found.is_some_and(|found| found.is_expired) {
            tombstones.insert(row.key, None);
        }
    }
    drop(lookup);

    if !tombstones.is_empty() {
        write::write_values(tx, id, layer, &tombstones, u64::MAX)?;
    }

    let is_done = next.is_none();
    match next {
        Some(next) => EXPIRY_CURSORS.put(tx, &id, &Encoded(next)),
        None if cursor.is_some() => EXPIRY_CURSORS.delete(tx, &id),
        None => {}
    }
    Ok(is_done)
}
