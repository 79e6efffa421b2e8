//! The log as raft-rs reads it: an in-memory tail over the log store.
//!
//! Entries are added to the tail before raft-rs counts them as appended, and stay there until they
//! are durable, so that reads never wait for the log writer. Older entries are read from the store:
//! synchronously where raft-rs requires it, and asynchronously for a follower that is far behind.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use raft::eraftpb::{Entry, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, StorageError};
use ratoon_model::kv::StoreFault;
use ratoon_model::log::{HardState, LogEntry, LogError, LogStart, LogStore};
use ratoon_model::manifest;
use ratoon_model::types::{ClusterId, ConfState, Index, NodeId};
use ratoon_snapshot_proto::{SnapshotReference, SnapshotSource};

use super::Offer;
use super::wire::{conf_state_to_raft, decode_entry};

/// An asynchronous read of entries before the tail, requested by raft-rs.
struct ColdRead {
    ticket: u64,
    from: Index,
    to: Index,
    max_bytes: u64,
    context: GetEntriesContext,
    /// Whether `take_cold_reads` has returned it.
    is_taken: bool,
}

/// The data for `Storage::snapshot`.
#[derive(Default)]
pub(super) struct Offering {
    /// The newest snapshot of this node.
    pub offer: Option<Offer>,
    /// This node's bulk endpoint.
    pub source: Option<(ClusterId, SnapshotSource)>,
    /// Receivers that must not get an offer now: see `SnapshotProgress`.
    pub busy: BTreeSet<NodeId>,
}

/// raft-rs's `Storage`.
pub(super) struct LogView {
    store: Arc<dyn LogStore>,
    start: LogStart,
    /// Consecutive entries, including all that are not durable yet.
    tail: VecDeque<Entry>,
    tail_bytes: usize,
    /// See `Config::entry_cache_bytes`.
    cache_bytes: usize,
    /// Index of the first entry of the tail. If the tail is empty, index of the next entry.
    tail_first: Index,
    durable: Index,
    /// The hard state and the membership that raft-rs reads once, when it starts.
    initial: (HardState, ConfState),
    pub offering: Offering,
    /// Whether a follower needed a snapshot when there was none to offer.
    snapshot_wanted: Cell<bool>,
    cold_reads: RefCell<Vec<ColdRead>>,
    /// Results of cold reads by first index, taken by the next read from that index.
    fetched: RefCell<BTreeMap<Index, Vec<Entry>>>,
    next_ticket: Cell<u64>,
    /// See `withhold_entries`.
    withheld: bool,
}

impl LogView {
    pub fn new(
        store: Arc<dyn LogStore>,
        hard_state: HardState,
        conf_state: ConfState,
        cache_bytes: usize,
    ) -> Self {
        let start = store.start();
        let last = store.last_index();
        LogView {
            store,
            start,
            tail: VecDeque::new(),
            tail_bytes: 0,
            cache_bytes,
            tail_first: last + 1,
            durable: last,
            initial: (hard_state, conf_state),
            offering: Offering::default(),
            snapshot_wanted: Cell::new(false),
            cold_reads: RefCell::new(Vec::new()),
            fetched: RefCell::new(BTreeMap::new()),
            next_ticket: Cell::new(1),
            withheld: false,
        }
    }

    /// The same log for a new `RawNode`, without a snapshot to offer. All entries must be durable.
    pub fn reopen(&mut self, hard_state: HardState, conf_state: ConfState) -> LogView {
        LogView {
            // The store may not have executed the last compaction yet.
            start: self.start,
            offering: Offering { source: self.offering.source.take(), ..Offering::default() },
            next_ticket: self.next_ticket.clone(),
            ..LogView::new(self.store.clone(), hard_state, conf_state, self.cache_bytes)
        }
    }

    pub fn start(&self) -> LogStart {
        self.start
    }

    pub fn last(&self) -> Index {
        self.tail_first + self.tail.len() as u64 - 1
    }

