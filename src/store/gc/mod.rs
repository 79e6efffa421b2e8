//! Garbage collection driven by Raft log entries: `planner` chooses the next step, and every
//! replica that applies it deletes the same rows.
//!
//! A pass processes one layer in steps, each an entry with a range of keys. It begins by moving the
//! layer's GC horizon, which then stays until the pass ends. Below the horizon only retained
//! indexes are readable.

pub mod expired;
pub(crate) mod loans;
pub mod rules;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use loans::Keepers;
use ratoon_model::kv::{Family, View};
use ratoon_model::limits::{BATCH_WRITES_MAX, GARBAGE_STEP_ROWS_MAX};
use ratoon_model::types::{
    Capability, ClusterTime, Code, CommitTime, Failure, Index, LayerId, Purge, Purged, RunningTime,
};
use rules::{GcDecision, GcRules, KeyVersions, Version, VersionRow, versions};

use super::catalog::{descriptor_at, is_restorable, name_in};
use super::change_log::{self, GroupSummary, change_bytes};
use super::commits::{last_commit, last_of_age};
use super::error::{RequestError, StateError};
use super::expiries::{self, for_all_readers, upkeep};
use super::history::{log, retention};
use super::key::{Expiring, RetainedBy, version_row, versions_of};
use super::read::covers::{RangeDeletion, is_indexed};
use super::read::deletion_map::RangeDeletionMap;
use super::read::lookup::Lookup;
use super::read::merge_iterator::ScanBudget;
use super::read::read_view::{BEFORE_EXPIRY, ReadView};
use super::sizes::{layer_bytes, type_charge};
use super::stored::{Commit, Copies, Frozen, Horizons, Layer, Pass};
use super::table::Writer;
use super::transaction::Transaction;
use super::visibility::{
    self, DeletedRows, next_watermark, oldest_readable, publications, published_at, watermarks,
    windows,
};
use super::write::earliest;
use super::{deadlines, deleted_ranges, layers};
use crate::table::KeyRange;
use crate::tables::{self, DESCRIPTORS, DROPPED, LAYERS, LOANS, RETENTIONS, TAGS, TIMES};
use crate::transaction::hooks::{self, Event, Holds};

/// The maximum number of changes that one entry trims: the planner's step, plus the rest of the
/// step's last batch.
const TRIMMED_CHANGES_MAX: usize = GARBAGE_STEP_ROWS_MAX + BATCH_WRITES_MAX;
/// Layers whose GC horizons one entry reads and advances, before commit times are deleted.
pub const HORIZONS_MOVED_MAX: usize = 1_000;

