//! The disk operations of a pull: planning, writes, records, verification, publication.
//!
//! ```text
//! open staging ──► plan ──► write chunks ──► verify each part's digest ──► publish
//!                               └──► sync, then replace the pull record
//! ```
//!
//! The *pull record* lists the staged chunks. It is replaced only after they are synced, so it never claims
//! more than a power loss leaves. Without a usable record, planning compares the staged bytes with the CRCs
//! of the manifest. An operation that finds the disk full is kept and retried.

use std::collections::{BTreeMap, BTreeSet};

use super::chunk_tracker::{ChunkOutcome, ChunkTracker};
use super::machine::Context;
use super::pull::{Pull, Stop};
use super::{DiskOperation, DiskResult, Finding, Output, PartCheck, RecordedPart};
use crate::limits::{BITMAP_BYTES_INTERVAL, BITMAP_INTERVAL, PIECE_BYTES_MAX};
use crate::reuse::Reused;
use crate::{ByteRange, FailureKind, Instant, Now, PullRecord, TransferState};

const INSPECTIONS_MAX: usize = 32;
/// Parts that are verified concurrently, while the pull continues.
const VERIFICATIONS_MAX: usize = 2;
/// A pull fails after this many wrong digests of one part.
const MISMATCHES_MAX: u8 = 3;

/// Pending disk operations, and when the next ones are due.
#[derive(Debug, Default)]
pub(super) struct DiskWork {
    pending: BTreeMap<u64, Purpose>,
    /// Operations that found the disk full.
    full: BTreeSet<u64>,
    full_reason: String,
    retry_due_at: Instant,
    /// The pull record in the staging directory; None once the pull is planned.
    record: Option<Box<PullRecord>>,
    pub(super) next_inspect: u32,
    /// Whether the last step of the planning has begun.
    is_planned: bool,
    persist_due_at: Option<Instant>,
    /// Whether a counter has changed that must survive a crash.
    pub(super) persist_soon: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    Open,
    Inspect(u32),
    Search,
    CheckSpace,
    Write,
    Persist,
    Verify(u32),
    Finish,
    /// An operation whose result has no effect.
    Other,
}

impl DiskWork {
    pub(super) fn start(
        &mut self,
        context: &mut Context,
        purpose: Purpose,
        operation: DiskOperation,
    ) -> u64 {
        let ticket = context.next_id();
        self.pending.insert(ticket, purpose);
        context.outputs.push_back(Output::Disk { ticket, operation });
        ticket
    }

    /// Ignores the results of pending operations.
    pub(super) fn forget_pending(&mut self, context: &mut Context) {
        self.pending.clear();
        let full = std::mem::take(&mut self.full).into_iter();
        context.outputs.extend(full.map(|ticket| Output::DropDisk { ticket }));
    }

    pub(super) fn is_pending(&self, ticket: u64) -> bool {
        self.pending.contains_key(&ticket)
    }

    pub(super) fn count(&self, purpose: Purpose) -> usize {
        self.pending.values().filter(|pending| **pending == purpose).count()
    }

    fn is_busy_with(&self, purpose: Purpose) -> bool {
        self.pending.values().any(|pending| *pending == purpose)
    }

    pub(super) fn is_full(&self) -> bool {
        !self.full.is_empty()
    }

    pub(super) fn full_reason(&self) -> Option<&str> {
        self.is_full().then_some(self.full_reason.as_str())
    }

    pub(super) fn next_timer(&self) -> Option<Instant> {
        let persist = if self.is_busy_with(Purpose::Persist) { None } else { self.persist_due_at };
        let retry = self.is_full().then_some(self.retry_due_at);
        persist.into_iter().chain(retry).min()
    }

    pub(super) fn retry_full(&mut self, context: &mut Context, now: Now) {
        if self.is_full() && self.retry_due_at <= now.instant {
            self.retry_due_at = now.instant + context.options.disk_retry_pause;
            let retries = self.full.iter().map(|ticket| Output::RetryDisk { ticket: *ticket });
            context.outputs.extend(retries);
        }
    }
}

