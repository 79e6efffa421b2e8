//! Chooses how a node gets an offered snapshot: as the files of its source, or by key ranges from all members.
//!
//! | the receiver | gets | because |
//! |---|---|---|
//! | is offered a small snapshot | files | nothing could be saved |
//! | has a state of at least a quarter of that size | ranges | most of it may still be right |
//! | has less, and is far away | ranges | several members send them, and the loss of one costs nothing |
//! | has less, on a fast link | files | they are copied faster than rows are written |
//! | has less, on a slow link | ranges | as if it were far away |
//!
//! Only a running pull of files shows the bandwidth. So the last two cases both begin with files,
//! and the last case then discards them. Most slow network links also have a long round trip, which
//! spares them that detour.
//!
//! The dispatcher and the job in `ratoon_jobs::ranges` share the choice, and tell each other through it how a pull goes.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use ratoon_model::limits::MIB;
use ratoon_model::proto::v1::Transfer;
use ratoon_model::storage::StagedState;
use ratoon_model::types::SnapshotId;
use ratoon_raft::SnapshotMeta;
use ratoon_snapshot_proto::receiver::Event;
use ratoon_snapshot_proto::{SnapshotOffer, TransferState, TransferStatus};

/// A state is worth comparing if the snapshot is at most this many times larger.
const GROWTH_MAX: u64 = 4;
/// The files that have arrived may be at most the total size divided by this, because a switch to
/// ranges discards them.
const DISCARDED_SHARE_MAX: u64 = 5;
/// A pull of files that needs less time than this goes on.
const REMAINING_SECONDS_MIN: u64 = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Method {
    Files,
    Ranges,
}

impl Method {
    /// The name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Method::Files => "files",
            Method::Ranges => "ranges",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct RangeOptions {
    /// The method to use; `None` lets the node choose.
    pub method: Option<Method>,
    /// Whether the node has no state, and runs a `BackupPull` first.
    pub has_backup: bool,
    /// A smaller snapshot is pulled as files.
    pub snapshot_bytes_min: u64,
    /// A network link below this rate is slow.
    pub slow_bytes_per_second: u64,
    /// A node with at least this round trip to its source is far away.
    pub far_round_trip: Duration,
    /// A range ends with the row that reaches this size.
    pub range_bytes: u64,
}

impl Default for RangeOptions {
    fn default() -> Self {
        RangeOptions {
            method: None,
            has_backup: false,
            snapshot_bytes_min: 8 * MIB as u64,
            slow_bytes_per_second: 100_000_000 / 8,
            far_round_trip: Duration::from_millis(20),
            range_bytes: MIB as u64,
        }
    }
}

#[derive(Default)]
pub struct TransferChoice {
    notes: Mutex<ChoiceNotes>,
    job: AtomicWaker,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Choice {
    /// No snapshot is being pulled.
    #[default]
    Open,
    Files,
    /// The job measures the round trip first.
    ByDistance,
    FilesWhileFast,
    Ranges,
    /// Ranges have failed, and are not tried again until the node has caught up.
    FilesAfterRanges,
}

#[derive(Default)]
pub struct ChoiceNotes {
    pub choice: Choice,
    pub reason: String,
    pub has_tried_backup: bool,
    /// The newest offer.
    pub offer: Option<SnapshotOffer>,
    /// The last report of the pull of files, and the number of reports since its first byte.
    pub files: Option<(TransferStatus, u32)>,
    /// The pull of ranges in progress, or else the last pull of ranges.
    pub ranges: Option<Transfer>,
    /// How the running pull of ranges has to end.
    pub ending: Option<TransferState>,
    /// The state that the pull has staged, once it is complete.
    pub durable: Option<(SnapshotMeta, Arc<dyn StagedState>)>,
    /// The state that a repair has staged, until the Raft core has installed or discarded it.
    pub repaired: Option<(SnapshotMeta, Arc<dyn StagedState>)>,
}

impl ChoiceNotes {
    pub fn choose(&mut self, choice: Choice, reason: impl Into<String>) {
        self.choice = choice;
        self.reason = reason.into();
    }

    pub fn awaits_backup(&self, options: &RangeOptions) -> bool {
        options.has_backup && !self.has_tried_backup
    }

    /// Resets the choice, so that the next offer begins a new transfer.
    pub fn reopen(&mut self) {
        self.choice = Choice::Open;
        self.offer = None;
        self.files = None;
    }

    /// The pull of files, if it should give way to ranges.
    pub fn slow_files(&self, options: &RangeOptions) -> Option<&TransferStatus> {
        // The first report may come just after the first byte, and says nothing about the rate.
        let (files, 2..) = self.files.as_ref()? else { return None };
        let remaining_bytes = files.total_bytes.saturating_sub(files.done_bytes);
        let is_slow = files.bytes_per_second < options.slow_bytes_per_second
            && remaining_bytes > files.bytes_per_second * REMAINING_SECONDS_MIN;
        let is_early = files.done_bytes <= files.total_bytes / DISCARDED_SHARE_MAX;
        (self.choice == Choice::FilesWhileFast && is_slow && is_early).then_some(files)
    }

    fn running(&self) -> Option<&Transfer> {
        self.ranges.as_ref().filter(|transfer| transfer.finished_unix_ms == 0)
    }

    /// Drops the repaired state if it has this id. Returns whether it had.
    fn end_repair(&mut self, id: SnapshotId) -> bool {
        self.repaired.take_if(|(meta, _)| meta.id == id).is_some()
    }

