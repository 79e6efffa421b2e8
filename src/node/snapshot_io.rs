//! Snapshots of this node: builds, offers and pulls them, and prepares their installation.
//!
//! Decisions are made in the Raft core and in the transfer state machines. This module executes
//! them on the blocking pool and reports the results to the core.
//!
//! Whatever was pulled is installed from the store:
//!
//! ```text
//!   chunks of files ──► incoming/<id>/parts ────┐
//!                                               ├──► snapshots/<id> ──► state/<generation>
//!   key ranges ───────► incoming/ranges/state ──┘
//! ```

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ratoon_api::fault::{self, Point};
use ratoon_core::FEATURES;
use ratoon_core::features::integrity::Cause;
use ratoon_core::replica::timing::PREPARE_PAUSE;
use ratoon_core::replica::{self, Live, PrepareError};
use ratoon_core::store::{State, StateError};
use ratoon_model::codec::peer::encode_envelope;
use ratoon_model::kv::{KvError, StoreFault};
use ratoon_model::limits::BULK_RATE_MIN;
use ratoon_model::manifest::{self, is_immutable};
use ratoon_model::proto::internal::v1::Envelope;
use ratoon_model::proto::v1;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{Code, Failure, NodeId, SnapshotId, UnixTime};
use ratoon_net::Identity;
use ratoon_raft::{self, Input, Offer};
use ratoon_snapshot_io::runtime::{ReceiverHandle, ReceiverParts, SenderHandle};
use ratoon_snapshot_io::store::{
    BuildOptions, DigestCache, PinPolicy, Snapshot, SnapshotManager, SnapshotMeta, Staging,
    StagingOptions, StoreError, link_parts,
};
use ratoon_snapshot_proto::manifest::Part;
use ratoon_snapshot_proto::receiver::{self, Event, ReceiverOptions};
use ratoon_snapshot_proto::{SnapshotOffer, TransferState, TransferStatus};
use ratoon_storage::checkpoint::{build_manifest, live_file};
use ratoon_storage::{JoinRecords, StateDb, free_bytes};
use slog::Logger;
use tokio::sync::mpsc;

use super::NodeError;
use super::inbox::unix_time;
use super::peers::Class;
use super::range_staging::database_of;
use super::runner::Runner;
use super::shared::Shared;
use super::storage::NodeStorage;
use crate::bulk::Transport;

#[derive(Clone, Debug)]
pub struct Options {
    /// Small snapshots are sent with MsgSnapshot instead of being pulled.
    pub embedded: bool,
    /// Chunk size in bytes.
    pub chunk_bytes: u32,
    /// Snapshots kept in addition to pinned ones.
    pub keep: usize,
    /// Parallel streams per pull.
    pub streams: usize,
    /// Limit of the sending and of the receiving rate, in bytes per second; 0 for none.
    pub bytes_per_second: u64,
    /// The pin of a stored snapshot expires when it is not renewed for this long.
    pub pin_age_max: Duration,
    /// Disk space that pulls and snapshots must leave free.
    pub disk_reserve_bytes: u64,
}

pub(super) struct Snapshots {
    options: Options,
    logger: Logger,
    pub replica: Arc<replica::Snapshots<NodeStorage>>,
    live: Arc<Live<StateDb>>,
    pub store: Arc<SnapshotManager>,
    pub records: JoinRecords,
    pub transport: Arc<Transport>,
    receiver: ReceiverHandle,
    pub sender: SenderHandle,
    /// Taken by `run`, once.
    events: Mutex<Option<mpsc::Receiver<Event>>>,
    verifications: Runner<SnapshotId, Result<v1::VerifySnapshotResponse, String>>,
}