impl Pull {
    pub(super) fn handle_disk(
        &mut self,
        context: &mut Context,
        now: Now,
        ticket: u64,
        result: DiskResult,
    ) -> Result<(), Stop> {
        let Some(purpose) = self.disk.pending.get(&ticket).copied() else { return Ok(()) };
        if let DiskResult::Full { reason } = result {
            self.disk.full.insert(ticket);
            self.disk.full_reason = reason;
            self.disk.retry_due_at = now.instant + context.options.disk_retry_pause;
            return Ok(());
        }

        self.disk.full.remove(&ticket);
        self.disk.pending.remove(&ticket);
        match (purpose, result) {
            (Purpose::Other, _) | (Purpose::Persist, DiskResult::Done) => {}
            (_, DiskResult::Failed { reason }) => {
                // After an error, the disk may also have corrupted earlier writes.
                return Err(Stop::Failed {
                    kind: FailureKind::Disk,
                    reason: format!("disk: {reason}"),
                    remove: true,
                });
            }
            (Purpose::Open, DiskResult::Opened { record }) => self.handle_opened(record),
            (Purpose::Inspect(part), DiskResult::Inspected(finding)) => {
                self.source.last_progress_at = now.instant;
                self.handle_inspected(part, finding);
            }
            (Purpose::Search, DiskResult::Searched(search)) => self.continue_search(*search),
            (Purpose::CheckSpace, DiskResult::Done) => self.begin_pulling(context),
            (Purpose::Write, DiskResult::Done) => self.tracker().handle_written(ticket),
            (Purpose::Verify(part), DiskResult::Checked(check)) => {
                self.handle_checked(part, &check)?;
            }
            (Purpose::Finish, DiskResult::Done) => {
                self.enter(TransferState::Durable);
                self.tracker = None;
                self.report_durable(context);
            }
            (purpose, result) => unreachable!("{result:?} is no result of {purpose:?}"),
        }
        Ok(())
    }

    /// Starts the disk operations that have become possible.
    pub(super) fn advance_disk(&mut self, context: &mut Context, now: Now) -> Result<(), Stop> {
        if self.tracker.is_none() {
            return Ok(());
        }
        match self.state {
            TransferState::Planning => {
                self.inspect_parts(context);
                self.end_planning_if_inspected(context)?;
            }
            TransferState::Pulling | TransferState::Verifying => {
                self.stage_embedded(context);
                self.verify_parts(context);
                self.finish_if_complete(context);
                self.persist_if_due(context, now);
            }
            _ => {}
        }
        Ok(())
    }

    // ---- Planning.

    fn handle_opened(&mut self, record: Option<Box<PullRecord>>) {
        let manifest = self.manifest.clone().expect("the manifest was stored");
        // Without a record that matches the manifest, the CRCs show which chunks are staged.
        let parts = manifest.parts.len() as u32;
        self.disk.record = record.filter(|record| {
            record.complete.len() == parts
                && record.verified.len() == parts
                && record.incomplete.iter().all(|entry| {
                    entry.part < parts && entry.chunks.len() == manifest.chunks(entry.part)
                })
        });
        self.tracker = Some(ChunkTracker::new(manifest));
    }

    fn inspect_parts(&mut self, context: &mut Context) {
        let parts = self.tracker().manifest().parts.len() as u32;
        let snapshot = self.offer.reference.id;
        let disk = &mut self.disk;
        while disk.pending.len() < INSPECTIONS_MAX && disk.next_inspect < parts {
            let part = disk.next_inspect;
            disk.next_inspect += 1;
            let recorded = disk.record.as_ref().map(|record| recorded_part(record, part));
            let recorded = recorded.unwrap_or_default();
            let block_bytes = context.options.block_bytes;
            let operation = DiskOperation::Inspect { snapshot, part, block_bytes, recorded };
            disk.start(context, Purpose::Inspect(part), operation);
        }
    }