    /// Appends entries to the tail; they replace all entries from their first index on.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(first.index > self.start.index, "entry {} was compacted", first.index);
        assert!(first.index <= self.last() + 1, "gap before entry {}", first.index);
        if first.index <= self.last() {
            self.cancel_cold_reads();
        }
        if first.index < self.tail_first {
            // The new entries also replace entries that are only in the store. From now on, reads
            // from this index on use the tail.
            self.tail.clear();
            self.tail_bytes = 0;
            self.tail_first = first.index;
        }
        while self.last() >= first.index {
            let dropped = self.tail.pop_back().expect("the tail extends past first.index");
            self.tail_bytes -= entry_bytes(&dropped);
        }
        self.durable = self.durable.min(first.index - 1);
        for entry in entries {
            assert_eq!(entry.index, self.last() + 1, "entries are consecutive");
            self.tail_bytes += entry_bytes(entry);
            self.tail.push_back(entry.clone());
        }
    }

    /// Records that the entries up to `index` are durable. The caller must exclude entries whose
    /// replacement is not durable yet.
    pub fn set_durable(&mut self, index: Index) {
        self.durable = self.durable.max(index.min(self.last()));
        self.shrink();
    }

    /// Removes the oldest durable entries from the tail while it exceeds the cache's budget.
    fn shrink(&mut self) {
        while self.tail_bytes > self.cache_bytes && self.tail_first <= self.durable {
            let Some(dropped) = self.tail.pop_front() else { break };
            self.tail_bytes -= entry_bytes(&dropped);
            self.tail_first += 1;
        }
    }

    /// Removes entries up to `start`, with immediate effect for raft-rs.
    pub fn compact(&mut self, start: LogStart) {
        assert!(start.index >= self.start.index && start.index <= self.durable);
        self.start = start;
        while self.tail_first <= start.index && !self.tail.is_empty() {
            let dropped = self.tail.pop_front().expect("not empty");
            self.tail_bytes -= entry_bytes(&dropped);
            self.tail_first += 1;
        }
        self.tail_first = self.tail_first.max(start.index + 1);
    }

    /// Empties the log, because a snapshot replaces all of it.
    pub fn reset(&mut self, start: LogStart) {
        self.start = start;
        self.tail.clear();
        self.tail_bytes = 0;
        self.tail_first = start.index + 1;
        self.durable = start.index;
        self.cancel_cold_reads();
    }

    /// Makes reads return no entries while `withheld` is set. Use it only around `RawNode::ready`,
    /// which reads nothing but entries to apply.
    pub fn withhold_entries(&mut self, withheld: bool) {
        self.withheld = withheld;
    }

    pub fn take_snapshot_wanted(&self) -> bool {
        self.snapshot_wanted.take()
    }

    /// New reads to execute: ticket, from, to, max bytes.
    pub fn take_cold_reads(&self) -> Vec<(u64, Index, Index, u64)> {
        let mut reads = self.cold_reads.borrow_mut();
        let new = reads.iter_mut().filter(|read| !read.is_taken);
        let take = |read: &mut ColdRead| {
            read.is_taken = true;
            (read.ticket, read.from, read.to, read.max_bytes)
        };
        new.map(take).collect()
    }

    /// Removes a finished asynchronous read, and returns its context. Returns `None` if the read
    /// was cancelled in the meantime, because its result may then be outdated.
    pub fn finish_cold_read(&self, ticket: u64) -> Option<GetEntriesContext> {
        let mut reads = self.cold_reads.borrow_mut();
        let at = reads.iter().position(|read| read.ticket == ticket)?;
        Some(reads.swap_remove(at).context)
    }

    /// Cancels asynchronous reads, because the log has changed or this node is no longer the
    /// leader.
    pub fn cancel_cold_reads(&self) {
        self.cold_reads.borrow_mut().clear();
        self.fetched.borrow_mut().clear();
    }

    /// Keeps the result of a cold read for the next attempt of raft-rs.
    pub fn put_fetched(&self, entries: &[LogEntry]) {
        let decoded: Result<Vec<Entry>, _> = entries.iter().map(decode_entry).collect();
        match decoded {
            Ok(list) if !list.is_empty() => {
                let mut fetched = self.fetched.borrow_mut();
                // Each follower causes one read at a time, and there are few followers. So if there
                // are many results, raft-rs did not retry some of the reads.
                if fetched.len() >= 16 {
                    fetched.pop_first();
                }
                fetched.insert(list[0].index, list);
            }
            Ok(_) => {}
            Err(error) => corrupt(format!("a fetched entry cannot be decoded: {error}")),
        }
    }

    /// Reads entries before the tail synchronously.
    fn read_store(&self, from: Index, to: Index, max_bytes: u64) -> Vec<Entry> {
        let stored = self.store.entries(from, to, max_bytes).unwrap_or_else(|error| fail(error));
        let mut entries = Vec::with_capacity(stored.len());
        for (entry, expected) in stored.iter().zip(from..) {
            let decoded = decode_entry(entry)
                .unwrap_or_else(|error| corrupt(format!("entry {}: {error}", entry.index)));
            assert_eq!(decoded.index, expected, "the log store returned entries out of order");
            entries.push(decoded);
        }
        entries
    }

    /// Queues an asynchronous read, unless a read from the same index is running: raft-rs reads
    /// again at each response of the follower and at the end of each read, so duplicate reads would
    /// trigger each other forever.
    fn read_cold(&self, from: Index, to: Index, max_bytes: u64, context: GetEntriesContext) {
        if self.cold_reads.borrow().iter().any(|read| read.from == from) {
            return;
        }
        let ticket = self.next_ticket.get();
        self.next_ticket.set(ticket + 1);
        let read = ColdRead { ticket, from, to, max_bytes, context, is_taken: false };
        self.cold_reads.borrow_mut().push(read);
    }
}