/// Applies one step of a pass. A step that does not start where the last step ended deletes
/// nothing: the leader that proposed it had not applied an earlier step yet.
pub fn purge(tx: &mut Transaction<'_>, purge: &Purge) -> Result<Purged, RequestError> {
    let nothing = Purged { rows: 0, bytes: 0, done: false };
    if !purge.to.is_empty() && purge.to < purge.from {
        let message = "the step ends before it begins";
        return Err(Failure::new(Code::InvalidArgument, message).into());
    }

    let id = LayerId(purge.layer);
    let Some(mut layer) = LAYERS.get(tx, &id)? else {
        return Ok(nothing);
    };
    let mut loans = LOANS.get(tx, &id)?.unwrap_or_default();
    let mut pass = match layer.pass.take() {
        Some(pass) if pass.next_key == purge.from[..] => pass,
        None if purge.from.is_empty() => {
            loans.counted.clear();
            begin_pass(tx, id, &mut layer)?
        }
        Some(_) | None => return Ok(nothing),
    };
    pass.met_staging |= layer.staging.is_some();

    let last_key = Some(&purge.to[..]).filter(|to| !to.is_empty());
    let near_deletions = RangeDeletion::near(tx, id, &purge.from, last_key)?;
    let deletions = RangeDeletionMap::new(&near_deletions);
    // The newest version of a key may be deleted before older ones, so the number of records is
    // no longer known.
    layer.counts.inexact |= layer.is_out_of_history();
    let keys = keys_of(tx, purge, pass.next_above)?;
    let decisions = if pass.everything {
        keys.iter().map(|key| vec![GcDecision::Delete; key.versions.len()]).collect()
    } else {
        decide(tx, &keys, id, &layer, &deletions, retained_commits(tx, id)?)?
    };

    // Find out which of the retained versions are kept only for other namespaces.
    if tx.state.has(Capability::ClonesPayForHistory)
        && decisions.iter().flatten().any(|decision| *decision == GcDecision::Pinned)
    {
        let keepers = Keepers::of(tx, id, &layer)?;
        if !keepers.foreign.is_empty() {
            let own_decisions = decide(tx, &keys, id, &layer, &deletions, keepers.own.clone())?;
            keepers.count(&mut loans, &keys, &decisions, &own_decisions);
        }
    }

    let bytes_before = layer_bytes(&layer);
    let mut removed = Removed::default();
    let horizon = for_all_readers(tx, id, &layer, layer.gc_horizon)?;
    let oldest = (id, horizon.time);
    for (key, decisions) in keys.iter().zip(&decisions) {
        collect_key(tx, oldest, key, decisions, &mut layer, &mut pass, &mut removed)?;
    }
    delete_pending(tx, &mut removed);

    publications::leave_publications(tx, id, &removed.of_publications)?;
    expired::collect_expiries(tx, id, &mut layer, &keys, &decisions, &deletions)?;
    if pass.everything
        && layer.stored.has_expiry
        && let Some(lost_to) = upkeep::trim_expiries(tx, id, &mut layer, Index::MAX)?
    {
        hooks::announce(tx, Event::ChangesTrimmed(&layer, lost_to.max(layer.changes.trimmed_to)))?;
    }

    let has_ended =
        purge.to.is_empty() && !(pass.everything && first_to_trim(tx, id, &layer)?.is_some());
    loans::put_loans(tx, id, loans, bytes_before - layer_bytes(&layer), has_ended)?;
    collect_range_deletions(tx, id, &mut layer, &pass, last_key, near_deletions)?;
    if !has_ended {
        pass.next_above = next_above(purge, keys.last(), pass.next_above);
        pass.next_key = purge.to.to_vec();
        layer.pass = Some(pass);
        LAYERS.put(tx, &id, &layer);
    } else if pass.everything {
        remove_layer(tx, id, &layer)?;
    } else {
        end_pass(tx, id, layer, &pass)?;
    }
    Ok(removed.purged(has_ended))
}

/// Runs all steps for a layer in this entry, if the layer is dead (can no longer be read) and
/// the steps fit the budget.
pub fn remove_if_small(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &Layer,
    budget: &mut ScanBudget,
) -> Result<(), RequestError> {
    let changes = layer.changes.bytes / change_bytes(b"");
    let rows = (1 + layer.stored.versions + changes) as usize;
    let cost = ScanBudget { rows, bytes: layer.stored.bytes };
    let fits = cost.rows <= budget.rows && cost.bytes <= budget.bytes;
    if fits && is_dead(tx, id, layer)? {
        *budget = budget.minus(cost);
        trim_changes(tx, id, Index::MAX)?;
        purge(tx, &Purge { layer: id.0, ..Purge::default() })?;
    }
    Ok(())
}

fn decide(
    tx: &Transaction<'_>,
    keys: &[KeyVersions],
    id: LayerId,
    layer: &Layer,
    deletions: &RangeDeletionMap,
    retained: Vec<Commit>,
) -> Result<Vec<Vec<GcDecision>>, StateError> {
    let rules = GcRules {
        horizon: for_all_readers(tx, id, layer, layer.gc_horizon)?,
        retained,
        // A restore stages rows in the layer of a dropped collection.
        closed_at: if layer.staging.is_some() { None } else { layer.closed_at },
        copies_to: layer.copies_to(),
        windows: visibility::windows(tx, id, layer)?,
    };
    let below = ReadView::below_layer(layer, tx.index(), BEFORE_EXPIRY);
    let mut lookup = Lookup::new(tx);
    let decisions = keys.iter().map(|key| {
        let first_deletion = |version: &Version| deletions.first_after(&key.key, version.index);
        let over_key: Vec<Index> = key.versions.iter().filter_map(first_deletion).collect();
        let hides_value = || Ok(lookup.find_size(&below, &key.key)?.is_some());
        rules.decide(key, &over_key, hides_value)
    });
    decisions.collect()
}