    fn is_pulling_ranges_of(&self, id: SnapshotId) -> bool {
        self.running().is_some_and(|transfer| transfer.snapshot_id == id.to_string())
    }
}

/// Applies the table in the module comment. `own_bytes` is the size of this node's state; 0 if it
/// is missing or corrupt.
fn choose(offer: &SnapshotOffer, own_bytes: u64, options: &RangeOptions) -> (Choice, &'static str) {
    const BY_SETTING: &str = "the setting snapshot.method asks for it";
    let total_bytes = offer.reference.total_bytes;
    match options.method {
        Some(Method::Files) => (Choice::Files, BY_SETTING),
        Some(Method::Ranges) => (Choice::Ranges, BY_SETTING),
        None if total_bytes < options.snapshot_bytes_min || offer.embedded.is_some() => {
            (Choice::Files, "the snapshot is small")
        }
        None if own_bytes >= total_bytes / GROWTH_MAX => {
            (Choice::Ranges, "the node has an older state, and needs only the difference")
        }
        None => (Choice::ByDistance, "the node lacks most of the state"),
    }
}

impl TransferChoice {
    /// Records an offer, and returns the method that takes it. The job finds the offer here, and so
    /// does a `BackupPull` that fails.
    pub fn take_offer(
        &self,
        offer: &SnapshotOffer,
        own_bytes: u64,
        options: &RangeOptions,
    ) -> Method {
        self.update(|notes| {
            notes.offer = Some(offer.clone());
            if notes.awaits_backup(options) {
                return Method::Ranges;
            }
            let (choice, reason) = choose(offer, own_bytes, options);
            match (notes.choice, choice) {
                (Choice::Ranges | Choice::FilesAfterRanges, _) => {}
                (Choice::FilesWhileFast, Choice::ByDistance) => {}
                _ => notes.choose(choice, reason),
            }
            match notes.choice {
                Choice::Ranges | Choice::ByDistance => Method::Ranges,
                _ => Method::Files,
            }
        })
    }

    /// Keeps pulling files, so that they are not given up because of the distance. Call it at a
    /// start that finds staged files.
    pub fn note_staged_files(&self) {
        self.notes.lock().choose(Choice::FilesWhileFast, "it had begun so before a restart");
    }

    /// Tracks the progress of the pull of files. Call it with each event of the receiver of files.
    pub fn note_files(&self, event: &Event) {
        self.update(|notes| match event {
            Event::Progress(status) if status.received_bytes > 0 => {
                let reports = notes.files.as_ref().map_or(0, |(_, reports)| *reports);
                notes.files = Some((*status.clone(), reports.saturating_add(1)));
            }
            _ => notes.files = None,
        });
    }

    pub(super) fn note_installed(&self, id: SnapshotId) {
        if self.notes.lock().end_repair(id) {
            return;
        }
        self.update(|notes| match notes.running() {
            Some(_) if notes.is_pulling_ranges_of(id) => {
                notes.ending = Some(TransferState::Installed)
            }
            Some(_) => notes.ending = Some(TransferState::Superseded),
            None => notes.reopen(),
        });
    }

    /// Ends the pull or the repair with this id, because the Raft core does not need its snapshot.
    pub(super) fn note_discarded(&self, id: SnapshotId) {
        if self.notes.lock().end_repair(id) {
            return;
        }
        self.update(|notes| {
            if notes.is_pulling_ranges_of(id) {
                notes.ending.get_or_insert(TransferState::Superseded);
            } else if notes.choice != Choice::Ranges {
                notes.reopen();
            }
        });
    }

    /// Cancels the pull of ranges, unless its state is already complete. Returns false if no ranges
    /// are being pulled.
    pub fn cancel(&self) -> bool {
        self.update(|notes| {
            // A complete state may already be with Raft.
            if notes.running().is_some() && notes.durable.is_none() {
                notes.ending = Some(TransferState::Failed("cancelled by an operator".to_owned()));
            }
            notes.running().is_some()
        })
    }

    /// A complete state with this id, for `Snapshots::prepare`.
    pub fn durable(&self, id: SnapshotId) -> Option<(SnapshotMeta, Arc<dyn StagedState>)> {
        let notes = self.notes.lock();
        notes.durable.iter().chain(&notes.repaired).find(|(meta, _)| meta.id == id).cloned()
    }

    /// The state that a repair has given to the Raft core.
    pub fn repaired(&self) -> Option<(SnapshotMeta, Arc<dyn StagedState>)> {
        self.notes.lock().repaired.clone()
    }

    pub fn is_pulling_ranges(&self) -> bool {
        self.notes.lock().running().is_some()
    }

    /// The transfer to show, given the last pull of files: the transfer in progress, or else the
    /// transfer that ended last.
    pub fn shown(&self, files: Option<Transfer>) -> Option<Transfer> {
        let notes = self.notes.lock();
        let method = Method::Files.name().to_owned();
        let files = files.map(|files| Transfer { method, reason: notes.reason.clone(), ..files });
        let recency = |transfer: &Transfer| {
            let is_superseded = transfer.state == TransferState::Superseded.name();
            (transfer.finished_unix_ms == 0, transfer.started_unix_ms, !is_superseded)
        };
        files.into_iter().chain(notes.ranges.clone()).max_by_key(recency)
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut ChoiceNotes) -> T) -> T {
        let result = change(&mut self.notes.lock());
        self.job.wake();
        result
    }

    /// Like `update`, but does not wake the job. Only jobs call it.
    pub fn notes(&self) -> parking_lot::MutexGuard<'_, ChoiceNotes> {
        self.notes.lock()
    }

    /// Waits until `find` returns something. Only one task may wait at a time: the job, or a
    /// `BackupPull` before it.
    pub async fn until<T>(&self, find: impl Fn(&ChoiceNotes) -> Option<T>) -> T {
        poll_fn(move |context| {
            self.job.register(context.waker());
            find(&self.notes.lock()).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}