impl Snapshots {
    /// Opens the store and the staging area, and resumes an interrupted pull. Also returns the
    /// newest stored snapshot, to be offered. Must be called inside the runtime of the transport.
    pub fn start(
        options: &super::Options,
        storage: &NodeStorage,
        live: &Arc<Live<StateDb>>,
        identity: &Identity,
        transport: &Arc<Transport>,
        logger: &Logger,
    ) -> Result<(Self, Option<Offer>), NodeError> {
        let chosen = options.snapshots.clone();
        let policy = PinPolicy {
            keep: chosen.keep,
            pin_idle_max: chosen.pin_age_max,
            ..PinPolicy::default()
        };
        let staging_options = StagingOptions {
            reserve_bytes: chosen.disk_reserve_bytes,
            free_bytes: Arc::new(free_bytes),
            ..StagingOptions::default()
        };

        let staging = Staging::open(&storage.data.incoming(), staging_options, logger.clone())?;
        let store =
            SnapshotManager::open(&storage.data.snapshots(), staging, policy, logger.clone())?;
        let store = Arc::new(store);
        if !store.staging().ids().is_empty() {
            live.transfer.note_staged_files();
        }

        let receiver_options = ReceiverOptions {
            streams: chosen.streams,
            ..manifest::receiver_options(identity.node(), identity.cluster(), rand::random())
        };
        let local_files = {
            let live = live.clone();
            let data = storage.data.clone();
            Arc::new(move |part: &Part| {
                let (generation, _) = live.current()?;
                live_file(&data.generation(generation), part)
            })
        };
        let parts = ReceiverParts {
            connector: transport.clone(),
            limiter: transport.receiving.clone(),
            snapshots: store.clone(),
            state: local_files,
        };
        let (receiver, events) = ReceiverHandle::start(receiver_options, parts);

        let sender = SenderHandle::start(store.catalog().clone(), transport.sending.clone());
        let replica = Arc::new(replica::Snapshots::new(
            (identity.cluster(), identity.node()),
            Arc::new(storage.clone()),
            live.clone(),
            store.catalog().clone(),
            logger.clone(),
        ));
        let offer = replica.newest();

        let snapshots = Snapshots {
            options: chosen,
            verifications: Runner::new(),
            logger: logger.clone(),
            replica,
            live: live.clone(),
            store,
            records: JoinRecords::new(&storage.data.incoming()),
            transport: transport.clone(),
            receiver,
            sender,
            events: Mutex::new(Some(events)),
        };
        Ok((snapshots, offer))
    }

    /// Sends a frame that offers a snapshot, with the snapshot embedded if it is small.
    pub fn send_embedded(
        &self,
        shared: &Arc<Shared>,
        to: NodeId,
        id: SnapshotId,
        mut frame: Envelope,
    ) {
        let shared = shared.clone();
        shared.runtime.clone().spawn_blocking(move || {
            if let Err(error) = shared.snapshots.replica.embed(id, &mut frame) {
                slog::info!(shared.logger, "a snapshot is streamed, not embedded";
                    "snapshot" => %id, "because" => %error);
            }
            shared.peers.send(to, Class::Append, encode_envelope(&frame));
        });
    }

    /// Builds a snapshot of the current state and reports it to the core.
    pub fn build(&self, shared: &Arc<Shared>) {
        let shared = shared.clone();
        shared.runtime.clone().spawn_blocking(move || {
            let input = match build(&shared) {
                Ok(offer) => Input::SnapshotBuilt(offer),
                Err(reason) => Input::SnapshotFailed { reason },
            };
            shared.inbox.report(input);
        });
    }

    /// Starts to pull an offered snapshot.
    pub fn fetch(&self, from: NodeId, offer: SnapshotOffer) {
        let index = offer.index;
        if !self.receiver.send(receiver::Input::Offer(offer)) {
            slog::warn!(self.logger, "dropped an offer: the receiver's queue is full";
                "from" => from.0, "index" => index);
        }
    }

    /// Stores a durable pull, and makes it the next generation. Local failures are retried until
    /// they are resolved: the downloaded data is good, and expensive to fetch again.
    pub fn prepare(&self, shared: &Arc<Shared>, id: SnapshotId) {
        let shared = shared.clone();
        shared.runtime.clone().spawn(async move {
            let input = loop {
                let attempt = shared.clone();
                let prepared = tokio::task::spawn_blocking(move || prepare(&attempt, id)).await;
                match prepared {
                    Ok(Ok(generation)) => break Input::SnapshotPrepared { id, generation },
                    Ok(Err(PrepareError::Local(reason))) => {
                        slog::error!(shared.logger, "a pulled snapshot cannot be opened yet";
                            "snapshot" => %id, "error" => reason);
                        tokio::time::sleep(PREPARE_PAUSE).await;
                    }
                    Ok(Err(PrepareError::Unusable(reason))) => {
                        shared
                            .snapshots
                            .tell_receiver(receiver::Input::Rejected(id, reason.clone()));
                        break Input::PrepareFailed { id, reason };
                    }
                    Ok(Err(PrepareError::Unsupported(error))) => return shared.fail(error),
                    Err(error) if error.is_panic() => {
                        break Input::PrepareFailed { id, reason: error.to_string() };
                    }
                    // The node is shutting down.
                    Err(_) => return,
                }
            };
            shared.inbox.report(input);
        });
    }

