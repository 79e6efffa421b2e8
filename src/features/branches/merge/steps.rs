//! The steps of a merge that is too large for one log entry. The leader proposes them, and clients
//! keep writing to the target in between.
//!
//! 1. Steps *stage* the difference, in key order, where readers do not see it: see `visibility`.
//! 2. Steps *catch up*: they compare again each key that a client has written since the merge
//!    began, and roll back its staged row. If the merge must still write the key, it is *deferred*
//!    to the last entry.
//! 3. The step that catches up with the change log publishes the merge. So it has the result of a
//!    merge that runs entirely in that entry. A load fails instead of deferring a key: see
//!    `conflicts.rs`.
//!
//! | phase | event | next |
//! |---|---|---|
//! | receiving (only a load) | its client ends it | staging, with only the removals left to stage |
//! | receiving | it is cancelled, or its client times out | failing |
//! | staging | it has caught up | the merge is published |
//! | staging | the catch-up takes too many steps | staging, and writers wait |
//! | staging | the deferred keys exceed one entry | restarting |
//! | staging | a refusal, such as a conflict or a full quota | failing |
//! | staging, restarting | it is cancelled | failing |
//! | restarting | no staged row is left | staging from the start, and writers wait |
//! | failing | no staged row is left | the merge has failed |
//! | clearing (a load that has ended) | no kept key is left | its row is deleted |

use std::time::Duration;

use bytes::Bytes;
use ratoon_model::limits::BATCH_READ_BYTES_MAX;
use ratoon_model::proto::failure_to_proto;
use ratoon_model::proto::internal::v1::AdvanceMerge;
use ratoon_model::types::{Code, Failure, Index};
use ratoon_store::change_log::{Changed, changes_from};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read::merge_iterator::ScanBudget;
use ratoon_store::staging::window;
use ratoon_store::stored::Layer;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{self, Proposal};
use ratoon_store::transaction::work::WorkBytes;
use ratoon_store::write::{Values, records_of};
use ratoon_store::{deadlines, layers};

use super::conflicts::refuse_loaded_key;
use super::load::{clear_step, fail_load, refuse_reserved_key};
use super::messages::merge::Phase;
use super::messages::{Merge, MergePart};
use super::publish::{publish_merge, release_sides};
use super::replace::removal_page;
use super::{compare_page, merge_after, require_unchanged, target_has_changed};
use crate::compare::diff::Choice;
use crate::tables::{MERGE_OUTCOMES, MERGES};

/// The number of catch-up steps after which writers must wait. Without a limit, a client that
/// writes faster than the merge reads would starve the merge.
const CATCH_UP_STEPS_MAX: u32 = 500;
/// How often each byte of a deferred key counts, because every step stores the deferred keys again.
const DEFERRED_KEY_WEIGHT: usize = 8;
const OUTCOME_KEPT: Duration = Duration::from_hours(24);

/// A key that a client has written. If the merge must still write it, the bytes that its comparison reads.
/// If it is a conflict now, how the rules resolve that.
type Written = (Bytes, Option<usize>, Option<Choice>);

#[derive(PartialEq, Eq)]
enum Progress {
    Continues,
    Ended,
}

impl Merge {
    fn begin_discarding(&mut self, phase: Phase) {
        self.set_phase(phase);
        self.parts.iter_mut().for_each(|part| part.next_key = Some(Bytes::new()));
    }

    pub(super) fn fail(&mut self, failure: &Failure) {
        self.status_mut().failure = Some(failure_to_proto(failure));
        self.begin_discarding(Phase::Failing);
    }

    fn defers_too_much(&self) -> bool {
        let keys: usize = self.parts.iter().map(|part| part.deferred.len()).sum();
        keys > self.budget().rows || self.deferred_bytes > self.budget().bytes
    }
}

