//! The adapter for [raft-rs](https://docs.rs/raft). `examples/sqlite.rs` is a whole node.
//!
//! `MsgSnapshot` carries only an offer. The follower's [`Gate`] parks the message, pulls the data,
//! and steps the message once the snapshot is durable. Until then raft-rs knows nothing of it, and
//! responds to heartbeats as usual.
//!
//! ```text
//!  leader                              follower
//!    │ ── MsgSnapshot (an offer) ─────►  Gate::step parks it
//!    │ ◄─ requests ───────────────────   the pull, for as long as it takes
//!    │ ── MsgSnapshot, every second ──►  in case of a lost message or a restart
//!    │                                   Gate::poll steps it; Ready has a snapshot
//!    │ ◄─ MsgAppendResponse ──────────
//! ```
//!
//! A node changes in five places:
//!
//! ```no_run
//! # use raft::prelude::*;
//! # use raft::storage::MemStorage;
//! use ratoon_snapshot::raft_rs::{self, Gate};
//!
//! # fn node(transfers: ratoon_snapshot::Transfers, config: Config, logger: slog::Logger,
//! #     message: Message) -> Result<(), Box<dyn std::error::Error>> {
//! // 1. Wrap your storage. `node.store()` still dereferences to it.
//! let mut gate = Gate::new(transfers.clone());
//! let mut node = RawNode::new(&config, gate.storage(MemStorage::new()), &logger)?;
//! loop {
//!     // 2. Step messages through the gate, and poll it.
//! #   let message = message.clone();
//!     gate.step(&mut node, message)?;
//!     gate.poll(&mut node)?;
//!
//!     // 3. Save a snapshot when a follower needs one.
//!     if gate.wants_snapshot() {
//!         transfers.save_directory(raft_rs::applied(&node)?, "state")?;
//!     }
//!
//!     // 4. Install the files, after the log has recorded the snapshot.
//!     let ready = node.ready();
//!     if !ready.snapshot().is_empty() {
//!         let snapshot = gate.snapshot(ready.snapshot())?;
//!         node.store().wl().apply_snapshot(ready.snapshot().clone())?;
//!         transfers.restore(&snapshot, "state.new")?;
//!         // ...and make `state.new` the live state. For a state in memory, skip `restore`, and
//!         // read the files in `snapshot.directory()`.
//!     }
//!     // ...the rest of Ready.
//!
//!     // 5. Compact no further than the gate allows.
//!     let limit = gate.compaction_limit(&node, node.raft.raft_log.applied);
//!     node.store().wl().compact(limit)?;
//! }
//! # }
//! ```
//!
//! Do not call `report_snapshot`: the gate does.
//!
//! A crash in step 4 can leave the state behind the start of the log. Check that when the node
//! starts, and restore the snapshot in [`Transfers::snapshots`] that has the log's index.
//!
//! # Without async
//!
//! The gate and the `save` methods are ordinary functions. Only the transfers need a runtime, with
//! tokio's feature `rt-multi-thread`. Keep it alive as long as the node:
//!
//! ```no_run
//! # #[cfg(feature = "byte-stream")]
//! # fn start(id: u64, address: &str) -> std::io::Result<()> {
//! use ratoon_snapshot::transport::byte_stream::{serve_tcp, tcp};
//!
//! let runtime = tokio::runtime::Runtime::new()?;
//! let listener = runtime.block_on(tokio::net::TcpListener::bind(address))?;
//! let config = ratoon_snapshot::Config::new(id, address, "snapshots");
//! let transfers = runtime.block_on(async { ratoon_snapshot::Transfers::start(config, tcp()) })?;
//! runtime.spawn(serve_tcp(listener, transfers.clone()));
//! # Ok(()) }
//! ```
//!
//! # Elections
//!
//! A follower finishes the snapshot that it has begun, from the old leader, and installs it under
//! the new leader. It then catches up from the log, unless the new leader had already compacted the
//! entries that follow. In that case it also pulls the new leader's snapshot. It changes to the new
//! snapshot early only if the old source stays away for
//! [`source_timeout`](crate::Config::source_timeout). Either way, it keeps the files that both
//! share.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Deref, DerefMut, RangeInclusive};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message as _;
use raft::eraftpb::{self, ConfState, Entry, Message, MessageType, SnapshotMetadata};
use raft::{
    GetEntriesContext, ProgressState, RaftState, RawNode, SnapshotStatus, StateRole, Storage,
    StorageError,
};
use thiserror::Error;