    pub fn tell_receiver(&self, input: receiver::Input) {
        if !self.receiver.send(input) {
            slog::warn!(self.logger, "dropped a message: the receiver's queue is full");
        }
    }

    /// Whether a pull is in progress.
    pub fn is_pulling(&self) -> bool {
        self.receiver.status().is_some_and(|status| status.finished_at == UnixTime::ZERO)
            || self.live.transfer.is_pulling_ranges()
    }

    /// The pull in progress, or the last one.
    pub fn transfers(&self) -> Vec<v1::Transfer> {
        let files = self.receiver.status().as_ref().map(transfer_to_proto);
        self.live.transfer.shown(files).into_iter().collect()
    }

    /// All stored snapshots, newest first.
    pub fn list(&self) -> Vec<v1::Snapshot> {
        self.store.list().iter().map(snapshot_to_proto).collect()
    }

    /// Reads and verifies every byte of a stored snapshot.
    pub async fn verify(&self, id: &str) -> Result<v1::VerifySnapshotResponse, Failure> {
        let id: SnapshotId = id.parse().map_err(|error| {
            Failure::new(Code::InvalidArgument, format!("{error}"))
                .hint("`ratoon cluster snapshot list` shows the ids")
        })?;
        if self.store.metadata(id).is_none() {
            return Err(Failure::new(
                Code::SnapshotNotFound,
                format!("this node has no snapshot {id}"),
            )
            .hint("`ratoon cluster snapshot list` shows the ids"));
        }
        let store = self.store.clone();
        let verified = self.verifications.run(id, move |turn| {
            turn.blocking(move |is_wanted| {
                let report = store.verify(id, is_wanted).map_err(|error| error.to_string())?;
                let ok = report.problems.is_empty();
                Ok(v1::VerifySnapshotResponse {
                    ok,
                    problems: report.problems,
                    bytes: report.bytes,
                })
            })
        });
        verified.await.map_err(|error| Failure::new(Code::Internal, error))
    }

    /// Cancels the pull in progress.
    pub fn cancel(&self) -> Result<(), Failure> {
        if self.live.transfer.cancel() {
            return Ok(());
        }
        let running = self.receiver.status().is_some_and(|status| !status.state.is_final());
        if !running {
            return Err(Failure::new(
                Code::TransferNotFound,
                "no transfer is in progress on this node",
            ));
        }
        if !self.receiver.send(receiver::Input::Cancel) {
            return Err(Failure::new(Code::Overloaded, "the receiver is overloaded"));
        }
        Ok(())
    }

    /// Limits the sending and the receiving rate of all bulk data, in bytes per second; 0 removes the limit.
    pub fn limit(&self, bytes_per_second: u64) -> Result<(), Failure> {
        if (1..BULK_RATE_MIN).contains(&bytes_per_second) {
            let problem = format!("{bytes_per_second} bytes per second is not a valid rate limit");
            return Err(Failure::new(Code::InvalidArgument, problem)
                .hint(format!("the minimum is {BULK_RATE_MIN}; 0 removes the limit")));
        }
        self.transport.set_rate(bytes_per_second);
        Ok(())
    }
}

/// Forwards the receiver's events to the core until the receiver stops.
pub(super) async fn run(shared: Arc<Shared>) {
    let snapshots = &shared.snapshots;
    let events = snapshots.events.lock().take();
    let Some(mut events) = events else { return };
    let mut quarantined = snapshots.sender.quarantined();
    loop {
        let event = tokio::select! {
            event = events.recv() => event,
            Ok(()) = quarantined.changed() => {
                // These snapshots are corrupt, so the core must offer another one.
                for id in quarantined.borrow_and_update().iter() {
                    shared.inbox.report(Input::SnapshotLost { id: *id });
                }
                continue;
            }
        };
        let Some(event) = event else { return };
        shared.live.transfer.note_files(&event);
        shared.inbox.report(event.into());
    }
}

