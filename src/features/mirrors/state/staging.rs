//! Stores the records that a *replication* has received from its source cluster, and works through
//! the replication's list of *wanted ranges*: keys that are not yet known to equal the source.
//!
//! The source answers in *pages*. Their rows are *staged*: written to the replication's local
//! collections, its *members*, but hidden from readers until the replication publishes them.
//!
//! For a wanted range of the kind `Copy`, a page has all records, and local keys that it lacks are
//! deleted. For the other kinds it has only a *sum*, a checksum of the records. If the local sum
//! differs, the range is wanted again, in more detail:
//!
//! | kind | a difference is | and leads to |
//! |---|---|---|
//! | `Refine` | expected | `Copy` |
//! | `Compare` | expected | `Refine`, or `Copy` if the range is small |
//! | `Prove`, `Verify` | counted as a defect | the same |
//!
//! The list is sorted by kind: `Copy` first, and then in the order of the table. The source answers it from
//! the front, so the *repair* of a difference comes before further sums. A sum that is skipped here stays
//! in the list, and the source sends it again.
//!
//! In a *failback*, a former source becomes a mirror of the cluster that took over. It must undo
//! its own writes that the other cluster never received. `replication.tail` is a cursor into these writes,
//! and `want_own_changes` turns them into wanted ranges.

use std::collections::BTreeMap;

use bytes::Bytes;
use ratoon_api::files::{chunks_of, content_bytes};
use ratoon_files::chunks;
use ratoon_model::limits::{BATCH_READ_BYTES_MAX, KIB, SCAN_PAGE_READ_BYTES_MAX};
use ratoon_model::proto::v1::event::Kind as Event;
use ratoon_model::types::{CollectionId, CommitTime, LayerId, Scope};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read::ScanBudget;
use ratoon_store::read::lookup::Value;
use ratoon_store::read::read_view::{BEFORE_EXPIRY, ReadView};
use ratoon_store::tables::LAYERS;
use ratoon_store::transaction::{FULL_OVERDRAFT, Transaction};
use ratoon_store::write::{self, Values};
use ratoon_watches::feed::feed;
use ratoon_watches::slots;

use super::messages::wanted_range::Kind;
use super::messages::{Page, Replication, WantedRange};
use super::ranges::{REFINED_SIZE, RangeRead, RangeSum, advance, page_size, want};
use super::receive::malformed;

/// How many of this cluster's own changes a failback turns into wanted ranges in one step.
const TAIL_SIZE: ScanBudget = ScanBudget { rows: 1_000, bytes: 512 * KIB as u64 };
/// The read budget for finding the keys that a copied range no longer has, in local rows for each
/// row that a page may have.
const COPY_READS_PER_ROW: usize = 3;
/// The read budget for computing sums, in the same unit.
const SUM_READS_PER_ROW: usize = 48;
/// The number of unrepaired differences from which no more sums are compared, because each range of
/// a page searches all of them.
const UNREPAIRED_RANGES_MAX: usize = 2_048;

/// The local layer that stores each collection, by the collection's id at the source.
pub(super) type Layers = BTreeMap<CollectionId, LayerId>;

/// Writes the rows of a page, and deletes what its copied ranges do not have.
pub(super) fn stage_rows(
    tx: &mut Transaction<'_>,
    replication: &mut Replication,
    layers: &Layers,
    page: &Page,
) -> Result<(), RequestError> {
    if replication.updates_collections() {
        tx.allow_overdraft(FULL_OVERDRAFT);
    }
    let mut values = values_of(tx, replication, layers, page)?;
    add_deletions(tx, replication, layers, page, &mut values)?;
    let work_bytes_max = (tx.work_bytes.get() + BATCH_READ_BYTES_MAX) as u64;
    for (id, values) in values {
        let mut layer = tx.layer(id)?;
        let written = write::write_values(tx, id, &mut layer, &values, work_bytes_max)?;
        LAYERS.put(tx, &id, &layer);
        let received = replication.received.get_or_insert_default();
        received.records += written.rows as u64;
        received.bytes += written.bytes;
        if written.rows > 0 {
            let staged = replication.staged.get_or_insert_default();
            staged.has_values |= values.values().any(Option::is_some);
            staged.obsolete_bytes = staged.obsolete_bytes.saturating_add(written.obsolete_bytes);
        }
    }
    Ok(())
}

