//! A load that *replaces* a prefix: it removes every record there that is not in its runs.
//!
//! The client sends no deletions, because what it has seen of the collection may be out of date.
//! After its last run, the steps of the load scan the prefix, and stage a tombstone for each record
//! that is neither staged nor kept. The entry that publishes the load compares the number of
//! tombstones with the limit.
//!
//! That number cannot become outdated, because any write of another client within the prefix fails the load.

use bytes::Bytes;
use ratoon_model::kv::{Family, View};
use ratoon_model::proto::{LoadedAction, Removals, ValidRun, invalid, v1};
use ratoon_model::types::Failure;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::key::record_row;
use ratoon_store::read::merge_iterator::{Keys, MergeIterator, Next, ScanBudget};
use ratoon_store::read::read_view::ReadView;
use ratoon_store::transaction::Transaction;
use ratoon_store::write::Values;

use super::kept_keys::without_kept;
use super::messages::Merge;

impl Merge {
    pub(super) fn replacement(&self) -> Option<&v1::Replacement> {
        self.replacing.as_ref()?.intent.as_ref()
    }

    /// Fails for a run that would evade the limits of the replacement.
    pub(super) fn check_replacing_run(&self, run: &ValidRun) -> Result<(), Failure> {
        let Some(replacement) = self.replacement() else { return Ok(()) };
        if run.writes().any(|(_, action)| action == LoadedAction::Delete) {
            return Err(invalid("a replacing load takes no deletions").hint("omit these keys"));
        }
        run.written_keys().chain(run.kept_keys()).try_for_each(|key| replacement.check_key(key))
    }

    /// Checks the removals against their limit, and records them in the status. Call it in the
    /// entry that publishes the load.
    pub(super) fn confirm_removals(&mut self) -> Result<(), Failure> {
        let Some(replacing) = &self.replacing else { return Ok(()) };
        let removals = Removals { existing: replacing.existing, removed: replacing.removed };
        if let Some(replacement) = &replacing.intent {
            replacement.check_removals(removals)?;
        }
        self.status_mut().removed = removals.removed;
        Ok(())
    }
}

/// Like `compare_page`: the tombstones from a key on, and the key at which the next page begins.
pub(super) fn removal_page(
    tx: &Transaction<'_>,
    load: &mut Merge,
    from: Bytes,
    budget: &mut ScanBudget,
) -> Result<(Values, Option<Bytes>), RequestError> {
    let (Some(replacement), [part]) = (load.replacement(), &load.parts[..]) else {
        return Err(StateError::corrupt("a load that replaces nothing looks for removals").into());
    };
    replacement.check_input(load.received)?;
    let id = part.target_layer();
    let layer = tx.layer(id)?;
    if layer.counts.records == 0 && !layer.counts.inexact {
        // A scan would find nothing but the staged rows.
        return Ok((Values::new(), None));
    }
    let published = ReadView::of_layer(id, &layer, tx.index(), tx.time());
    let range = Keys { prefix: replacement.prefix.clone(), start: from, end: Bytes::new() };
    let (existing, next_key) = page_of_keys(tx, &published, &range, budget)?;

    // A load never restarts, so this is also the version of its staged rows.
    let began_index = load.began_index();
    let replacing = load.replacing.get_or_insert_default();
    replacing.existing += existing.len() as u64;
    let mut tombstones = Values::new();
    for key in without_kept(tx, began_index, existing)? {
        let staged = tx.get(Family::Records, &record_row(id, &key, began_index));
        if staged.map_err(StateError::from)?.is_none() {
            tombstones.insert(key, None);
        }
    }
    replacing.removed += tombstones.len() as u64;
    Ok((tombstones, next_key))
}

fn page_of_keys(
    tx: &Transaction<'_>,
    read_view: &ReadView,
    range: &Keys,
    budget: &mut ScanBudget,
) -> Result<(Vec<Bytes>, Option<Bytes>), StateError> {
    let mut records = MergeIterator::new(tx, read_view, range, false, *budget)?;
    let mut keys = Vec::new();
    let next_key = loop {
        match records.next()? {
            Next::Record(record) => keys.push(record.key),
            Next::Paused(key) => break Some(key),
            Next::End => break None,
        }
    };
    tx.work_bytes.add(records.spent.bytes as usize);
    *budget = budget.minus(records.spent).minus_bytes(tx.count_metadata(records.setup_bytes()));
    Ok((keys, next_key))
}