/// Creates a checkpoint with its manifest and adds it to the store. Blocks.
fn build(shared: &Shared) -> Result<Offer, String> {
    let snapshots = &shared.snapshots;
    let (generation, db) = shared.live.snapshot_source()?;
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let directory = snapshots.store.building_directory().map_err(|e| text(&e))?;
    let built = build_in(shared, generation, &db, &directory);
    if built.is_err() {
        // Free disk space: the hard links keep files that compaction has already replaced.
        snapshots.store.remove_building(&directory);
        // The cause may be corruption of the live files.
        shared.live.health.note_checked(false);
    }
    built
}

fn build_in(
    shared: &Shared,
    generation: u64,
    db: &StateDb,
    directory: &Path,
) -> Result<Offer, String> {
    let snapshots = &shared.snapshots;
    let text = |error: &dyn std::fmt::Display| error.to_string();
    db.checkpoint(directory).map_err(|e| text(&e))?;

    let facts = {
        let options = &shared.options.storage;
        let opened =
            StateDb::open_read_only(directory, &shared.databases, options).map_err(KvError::from);
        let loaded =
            opened.map_err(StateError::from).and_then(|it| State::load(&*it.view(), FEATURES));
        if let Err(StateError::Store(error @ KvError { fault: StoreFault::Corrupt, .. })) = &loaded
        {
            shared.live.health.note_corruption(Cause::Unreadable, error);
        }
        loaded.map_err(|e| text(&e))?
    };

    let options = build_options(shared, &facts, generation);
    let manifest = build_manifest(directory, options, snapshots.store.digests())
        .map_err(|e| text(&ratoon_storage::checkpoint::diagnose(e, db)))?;
    fault::point(Point::SnapshotDescribed);

    let meta = snapshots
        .store
        .save(directory, &manifest, shared.clock.now().instant)
        .map_err(|e| text(&e))?;
    slog::info!(shared.logger, "built a snapshot"; "snapshot" => %meta.id, "index" => meta.index,
        "bytes" => meta.bytes, "parts" => meta.parts);

    let offer = snapshots.replica.offer(meta.id);
    offer.ok_or_else(|| "the new snapshot is missing".to_owned())
}

fn build_options(shared: &Shared, state: &State, generation: u64) -> BuildOptions {
    BuildOptions {
        cluster: manifest::cluster_id(state.cluster()),
        index: state.applied(),
        term: state.applied_term().0,
        metadata: manifest::metadata(state.conf_state()),
        is_immutable,
        chunk_bytes: shared.snapshots.options.chunk_bytes,
        generation,
        created_at: unix_time(),
    }
}

/// Adds a durable pull to the store, hard-links it into the next generation, opens and verifies it.
/// A repair takes the same way. Blocks.
fn prepare(shared: &Shared, id: SnapshotId) -> Result<u64, PrepareError> {
    let snapshots = &shared.snapshots;
    // The new snapshot may displace the one that the core offers. The core builds another one if it
    // ever needs to.
    for stored in snapshots.store.list() {
        shared.inbox.report(Input::SnapshotLost { id: stored.id });
    }
    let snapshot = match shared.live.transfer.durable(id) {
        Some((_, staged)) => adopt_state(shared, database_of(&*staged))?,
        None => adopt_files(&snapshots.store, id).map_err(of_store)?,
    };

    // The core knows a staged state by the id of its pull, not by the digest of its manifest.
    let meta = ratoon_raft::SnapshotMeta::of(id, snapshot.manifest());
    let open = |generation| open_generation(shared, &snapshot, generation);
    let prepared = snapshots.replica.prepare(&meta, open);

    // A snapshot that this node cannot open must not be offered to others.
    if prepared.is_err()
        && let Err(error) = remove_if_stored(&snapshots.store, snapshot.id())
    {
        slog::warn!(shared.logger, "a pulled snapshot stays in the store"; "error" => %error);
    }
    prepared
}

fn adopt_files(store: &SnapshotManager, id: SnapshotId) -> Result<Snapshot, StoreError> {
    // A process that crashed before the install may have stored it. Only the staged files were
    // verified since.
    remove_if_stored(store, id)?;
    store.adopt(id)
}