fn begin_pass(tx: &Transaction<'_>, id: LayerId, layer: &mut Layer) -> Result<Pass, StateError> {
    advance_horizon(tx, layer)?;
    let retained = retained_commits(tx, id)?;
    let everything = is_dead(tx, id, layer)?;
    layer.passed_at = tx.time().monotonic;
    let Copies { wanted, complete, .. } = layer.copies;
    layer.copies = Copies { wanted, complete, ..Copies::default() };
    let stored = &mut layer.stored;
    // Writes during the pass are counted from here on.
    stored.superseded = 0;
    stored.retained = 0;
    stored.next_expiry = None;
    Ok(Pass {
        lowest_retained: retained.first().map_or(Index::MAX, |lowest| lowest.index),
        next_key: Vec::new(),
        next_above: 0,
        everything,
        met_staging: false,
        next_expiry: None,
        deferred: 0,
        retained: 0,
    })
}

/// Moves the GC horizon to the start of the collection's history; never back, and not while a
/// merge stages rows.
fn advance_horizon(tx: &Transaction<'_>, layer: &mut Layer) -> Result<(), StateError> {
    if layer.staging.is_some() {
        return Ok(());
    }
    let horizon = horizon(tx, layer.settings.history())?.unwrap_or_default();
    let horizon = tx.state.features.holds(tx)?.limit(layer, horizon);
    layer.gc_horizon = layer.gc_horizon.max(horizon);
    Ok(())
}

fn horizon(tx: &Transaction<'_>, history: Duration) -> Result<Option<Commit>, StateError> {
    last_of_age(tx, tx.time(), history)
}

/// Deletes the obsolete versions of a key, and counts the others.
fn collect_key(
    tx: &mut Transaction<'_>,
    (id, oldest): (LayerId, CommitTime),
    key: &KeyVersions,
    decisions: &[GcDecision],
    layer: &mut Layer,
    pass: &mut Pass,
    removed: &mut Removed,
) -> Result<(), StateError> {
    let versions_prefix = versions_of(id, &key.key);
    let copies_to = layer.copies_to();
    let removed_before = removed.rows;

    for (position, (version, decision)) in key.versions.iter().zip(decisions).enumerate() {
        match decision {
            // The tombstone is deleted later, together with the versions that it hides. They
            // are retained, were deleted above the GC horizon, or belong to another step.
            GcDecision::Keep if layer.below.is_empty() && version.is_tombstone => {
                pass.retained += 1;
            }
            GcDecision::Keep => {}
            GcDecision::Defer => pass.deferred += 1,
            GcDecision::Pinned => pass.retained += 1,
            GcDecision::Delete => {
                removed.pending.push(version_row(&versions_prefix, version.index));
                if !version.chunks.is_empty() || !key.is_complete() {
                    delete_pending(tx, removed);
                }

                let file_bytes =
                    hooks::count_references(tx, layer.collection_id, &version.chunks, -1)?;
                removed.add(version.bytes);
                removed.of_publications.add(version.index, version.stamp);
                layer.type_bytes = layer.type_bytes.saturating_sub(type_charge(version.type_bytes));
                let stored = &mut layer.stored;
                subtract(&mut stored.versions, 1)?;
                subtract(&mut stored.bytes, version.bytes)?;
                stored.file_bytes = stored.file_bytes.saturating_sub(file_bytes);

                if let Some(Frozen { published_counts: Some(counts), .. }) = &mut layer.frozen {
                    counts.inexact |= version.expires.is_some();
                }
                // The staged row above this version may still be rolled back, or the pass may
                // have seen a staged row that was rolled back since.
                let may_be_below_staged =
                    layer.staging.is_some() || (key.newer.is_some() && pass.met_staging);
                layer.counts.inexact |= may_be_below_staged && version.expires.is_some();

                // An expired value counts as a record until it is deleted. A pass that deletes
                // a whole layer does not update the counts: it may read the newest version of a
                // key twice.
                let counts = &mut layer.counts;
                let is_newest = position == 0 && key.newer.is_none();
                let is_counted = !pass.everything && !counts.inexact && version.index > copies_to;
                if is_newest && !version.is_tombstone && is_counted {
                    subtract(&mut counts.records, 1)?;
                    subtract(&mut counts.bytes, version.bytes)?;
                }
                continue;
            }
        }

        // A kept value that expired below the horizon is retained, or hides a value in a layer
        // below: it cannot be deleted merely because time passes.
        if let Some(deadline) = version.expires
            && !deadline.has_passed(oldest)
        {
            pass.next_expiry = earliest(pass.next_expiry, Some(deadline));
        }
    }

    if removed.rows > removed_before
        && !key.is_complete()
        && is_newest_invisible(tx, versions_prefix, oldest)?
    {
        // A pass that reads all remaining versions of the key in one step may be able to delete
        // the newest version, too. So another pass is due immediately.
        pass.next_expiry = Some(RunningTime::default());
    }
    Ok(())
}

