//! Makes the writes of many log entries visible at once.
//!
//! A *frozen* layer refuses the writes of clients, and its readers see it at one index, the *cut*. A
//! merge or a link *stages* rows above the cut. One entry then publishes them by moving the cut, or by
//! thawing the layer. Every cut leaves a row, so that a read of an earlier index sees what readers saw
//! then. Garbage collection never passes a cut that is still readable.

use bytes::Bytes;

use crate::codec::stored::{Commit, CommitTime, Cut, FreezeReason, Frozen, Layer};
use crate::kv::{Family, View};
use crate::limits::GARBAGE_STEP_BYTES_MAX;
use crate::types::{Code, CollectionName, Failure, Index, LayerId};

use super::apply::Execution;
use super::error::StateError;
use super::key::Key;
use super::rows;
use super::write::change_bytes;

/// The last cut of a layer at or before an index.
fn last_cut(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    index: Index,
) -> Result<Option<(Index, Cut)>, StateError> {
    if layer.changes.first_cut == 0 || index < layer.changes.first_cut {
        return Ok(None);
    }
    rows::cuts(id).up_to(&Key::Cut { layer: id, index }).last(view)
}

/// The index of the first cut after an index.
pub fn next_cut(view: &dyn View, id: LayerId, index: Index) -> Result<Option<Index>, StateError> {
    let later = rows::cuts(id).starting_at(&Key::Cut { layer: id, index: index + 1 });
    Ok(later.first(view)?.map(|(index, _)| index))
}

/// What a reader of an index sees, if the layer was frozen then.
pub fn cut_at(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    index: Index,
) -> Result<Option<Commit>, StateError> {
    let cut = last_cut(view, id, layer, index)?;
    Ok(cut.and_then(|(index, cut)| Some(Commit { index, time: cut.time? })))
}

/// The highest version that a reader of an index sees.
pub fn version_at(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    index: Index,
) -> Result<Index, StateError> {
    Ok(cut_at(view, id, layer, index)?.map_or(index, |cut| cut.index))
}

/// What a reader at the layer's GC horizon sees. Garbage collection keeps this and everything newer.
pub fn oldest_readable(view: &dyn View, id: LayerId, layer: &Layer) -> Result<Commit, StateError> {
    Ok(cut_at(view, id, layer, layer.gc_horizon.index)?.unwrap_or(layer.gc_horizon))
}

/// The index from which on readers see a version; None: it is still staged.
pub fn published_at(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    version: Index,
) -> Result<Option<Index>, StateError> {
    let was_staged = version_at(view, id, layer, version)? < version;
    if was_staged { next_cut(view, id, version) } else { Ok(Some(version)) }
}

/// The newest cut of a mirror whose content the source had by a time of day.
pub fn cut_by_time(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    unix_ms: u64,
) -> Result<Option<Index>, StateError> {
    let Some(Frozen { reason: FreezeReason::Mirror, cut, .. }) = layer.frozen else {
        return Ok(None);
    };
    // A binary search over indexes, because the times of cuts ascend.
    let mut low = layer.changes.first_cut;
    let mut high = cut.index + 1;
    let mut found = None;
    while low < high {
        let middle = low + (high - low) / 2;
        match cut_at(view, id, layer, middle)? {
            Some(cut) if cut.time.unix_ms > unix_ms => high = cut.index,
            cut => {
                low = middle + 1;
                found = cut.map(|cut| cut.index);
            }
        }
    }
    Ok(found)
}

/// Fails if the layer is frozen.
pub fn require_thawed(name: &CollectionName, layer: &Layer) -> Result<(), Failure> {
    let Some(frozen) = &layer.frozen else { return Ok(()) };
    let (code, problem) = match frozen.reason {
        FreezeReason::Merge => (Code::CollectionBusy, "is the target of a running merge or reset"),
        FreezeReason::Rollback(_) => (Code::CollectionBusy, "is discarding unpublished changes"),
        FreezeReason::Fetch => (Code::ReadOnly, "is the target of an unfinished fetch or push"),
        FreezeReason::Mirror => (Code::ReadOnly, "is a mirror"),
        FreezeReason::Fence => (Code::ReadOnly, "is fenced in favour of a mirror"),
    };
    Err(Failure::new(code, format!("{name} {problem}")))
}