    fn handle_inspected(&mut self, part: u32, finding: Finding) {
        self.tracker().handle_inspected(part, &finding);
        match finding {
            Finding::Verified(origin) => {
                let mut reused = Reused::default();
                reused.add(origin, self.tracker().manifest().parts[part as usize].bytes);
                self.note_reused(reused);
            }
            Finding::Staged { reused, search, .. } => {
                self.note_reused(reused);
                if let Some(search) = search {
                    self.continue_search(*search);
                }
            }
        }
    }

    pub(super) fn note_reused(&mut self, reused: Reused) {
        let counters = &mut self.progress.counters;
        counters.reused += reused.bytes;
        counters.discarded = counters.discarded.saturating_sub(reused.of_other_pulls);
    }

    fn end_planning_if_inspected(&mut self, context: &mut Context) -> Result<(), Stop> {
        if !self.tracker().is_inspected() || std::mem::replace(&mut self.disk.is_planned, true) {
            return Ok(());
        }
        if let Some(earlier) = context.on_hold.take()
            && 2 * self.staged_bytes() < earlier.staged_bytes
        {
            return Err(Stop::Outdone(Box::new(earlier)));
        }

        // All that is of use in other staged snapshots is in this snapshot now. A restart must find
        // it, even while the pull waits for disk space.
        let snapshot = self.offer.reference.id;
        context.planned = Some(snapshot);
        if self.staged_bytes() > 0 {
            self.persist(context, Purpose::Persist);
        }
        let keep = vec![snapshot];
        self.disk.start(context, Purpose::Other, DiskOperation::RemoveOthers { keep });
        let bytes = self.tracker().wanted_bytes();
        self.disk.start(
            context,
            Purpose::CheckSpace,
            DiskOperation::CheckSpace { snapshot, bytes },
        );
        Ok(())
    }

    fn begin_pulling(&mut self, context: &mut Context) {
        if self.disk.record.take().is_some() && self.staged_bytes() > 0 {
            self.note_resumed();
        }
        if self.tracker().wanted_bytes() > 0 {
            self.enter(TransferState::Pulling);
        } else {
            self.enter(TransferState::Verifying);
            self.close_connection(context);
        }
        self.persist(context, Purpose::Persist);
    }

    /// Writes parts that came with the offer, until too many bytes wait for the disk. If a chunk
    /// does not match the manifest, the rest of the snapshot is pulled from the source.
    fn stage_embedded(&mut self, context: &mut Context) {
        let unwritten_max = self.unwritten_max(context);
        let tracker = self.tracker.as_mut().expect("a pull that receives bytes has a tracker");
        while let Some(parts) = &self.embedded
            && tracker.unwritten_bytes() < unwritten_max
        {
            // `take` rounds up to the end of the chunk.
            let [range] = *tracker.take(1) else {
                self.embedded = None;
                return;
            };
            let piece = ByteRange { bytes: range.bytes.min(PIECE_BYTES_MAX as u64), ..range };
            let part = piece.part;
            let offset = piece.offset;
            let end = piece.offset + piece.bytes;
            let bytes = parts[part as usize].slice(offset as usize..end as usize);

            let snapshot = self.offer.reference.id;
            let operation = DiskOperation::Write { snapshot, part, offset, bytes: bytes.clone() };
            let ticket = self.disk.start(context, Purpose::Write, operation);
            self.progress.counters.received += piece.bytes;
            self.progress.counters.resent += tracker.receive(ticket, piece, &bytes);

            if piece != range {
                let rest = ByteRange { part, offset: end, bytes: range.bytes - piece.bytes };
                tracker.give_back([rest].into());
                continue;
            }

            let chunk = tracker.manifest().chunk_at(offset);
            if tracker.end_chunk(part, chunk, true) != ChunkOutcome::Good {
                tracker.retry_chunk(part, chunk);
                self.embedded = None;
            }
        }
    }

    // ---- Verification.

    fn verify_parts(&mut self, context: &mut Context) {
        let snapshot = self.offer.reference.id;
        let is_verification = |purpose: &&Purpose| matches!(purpose, Purpose::Verify(_));
        while self.disk.pending.values().filter(is_verification).count() < VERIFICATIONS_MAX {
            let Some(part) = self.tracker().take_to_verify() else { return };
            let operation = DiskOperation::Verify { snapshot, part };
            self.disk.start(context, Purpose::Verify(part), operation);
        }
    }