/// Deletes the rows in `removed.pending`. Call it before versions are read again, and before
/// any other write: the hash chain depends on the order of the writes.
fn delete_pending(tx: &mut Transaction<'_>, removed: &mut Removed) {
    tx.rows.single_delete_all(Family::Records, &mut removed.pending);
}

/// Whether the newest version of a key is a tombstone, or has expired by a time.
fn is_newest_invisible(
    tx: &Transaction<'_>,
    versions_prefix: Vec<u8>,
    time: CommitTime,
) -> Result<bool, StateError> {
    let range = KeyRange::of_prefix(Family::Records, versions_prefix);
    let newest = versions(tx, &range).next().transpose()?;
    Ok(newest.is_some_and(|VersionRow { version, .. }| {
        version.is_tombstone || version.expires.is_some_and(|deadline| deadline.has_passed(time))
    }))
}

/// Removes those of the range deletions that hide nothing, now that the pass has reached the key
/// `reached`; None: it has passed all keys.
fn collect_range_deletions(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    pass: &Pass,
    reached: Option<&[u8]>,
    mut deletions: Vec<RangeDeletion>,
) -> Result<(), StateError> {
    // Without an index there are few, and only the end of the pass removes them.
    if deletions.is_empty() || ((reached.is_some() || pass.everything) && !is_indexed(tx, id)?) {
        return Ok(());
    }
    if let Some(reached) = reached {
        deletions.retain(|deletion| deletion.end.as_ref().is_some_and(|end| **end <= *reached));
    }
    if !pass.everything {
        // No lower index can have been retained since the pass began.
        let passed = oldest_readable(tx, id, layer)?.index.min(pass.lowest_retained);
        deletions.retain(|deletion| layer.below.is_empty() && deletion.index <= passed);
    }

    subtract(&mut layer.stored.ranges, deletions.len() as u64)?;
    deleted_ranges::remove(tx, id, &deletions)
}

/// Finishes a pass that has processed all keys.
fn end_pass(
    tx: &mut Transaction<'_>,
    id: LayerId,
    mut layer: Layer,
    pass: &Pass,
) -> Result<(), StateError> {
    let stored = &mut layer.stored;
    stored.superseded += pass.deferred;
    stored.retained += pass.retained;
    stored.next_expiry = earliest(stored.next_expiry, pass.next_expiry);
    layers::put_layer(tx, id, &layer)
}

