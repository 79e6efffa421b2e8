//! Merges a clone into the collection that it was cloned from, and resets a collection, or a range
//! of its keys, to an earlier moment.
//!
//! Both write the difference between two contents into the *target*. Every replica computes that
//! difference itself, so the log contains no records. The sides are named as in git:
//!
//! | | *ours* | *theirs* | *base* |
//! |---|---|---|---|
//! | merge | the target | the clone | the clone when it was created or last merged |
//! | reset | the target | the target at the earlier moment | none |
//!
//! A small difference is written by the entry of the command. A larger one takes several entries:
//!
//! 1. `begin_merge` *freezes* the target: it refuses writes, and readers keep seeing the old
//!    content. Theirs and the base are *retained*, which protects them from garbage collection.
//! 2. The leader proposes steps. In each, `advance_merge` *stages* a part of the difference: it
//!    writes it where readers do not see it yet.
//! 3. The last step *publishes* all parts by *thawing* the target. After a refusal, such as a
//!    conflict, the staged rows are rolled back instead.

use bytes::Bytes;

use crate::codec::stored::{Commit, FreezeReason, Frozen, Layer, Retention, Tag};
use crate::kv::View;
use crate::limits::{GARBAGE_STEP_BYTES_MAX, GARBAGE_STEP_ROWS_MAX};
use crate::proto::internal::v1::{AdvanceLayer, LayerAt, Merge};
use crate::proto::{failure_to_proto, v1};
use crate::types::{
    Code, CollectionName, Failure, KeyBounds, LayerId, Moment, OnConflict, Reply, Right,
};

use super::right_to_finish;
use crate::state::apply::Execution;
use crate::state::error::{RequestError, StateError};
use crate::state::key::{Key, RetainedBy};
use crate::state::read::diff::{Comparison, Difference, merge_base, merge_base_tag, merge_target};
use crate::state::read::merge_iterator::ScanBudget;
use crate::state::read::read_view::ReadView;
use crate::state::write::{Values, shown_key};
use crate::state::{catalog, rows};

#[derive(Clone, Copy, PartialEq, Eq)]
enum StepOutcome {
    /// More steps follow.
    Staged,
    Published,
    /// The staged rows are rolled back.
    Abandoned,
}

/// The status of a collection's last merge or reset that took several entries.
pub fn describe_merge(
    view: &dyn View,
    name: &CollectionName,
) -> Result<v1::MergeResponse, RequestError> {
    let key = Key::Merge(catalog::collection(view, name)?.layer);
    Ok(rows::message::<Merge>(view, &key)?.and_then(|merge| merge.status).unwrap_or_default())
}

/// The form in which a side is stored: its top layer of records, and the log index up to which it
/// is read.
fn layer_at(read_view: &ReadView) -> LayerAt {
    LayerAt { layer: read_view.layers[0].layer, index: read_view.layers[0].max_version }
}

/// A command with 0 rows asks for the largest step.
fn step_size(rows: u32) -> usize {
    match rows as usize {
        0 => GARBAGE_STEP_ROWS_MAX,
        rows => rows.min(GARBAGE_STEP_ROWS_MAX),
    }
}

fn conflict(key: &Bytes) -> Failure {
    let message = format!("{} was changed in the clone and in its source", shown_key(key));
    Failure::new(Code::MergeConflict, message).hint("")
}

fn too_large(key: &Bytes, limit: u64) -> Failure {
    let message =
        format!("{} has a value over the collection's limit of {limit} bytes", shown_key(key));
    Failure::new(Code::ValueTooLarge, message)
        .hint("`ratoon collection set --value-bytes-max` raises the limit")
}