/// Groups the rows of a page by layer, and converts their expiry times to this cluster's
/// clocks. Fails if the content of a file has not been copied yet.
fn values_of(
    tx: &Transaction<'_>,
    replication: &mut Replication,
    layers: &Layers,
    page: &Page,
) -> Result<BTreeMap<LayerId, Values>, RequestError> {
    let offset = replication.offset.unwrap_or_default();
    let mut values = BTreeMap::<LayerId, Values>::new();
    for row in &page.rows {
        if let Some(value) = &row.value {
            chunks::require_content(tx, &row.content_type, value)?;
            let content_bytes = content_bytes(&chunks_of(&row.content_type, value)?);
            let received = replication.received.get_or_insert_default();
            received.file_bytes = received.file_bytes.saturating_add(content_bytes);
        }
        let expires = row.expires.map(|expires| offset.to_local(expires));
        let content_type = row.content_type.clone();
        let value = row.value.clone().map(|bytes| Value {
            expires,
            content_type,
            bytes,
            ..Value::default()
        });
        let layer = layers.get(&CollectionId(row.collection_id)).ok_or_else(malformed)?;
        values.entry(*layer).or_default().insert(row.key.clone(), value);
    }
    Ok(values)
}

/// Adds a deletion for each key of a copied range that the page does not have. The part of a range
/// that exceeds the budget is compared later.
fn add_deletions(
    tx: &Transaction<'_>,
    replication: &mut Replication,
    layers: &Layers,
    page: &Page,
    values: &mut BTreeMap<LayerId, Values>,
) -> Result<(), RequestError> {
    let rows = page_size(page.page_bytes).rows * COPY_READS_PER_ROW;
    let mut budget_left = ScanBudget { rows, bytes: SCAN_PAGE_READ_BYTES_MAX / 2 };

    for range in page.ranges.iter().flat_map(|sent| &sent.range) {
        if range.kind() != Kind::Copy || !replication.awaits(range) {
            continue;
        }

        let id = *layers.get(&range.collection_id()).ok_or_else(malformed)?;
        let staged = staged_view(tx, id, BEFORE_EXPIRY)?;
        let values = values.entry(id).or_default();
        let RangeRead { rest, work, .. } = if has_budget(budget_left) {
            range.read(tx, &staged, budget_left, |record| {
                // None deletes the key. A key that the page has keeps its new value.
                values.entry(record.key).or_insert(None);
            })?
        } else {
            RangeRead { rest: Some(range.start.clone()), ..RangeRead::default() }
        };
        budget_left = budget_left.minus(work);
        tx.work_bytes.add(work.bytes as usize);

        advance(&mut replication.wanted, range);
        if let Some(start) = rest {
            let kind = Kind::Compare.into();
            want(&mut replication.wanted, WantedRange { kind, start, ..range.clone() });
        }
    }
    Ok(())
}

/// A view of a layer that includes its staged rows. `time` decides which records have expired.
fn staged_view(
    tx: &Transaction<'_>,
    id: LayerId,
    time: CommitTime,
) -> Result<ReadView, StateError> {
    Ok(ReadView::of_layer(id, &tx.layer(id)?, tx.index(), time))
}

/// Compares each sum in a page with the sum of the local records, and adds the differing ranges
/// to the wanted ones again.
pub(super) fn compare_sums(
    tx: &Transaction<'_>,
    replication: &mut Replication,
    layers: &Layers,
    page: &Page,
    time: CommitTime,
    has_short_lengths: bool,
) -> Result<(), RequestError> {
    let rows = page_size(page.page_bytes).rows * SUM_READS_PER_ROW;
    let mut budget_left = ScanBudget { rows, bytes: SCAN_PAGE_READ_BYTES_MAX };
    let offset = replication.offset.unwrap_or_default();

    for sent in &page.ranges {
        let Some(range) = sent.range.as_ref().filter(|range| range.kind() != Kind::Copy) else {
            continue;
        };
        if !has_budget(budget_left) || !replication.is_ready_to_compare(range) {
            continue;
        }

        let id = *layers.get(&range.collection_id()).ok_or_else(malformed)?;
        let staged = staged_view(tx, id, range.sum_time(time, offset))?;
        let mut sum = RangeSum { has_short_lengths, ..RangeSum::default() };
        let read = range.read(tx, &staged, budget_left, |record| sum.add(&record, offset))?;
        budget_left = budget_left.minus(read.work);
        tx.work_bytes.add(read.work.bytes as usize);

        let has_read_all = read.rest.is_none();
        advance(&mut replication.wanted, range);
        if !has_read_all || sum.finish() != sent.sum {
            replication.want_repair(range, &read);
        }
        if replication.has_verified_everything(range.kind()) {
            replication.verified_ms = tx.time().assumed.as_millis();
        }
    }
    Ok(())
}