use crate::manifest::{ManifestError, malformed};
use crate::proto::receiver::check_offer;
use crate::{
    Index, NodeId, Snapshot, SnapshotId, SnapshotInfo, SnapshotOffer, SnapshotStore, StoreError,
    Transfers,
};

const REPEAT_OFFER_EVERY: Duration = Duration::from_secs(1);
/// How long a request for a snapshot counts as current. A follower that waits for a snapshot asks
/// again with each heartbeat.
const DEMAND_LASTS: Duration = Duration::from_secs(10);
/// How many offers the gate remembers. A pull may outlast several leaders, each with an offer of
/// its own.
const REMEMBERED_OFFERS_MAX: usize = 64;

/// Why the gate has dropped a message, or found no snapshot.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum GateError {
    /// The result of `RawNode::step`.
    #[error(transparent)]
    Raft(#[from] raft::Error),
    /// The snapshot was not made by a [`SnapshotStorage`].
    #[error("the snapshot carries no valid offer: {0}")]
    Offer(#[from] ManifestError),
    /// This node can never pull the offered snapshot, for this reason. For example, it belongs to
    /// another [cluster](crate::Config::cluster).
    #[error("the offer of a snapshot is refused: {0}")]
    Refused(String),
    /// The snapshot was removed from the store.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Describes the node's state for the `save` methods of [`Transfers`]. Use it if the state contains
/// exactly the entries that raft-rs knows to be applied. That is so between two `Ready`s, unless
/// you apply on another thread.
///
/// # Errors
///
/// The storage no longer has the term of the last applied entry.
pub fn applied<S: Storage>(node: &RawNode<S>) -> raft::Result<SnapshotInfo> {
    let index = node.raft.raft_log.applied;
    let term = node.raft.raft_log.term(index)?;
    let mut applied = SnapshotMetadata { index, term, ..Default::default() };
    applied.set_conf_state(node.raft.prs().conf().to_conf_state());
    Ok(info(&applied))
}

/// Like [`applied`], for any state. The metadata describes the last entry that it contains: its index,
/// its term, and the membership after it.
pub fn info(applied: &SnapshotMetadata) -> SnapshotInfo {
    let members = applied.get_conf_state();
    let members = Members {
        voters: members.voters.clone(),
        learners: members.learners.clone(),
        voters_outgoing: members.voters_outgoing.clone(),
        learners_next: members.learners_next.clone(),
        auto_leave: members.auto_leave,
    };
    let metadata = members.encode_to_vec().into();
    SnapshotInfo { index: applied.index, term: applied.term, metadata }
}

/// The reverse of [`info`].
///
/// # Errors
///
/// The snapshot was saved with other metadata.
pub fn metadata(snapshot: &Snapshot) -> Result<SnapshotMetadata, ManifestError> {
    let Members { voters, learners, voters_outgoing, learners_next, auto_leave } =
        Members::decode(snapshot.metadata()).map_err(malformed)?;
    let mut metadata =
        SnapshotMetadata { index: snapshot.index(), term: snapshot.term(), ..Default::default() };
    metadata.set_conf_state(ConfState {
        voters,
        learners,
        voters_outgoing,
        learners_next,
        auto_leave,
        ..Default::default()
    });
    Ok(metadata)
}

/// The membership, encoded with the same bytes as a `ConfState`.
#[derive(prost::Message)]
struct Members {
    #[prost(uint64, repeated, tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    learners: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    voters_outgoing: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    learners_next: Vec<u64>,
    #[prost(bool, tag = "5")]
    auto_leave: bool,
}

/// A follower has asked for a snapshot, and there was none.
#[derive(Debug, Default)]
struct Demand {
    is_new: bool,
    /// When followers have first and last asked, without a pause.
    asked: Option<RangeInclusive<Instant>>,
}

impl Demand {
    /// Since when followers have been asking; `None` if none has asked recently.
    fn since(&self) -> Option<Instant> {
        let current = self.asked.as_ref().filter(|asked| asked.end().elapsed() < DEMAND_LASTS);
        current.map(|asked| *asked.start())
    }

    fn note_request(&mut self) {
        let now = Instant::now();
        *self = Demand { is_new: true, asked: Some(self.since().unwrap_or(now)..=now) };
    }
}

/// Sits between the network and a `RawNode`. None of its methods waits for a transfer.
#[derive(Debug)]
pub struct Gate {
    transfers: Transfers,
    demand: Arc<Mutex<Demand>>,
    /// The newest `MsgSnapshot`, and its offer.
    parked: Option<(Message, SnapshotOffer)>,
    /// The snapshots that were offered, by the leader of the parked message or by earlier leaders.
    offered: VecDeque<SnapshotId>,
    /// Keeps the snapshot of the next `Ready` in the store.
    stepped: Option<Snapshot>,
    /// On a leader: the followers that have not responded to an offer, and since when.
    unanswered: BTreeMap<NodeId, Instant>,
}

impl Gate {
    /// Creates a gate. Use one for each `RawNode`.
    pub fn new(transfers: Transfers) -> Gate {
        Gate {
            transfers,
            demand: Arc::default(),
            parked: None,
            offered: VecDeque::new(),
            stepped: None,
            unanswered: BTreeMap::new(),
        }
    }

    /// Wraps the storage of the node, so that it offers the stored snapshots.
    pub fn storage<S: Storage>(&self, inner: S) -> SnapshotStorage<S> {
        SnapshotStorage { inner, transfers: self.transfers.clone(), demand: self.demand.clone() }
    }

    /// Takes the place of `RawNode::step`, for all messages.
    ///
    /// # Errors
    ///
    /// The errors of `RawNode::step`, or a `MsgSnapshot` without a valid offer. The node is still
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
        if !would_restore(node, message.get_snapshot().get_metadata()) {
            self.parked = None;
            return Ok(node.step(message)?);
        }
        let offer = SnapshotOffer::decode(message.get_snapshot().get_data())?;
        check_offer(&offer.reference, self.transfers.config().cluster)
            .map_err(GateError::Refused)?;

        if !self.offered.contains(&offer.reference.id) {
            self.offered.push_front(offer.reference.id);
            self.offered.truncate(REMEMBERED_OFFERS_MAX);
        }
        self.parked = Some((message, offer.clone()));
        self.step_pulled(node)?;
        if self.parked.is_some() {
            self.transfers.pull_if_idle(offer);
        }
        Ok(())
    }

    /// Advances the transfers. Call it at least once for each tick, before `RawNode::ready`.
    ///
    /// On a follower, it steps a snapshot that has arrived and was verified, or cancels a pull that the log has
    /// overtaken. On a leader, it makes raft-rs resend unanswered offers.
    ///
    /// # Errors
    ///
    /// The errors of `RawNode::step`, or a stored snapshot that was not saved with [`info`].
    pub fn poll<S: Storage>(&mut self, node: &mut RawNode<S>) -> Result<(), GateError> {
        self.repeat_offers(node);
        self.transfers.note_applied(node.raft.raft_log.applied);
        self.step_pulled(node)
    }

    /// Whether a follower needs a snapshot, and no stored snapshot would do. Save one then; the
    /// flag is raised again with each heartbeat until you have, and the log is kept meanwhile, for at
    /// most the idle time in [`Config::retention`](crate::Config::retention).
    pub fn wants_snapshot(&self) -> bool {
        std::mem::take(&mut self.demand.lock().is_new)
    }

    /// The files of the snapshot in a `Ready`.
    ///
    /// # Errors
    ///
    /// The snapshot has not passed through this gate, or was removed by hand.
    pub fn snapshot(&mut self, of_ready: &eraftpb::Snapshot) -> Result<Snapshot, GateError> {
        let id = SnapshotOffer::decode(of_ready.get_data())?.reference.id;
        let snapshot = self.transfers.store().hold(id)?;
        self.stepped = None;
        Ok(snapshot)
    }

    /// How far the log may be compacted: to `wanted`, or less while a follower catches up from a
    /// snapshot. The result may be 0, or an index that is already gone. The storage must still know the
    /// term of that index, so with `MemStorage` pass it to `compact` as it is.
    pub fn compaction_limit<S: Storage>(&self, node: &RawNode<S>, wanted: Index) -> Index {
        // Otherwise the log could leave a snapshot behind while it is being saved, again and again.
        // A save may also fail for ever, perhaps because the log has filled the disk.
        let patience = self.transfers.config().retention.pin_idle_max;
        if self.demand.lock().since().is_some_and(|first| first.elapsed() < patience) {
            return 0;
        }

        // A node that is not a member needs no log.
        let matched =
            |follower| node.raft.prs().get(follower).map_or(Index::MAX, |known| known.matched);
        self.transfers.compaction_limit(wanted, matched)
    }

    fn repeat_offers<S: Storage>(&mut self, node: &mut RawNode<S>) {
        let mut unanswered = BTreeMap::new();
        for (follower, progress) in node.raft.prs().iter() {
            if node.raft.state == StateRole::Leader && progress.state == ProgressState::Snapshot {
                let since = self.unanswered.get(follower).copied();
                unanswered.insert(*follower, since.unwrap_or_else(Instant::now));
            }
        }
        // After a failure, raft-rs probes the follower, and makes the offer again.
        let overdue = unanswered.extract_if(.., |_, since| since.elapsed() >= REPEAT_OFFER_EVERY);
        overdue.for_each(|(follower, _)| node.report_snapshot(follower, SnapshotStatus::Failure));
        self.unanswered = unanswered;
    }

    /// Steps the parked message with any stored snapshot that its sender can vouch for.
    ///
    /// The follower will tell that leader that it has the leader's log up to the snapshot. That is true
    /// if the leader has offered a later index, which is committed. It is also true if an earlier
    /// leader has offered the snapshot, because a leader has all entries committed before its term.
    fn step_pulled<S: Storage>(&mut self, node: &mut RawNode<S>) -> Result<(), GateError> {
        let Some((message, offer)) = &self.parked else { return Ok(()) };
        let offered = message.get_snapshot().get_metadata();
        if message.term < node.raft.term || !would_restore(node, offered) {
            // The leader resends its offer, if it still has to.
            self.parked = None;
            return Ok(());
        }

        for snapshot in self.transfers.snapshots() {
            let is_offered = snapshot.id() == offer.reference.id;
            let is_vouched_for =
                snapshot.index() <= offered.index || self.offered.contains(&snapshot.id());
            // A follower that has requested a snapshot replaces its whole log with it.
            let is_progress = snapshot.index() > node.raft.raft_log.committed
                && snapshot.index() >= node.raft.pending_request_snapshot;
            if !(is_offered || is_vouched_for && is_progress) {
                continue;
            }

            let metadata = match metadata(&snapshot) {
                Ok(metadata) => metadata,
                Err(error) if is_offered => return Err(error.into()),
                // An unusable snapshot must not keep the offered snapshot from being pulled.
                Err(_) => continue,
            };
            if !is_offered && !is_member(metadata.get_conf_state(), node.raft.id) {
                continue;
            }
            if !self.transfers.is_verified(snapshot.id()) {
                return Ok(());
            }

            let reference = snapshot.reference(offer.reference.sources.clone());
            let index = snapshot.index();
            let stored = SnapshotOffer { reference, index, message_bytes: 0, embedded: None };
            let mut message = message.clone();
            message.set_snapshot(raft_snapshot(metadata, &stored)?);
            self.parked = None;
            self.stepped = Some(snapshot);
            return Ok(node.step(message)?);
        }
        Ok(())
    }
}

/// Whether raft-rs would restore this snapshot. If not, it responds without the data, because the
/// log already has those entries.
fn would_restore<S: Storage>(node: &RawNode<S>, snapshot: &SnapshotMetadata) -> bool {
    let log = &node.raft.raft_log;
    let is_requested = node.raft.pending_request_snapshot != raft::INVALID_INDEX;
    snapshot.index >= log.committed
        && (is_requested || !log.match_term(snapshot.index, snapshot.term))
}

/// raft-rs ignores a snapshot whose membership lacks its receiver.
fn is_member(members: &ConfState, node: NodeId) -> bool {
    [&members.voters, &members.learners, &members.voters_outgoing]
        .iter()
        .any(|ids| ids.contains(&node))
}

fn raft_snapshot(
    metadata: SnapshotMetadata,
    offer: &SnapshotOffer,
) -> Result<eraftpb::Snapshot, ManifestError> {
    let mut snapshot = eraftpb::Snapshot::default();
    snapshot.set_metadata(metadata);
    snapshot.set_data(offer.encode()?);
    Ok(snapshot)
}

/// Your `Storage`, except that `snapshot` returns an offer. It dereferences to your storage, whose
/// own `snapshot` is never called.
#[derive(Clone, Debug)]
pub struct SnapshotStorage<S> {
    inner: S,
    transfers: Transfers,
    demand: Arc<Mutex<Demand>>,
}

impl<S: Storage> SnapshotStorage<S> {
    /// Builds the offer for a follower. The follower keeps the snapshot that it was offered before,
    /// because it may be pulling that snapshot.
    fn offer(&self, index_min: Index, to: NodeId) -> Option<eraftpb::Snapshot> {
        let mut stored = self.transfers.store().list();
        stored.sort_by_key(|meta| !meta.pinned_for.contains(&to));
        stored.retain(|meta| meta.index >= index_min);
        stored.into_iter().find_map(|meta| {
            // A snapshot that cannot be read is of no use, so the next snapshot is tried.
            let snapshot = self.transfers.snapshot(meta.id)?;
            let metadata = metadata(&snapshot).ok()?;
            // The log must continue the snapshot, which may be from an earlier log.
            let is_continued = self.inner.term(metadata.index) == Ok(metadata.term);
            if !is_continued || !is_member(metadata.get_conf_state(), to) {
                return None;
            }
            raft_snapshot(metadata, &self.transfers.offer(&snapshot, to).ok()?).ok()
        })
    }
}

impl<S: Storage> Storage for SnapshotStorage<S> {
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<eraftpb::Snapshot> {
        let compacted = self.inner.first_index()?.saturating_sub(1);
        self.offer(request_index.max(compacted).max(1), to).ok_or_else(|| {
            self.demand.lock().note_request();
            raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable)
        })
    }

    fn initial_state(&self) -> raft::Result<RaftState> {
        self.inner.initial_state()
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        self.inner.entries(low, high, max_size, context)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.inner.term(index)
    }

    fn first_index(&self) -> raft::Result<u64> {
        self.inner.first_index()
    }

    fn last_index(&self) -> raft::Result<u64> {
        self.inner.last_index()
    }
}

impl<S> Deref for SnapshotStorage<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.inner
    }
}

impl<S> DerefMut for SnapshotStorage<S> {
    fn deref_mut(&mut self) -> &mut S {
        &mut self.inner
    }
}