impl Execution<'_> {
    /// Merges a clone. `step_rows` limits the rows that one entry compares.
    pub fn merge(
        &mut self,
        clone: &CollectionName,
        on_conflict: OnConflict,
        step_rows: u32,
    ) -> Result<Reply, RequestError> {
        self.require_may_finish(clone, &clone.namespace)?;
        let target = merge_target(&self.transaction, clone)?;
        self.require_may_finish(clone, &target.namespace)?;
        let id = self.collection(clone)?.collection_id;
        let theirs = self.current_read_view(id)?;
        let base = merge_base(&self.transaction, clone, id)?;
        // An owner's merge may overdraw the quota once it has begun. A writer could abuse that.
        let is_bound_by_quota = right_to_finish(clone) < Right::Own;
        let on_conflict = on_conflict.into();
        let merge = Merge { on_conflict, step_rows, is_bound_by_quota, ..Merge::default() };
        self.begin_merge(&target, merge, &theirs, Some(&base))
    }

    /// Gives the keys within `bounds` the content that they had at an earlier moment.
    pub fn reset(
        &mut self,
        name: &CollectionName,
        moment: &Moment,
        bounds: KeyBounds,
        step_rows: u32,
    ) -> Result<Reply, RequestError> {
        let (_, theirs) = self.own_moment(name, moment)?;
        let KeyBounds { start: next_key, end: end_key } = bounds;
        let merge = Merge { step_rows, next_key, end_key, ..Merge::default() };
        self.begin_merge(name, merge, &theirs, None)
    }

    /// Writes the whole difference if it fits this entry. Otherwise it freezes the target for the
    /// steps.
    fn begin_merge(
        &mut self,
        target: &CollectionName,
        merge: Merge,
        theirs: &ReadView,
        base: Option<&ReadView>,
    ) -> Result<Reply, RequestError> {
        let id = self.collection(target)?.layer;
        let mut layer = self.layer(id)?;
        self.require_writable(target, &layer)?;
        let mut merge = Merge { theirs: Some(layer_at(theirs)), base: base.map(layer_at), ..merge };
        let (values, next_key) = self.merge_page(id, &layer, &merge)?;
        let fits_one_entry = next_key.is_none();
        if fits_one_entry {
            let count = self.write_values(id, &mut layer, &values, u64::MAX)?.rows as u64;
            self.put_layer(id, &layer)?;
            if base.is_some() {
                self.move_merge_base(layer_at(theirs), Retention { time: theirs.time })?;
            }
            return Ok(Reply::Collections { count, index: self.index() });
        }
        let first_values =
            values.iter().filter_map(|(key, value)| Some(key.len() + value.as_ref()?.bytes.len()));
        if let bytes @ 1.. = first_values.sum::<usize>() {
            self.require_quota(&target.namespace, bytes as u64)?;
        }
        // The difference needs several entries. Garbage collection must keep both sides until the last.
        self.cut(id, &mut layer, FreezeReason::Merge, self.time());
        self.put_layer(id, &layer)?;
        for side in [theirs].into_iter().chain(base) {
            let LayerAt { layer, index } = layer_at(side);
            self.retain_readable(layer, Commit { index, time: side.time }, RetainedBy::Merge(id))?;
        }
        merge.status.get_or_insert_default().began_index = self.index();
        self.transaction.put_message(&Key::Merge(id), &merge);
        Ok(Reply::Started)
    }

    /// The values that the next step writes, and the key at which the step after it begins. That
    /// key is None for the last step.
    fn merge_page(
        &self,
        id: LayerId,
        layer: &Layer,
        merge: &Merge,
    ) -> Result<(Values, Option<Bytes>), RequestError> {
        let ours = ReadView::published(id, layer, self.index(), self.time());
        // All sides are read at the same time, so that a record expires on all of them alike.
        let side = |LayerAt { layer, index }| {
            self.layer(layer).map(|row| ReadView::of_layer(layer, &row, index, ours.time))
        };
        let theirs = side(merge.theirs.unwrap_or_default())?;
        let base = merge.base.map(side).transpose()?;
        let budget = ScanBudget { rows: step_size(merge.step_rows), bytes: GARBAGE_STEP_BYTES_MAX };
        // Even a merge that is refused may have read this much.
        self.work_bytes.update(|bytes| bytes + budget.bytes as usize);
        let comparison = Comparison { ours, theirs, base };
        let remaining = KeyBounds { start: merge.next_key.clone(), end: merge.end_key.clone() };
        let (differences, next) = comparison.page(&self.transaction, &remaining, budget)?;
        let mut values = Values::new();
        for Difference { key, theirs, is_conflict, .. } in differences {
            match merge.on_conflict() {
                OnConflict::Ours if is_conflict => continue,
                OnConflict::Refuse if is_conflict => return Err(conflict(&key).into()),
                _ => {}
            }
            let limit = layer.settings.value_bytes_max;
            if theirs.as_ref().is_some_and(|value| value.bytes.len() as u64 > limit) {
                return Err(too_large(&key, limit).into());
            }
            values.insert(key, theirs);
        }
        Ok((values, next))
    }

    /// Applies one step of the merge or rollback for which a layer is frozen. Does nothing if that
    /// has ended.
    pub fn advance_layer(&mut self, step: &AdvanceLayer) -> Result<Reply, RequestError> {
        let id = step.layer;
        let Some(mut layer) = self.find::<Layer>(&Key::Layer(id))? else { return Ok(Reply::Done) };
        match layer.frozen {
            Some(Frozen { reason: FreezeReason::Merge, .. }) => self.advance_merge(step, layer)?,
            Some(Frozen { reason: FreezeReason::Rollback(from), .. }) => {
                self.roll_back(id, &mut layer, from, step_size(step.rows))?;
                self.put_layer(id, &layer)?;
            }
            _ => {}
        }
        Ok(Reply::Done)
    }

    fn advance_merge(&mut self, step: &AdvanceLayer, mut layer: Layer) -> Result<(), RequestError> {
        let id = step.layer;
        let merge = rows::message::<Merge>(&self.transaction, &Key::Merge(id))?;
        let mut merge = merge.ok_or_else(|| StateError::corrupt("a merge has no row"))?;
        let page = if step.is_disk_full {
            // The merge fails instead of waiting, because clients cannot free space in a frozen target.
            Err(Failure::new(Code::DiskFull, "a disk became full during the merge").into())
        } else {
            self.merge_page(id, &layer, &merge)
        };
        let staged = page.and_then(|(values, next)| {
            let written = self.write_values(id, &mut layer, &values, u64::MAX)?;
            if merge.is_bound_by_quota {
                // A new count of the namespace reads the layer's row.
                self.put_layer(id, &layer)?;
                self.charge_growth(false)?;
            }
            Ok((written.rows as u64, next))
        });
        let status = merge.status.get_or_insert_default();
        let outcome = match staged {
            Ok((changed, next)) => {
                status.changed += changed;
                merge.next_key = next.unwrap_or_default();
                if merge.next_key.is_empty() {
                    self.thaw(id, &mut layer);
                    StepOutcome::Published
                } else {
                    StepOutcome::Staged
                }
            }
            Err(RequestError::State(error)) => return Err(error.into()),
            Err(refusal) => {
                status.changed = 0;
                status.failure = Some(failure_to_proto(&Failure::from(refusal)));
                self.discard_staged(id, &mut layer);
                StepOutcome::Abandoned
            }
        };
        self.put_layer(id, &layer)?;
        if outcome != StepOutcome::Staged {
            status.index = self.index();
            self.release_sides(id, &merge, outcome)?;
        }
        self.transaction.put_message(&Key::Merge(id), &merge);
        Ok(())
    }

    /// Ends the retention of what a merge has read. The clone's side of a published merge is the next base.
    fn release_sides(
        &mut self,
        id: LayerId,
        merge: &Merge,
        outcome: StepOutcome,
    ) -> Result<(), StateError> {
        let theirs = merge.theirs.unwrap_or_default();
        if merge.base.is_some() && outcome == StepOutcome::Published {
            let owner = RetainedBy::Merge(id);
            let retention = Key::Retention { layer: theirs.layer, index: theirs.index, owner };
            self.move_merge_base(theirs, rows::required(&self.transaction, &retention)?)?;
        }
        for LayerAt { layer, index } in [theirs].into_iter().chain(merge.base) {
            self.release(layer, index, RetainedBy::Merge(id))?;
        }
        Ok(())
    }

    /// Points the tag `merge-base` of a clone at new content, and retains that instead of the old.
    fn move_merge_base(&mut self, to: LayerAt, retention: Retention) -> Result<(), StateError> {
        let (collection_id, name) = (self.layer(to.layer)?.collection_id, merge_base_tag());
        let owner = RetainedBy::Tag { collection_id, name: name.clone() };
        let key = Key::Tag { collection_id, name };
        if let Some(old) = self.find::<Tag>(&key)? {
            self.release(old.layer, old.at.index, owner.clone())?;
        }
        let at = Commit { index: to.index, time: retention.time };
        self.transaction.put(&key, &Tag { at, layer: to.layer, ..Tag::default() });
        self.retain_readable(to.layer, at, owner)
    }
}