    fn handle_checked(&mut self, part: u32, check: &PartCheck) -> Result<(), Stop> {
        let failures = self.tracker().handle_checked(part, check);
        if failures >= MISMATCHES_MAX {
            let name = &self.tracker().manifest().parts[part as usize].name;
            let reason = format!("part {name} was staged {failures} times with a wrong digest");
            return Err(Stop::Failed { kind: FailureKind::BadSource, reason, remove: true });
        }
        if failures > 0 && self.state == TransferState::Verifying {
            self.enter(TransferState::Pulling);
        }
        Ok(())
    }

    /// Advances the state: pulling ends when no byte is missing, and verifying ends when every
    /// digest matches.
    fn finish_if_complete(&mut self, context: &mut Context) {
        let has_requests = !self.requests.is_empty();
        let tracker = self.tracker();
        let is_staged = tracker.wanted_bytes() == 0 && tracker.unwritten_bytes() == 0;
        let is_verified = tracker.is_verified();
        if self.state == TransferState::Pulling && is_staged && !has_requests {
            self.enter(TransferState::Verifying);
            self.close_connection(context);
        }
        let is_busy =
            self.disk.is_busy_with(Purpose::Finish) || self.disk.is_busy_with(Purpose::Persist);
        if self.state == TransferState::Verifying && is_verified && !is_busy {
            let record = Box::new(PullRecord { state: TransferState::Durable, ..self.record() });
            let snapshot = self.offer.reference.id;
            let operation = DiskOperation::Finish { snapshot, record };
            self.disk.start(context, Purpose::Finish, operation);
        }
    }

    // ---- The pull record.

    fn persist_if_due(&mut self, context: &mut Context, now: Now) {
        let tracker = self.tracker();
        let is_dirty = tracker.is_dirty();
        let dirty_bytes = tracker.dirty_bytes();
        let disk = &mut self.disk;
        if !is_dirty && !disk.persist_soon {
            return;
        }
        let due_at = *disk.persist_due_at.get_or_insert(now.instant + BITMAP_INTERVAL);
        let is_due =
            disk.persist_soon || due_at <= now.instant || dirty_bytes >= BITMAP_BYTES_INTERVAL;
        if is_due && !disk.is_busy_with(Purpose::Persist) && !disk.is_busy_with(Purpose::Finish) {
            self.persist(context, Purpose::Persist);
        }
    }

    /// Syncs all writes since the last pull record, and then replaces that record.
    pub(super) fn persist(&mut self, context: &mut Context, purpose: Purpose) {
        self.disk.persist_due_at = None;
        self.disk.persist_soon = false;
        let record = Box::new(self.record());
        let snapshot = record.reference.id;
        let parts = self.tracker().take_dirty();
        let operation = DiskOperation::Persist { snapshot, parts, record };
        self.disk.start(context, purpose, operation);
    }

    fn record(&self) -> PullRecord {
        let tracker = self.tracker.as_ref().expect("a pull with a record has a tracker");
        let (complete, verified, incomplete) = tracker.staged_parts();
        PullRecord {
            reference: self.offer.reference.clone(),
            index: self.offer.index,
            message_bytes: self.offer.message_bytes,
            counters: self.progress.counters,
            state: self.state.clone(),
            finished_at: self.progress.finished_at,
            complete,
            verified,
            incomplete,
            partial: tracker.partial_chunks(),
        }
    }
}

fn recorded_part(record: &PullRecord, part: u32) -> RecordedPart {
    let incomplete = record.incomplete.binary_search_by_key(&part, |entry| entry.part);
    RecordedPart {
        verified: record.verified.contains(part),
        complete: record.complete.contains(part),
        chunks: incomplete.ok().map(|position| record.incomplete[position].chunks.clone()),
        partial: record.partial.iter().filter(|entry| entry.part == part).copied().collect(),
    }
}