/// Deletes the remaining rows of a layer without records.
fn remove_layer(tx: &mut Transaction<'_>, id: LayerId, layer: &Layer) -> Result<(), StateError> {
    let deletions = RangeDeletion::all(tx, id)?;
    deleted_ranges::remove(tx, id, &deletions)?;
    upkeep::remove_expiry_index(tx, id, layer)?;
    retention::release_all(tx, id, &layer.below)?;
    let collection_id = layer.collection_id;
    // Only references that are deleted with the collection are left.
    for ((index, owner), _) in RETENTIONS.of(&id).all(tx)? {
        // The base of a clone stays, and tells later merges that its source was dropped.
        if let RetainedBy::Tag { collection_id, name } = owner.clone() {
            deadlines::set_deadline(tx, Expiring::Tag(collection_id, name.clone()), None)?;
            TAGS.delete(tx, &(collection_id, name));
        }
        RETENTIONS.delete(tx, &(id, index, owner));
    }
    LAYERS.delete(tx, &id);
    visibility::remove_visibility(tx, id, layer)?;

    // The newest descriptor of a dropped collection records the drop, and stays until its last
    // layer is removed.
    let descriptors = DESCRIPTORS.of(&collection_id).all(tx)?;
    let mut is_last = true;
    for (_, descriptor) in &descriptors {
        is_last &= LAYERS.get(tx, &descriptor.layer)?.is_none();
    }
    if is_last {
        log::clear_log(tx, collection_id)?;
        hooks::announce(tx, Event::CollectionRemoved(collection_id))?;
    }
    for (age, (Reverse(index), descriptor)) in descriptors.into_iter().enumerate() {
        if age == 0 && descriptor.layer == id {
            // The last layer is removed, so the collection cannot be restored.
            let name = name_in(&descriptor)?;
            DROPPED.delete(tx, &(name, collection_id));
        }
        if is_last || (age > 0 && descriptor.layer == id) {
            DESCRIPTORS.delete(tx, &(collection_id, Reverse(index)));
        }
    }
    Ok(())
}

pub fn trim_changes(
    tx: &mut Transaction<'_>,
    id: LayerId,
    to: Index,
) -> Result<Purged, RequestError> {
    let mut removed = Removed::default();
    let Some(mut layer) = LAYERS.get(tx, &id)? else {
        return Ok(removed.purged(true));
    };

    let to = if is_dead(tx, id, &layer)? {
        to
    } else {
        // The GC horizon does not move during a pass.
        if layer.pass.is_none() {
            advance_horizon(tx, &mut layer)?;
        }
        let horizon = layer.gc_horizon.index;
        let holds = tx.state.features.holds(tx)?;
        to.min(trim_limit(tx, &holds, (id, &layer), horizon, tx.time())?)
    };

    // All changes of a large merge have one version.
    let versions = change_log::version_floor(&layer)..=to;
    let groups = change_log::oldest_groups(tx, id, versions, TRIMMED_CHANGES_MAX)?;
    if let Some(&GroupSummary { version: index, .. }) = groups.last() {
        let published = published_at(tx, id, &layer, index)?;
        let window = visibility::window_at(tx, id, &layer, index)?;
        layer.changes.trimmed_to = window.map_or(published.unwrap_or(index), |window| window.end);
        hooks::announce(tx, Event::ChangesTrimmed(&layer, layer.changes.trimmed_to))?;
    }

    if let Some(lost_to) = upkeep::trim_expiries(tx, id, &mut layer, to)? {
        hooks::announce(tx, Event::ChangesTrimmed(&layer, lost_to.max(layer.changes.trimmed_to)))?;
    }

    for group in groups {
        removed.add(group.row_bytes);
        change_log::remove_group(tx, &mut layer, group);
    }

    watermarks::trim_watermarks(tx, id, &mut layer, to, GARBAGE_STEP_ROWS_MAX)?;
    windows::trim_windows(tx, id, &layer)?;
    LAYERS.put(tx, &id, &layer);
    Ok(removed.purged(true))
}

