//! [`Gate`]: parks a `MsgSnapshot` until its state is ready, and saves snapshots in the background.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures::FutureExt;
use parking_lot::Mutex;
use raft::eraftpb::{self, Message, MessageType, SnapshotMetadata};
use raft::{ProgressState, RawNode, SnapshotStatus, StateRole, Storage};
use ratoon_snapshot_proto::Instant;
use ratoon_snapshot_proto::receiver::check_offer;
use thiserror::Error;
use tokio::task::JoinHandle;

use super::storage::{Demand, SnapshotStorage};
use super::{is_member, latest, metadata, raft_snapshot};
use crate::{Offer, OfferError, Snapshot, SnapshotId, SnapshotInfo, StoreError, Transfers};

const REPEAT_OFFER_EVERY: Duration = Duration::from_secs(1);
/// The pause after a save or a preparation has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How many offers the gate remembers. A pull may outlast several leaders, each with an offer of
/// its own.
const REMEMBERED_OFFERS_MAX: usize = 64;

/// Why the gate has dropped a message, or why its background work has failed. After all but `NotPrepared`,
/// log the error and go on: the gate or the leader retries.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum GateError {
    /// The result of `RawNode::step`.
    #[error(transparent)]
    Raft(#[from] raft::Error),
    /// The message carries no usable offer. For `NotAnOffer`, see [`Gate::migrating`].
    #[error(transparent)]
    Offer(#[from] OfferError),
    /// This node can never use the offered snapshot, for this reason. For example, it belongs to
    /// another [cluster](crate::Config::cluster).
    #[error("the offer of a snapshot is refused: {0}")]
    Refused(String),
    /// A snapshot could not be saved.
    #[error("saving a snapshot")]
    Save(#[source] StoreError),
    /// A pulled snapshot is corrupt, or your function has failed to prepare it.
    #[error("preparing a snapshot")]
    Prepare(#[source] io::Error),
    /// The snapshot of a `Ready` has not passed through this gate, or was taken before.
    #[error("the snapshot has not passed through the gate")]
    NotPrepared,
}

type Prepare<T> = dyn Fn(&Transfers, &Snapshot) -> io::Result<T> + Send + Sync;

/// Sits between the network and a `RawNode`. None of its methods waits for the network or the disk.
///
/// `T` is a state that is ready to replace the live one, such as a map in memory, or the path of a
/// restored directory.
pub struct Gate<T> {
    transfers: Transfers,
    prepare: Arc<Prepare<T>>,
    is_state_durable: bool,
    accepts_inline: bool,

    /// The newest `MsgSnapshot`, and its offer.
    parked: Option<(Message, Offer)>,
    /// The snapshots that were offered, by the leader of the parked message or by earlier leaders.
    offered: VecDeque<SnapshotId>,
    incoming: Incoming<T>,

    demand: Arc<Mutex<Demand>>,
    saving: Option<JoinHandle<Result<Snapshot, StoreError>>>,
    may_save_at: Instant,
    /// For a state in memory: the snapshot from which the node would start, which the store must keep.
    base: Option<Snapshot>,
    /// Whether the log is to be compacted beyond `base`.
    is_base_old: bool,
    /// On a leader: the followers that have not responded to an offer, and since when.
    unanswered: BTreeMap<u64, Instant>,
}

/// The way of a stored snapshot into raft-rs. Only one is on it at a time.
enum Incoming<T> {
    Idle { until: Instant },
    Preparing(Snapshot, JoinHandle<io::Result<T>>),
    Prepared(Snapshot, T),
    Stepped(Snapshot, T),
}

impl<T> Default for Incoming<T> {
    fn default() -> Self {
        Incoming::Idle { until: Instant::ZERO }
    }
}

impl<T: Send + 'static> Gate<T> {
    /// Creates a gate. Use one for each `RawNode`.
    ///
    /// `prepare` turns a verified snapshot into a state, on another thread, one at a time. It must not
    /// touch the live state: the snapshot may be overtaken, and its state is then dropped. If it fails, for
    /// example because the disk is full, raft-rs keeps its log and knows nothing of the snapshot.
    pub fn new(
        transfers: Transfers,
        prepare: impl Fn(&Transfers, &Snapshot) -> io::Result<T> + Send + Sync + 'static,
    ) -> Gate<T> {
        Gate {
            transfers,
            prepare: Arc::new(prepare),
            is_state_durable: false,
            accepts_inline: false,
            parked: None,
            offered: VecDeque::new(),
            incoming: Incoming::default(),
            demand: Arc::default(),
            saving: None,
            may_save_at: Instant::ZERO,
            base: None,
            is_base_old: false,
            unanswered: BTreeMap::new(),
        }
    }

    /// Declares that the state survives a restart by itself, as a database does. The log may then be
    /// compacted without a snapshot, and snapshots are saved only for followers.
    #[must_use]
    pub fn with_durable_state(mut self) -> Gate<T> {
        self.is_state_durable = true;
        self
    }

    /// For a running cluster whose messages contain its snapshots. Roll out three releases, node by node:
    ///
    /// | release | gate | sends | accepts |
    /// |---|---|---|---|
    /// | 1 | `migrating(true)` | what your storage returns | both |
    /// | 2 | `migrating(false)` | offers | both |
    /// | 3 | without this call | offers | offers |
    ///
    /// [`take`](Self::take) returns `None` for an inline snapshot, which you install as before.
    #[must_use]
    pub fn migrating(mut self, sends_inline: bool) -> Gate<T> {
        self.accepts_inline = true;
        self.demand.lock().sends_inline = sends_inline;
        self
    }

    /// Wraps the storage of the node, so that it offers the stored snapshots.
    pub fn storage<S: Storage>(&self, inner: S) -> SnapshotStorage<S> {
        SnapshotStorage { inner, transfers: self.transfers.clone(), demand: self.demand.clone() }
    }

    /// Takes the place of `RawNode::step`, for all messages.
    ///
    /// # Errors
    ///
    /// The errors of `RawNode::step`, or a `MsgSnapshot` that this node cannot use. The node is still
    /// usable.
    pub fn step<S: Storage>(
        &mut self,
        node: &mut RawNode<S>,
        message: Message,
    ) -> Result<(), GateError> {
        if message.get_msg_type() != MessageType::MsgSnapshot {
            return Ok(node.step(message)?);
        }
        let parked_term = self.parked.as_ref().map_or(0, |(parked, _)| parked.term);
        if message.term < node.raft.term.max(parked_term) {
            return Ok(());
        }

        let offer = Offer::decode(message.get_snapshot().get_data());
        let is_inline = self.accepts_inline && offer == Err(OfferError::NotAnOffer);
        if is_inline || !would_restore(node, message.get_snapshot().get_metadata()) {
            self.parked = None;
            return Ok(node.step(message)?);
        }
        let offer = offer?;
        check_offer(&offer.inner.reference, self.transfers.config().cluster)
            .map_err(GateError::Refused)?;

        if !self.offered.contains(&offer.id()) {
            self.offered.push_front(offer.id());
            self.offered.truncate(REMEMBERED_OFFERS_MAX);
        }
        self.parked = Some((message, offer.clone()));
        if self.usable_snapshot(node)?.is_none() && !matches!(self.incoming, Incoming::Stepped(..))
        {
            self.transfers.pull_if_idle(offer);
        }
        Ok(())
    }

    /// Advances all work in the background. Call it at least once for each tick, before `RawNode::ready`.
    ///
    /// On a follower, it steps a snapshot whose state is prepared, or cancels a pull that the log has
    /// overtaken. On a leader, it makes raft-rs resend unanswered offers.
    ///
    /// # Errors
    ///
    /// A save or a preparation has failed, or `RawNode::step` has. The node is still usable.
    pub fn poll<S: Storage>(&mut self, node: &mut RawNode<S>) -> Result<(), GateError> {
        self.repeat_offers(node);
        if !self.is_state_durable {
            self.base = latest(&self.transfers, node.store());
        }
        let log_start = node.store().first_index()?.saturating_sub(1);
        self.transfers.note_log(log_start, node.raft.raft_log.applied);

        self.finish_save()?;
        self.finish_preparation()?;
        self.step_pulled(node)
    }

    /// Whether to call [`save`](Self::save): a follower needs a snapshot and no stored one would do, or the
    /// log cannot be compacted without one. It is false while a save runs.
    pub fn wants_snapshot(&self) -> bool {
        let is_wanted = self.is_base_old || self.demand.lock().is_new;
        is_wanted && self.saving.is_none() && self.may_save_at <= self.transfers.now()
    }

    /// Starts to save a snapshot on another thread, unless a save is running. `write` fills an empty
    /// directory, as for [`Transfers::save_with`]. It must write the state as it is now, so give it a
    /// checkpoint, a read transaction or a clone. [`poll`](Self::poll) reports a failure.
    pub fn save(
        &mut self,
        info: SnapshotInfo,
        write: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) {
        let start = || self.transfers.in_background(|transfers| transfers.save_with(info, write));
        self.saving.get_or_insert_with(start);
    }

    /// The prepared state for the snapshot in a `Ready`. It is `None` only for an inline snapshot during a
    /// [migration](Self::migrating).
    ///
    /// # Errors
    ///
    /// The snapshot has not passed through this gate, or was taken before.
    pub fn take(&mut self, of_ready: &eraftpb::Snapshot) -> Result<Option<T>, GateError> {
        let offer = Offer::decode(of_ready.get_data());
        if self.accepts_inline && offer == Err(OfferError::NotAnOffer) {
            if matches!(self.incoming, Incoming::Stepped(..)) {
                self.discard();
            }
            return Ok(None);
        }

        match std::mem::take(&mut self.incoming) {
            Incoming::Stepped(snapshot, state)
                if offer.is_ok_and(|it| it.id() == snapshot.id()) =>
            {
                self.base = Some(snapshot).filter(|_| !self.is_state_durable);
                Ok(Some(state))
            }
            other => {
                self.incoming = other;
                Err(GateError::NotPrepared)
            }
        }
    }

    /// How far the log may be compacted: to `wanted`, or less while a follower catches up from a
    /// snapshot. The result may be 0, or an index that is already gone. The storage must still know the
    /// term of that index, so with `MemStorage` pass it to `compact` as it is.
    ///
    /// Unless the state is [durable](Self::with_durable_state), it is never beyond the newest snapshot, and
    /// a larger `wanted` makes the gate want a new one. So `applied - n` saves after every `n` entries.
    pub fn compaction_limit<S: Storage>(&mut self, node: &RawNode<S>, mut wanted: u64) -> u64 {
        if !self.is_state_durable {
            let saved = self.base.as_ref().map_or(0, Snapshot::index);
            self.is_base_old = wanted > saved;
            wanted = wanted.min(saved);
        }

        // Otherwise the log could leave a snapshot behind while it is being saved, again and again.
        // A save may also fail for ever, perhaps because the log has filled the disk.
        let now = self.transfers.now();
        let patience = self.transfers.config().idle_timeout;
        if self.demand.lock().since(now).is_some_and(|first| now - first < patience) {
            return 0;
        }

        // A node that is not a member needs no log.
        let matched =
            |follower| node.raft.prs().get(follower).map_or(u64::MAX, |known| known.matched);
        self.transfers.compaction_limit(wanted, matched)
    }

    fn repeat_offers<S: Storage>(&mut self, node: &mut RawNode<S>) {
        let now = self.transfers.now();
        let is_offering = node.raft.state == StateRole::Leader && !self.demand.lock().sends_inline;
        let mut unanswered = BTreeMap::new();
        for (follower, progress) in node.raft.prs().iter() {
            if is_offering && progress.state == ProgressState::Snapshot {
                unanswered.insert(*follower, self.unanswered.get(follower).copied().unwrap_or(now));
            }
        }

        // After a failure, raft-rs probes the follower, and makes the offer again.
        let overdue = unanswered.extract_if(.., |_, since| now - *since >= REPEAT_OFFER_EVERY);
        overdue.for_each(|(follower, _)| node.report_snapshot(follower, SnapshotStatus::Failure));
        self.unanswered = unanswered;
    }

    fn finish_save(&mut self) -> Result<(), GateError> {
        let Some(ended) = self.saving.as_mut().and_then(result_of) else { return Ok(()) };
        self.saving = None;
        self.is_base_old = false;
        self.demand.lock().is_new = false;

        let saved = ended.unwrap_or_else(|panic| Err(StoreError::io("saving", panic)));
        saved.map(drop).map_err(|error| {
            self.may_save_at = self.transfers.now() + RETRY_PAUSE;
            GateError::Save(error)
        })
    }

    fn finish_preparation(&mut self) -> Result<(), GateError> {
        let Incoming::Preparing(snapshot, task) = &mut self.incoming else { return Ok(()) };
        match result_of(task).map(Result::flatten) {
            None => {}
            Some(Ok(state)) => self.incoming = Incoming::Prepared(snapshot.clone(), state),
            Some(Err(error)) => {
                self.incoming = Incoming::Idle { until: self.transfers.now() + RETRY_PAUSE };
                return Err(GateError::Prepare(error));
            }
        }
        Ok(())
    }

    /// Prepares the snapshot that the parked message may install, or steps the message if that is done.
    fn step_pulled<S: Storage>(&mut self, node: &mut RawNode<S>) -> Result<(), GateError> {
        // The leader resends its offer, if it still has to.
        self.parked.take_if(|(message, _)| {
            message.term < node.raft.term
                || !would_restore(node, message.get_snapshot().get_metadata())
        });
        let usable = self.usable_snapshot(node)?;

        match (&self.incoming, usable) {
            (Incoming::Idle { until }, Some((snapshot, _))) if *until <= self.transfers.now() => {
                let (prepare, stored) = (self.prepare.clone(), snapshot.clone());
                let task = self.transfers.in_background(move |transfers| {
                    transfers.verify(&stored)?;
                    prepare(transfers, &stored)
                });
                self.incoming = Incoming::Preparing(snapshot, task);
            }
            (Incoming::Prepared(prepared, _), Some((snapshot, metadata)))
                if prepared.id() == snapshot.id() =>
            {
                return self.step_prepared(node, metadata);
            }
            (Incoming::Prepared(..), Some(_)) => self.discard(),
            (Incoming::Prepared(prepared, _), None)
                if prepared.index() < node.raft.raft_log.committed =>
            {
                self.discard();
            }
            _ => {}
        }
        Ok(())
    }

    fn step_prepared<S: Storage>(
        &mut self,
        node: &mut RawNode<S>,
        metadata: SnapshotMetadata,
    ) -> Result<(), GateError> {
        let Some((mut message, offer)) = self.parked.take() else { return Ok(()) };
        let Incoming::Prepared(snapshot, state) = std::mem::take(&mut self.incoming) else {
            return Ok(());
        };
        let reference = snapshot.stored().reference(offer.inner.reference.sources);
        let index = snapshot.index();
        message.set_snapshot(raft_snapshot(metadata, &Offer::of(reference, index)?));

        self.incoming = Incoming::Stepped(snapshot, state);
        let stepped = node.step(message);
        if node.snap().is_none_or(|pending| pending.get_metadata().index != index) {
            // raft-rs had no use for it, so no `Ready` will have it.
            self.discard();
        }
        Ok(stepped?)
    }

    /// Drops a prepared state on another thread, because it may be large. The next preparation waits a
    /// moment for that.
    fn discard(&mut self) {
        let idle = Incoming::Idle { until: self.transfers.now() + RETRY_PAUSE };
        let incoming = std::mem::replace(&mut self.incoming, idle);
        self.transfers.in_background(|_| drop(incoming));
    }

    /// A snapshot of this node for which the sender of the parked message can vouch.
    ///
    /// The follower will tell that leader that it has the leader's log up to the snapshot. That is true
    /// if the leader has offered a later index, which is committed. It is also true if an earlier
    /// leader has offered the snapshot, because a leader has all entries committed before its term.
    fn usable_snapshot<S: Storage>(
        &self,
        node: &RawNode<S>,
    ) -> Result<Option<(Snapshot, SnapshotMetadata)>, GateError> {
        let Some((message, offer)) = &self.parked else { return Ok(None) };
        let offered_index = message.get_snapshot().get_metadata().index;
        // A restore may have moved it out of the store.
        let begun = match &self.incoming {
            Incoming::Preparing(snapshot, _) | Incoming::Prepared(snapshot, _) => {
                Some(snapshot.clone())
            }
            Incoming::Idle { .. } | Incoming::Stepped(..) => None,
        };

        for snapshot in begun.into_iter().chain(self.transfers.snapshots()) {
            let metadata = metadata(&snapshot);
            if snapshot.id() == offer.id() {
                let refused = |error: io::Error| GateError::Refused(error.to_string());
                return Ok(Some((snapshot, metadata.map_err(refused)?)));
            }

            let index = snapshot.index();
            let is_vouched_for = index <= offered_index || self.offered.contains(&snapshot.id());
            // A follower that has requested a snapshot replaces its whole log with it.
            let is_progress = index > node.raft.raft_log.committed
                && index >= node.raft.pending_request_snapshot.max(offer.log_start);
            if let Ok(metadata) = metadata
                && is_vouched_for
                && is_progress
                && is_member(metadata.get_conf_state(), node.raft.id)
            {
                return Ok(Some((snapshot, metadata)));
            }
        }
        Ok(None)
    }
}

impl<T> fmt::Debug for Gate<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate").field("transfers", &self.transfers).finish_non_exhaustive()
    }
}

/// The result of a task that has ended; an error if it has panicked.
fn result_of<T>(task: &mut JoinHandle<T>) -> Option<io::Result<T>> {
    tokio::task::unconstrained(task).now_or_never().map(|ended| Ok(ended?))
}

/// Whether raft-rs would restore this snapshot. If not, it responds without the data, because the
/// log already has those entries.
fn would_restore<S: Storage>(node: &RawNode<S>, snapshot: &SnapshotMetadata) -> bool {
    let log = &node.raft.raft_log;
    let is_requested = node.raft.pending_request_snapshot != raft::INVALID_INDEX;
    snapshot.index >= log.committed
        && (is_requested || !log.match_term(snapshot.index, snapshot.term))
}
