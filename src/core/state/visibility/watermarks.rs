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
use crate::state::apply::Execution;
use crate::state::change_log::{Changed, changes_from};
use crate::state::error::{RequestError, StateError};
use crate::state::key::Key;
use crate::state::quotas::type_charge;
use crate::state::read::merge_iterator::ScanBudget;
use crate::state::rows;
use crate::state::stored::{Commit, FreezeReason, Frozen, Layer, Watermark};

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
    rows::watermarks(id).up_to(&Key::Watermark { layer: id, index }).last(view)
}

/// The index of the first watermark or thaw after an index.
pub fn next_watermark(
    view: &dyn View,
    id: LayerId,
    index: Index,
) -> Result<Option<Index>, StateError> {
    let later = rows::watermarks(id).starting_at(&Key::Watermark { layer: id, index: index + 1 });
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
impl Execution<'_> {
    /// Makes this entry the watermark of a layer. `time` decides what has expired there.
    pub fn set_watermark(
        &mut self,
        id: LayerId,
        layer: &mut Layer,
        reason: FreezeReason,
        time: CommitTime,
    ) -> Result<(), StateError> {
        self.note_set_back(id, layer, time)?;
        self.complete_publication(id, layer)?;
        let watermark = Commit { index: self.index(), time };
        layer.frozen = Some(Frozen { reason, watermark, published_counts: None });
        self.put_watermark(id, layer, Some(time));
        Ok(())
    }

    /// Publishes the staged rows, and accepts writes again.
    pub fn thaw(&mut self, id: LayerId, layer: &mut Layer) -> Result<(), StateError> {
        self.complete_publication(id, layer)?;
        layer.frozen = None;
        self.put_watermark(id, layer, None);
        Ok(())
    }

    /// Discards the staged rows. If there are any, or if a thaw would revive expired records, the
    /// layer is marked, so that the leader proposes steps of `roll_back`. Otherwise it thaws
    /// immediately.
    pub fn discard_staged(&mut self, id: LayerId, layer: &mut Layer) -> Result<(), StateError> {
        // `published_counts` is set when the first row is staged.
        let has_staged_rows = layer.frozen.is_some_and(|it| it.published_counts.is_some());
        let needs_steps = has_staged_rows || self.has_expired_ahead(id, layer)?;
        match &mut layer.frozen {
            Some(Frozen { reason, watermark, .. }) if needs_steps => {
                *reason = FreezeReason::Rollback(watermark.index + 1);
                Ok(())
            }
            _ => self.thaw(id, layer),
        }
    }

    fn put_watermark(&mut self, id: LayerId, layer: &mut Layer, time: Option<CommitTime>) {
        let index = self.index();
        self.transaction.put(&Key::Watermark { layer: id, index }, &Watermark { time });
        if layer.changes.first_watermark == 0 {
            layer.changes.first_watermark = index;
        }
    }

    /// Applies one step of the rollback for which a layer is frozen. Does nothing if the rollback
    /// has finished.
    pub fn advance_layer(&mut self, step: &AdvanceLayer) -> Result<(), RequestError> {
        let Some(mut layer) = self.find::<Layer>(&Key::Layer(step.layer))? else { return Ok(()) };
        if let Some(Frozen { reason: FreezeReason::Rollback(from), .. }) = layer.frozen {
            self.roll_back(step.layer, &mut layer, from, ScanBudget::of_step(step.rows))?;
            self.put_layer(step.layer, &layer)?;
        }
        Ok(())
    }

    /// Deletes some staged rows, from the version `from` on. After the last staged row, it deletes
    /// the records that have expired only at the watermark, and then thaws the layer.
    fn roll_back(
        &mut self,
        id: LayerId,
        layer: &mut Layer,
        from: Index,
        budget: ScanBudget,
    ) -> Result<(), RequestError> {
        let rows_max = budget.rows;
        // One more row than the limit shows where the next step begins.
        let staged = changes_from(&self.transaction, id, from, Bytes::new());
        let staged: Vec<_> = staged.take(rows_max + 1).collect::<Result<_, _>>()?;
        let Some(frozen) = layer.frozen else { return Ok(()) };
        let mut deleted_bytes = 0;
        for (position, Changed { version: index, key, .. }) in staged.into_iter().enumerate() {
            if position == rows_max || deleted_bytes > GARBAGE_STEP_BYTES_MAX {
                layer.frozen = Some(Frozen { reason: FreezeReason::Rollback(index), ..frozen });
                return Ok(());
            }
            deleted_bytes += self.delete_staged(id, layer, key, index)?;
        }
        layer.counts = frozen.published_counts.unwrap_or(layer.counts);
        // A running pass of garbage collection may have counted a staged version as the newest of
        // its key.
        layer.counts.inexact |= layer.pass.is_some() && layer.stored.has_expiry;
        let is_done = self.delete_expired_ahead(id, layer, budget)?;
        if is_done {
            return Ok(self.thaw(id, layer)?);
        }
        // A watermark publishes the tombstones, so that the next step does not roll them back.
        Ok(self.set_watermark(
            id,
            layer,
            FreezeReason::Rollback(self.index() + 1),
            frozen.watermark.time,
        )?)
    }

    /// Deletes one staged version and its change. Returns the bytes of its key and value.
    pub fn delete_staged(
        &mut self,
        id: LayerId,
        layer: &mut Layer,
        key: Bytes,
        index: Index,
    ) -> Result<u64, StateError> {
        let row = Key::Record { layer: id, key: key.clone(), index }.encode();
        let stored = self.transaction.get(Family::Records, &row)?;
        let stored = stored.ok_or_else(|| StateError::corrupt("a staged row is missing"))?;
        let (record, stamp) = rows::decode_stamped(&stored)?;
        let mut deleted = DeletedRows::default();
        deleted.add(index, stamp);
        self.leave_publications(id, &deleted)?;
        let chunks = crate::state::files::references(&record)?;
        let file_bytes = self.count_references(Some(layer.collection_id), &chunks, -1)?;
        layer.stored.file_bytes = layer.stored.file_bytes.saturating_sub(file_bytes);
        let bytes = (key.len() + record.value_bytes()) as u64;
        layer.stored.versions = layer.stored.versions.saturating_sub(1);
        layer.stored.bytes = layer.stored.bytes.saturating_sub(bytes);
        layer.type_bytes = layer.type_bytes.saturating_sub(type_charge(record.type_bytes()));
        self.transaction.single_delete(Family::Records, row);
        self.unindex_expiry(id, &key, index, &record);
        self.remove_change(id, layer, index, &key)?;
        Ok(bytes)
    }

    /// Deletes old watermarks, up to `rows_max` of them. The last watermark at or before `to`
    /// stays, because readers of `to` need it.
    pub fn trim_watermarks(
        &mut self,
        id: LayerId,
        layer: &mut Layer,
        to: Index,
        rows_max: usize,
    ) -> Result<(), StateError> {
        if layer.changes.first_watermark == 0 {
            return Ok(());
        }
        let key = |index| Key::Watermark { layer: id, index };
        let watermarks =
            rows::watermarks(id).starting_at(&key(layer.changes.first_watermark)).up_to(&key(to));
        let watermarks: Vec<_> =
            watermarks.rows(&self.transaction).take(rows_max).collect::<Result<_, _>>()?;
        if let Some(((kept, _), obsolete)) = watermarks.split_last() {
            obsolete.iter().for_each(|(index, _)| self.transaction.delete(&key(*index)));
            layer.changes.first_watermark = *kept;
        }
        Ok(())
    }
}