/// Begins to stage all parts, with the index of this entry as their version.
pub(super) fn begin_attempt(
    tx: &mut Transaction<'_>,
    merge: &mut Merge,
    blocks_writers: bool,
) -> Result<(), StateError> {
    merge.set_phase(Phase::Staging);
    merge.catch_up_steps = 0;
    merge.deferred_bytes = 0;
    merge.status_mut().kept_conflicts = merge.kept_collections;
    for part in &mut merge.parts {
        let mut layer = tx.layer(part.target_layer())?;
        window::begin_staging(tx, &mut layer, blocks_writers);
        layers::put_layer(tx, part.target_layer(), &layer)?;
        *part = MergePart {
            next_key: Some(Bytes::new()),
            unseen_index: tx.index() + 1,
            unseen_key: Bytes::new(),
            deferred: Vec::new(),
            changed: 0,
            ..part.clone()
        };
    }
    Ok(())
}

/// Applies one step of a merge. Does nothing if the merge has finished.
pub fn advance_merge(tx: &mut Transaction<'_>, step: &AdvanceMerge) -> Result<(), StateError> {
    let Some(mut merge) = MERGES.get(tx, &step.began_index)? else {
        return Ok(());
    };
    let progress = match merge.phase() {
        Phase::Receiving => return Ok(()),
        Phase::Clearing => return clear_step(tx, merge),
        Phase::Staging => stage_or_fail(tx, &mut merge, step.is_disk_full)?,
        Phase::Restarting | Phase::Failing => discard_step(tx, &mut merge)?,
    };
    if progress == Progress::Continues {
        MERGES.put(tx, &step.began_index, &merge);
        return Ok(());
    }
    merge.status_mut().index = tx.index();
    let outcome = Merge { namespace: merge.namespace, status: merge.status, ..Merge::default() };
    MERGES.delete(tx, &step.began_index);
    MERGE_OUTCOMES.put(tx, &step.began_index, &outcome);
    if merge.kept_bytes > 0 {
        clear_step(tx, Merge { step_rows: merge.step_rows, ..outcome })?;
    }
    deadlines::set_deadline(tx, MERGE_OUTCOMES.expiring(&step.began_index), Some(OUTCOME_KEPT))
}

/// Runs one staging step. If the step is refused, its writes are rolled back, and the merge
/// records the failure.
fn stage_or_fail(
    tx: &mut Transaction<'_>,
    merge: &mut Merge,
    is_disk_full: bool,
) -> Result<Progress, StateError> {
    let mut next = merge.clone();
    let staged = if is_disk_full {
        // The merge fails instead of waiting, because its target cannot free space while it runs.
        Err(Failure::new(Code::DiskFull, "a disk became full during the merge").into())
    } else {
        tx.attempt(|tx| stage_step(tx, &mut next))
    };
    match staged {
        Ok(progress) => {
            *merge = next;
            Ok(progress)
        }
        Err(error) => {
            merge.fail(&error.into_refusal()?);
            Ok(Progress::Continues)
        }
    }
}

fn stage_step(tx: &mut Transaction<'_>, merge: &mut Merge) -> Result<Progress, RequestError> {
    let mut budget = merge.budget();
    let is_staged = stage_parts(tx, merge, &mut budget)?;
    let has_caught_up = is_staged && catch_up(tx, merge, &mut budget)?;
    let mut progress = Progress::Continues;
    if merge.defers_too_much() {
        merge.begin_discarding(Phase::Restarting);
    } else if has_caught_up {
        if let Some(since) = merge.unchanged_since {
            // The catch-up sees only the collections that the merge writes.
            require_unchanged(tx, &merge.status_mut().target.parse()?, since)?;
        }
        if let Some(deferred) = deferred_values(tx, merge)? {
            merge.confirm_removals()?;
            publish_merge(tx, merge, deferred)?;
            progress = Progress::Ended;
        } else {
            merge.begin_discarding(Phase::Restarting);
        }
    }
    tx.allow_overdraft(merge.overdraft_bytes());
    hooks::check(tx, Proposal::KeepWrites)?;
    Ok(progress)
}