/// The highest version whose changes may be deleted if the layer's GC horizon is `horizon`.
pub(crate) fn trim_limit(
    view: &dyn View,
    holds: &Holds,
    (id, layer): (LayerId, &Layer),
    horizon: Index,
    now: CommitTime,
) -> Result<Index, StateError> {
    let mut index = horizon;
    for readers in &holds.readers {
        index = readers.read_up_to(view, layer, index, now)?;
    }
    visibility::visible_up_to(view, id, layer, index)
}

/// Deletes the commit times up to `to` that are below the GC horizons of all layers. Keeps the
/// newest of these times, because it tells the last index committed by the lowest horizon.
pub fn trim_times(tx: &mut Transaction<'_>, to: ClusterTime) -> Result<Purged, RequestError> {
    let horizons = tx.state.counters.horizons;
    if horizons.floor < to || horizons.pass.is_some() {
        tx.state.counters.horizons = move_horizons(tx, horizons)?;
    }
    let Horizons { floor, pass } = tx.state.counters.horizons;
    let to = to.min(floor);
    let done = pass.is_none();
    let mut removed = Removed::default();
    let Some(newest) = last_commit(tx, to)? else {
        return Ok(removed.purged(done));
    };
    let end = TIMES.encode_key(&newest.time.monotonic);
    let older = KeyRange { end, ..TIMES.scan().range };
    let rows: Result<Vec<_>, _> = older.rows(tx).collect();
    for (key, row) in rows? {
        removed.add((key.len() + row.len()) as u64);
        tx.delete_bytes(Family::Times, key);
    }
    Ok(removed.purged(done))
}

/// Continues the search for the lowest GC horizon with one page of layers. It moves their horizons,
/// because layers without writes have no passes that would do this.
///
/// The result stays true: a horizon never moves back, and a new layer has a higher id than all others.
fn move_horizons(tx: &mut Transaction<'_>, horizons: Horizons) -> Result<Horizons, StateError> {
    let (from, mut lowest) = horizons.pass.unwrap_or((LayerId(0), tx.time().monotonic));
    let page = LAYERS.scan().starting_at(&from).rows(tx);
    let mut page: Vec<_> = page.take(HORIZONS_MOVED_MAX + 1).collect::<Result<_, _>>()?;
    let next = page.drain(page.len().min(HORIZONS_MOVED_MAX)..).next();
    // Most layers have a history of the same length.
    let mut by_history = BTreeMap::new();
    let holds = tx.state.features.holds(tx)?;
    for (id, mut layer) in page {
        let history = layer.settings.history();
        let horizon = match by_history.entry(history) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => *unknown.insert(horizon(tx, history)?.unwrap_or_default()),
        };
        let horizon = holds.limit(&layer, horizon);
        if layer.pass.is_none() && layer.staging.is_none() && layer.gc_horizon < horizon {
            layer.gc_horizon = horizon;
            LAYERS.put(tx, &id, &layer);
        }
        lowest = lowest.min(layer.gc_horizon.time.monotonic);
    }
    Ok(match next {
        Some((id, _)) => Horizons { pass: Some((id, lowest)), ..horizons },
        None => Horizons { floor: lowest.max(horizons.floor), pass: None },
    })
}

#[derive(Default)]
struct Removed {
    rows: u64,
    bytes: u64,
    /// The rows of versions that are counted, and wait to be deleted in one batch.
    pending: Vec<Vec<u8>>,
    of_publications: DeletedRows,
}

impl Removed {
    fn add(&mut self, bytes: u64) {
        self.rows += 1;
        self.bytes += bytes;
    }

    fn purged(self, done: bool) -> Purged {
        Purged { rows: self.rows, bytes: self.bytes, done }
    }
}

/// The lowest index up to which trimming the changes of a layer would delete a change, a watermark
/// or an expiry.
pub(crate) fn first_to_trim(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
) -> Result<Option<Index>, StateError> {
    let change = change_log::first_version(view, id, change_log::version_floor(layer))?;
    let watermark = match layer.changes.first_watermark {
        0 => None,
        first => next_watermark(view, id, first)?,
    };
    let expiry = expiries::first_to_trim(view, id, layer)?;
    Ok(change.into_iter().chain(watermark).chain(expiry).min())
}