/// During a failback: reads the next of this cluster's own writes, and adds their keys to the
/// wanted ranges.
pub(super) fn want_own_changes(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
) -> Result<(), RequestError> {
    // The next changes wait until the earlier ones are fetched, so the list of ranges stays short.
    let is_due = replication.wanted.iter().all(WantedRange::is_proof);
    if !is_due {
        return Ok(());
    }

    let Some(cursor) = replication.tail.take() else { return Ok(()) };
    let is_latest = true;
    let page = match feed(tx, scope, &cursor, is_latest, TAIL_SIZE) {
        Ok(page) => page,
        // Without the feed, any key may have been written here.
        Err(RequestError::Refused(_) | RequestError::NotReached { .. }) => {
            replication.want_all(Kind::Compare);
            return Ok(());
        }
        Err(error) => return Err(error),
    };

    // Maps the local id of each collection to its id at the source.
    let mut source_ids = BTreeMap::new();
    for member in replication.members.iter().filter(|member| member.has_source()) {
        source_ids.insert(tx.layer(member.layer())?.collection_id, member.source_id());
    }

    for event in page.events {
        let Some(id) = source_ids.get(&event.collection_id) else { continue };
        let (kind, end) = match event.kind {
            Event::Put | Event::Delete | Event::Expire => (Kind::Copy, key_after(&event.key)),
            Event::DeleteRange | Event::Truncate => (Kind::Copy, event.end),
            Event::Create | Event::Enter | Event::Rename => (Kind::Compare, event.end),
            Event::Configure | Event::Drop | Event::Ready | Event::Unspecified => continue,
        };
        let range = WantedRange { start: event.key, end, ..WantedRange::whole(kind, *id) };
        want(&mut replication.wanted, range);
    }

    replication.tail = (!page.caught_up).then_some(page.cursor);
    // A slot has kept these changes from being deleted. They are all read now.
    if page.caught_up
        && let Some(slot) = replication.slot_of_source(scope)
    {
        slots::remove_slot(tx, slot);
    }
    Ok(())
}

impl Replication {
    /// Whether a range of a page answers the beginning of a wanted one.
    fn awaits(&self, sent: &WantedRange) -> bool {
        self.wanted.iter().any(|wanted| wanted.begins_with(sent))
    }

    /// Whether the sum of a range is wanted, and must not wait for other work.
    fn is_ready_to_compare(&self, range: &WantedRange) -> bool {
        let waiting_repairs = self.wanted.partition_point(|wanted| wanted.kind < range.kind);
        // Until all copies and comparisons are done, a difference is not a defect.
        let is_early_proof = range.is_proof() && self.wants_before(Kind::Prove);
        self.awaits(range) && !is_early_proof && waiting_repairs < UNREPAIRED_RANGES_MAX
    }

    /// Adds a range to the wanted ones again if its sum differs, or if it was too large to be
    /// summed here.
    fn want_repair(&mut self, range: &WantedRange, read: &RangeRead) {
        let received = self.received.get_or_insert_default();
        let is_defect = range.is_proof() && read.rest.is_none();
        if is_defect {
            received.repaired_ranges += 1;
        }
        let kind = kind_after_difference(range.kind(), read).into();
        want(&mut self.wanted, WantedRange { kind, watermark_time: None, ..range.clone() });
    }

    /// Whether a sum of this kind was the last of a pass over all records. Only repairs may remain.
    fn has_verified_everything(&self, compared: Kind) -> bool {
        let is_first_copy = self.lineage.len() == 1 && !self.is_current;
        let is_full_pass = compared == Kind::Verify || is_first_copy;
        let is_repair = |range: &WantedRange| matches!(range.kind(), Kind::Copy | Kind::Refine);
        is_full_pass && self.wanted.iter().all(is_repair)
    }
}

fn has_budget(budget: ScanBudget) -> bool {
    budget.rows > 0 && budget.bytes > 0
}

/// The end of the range that contains only this key.
fn key_after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// The kind of range that repairs a difference. Finer checksums cost another round trip, so a small
/// range is copied immediately.
fn kind_after_difference(compared: Kind, read: &RangeRead) -> Kind {
    let is_large =
        read.size.rows > 2 * REFINED_SIZE.rows || read.size.bytes > 2 * REFINED_SIZE.bytes;
    if is_large && read.rest.is_none() && compared != Kind::Refine {
        Kind::Refine
    } else {
        Kind::Copy
    }
}