/// Stages the next differences. Returns whether all parts are staged.
fn stage_parts(
    tx: &mut Transaction<'_>,
    merge: &mut Merge,
    budget: &mut ScanBudget,
) -> Result<bool, RequestError> {
    for number in 0..merge.parts.len() {
        let part = &merge.parts[number];
        let Some(from) = &part.next_key else { continue };
        if budget.is_spent() {
            return Ok(false);
        }
        let mut choices = Vec::new();
        let (values, next_key) = if merge.is_load() {
            let from = from.clone();
            removal_page(tx, merge, from, budget)?
        } else {
            compare_page(tx, merge, part, from, budget, &mut choices)?
        };
        merge.count(choices);
        let part = &mut merge.parts[number];
        let mut layer = tx.layer(part.target_layer())?;
        part.changed +=
            window::stage(tx, part.target_layer(), &mut layer, records_of(&values), u64::MAX)?;
        layers::put_layer(tx, part.target_layer(), &layer)?;
        part.next_key = next_key;
        if part.next_key.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Compares the next keys that clients have written. Returns whether the merge has seen all
/// writes of clients.
fn catch_up(
    tx: &mut Transaction<'_>,
    merge: &mut Merge,
    budget: &mut ScanBudget,
) -> Result<bool, RequestError> {
    merge.catch_up_steps += 1;
    let mut has_caught_up = true;
    for number in 0..merge.parts.len() {
        let mut part = std::mem::take(&mut merge.parts[number]);
        let mut layer = tx.layer(part.target_layer())?;
        let before = layer.clone();
        has_caught_up &= catch_up_part(tx, merge, &mut part, &mut layer, budget)?;
        if let Some(staging) = &mut layer.staging {
            staging.blocks_writers |= merge.catch_up_steps >= CATCH_UP_STEPS_MAX;
        }
        if layer != before {
            layers::put_layer(tx, part.target_layer(), &layer)?;
        }
        merge.parts[number] = part;
    }
    Ok(has_caught_up)
}

fn catch_up_part(
    tx: &mut Transaction<'_>,
    merge: &mut Merge,
    part: &mut MergePart,
    layer: &mut Layer,
    budget: &mut ScanBudget,
) -> Result<bool, RequestError> {
    let (mut written, is_complete) = compare_written(tx, merge, part, layer, budget)?;
    // In another order, each seek in the change log could step over all rows that this entry
    // has deleted.
    written.sort_by(|(one, ..), (other, ..)| one.cmp(other));
    for (key, read_bytes, choice) in written {
        if window::unstage(tx, part.target_layer(), layer, &key)? {
            part.changed -= 1;
            merge.count(choice);
        }
        // A key that is written again counts again, because its value may have grown.
        match (read_bytes, part.deferred.binary_search(&key)) {
            (None, Err(_)) => {}
            (None, Ok(position)) => drop(part.deferred.remove(position)),
            (Some(bytes), found) => {
                merge.deferred_bytes += (DEFERRED_KEY_WEIGHT * key.len() + bytes) as u64;
                if let Err(position) = found {
                    part.deferred.insert(position, key);
                }
            }
        }
    }
    Ok(is_complete)
}

/// The next keys that clients have written, and whether they are the last.
fn compare_written(
    tx: &Transaction<'_>,
    merge: &Merge,
    part: &mut MergePart,
    layer: &Layer,
    budget: &mut ScanBudget,
) -> Result<(Vec<Written>, bool), RequestError> {
    // A load fails instead of comparing a key again.
    let compares = !merge.is_load();
    let comparison = compares.then(|| super::comparison(tx, merge, part, layer)).transpose()?;
    let bounds = merge.bounds_from(&Bytes::new());
    let mut comparing = comparison.as_ref().map(|comparison| (comparison, comparison.lookup(tx)));

    let mut written = Vec::new();
    let from = part.unseen_index;
    let from_key = part.unseen_key.clone();
    for row in changes_from(tx, part.target_layer(), from, from_key) {
        let Changed { version: index, key, .. } = row?;
        refuse_reserved_key(tx, merge, part, &key)?;
        if merge.unchanged_since.is_some() {
            return Err(target_has_changed(part.shown(&key)).into());
        }

        if budget.is_spent() {
            part.unseen_index = index;
            part.unseen_key = key;
            return Ok((written, false));
        }

        let work_bytes = WorkBytes::default();
        let (difference, choice) = match &mut comparing {
            Some((comparison, lookup)) if bounds.contains(&key) => {
                comparison.at(lookup, &key, &work_bytes)?
            }
            _ => (None, None),
        };
        let value = difference.map(|difference| part.accept(layer, difference)).transpose()?;

        let staged = window::staged_row(tx, part.target_layer(), layer, &key)?;
        if staged.is_some() {
            refuse_loaded_key(merge, part, &key)?;
        }

        let bytes = work_bytes.get().max(staged.map_or(0, |row| row.read_bytes()));
        *budget = budget.minus(ScanBudget { rows: 1, bytes: bytes as u64 });
        written.push((key, value.map(|_| work_bytes.get()), choice));
    }

    if let Some((_, lookup)) = &comparing {
        *budget = budget.minus_bytes(tx.count_metadata(lookup.range_bytes));
    }
    part.unseen_index = tx.index();
    part.unseen_key = Bytes::new();
    Ok((written, true))
}

/// The values to write for the deferred keys of each part. None if reading their range
/// deletions is too much work for one entry.
fn deferred_values(
    tx: &Transaction<'_>,
    merge: &Merge,
) -> Result<Option<Vec<Values>>, RequestError> {
    let mut all = vec![Values::new(); merge.parts.len()];
    let mut range_bytes = 0;
    for (part, values) in merge.parts.iter().zip(&mut all) {
        if part.deferred.is_empty() {
            continue;
        }
        let layer = tx.layer(part.target_layer())?;
        let comparison = super::comparison(tx, merge, part, &layer)?;
        let mut lookup = comparison.lookup(tx);
        for key in &part.deferred {
            let (difference, _) = comparison.at(&mut lookup, key, &tx.work_bytes)?;
            values
                .extend(difference.map(|difference| part.accept(&layer, difference)).transpose()?);
        }
        range_bytes += tx.count_metadata(lookup.range_bytes);
        if range_bytes > BATCH_READ_BYTES_MAX as u64 {
            return Ok(None);
        }
    }
    Ok(Some(all))
}

fn discard_step(tx: &mut Transaction<'_>, merge: &mut Merge) -> Result<Progress, StateError> {
    let mut budget = merge.budget();
    for part in &mut merge.parts {
        let Some(from) = part.next_key.take() else { continue };
        let mut layer = tx.layer(part.target_layer())?;
        part.next_key =
            window::discard_staged_rows(tx, part.target_layer(), &mut layer, from, &mut budget)?;
        layers::put_layer(tx, part.target_layer(), &layer)?;
        if part.next_key.is_some() {
            return Ok(Progress::Continues);
        }
    }
    if merge.phase() == Phase::Restarting {
        return begin_attempt(tx, merge, true).map(|()| Progress::Continues);
    }
    for part in &merge.parts {
        let layer = Layer { staging: None, ..tx.layer(part.target_layer())? };
        layers::put_layer(tx, part.target_layer(), &layer)?;
    }
    release_sides(tx, merge).map(|()| Progress::Ended)
}

/// Restarts the merges that began staging after the index `committed`, and fails all loads.
/// After a takeover, the old cluster may have reused a staged version for other values.
pub fn restart_merges_after(tx: &mut Transaction<'_>, committed: Index) -> Result<(), StateError> {
    let mut last = 0;
    while let Some((began_index, mut merge)) = merge_after(tx, last)? {
        last = began_index;
        if merge.is_load() && merge.phase() != Phase::Failing {
            // Only its client has the records to restart it.
            fail_load(tx, merge, "the cluster was recovered during the load")?;
            continue;
        }
        if merge.phase() != Phase::Staging {
            continue;
        }
        let Some(part) = merge.parts.first() else {
            continue;
        };
        if tx.layer(part.target_layer())?.staging.is_some_and(|staging| staging.version > committed)
        {
            merge.begin_discarding(Phase::Restarting);
            MERGES.put(tx, &began_index, &merge);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_entry_writes_no_more_keys_or_bytes_than_any_other_step() {
        let part = MergePart { deferred: vec!["k".into()], ..MergePart::default() };
        let one = Merge { step_rows: 1, parts: vec![part.clone()], ..Merge::default() };
        assert!(!one.defers_too_much());
        assert!(Merge { parts: vec![part.clone(), part], ..one.clone() }.defers_too_much());
        assert!(Merge { deferred_bytes: one.budget().bytes + 1, ..one }.defers_too_much());
    }
}