/// The keys of a step, in order. For the first key, earlier steps processed the versions above
/// `from_above`; 0: none.
fn keys_of(
    view: &dyn View,
    purge: &Purge,
    from_above: Index,
) -> Result<Vec<KeyVersions>, StateError> {
    let id = LayerId(purge.layer);
    let mut range = tables::records(id);
    range.start = position(id, &purge.from, from_above);
    if !purge.to.is_empty() {
        range.end = position(id, &purge.to, purge.to_above);
    }
    let mut keys: Vec<KeyVersions> = Vec::new();
    for row in versions(view, &range) {
        let VersionRow { key, version, .. } = row?;
        match keys.last_mut().filter(|last| last.key == key) {
            Some(last) => last.versions.push(version),
            None => {
                let is_continued = from_above > 0 && key == purge.from;
                keys.push(KeyVersions {
                    newer: is_continued.then_some(from_above + 1),
                    versions: vec![version],
                    reaches_oldest: purge.to_above == 0 || key != purge.to,
                    key,
                });
            }
        }
    }
    Ok(keys)
}

/// Where a step stops within its last key: see `Pass::next_above`.
fn next_above(purge: &Purge, last: Option<&KeyVersions>, from_above: Index) -> Index {
    let within = last.filter(|last| purge.to_above > 0 && last.key == purge.to);
    match within.and_then(|last| last.versions.last()) {
        // No entry has index 0.
        Some(version) => version.index - 1,
        None if purge.to == purge.from && purge.to_above > 0 => from_above,
        None => 0,
    }
}

/// The first row of a key's versions up to an index; 0: of all its versions.
pub(crate) fn position(layer: LayerId, key: &[u8], above: Index) -> Vec<u8> {
    match (key.is_empty(), above) {
        (true, _) => tables::records(layer).start,
        (false, 0) => versions_of(layer, key),
        (false, above) => version_row(&versions_of(layer, key), above),
    }
}

/// The indexes at which a layer is retained, sorted.
pub(crate) fn retained_commits(view: &dyn View, layer: LayerId) -> Result<Vec<Commit>, StateError> {
    let commits = RETENTIONS.of(&layer).rows(view).map(|row| {
        let ((index, _), retention) = row?;
        Ok(Commit { index, time: retention.time })
    });
    let mut commits = commits.collect::<Result<Vec<_>, StateError>>()?;
    commits.dedup_by_key(|commit| commit.index);
    Ok(commits)
}

/// Whether a layer can no longer be read: it was closed below its GC horizon, and no clone
/// or tag retains it.
pub(crate) fn is_dead(view: &dyn View, id: LayerId, layer: &Layer) -> Result<bool, StateError> {
    if layer.is_being_removed() {
        return Ok(true);
    }
    if is_restorable(view, id, layer)? || layer.frozen.is_some() || layer.staging.is_some() {
        return Ok(false);
    }
    let do_tags_count = do_tags_count(view, id, layer)?;
    for row in RETENTIONS.of(&id).rows(view) {
        let ((_, owner), _) = row?;
        if do_tags_count || !owner.ends_with_collection() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether tags, the commit history and merge bases retain a layer. After a drop, they no longer
/// retain the collection's last layer. They retain its earlier layers until the collection cannot
/// be restored.
fn do_tags_count(view: &dyn View, id: LayerId, layer: &Layer) -> Result<bool, StateError> {
    match descriptor_at(view, layer.collection_id, Index::MAX)? {
        Some(newest) if !newest.dropped => Ok(true),
        Some(newest) if newest.layer != id => {
            let last = LAYERS.get(view, &newest.layer)?;
            Ok(last.is_some_and(|last| !last.is_being_removed()))
        }
        Some(_) | None => Ok(false),
    }
}

fn subtract(count: &mut u64, by: u64) -> Result<(), StateError> {
    *count = count
        .checked_sub(by)
        .ok_or_else(|| StateError::corrupt("a layer has more content than it counts"))?;
    Ok(())
}