fn adopt_state(shared: &Shared, db: &StateDb) -> Result<Snapshot, PrepareError> {
    let state = State::load(&*db.view(), FEATURES)
        .map_err(|error| PrepareError::Unusable(error.to_string()))?;
    let adopted = shared.snapshots.store.adopt_assembled(|directory| {
        db.checkpoint(directory).map_err(|error| {
            let what = "the staged state".to_owned();
            if error.is_corruption() {
                StoreError::Corrupt { what, problem: error.to_string() }
            } else {
                StoreError::io(format!("linking {what}"), io::Error::other(error))
            }
        })?;
        // The digests of the store belong to a generation, and this state is none yet.
        build_manifest(directory, build_options(shared, &state, 0), &DigestCache::default())
    });
    adopted.map_err(of_store)
}

fn remove_if_stored(store: &SnapshotManager, id: SnapshotId) -> Result<(), StoreError> {
    match store.remove(id) {
        Err(StoreError::Unknown(_)) => Ok(()),
        removed => removed,
    }
}

fn open_generation(
    shared: &Shared,
    snapshot: &Snapshot,
    generation: u64,
) -> Result<StateDb, PrepareError> {
    let directory = shared.storage.data.generation(generation);
    fault::fail(Point::PrepareBegun)
        .and_then(|()| std::fs::create_dir(&directory))
        .map_err(|error| PrepareError::Local(format!("{}: {error}", directory.display())))?;
    fault::point(Point::PrepareDirectoryMade);
    let stored = snapshot.directory().expect("the store is on disk");
    link_parts(stored, snapshot.manifest(), &directory, is_immutable)
        .map_err(|error| PrepareError::Local(error.to_string()))?;

    let opened = StateDb::open(&directory, &shared.databases, &shared.options.storage);
    fault::point(Point::PrepareOpened);
    opened.map_err(|error| {
        if error.is_corruption() {
            PrepareError::Unusable(error.to_string())
        } else {
            PrepareError::Local(error.to_string())
        }
    })
}

fn of_store(error: StoreError) -> PrepareError {
    let reason = error.to_string();
    match &error {
        // The pull has ended, and its files are gone.
        StoreError::Io { cause, .. } if cause.kind() == io::ErrorKind::NotFound => {
            PrepareError::Unusable(reason)
        }
        StoreError::Io { .. } => PrepareError::Local(reason),
        _ if error.is_disk_full() => PrepareError::Local(reason),
        _ => PrepareError::Unusable(reason),
    }
}

fn snapshot_to_proto(meta: &SnapshotMeta) -> v1::Snapshot {
    v1::Snapshot {
        id: meta.id.to_string(),
        index: meta.index,
        term: meta.term,
        bytes: meta.bytes,
        parts: meta.parts,
        created_unix_ms: meta.created_at.as_millis(),
        pinned_for: meta.pinned_for.clone(),
    }
}

fn transfer_to_proto(status: &TransferStatus) -> v1::Transfer {
    let left = status.total_bytes.saturating_sub(status.done_bytes);
    let eta_ms = left.saturating_mul(1000).checked_div(status.bytes_per_second).unwrap_or(0);
    let failure = match &status.state {
        TransferState::Failed(reason) => reason.clone(),
        _ => String::new(),
    };
    v1::Transfer {
        snapshot_id: status.snapshot.to_string(),
        receiver: status.receiver,
        source: status.source,
        state: status.state.name().to_owned(),
        total_bytes: status.total_bytes,
        done_bytes: status.done_bytes,
        bytes_per_second: status.bytes_per_second,
        eta_ms: if status.state.is_final() { 0 } else { eta_ms },
        resumed_from_bytes: status.resumed_from_bytes,
        resumes: status.resumes,
        resent_bytes: status.resent_bytes,
        discarded_bytes: status.discarded_bytes,
        reused_bytes: status.reused_bytes,
        received_bytes: status.received_bytes,
        stall_reason: status.stall_reason.clone(),
        message_bytes: status.message_bytes,
        failure,
        started_unix_ms: status.started_at.as_millis(),
        finished_unix_ms: status.finished_at.as_millis(),
        index: status.index,
        ..Default::default()
    }
}