/// These methods change the layer's row in memory. The caller stores it with `put_layer`.
impl Execution<'_> {
    /// Makes this entry the cut of a layer. `time` decides what has expired there.
    pub fn cut(&mut self, id: LayerId, layer: &mut Layer, reason: FreezeReason, time: CommitTime) {
        let cut = Commit { index: self.index(), time };
        layer.frozen = Some(Frozen { reason, cut, published_counts: None });
        self.put_cut(id, layer, Some(time));
    }

    /// Publishes the staged rows, and accepts writes again.
    pub fn thaw(&mut self, id: LayerId, layer: &mut Layer) {
        layer.frozen = None;
        self.put_cut(id, layer, None);
    }

    /// Accepts writes again, as soon as the staged rows are deleted.
    pub fn discard_staged(&mut self, id: LayerId, layer: &mut Layer) {
        match &mut layer.frozen {
            Some(Frozen { reason, cut, published_counts: Some(_) }) => {
                *reason = FreezeReason::Rollback(cut.index + 1);
            }
            _ => self.thaw(id, layer),
        }
    }

    fn put_cut(&mut self, id: LayerId, layer: &mut Layer, time: Option<CommitTime>) {
        let index = self.index();
        self.transaction.put(&Key::Cut { layer: id, index }, &Cut { time });
        if layer.changes.first_cut == 0 {
            layer.changes.first_cut = index;
        }
    }

    /// Deletes up to `rows_max` staged rows, from the version `from` on. Thaws the layer after the last.
    pub fn roll_back(
        &mut self,
        id: LayerId,
        layer: &mut Layer,
        from: Index,
        rows_max: usize,
    ) -> Result<(), StateError> {
        let staged = rows::changes_from(id, from, Bytes::new()).rows(&self.transaction);
        let staged: Vec<_> = staged.take(rows_max + 1).collect::<Result<_, _>>()?;
        let Some(frozen) = layer.frozen else { return Ok(()) };
        let mut deleted_bytes = 0;
        for (position, ((index, key), _)) in staged.into_iter().enumerate() {
            if position == rows_max || deleted_bytes > GARBAGE_STEP_BYTES_MAX {
                layer.frozen = Some(Frozen { reason: FreezeReason::Rollback(index), ..frozen });
                return Ok(());
            }
            deleted_bytes += self.delete_staged(id, layer, key, index)?;
        }
        layer.counts = frozen.published_counts.unwrap_or(layer.counts);
        // A running pass may have taken a staged version for the newest one of its key.
        layer.counts.inexact |= layer.pass.is_some() && layer.stored.has_expiry;
        self.thaw(id, layer);
        Ok(())
    }

    /// Deletes one staged version and its change. Returns the bytes of its key and value.
    fn delete_staged(
        &mut self,
        id: LayerId,
        layer: &mut Layer,
        key: Bytes,
        index: Index,
    ) -> Result<u64, StateError> {
        let row = Key::Record { layer: id, key: key.clone(), index }.encode();
        let stored = self.transaction.get(Family::Records, &row)?;
        let stored = stored.ok_or_else(|| StateError::corrupt("a staged row is missing"))?;
        let record = rows::decode_record(&stored)?;
        self.count_references(&super::files::references(&record)?, -1)?;
        let bytes = (key.len() + record.value_bytes()) as u64;
        layer.stored.versions = layer.stored.versions.saturating_sub(1);
        layer.stored.bytes = layer.stored.bytes.saturating_sub(bytes);
        layer.changes.bytes = layer.changes.bytes.saturating_sub(change_bytes(&key));
        self.transaction.single_delete(Family::Records, row);
        let change = Key::Change { layer: id, index, key };
        self.transaction.single_delete(Family::Changes, change.encode());
        Ok(bytes)
    }

    /// Deletes up to `rows_max` cuts that no reader of the index `to`, or of a later one, sees.
    pub fn trim_cuts(
        &mut self,
        id: LayerId,
        layer: &mut Layer,
        to: Index,
        rows_max: usize,
    ) -> Result<(), StateError> {
        if layer.changes.first_cut == 0 {
            return Ok(());
        }
        let key = |index| Key::Cut { layer: id, index };
        let cuts = rows::cuts(id).starting_at(&key(layer.changes.first_cut)).up_to(&key(to));
        let cuts: Vec<_> = cuts.rows(&self.transaction).take(rows_max).collect::<Result<_, _>>()?;
        if let Some(((kept, _), obsolete)) = cuts.split_last() {
            obsolete.iter().for_each(|(index, _)| self.transaction.delete(&key(*index)));
            layer.changes.first_cut = *kept;
        }
        Ok(())
    }
}