/// Runs a step of raft-rs in which reading the log may fail. raft-rs would treat a failed read as a
/// missing entry or as a bug, depending on the caller. Instead, `LogView` unwinds to this function,
/// without calling the panic hook. raft-rs is then in an inconsistent state and must not be used
/// again.
pub(super) fn unless_the_log_fails<T, E: From<LogError>>(
    step: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    catch_unwind(AssertUnwindSafe(step)).unwrap_or_else(|payload| {
        match payload.downcast::<LogError>() {
            Ok(error) => Err((*error).into()),
            Err(panic) => resume_unwind(panic),
        }
    })
}

/// Unwinds to the enclosing `unless_the_log_fails`.
fn fail(error: LogError) -> ! {
    resume_unwind(Box::new(error))
}

fn corrupt(cause: String) -> ! {
    fail(LogError { attempted: "read the Raft log".to_owned(), cause, fault: StoreFault::Corrupt })
}

fn entry_bytes(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + 64
}

impl raft::Storage for LogView {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let (hard_state, conf_state) = &self.initial;
        let mut raft_hard_state = raft::eraftpb::HardState::default();
        raft_hard_state.term = hard_state.term.0;
        raft_hard_state.vote = hard_state.vote;
        raft_hard_state.commit = hard_state.commit;
        Ok(RaftState::new(raft_hard_state, conf_state_to_raft(conf_state)))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if self.withheld {
            return Ok(Vec::new());
        }
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        if low <= self.start.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(high <= self.last() + 1, "raft-rs read past the last entry");

        let mut entries = Vec::new();
        if low < self.tail_first {
            let to = high.min(self.tail_first);
            if let Some(list) = self.fetched.borrow_mut().remove(&low) {
                entries = list.into_iter().take_while(|entry| entry.index < to).collect();
            } else if context.can_async() {
                self.read_cold(low, to, max_bytes, context);
                return Err(Error::Store(StorageError::LogTemporarilyUnavailable));
            } else {
                entries = self.read_store(low, to, max_bytes);
            }
            if (entries.len() as u64) < to - low {
                return Ok(entries);
            }
        }

        let from = low.max(self.tail_first);
        if from < high {
            let skip = (from - self.tail_first) as usize;
            let count = (high - from) as usize;
            let mut bytes: u64 = entries.iter().map(|entry| entry_bytes(entry) as u64).sum();
            for entry in self.tail.iter().skip(skip).take(count) {
                bytes = bytes.saturating_add(entry_bytes(entry) as u64);
                if bytes > max_bytes && !entries.is_empty() {
                    break;
                }
                entries.push(entry.clone());
            }
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.start.index {
            return Ok(self.start.term.0);
        }
        if index < self.start.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        if index > self.last() {
            return Err(Error::Store(StorageError::Unavailable));
        }
        if index >= self.tail_first {
            return Ok(self.tail[(index - self.tail_first) as usize].term);
        }
        match self.store.term(index) {
            Ok(Some(term)) => Ok(term.0),
            Ok(None) => corrupt(format!("no term for entry {index}")),
            Err(error) => fail(error),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.start.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Offers an existing snapshot, in O(1). raft-rs panics on any error except
    /// `SnapshotTemporarilyUnavailable`.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let unavailable = Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        let to = NodeId(to);
        if self.offering.busy.contains(&to) {
            return unavailable;
        }

        let (Some(offer), Some((cluster, source))) = (&self.offering.offer, &self.offering.source)
        else {
            self.snapshot_wanted.set(true);
            return unavailable;
        };

        let meta = &offer.meta;
        let fits = meta.index >= request_index
            && meta.index >= self.start.index
            && meta.index > 0
            && meta.conf_state.contains(to);
        if !fits {
            self.snapshot_wanted.set(true);
            return unavailable;
        }

        let reference = SnapshotReference {
            id: meta.id,
            cluster: manifest::cluster_id(*cluster),
            total_bytes: offer.total_bytes,
            parts: offer.parts,
            manifest_bytes: offer.manifest_bytes,
            sources: vec![source.clone()],
        };

        let mut snapshot = Snapshot::default();
        snapshot.data = reference.encode().expect("one source fits a reference");
        let metadata = snapshot.mut_metadata();
        metadata.index = meta.index;
        metadata.term = meta.term.0;
        metadata.set_conf_state(conf_state_to_raft(&meta.conf_state));
        Ok(snapshot)
    }
}
