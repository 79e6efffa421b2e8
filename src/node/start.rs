//! Starts a node from its data directory, and shuts it down gracefully.
//!
//! A start completes an install that a crash has interrupted, opens the log and the state, builds
//! the Raft core from them, and then starts threads and tasks. A shutdown hands the leadership
//! over, stops the Raft, log and apply threads in that order, because each feeds the later threads,
//! and flushes the state. Safety never depends on a graceful shutdown, which only spares the
//! cluster an election, and the next start a replay.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures::FutureExt;
use ratoon_api::fault::{self, Point};
use ratoon_core::admin::{self, CertificateCache};
use ratoon_core::features::integrity::{OpenedState, open_state};
use ratoon_core::host::{JobOptions, JobState, Priority};
use ratoon_core::replica::{
    AddressBook, Applier, ApplierOptions, ApplyJob, ApplyOutput, CommitClock, Dispatcher, LogJob,
    LogOutput, LogWriter, MembershipWatch, Question, ReplicaError, flush,
};
use ratoon_core::store::{self, Genesis, State, StateError, load_supported};
use ratoon_core::{FEATURES, jobs};
use ratoon_model::kv::{KvError, StoreFault};
use ratoon_model::limits::APPEND_WINDOW_BYTES;
use ratoon_model::log::{HardState, LogStart, LogStore};
use ratoon_model::storage::{Generations, StateStorage, StorageError};
use ratoon_model::types::{
    Addresses, Code, Failure, Keyring, Node as EnrolledNode, Register, Release, ShownDuration,
};
use ratoon_net::{CertificateAuthority, Channel, Endpoint, Identity, NetError};
use ratoon_raft::{self, Config, Core, Halt, Input, Offer, Route};
use ratoon_snapshot::store::StoreError;
use ratoon_storage::{DataDir, PinnedFiles, RaftLog, StateDb};
use slog::Logger;
use thiserror::Error;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::digests::Digests;
use super::dispatch::ServerRuntime;
use super::handle::Handle;
use super::inbox::{Clock, Inbox, InboxReceiver};
use super::peers::{Inbound, Peers};
use super::pending::PendingRequests;
use super::raft_thread::RaftThread;
use super::runtimes::{ChannelRuntimes, within};
use super::shared::{Published, Shared};
use super::storage::NodeStorage;
use super::{
    addresses, administrators, calls, channels, disk, inbound, own_files, status, upkeep, worker,
};
use crate::bulk::Transport;
use crate::meters::{Milestone, Requests, Timeline};
use crate::snapshot_io::{self, Snapshots};

/// Queued inbound frames and calls.
const INBOUND_MAX: usize = 1024;
/// How often opening the state of a running node is retried.
const READ_REPEATS_MAX: u32 = 5;

#[derive(Clone, Debug)]
pub struct Options {
    pub data: PathBuf,
    /// UDP listen address of the Raft endpoint.
    pub listen_raft: SocketAddr,
    /// UDP listen address of the bulk endpoint.
    pub listen_bulk: SocketAddr,
    /// Addresses at which others reach this node. The hosts `0.0.0.0` and `[::]` stand for the
    /// address that the node detects.
    pub addresses: Addresses,
    /// The seeds: the members that this node last knew of. It uses them while it has no state, or
    /// has lost its log.
    pub seeds: Vec<EnrolledNode>,
    /// The keys of the seeds.
    pub seed_keys: Arc<Register>,
    /// More addresses where nodes of the cluster may be, `host:port`.
    pub peers: Vec<String>,
    /// The file with the bootstrap secret. Machines that have the same secret get join tokens.
    pub bootstrap_secret_file: Option<PathBuf>,
    pub raft: RaftOptions,
    pub storage: ratoon_storage::Options,
    pub snapshots: snapshot_io::Options,
    pub jobs: JobOptions,
    /// Disk space for chunks from object stores.
    pub cache_bytes: u64,
    /// See `Readiness::is_starting`.
    pub catch_up_ms: u64,
    /// See `Requests::new`.
    pub slow_request: Option<Duration>,
    pub memory: crate::MemoryPlan,
    /// The URL of the HTTP API. It is only shown in the status.
    pub http_url: String,
}

/// Timeouts and budgets of consensus; see `raft::Config`.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// The time between ticks.
    pub tick: Duration,
    /// Minimum election timeout in ticks.
    pub election_ticks: usize,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// A client's request fails with an unknown outcome after this time.
    pub request_timeout: Duration,
    /// A receiver that reports no progress for this long loses its lease.
    pub lease: Duration,
    /// A pin that is not renewed for this long is released.
    pub pin_age_max: Duration,
    /// Pins retain at most this many bytes of the log, or the size of the state if that is larger.
    pub pin_bytes_max: u64,
    /// Above this size, the log is compacted up to the entries that live followers need.
    pub log_bytes_soft: u64,
    /// Above this size, the log is compacted even if live followers still need the entries.
    pub log_bytes_hard: u64,
    /// The state is flushed after this many bytes of applied entries.
    pub flush_bytes: u64,
    /// Promote learners automatically.
    pub promote: bool,
}

/// Why a node failed to start, or had to stop.
#[derive(Debug, Error)]
pub enum NodeError {
    /// Disk or data directory: the operator must act.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The state database failed: halt.
    #[error("the state database failed: {0}")]
    Kv(#[from] KvError),
    /// The replicated state failed: halt.
    #[error("the state machine failed: {0}")]
    State(#[from] StateError),
    /// Raft cannot continue: halt.
    #[error(transparent)]
    Halt(#[from] Halt),
    /// An endpoint or the identity: the operator must act.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The snapshot store: the operator must act.
    #[error("the snapshot store failed: {0}")]
    Snapshots(#[from] StoreError),
    /// The replica found a defect: halt.
    #[error("{0}")]
    Apply(String),
    /// A thread of the node could not start, panicked, or exited without an error: halt.
    #[error("thread {0}: {1}")]
    Thread(&'static str, String),
    /// Start the node again, after `save_lost_files`.
    #[error("the Raft log must be written again, and the node must restart")]
    MustRestart,
    /// This node was removed from its cluster.
    #[error("this node was removed from the cluster")]
    Removed,
    /// A recovered or restored cluster has taken the place of this node's cluster.
    #[error("another cluster has taken over from that of this node")]
    Replaced,
    /// The other nodes cannot use this node's addresses, or know the node at other addresses: the
    /// operator must act.
    #[error("{0}")]
    AddressRefused(Failure),
}

impl From<ReplicaError> for NodeError {
    /// Converts the error and keeps its cause, because the operator acts on the cause.
    fn from(error: ReplicaError) -> Self {
        match error {
            ReplicaError::State(error) => NodeError::State(error),
            ReplicaError::Kv(error) => NodeError::Kv(error),
            ReplicaError::Log(error) => NodeError::Halt(Halt::from(error)),
            ReplicaError::Storage(error) => NodeError::Storage(error),
            ReplicaError::NotPrepared(_) => NodeError::Apply(error.to_string()),
        }
    }
}

/// Creates the first node of a new cluster: state at index 1, and a log that starts after it. The
/// directory must contain neither. The caller checks that, after it has cleaned up interrupted
/// attempts.
pub fn create_first(
    data: &DataDir,
    options: &ratoon_storage::Options,
    genesis: &Genesis,
    logger: &Logger,
) -> Result<(), NodeError> {
    let databases = ratoon_storage::Shared::new(options, logger.clone());
    // A person waits for the result.
    databases.stop_waiting();
    let generation = data.next_generation()?;
    let directory = data.generation(generation);
    let db = StateDb::create(&directory, &databases, options)?;
    db.write(&store::genesis(genesis))?;
    make_first(data, generation, db, options)?;
    slog::info!(logger, "created the first node"; "generation" => generation);
    Ok(())
}

/// Makes a generation the live state of a new node, with a log that starts after it.
pub fn make_first(
    data: &DataDir,
    generation: u64,
    db: StateDb,
    options: &ratoon_storage::Options,
) -> Result<(), NodeError> {
    let state = load_supported(&*db.view(), &Release::THIS, FEATURES)?;
    let index = state.applied();
    let term = state.applied_term();
    db.flush()?;
    db.close()?;
    fault::point(Point::GenesisFlushed);
    data.set_feature_level(state.feature_level())?;
    data.set_first_generation(generation)?;
    let databases = ratoon_storage::Shared::new(options, Logger::root(slog::Discard, slog::o!()));
    databases.stop_waiting();
    let start = LogStart { index, term };
    RaftLog::create(&data.raft(), &databases, options, start, start.hard_state())?;
    Ok(())
}

/// Opens what a node has flushed of its state, whether it runs or not. None: it has no state yet.
pub fn read_state(
    data: &Path,
    options: &ratoon_storage::Options,
) -> Result<Option<StateDb>, StorageError> {
    let data = DataDir::unlocked(data);
    let databases = ratoon_storage::Shared::new(options, Logger::root(slog::Discard, slog::o!()));
    // A large state has more files than the usual soft limit.
    ratoon_storage::raise_open_files_max();
    let mut attempts = 0;
    loop {
        let Some(generation) = data.current_generation()? else { return Ok(None) };
        match StateDb::open_read_only(&data.generation(generation), &databases, options) {
            Ok(state) => return Ok(Some(state)),
            // A running node may have deleted a file that it had just listed.
            Err(_) if attempts < READ_REPEATS_MAX => {
                std::thread::sleep(Duration::from_millis(50 << attempts));
                attempts += 1;
            }
            Err(error) => {
                let attempted = "reading the state, which a running node may change".to_owned();
                return Err(StorageError::Failed { attempted, cause: error.to_string() });
            }
        }
    }
}

/// Creates the empty log of a joining node. The caller must do this before it stores the node's
/// identity: a node that has an identity but no log is assumed to have lost its votes.
///
/// The call can be retried after a crash. It fails if the directory contains another node's data.
pub fn create_joiner(
    data: &DataDir,
    options: &ratoon_storage::Options,
    logger: &Logger,
) -> Result<(), NodeError> {
    data.check_not_lost()?;
    let databases = ratoon_storage::Shared::new(options, logger.clone());
    if !data.raft().exists() {
        let start = LogStart::default();
        let hard_state = HardState::default();
        RaftLog::create(&data.raft(), &databases, options, start, hard_state)?;
    }
    let (log, hard_state) = RaftLog::open(&data.raft(), &databases, options)?;
    let is_new = hard_state == HardState::default() && log.last_index() == 0;
    if !is_new || data.current_generation()?.is_some() {
        return Err(StorageError::Exists { path: data.raft() }.into());
    }
    Ok(())
}

pub struct Node {
    handle: Handle,
    failures: mpsc::UnboundedReceiver<NodeError>,
    raft: Option<tokio::task::JoinHandle<()>>,
    threads: Vec<(&'static str, JoinHandle<()>)>,
    stop: CancellationToken,
}

impl Node {
    /// Starts the node in `options.data`. The calling runtime drives everything that does not run
    /// on `runtimes`.
    pub async fn start(
        options: Options,
        data: Arc<DataDir>,
        identity: Identity,
        runtimes: &ChannelRuntimes,
        logger: Logger,
    ) -> Result<Node, NodeError> {
        let disk = open_disk(&options, data, &logger)?;
        let live = disk.opened.live.clone();
        let storage = disk.storage.clone();

        let keyring = watch::Sender::new(own_keyring(&live.register(), &identity)?);
        let bind =
            |channel, at| Endpoint::bind_with(channel, at, &identity, keyring.subscribe(), &logger);
        let raft_endpoint = within(&runtimes.raft, || bind(Channel::Raft, options.listen_raft))?;
        let bulk_endpoint = within(&runtimes.bulk, || bind(Channel::Bulk, options.listen_bulk))?;

        let (failures, failures_receiver) = mpsc::unbounded_channel();
        let (inbox, inbox_receiver) = Inbox::new();
        let (inbound_sender, inbound_receiver) = mpsc::channel::<Inbound>(INBOUND_MAX);

        let nodes = disk.opened.state.as_ref().map(State::nodes).unwrap_or_default();
        let known =
            if nodes.is_empty() || live.health.has_lost_log() { &options.seeds } else { &nodes };
        let listed = known.iter().map(|node| (node.id, node.addresses.clone()));
        let own = addresses::detect(&options, &raft_endpoint, identity.node(), listed).await;
        let addresses = Arc::new(AddressBook::new(identity.node(), own, known));
        addresses::log_own(&addresses, &logger);

        let start_peers = || Peers::start(raft_endpoint, logger.clone(), inbound_sender);
        let peers = within(&runtimes.raft, start_peers);
        addresses.others().iter().for_each(|(node, address)| peers.set_address(*node, address));

        let inside = runtimes.bulk.enter();
        let rate = options.snapshots.bytes_per_second;
        let bulk = Transport::new(identity.node(), bulk_endpoint, addresses.clone(), rate);
        let (snapshots, offer) =
            Snapshots::start(&options, &storage, &live, &identity, &bulk, &logger)?;
        drop(inside);

        let clock = Clock::new();
        let core = start_core(&options, &identity, &addresses, &disk, offer, clock, &logger)?;
        let published = Published::of(&core);
        snapshots.replica.log_starts_at(published.first_index.saturating_sub(1));

        let last_time = disk.opened.state.as_ref().map(State::time).unwrap_or_default();
        disk.opened.state.iter().for_each(|state| report_clock(state, &logger));
        let shared = Arc::new(Shared {
            digests: Arc::new(Digests::new(logger.clone())),
            salvage: Default::default(),
            identity_files: PinnedFiles::read(Identity::files(&storage.data.identity()))?,
            live,
            keyring,
            certificates: Default::default(),
            api_certificate: CertificateCache::default(),
            commit_clock: Arc::new(CommitClock::new(last_time, clock.now())),
            files: super::files::Files::open(&options)?,
            jobs: JobState::default(),
            pending: PendingRequests::default(),
            requests: Arc::new(Requests::new(options.slow_request, logger.clone())),
            timeline: Timeline::default(),
            published: watch::Sender::new(published),
            nodes: watch::Sender::new(nodes),
            addresses,
            storage,
            databases: disk.databases.clone(),
            clock,
            logger,
            options,
            identity,
            inbox,
            peers,
            bulk,
            channels: Default::default(),
            snapshots,
            seen_transfers: Default::default(),
            probes: Default::default(),
            is_stopping: Default::default(),
            failures,
            runtime: tokio::runtime::Handle::current(),
        });
        shared.jobs.join.lock().restore(shared.snapshots.records.pack_counters());

        let mut node = Node::without_threads(&shared, failures_receiver);
        node.start_threads(&shared, disk, core, inbox_receiver, runtimes)?;
        node.start_tasks(&shared, inbound_receiver, runtimes);
        Ok(node)
    }

    fn without_threads(shared: &Arc<Shared>, failures: mpsc::UnboundedReceiver<NodeError>) -> Node {
        let handle = Handle { shared: shared.clone() };
        Node { handle, failures, raft: None, threads: Vec::new(), stop: CancellationToken::new() }
    }

    /// Handle for the API and HTTP servers.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Completes when the node cannot continue.
    pub async fn failed(&mut self) -> NodeError {
        self.failures.recv().await.unwrap_or(NodeError::Thread("node", "ended".into()))
    }

    /// Rewrites the lost files of the data directory, if there are any. The node cannot continue
    /// afterwards.
    pub async fn save_lost_files(&self) -> Result<(), NodeError> {
        let shared = self.handle.shared.clone();
        let saved = tokio::task::spawn_blocking(move || own_files::save_all(&shared)).await;
        Ok(saved.map_err(|error| NodeError::Thread("stop", error.to_string()))??)
    }

    /// Begins a planned stop, while the node still serves: it fails its probes, hands the leadership
    /// over, and gives load balancers the time to send their requests elsewhere.
    pub async fn announce_stop(&self) {
        let shared = &self.handle.shared;
        shared.is_stopping.store(true, std::sync::atomic::Ordering::Relaxed);

        let period = shared.probes.lock().notice_period(shared.clock.now());
        if !period.is_zero() {
            slog::info!(shared.logger, "serving until load balancers have noticed the stop";
                "seconds" => period.as_secs());
        }
        tokio::join!(hand_over_leadership(&self.handle), tokio::time::sleep(period));
    }

    /// Shuts the node down gracefully: transfers leadership, drains the queues, flushes the state.
    pub async fn stop(mut self) -> Result<(), NodeError> {
        let shared = self.handle.shared.clone();
        hand_over_leadership(&self.handle).await;
        self.stop.cancel();
        shared.databases.stop_waiting();
        shared.inbox.stop();
        // Raft, log and apply stop in this order, because each thread sends jobs to the threads
        // after it.
        if let Some(raft) = self.raft.take() {
            raft.await.map_err(|error| NodeError::Thread("raft", error.to_string()))?;
        }
        let threads = std::mem::take(&mut self.threads);
        let joined = tokio::task::spawn_blocking(move || {
            for (name, thread) in threads {
                if thread.join().is_err() {
                    return Err(NodeError::Thread(name, "it panicked".into()));
                }
            }
            Ok(())
        });
        joined.await.map_err(|e| NodeError::Thread("stop", e.to_string()))??;
        unless_the_disk_is_full(&shared, self.save_lost_files().await)?;
        if let Ok(error) = self.failures.try_recv()
            && !matches!(error, NodeError::MustRestart)
        {
            // A thread failed during the shutdown.
            unless_the_disk_is_full(&shared, Err(error))?;
        }
        shared.pending.abandon();
        shared.peers.shutdown().await;
        shared.bulk.close().await;

        let flushing = shared.clone();
        let flushed = tokio::task::spawn_blocking(move || flush(&flushing.live));
        let flushed = flushed.await.map_err(|e| NodeError::Thread("stop", e.to_string()))?;
        unless_the_disk_is_full(&shared, flushed.map(|_| ()).map_err(NodeError::from))?;

        if shared.live.health.is_checked() {
            // Without the mark, the next start only reads more.
            let _marked = shared.storage.data.mark_clean();
        }
        let events = shared.jobs.conditions.events().stop(shared.id(), shared.clock.now().unix_ms);
        // Without the saved events, the next start only reports a crash.
        let _saved = events.map(|events| shared.storage.data.save_events(events));
        slog::info!(shared.logger, "stopped");
        Ok(())
    }

    fn start_threads(
        &mut self,
        shared: &Arc<Shared>,
        disk: Disk,
        core: Core,
        inbox: InboxReceiver,
        runtimes: &ChannelRuntimes,
    ) -> Result<(), NodeError> {
        let (log_jobs, log_receiver) = channel();
        let (apply_jobs, apply_receiver) = channel();

        let tick = shared.options.raft.tick;
        let raft = RaftThread {
            core,
            dispatcher: Dispatcher::new(
                shared.snapshots.replica.clone(),
                shared.addresses.clone(),
                shared.options.jobs.ranges,
            ),
            runtime: ServerRuntime::new(shared.clone(), log_jobs, apply_jobs.clone()),
            clock: shared.clock,
            tick,
        };
        self.raft = Some(runtimes.raft.spawn(run_raft(shared.clone(), raft, inbox)));

        let mut writer = LogWriter::new(shared.storage.log.clone());
        self.spawn("log", shared, move |shared| {
            worker::run(&log_receiver, |jobs| {
                match write_log(shared, &mut writer, jobs)? {
                    Some(LogOutput::Report(input)) => shared.inbox.report(input),
                    Some(LogOutput::Install(plan)) => {
                        // Sending fails only if the apply thread has failed. Then the node stops.
                        let _ending = apply_jobs.send(ApplyJob::Install(plan));
                    }
                    None => {}
                }
                Ok(())
            })
        })?;

        let live = shared.live.clone();
        let options = ApplierOptions::default();
        let mut applier =
            Applier::new(Arc::new(shared.storage.clone()), live, disk.opened.state, options);
        self.spawn("apply", shared, move |shared| {
            worker::run(&apply_receiver, |jobs| {
                if let Some(output) = applier.step(jobs)? {
                    take_applied(shared, output);
                }
                Ok(())
            })
        })
    }

    fn spawn(
        &mut self,
        name: &'static str,
        shared: &Arc<Shared>,
        run: impl FnOnce(&Shared) -> Result<(), NodeError> + Send + 'static,
    ) -> Result<(), NodeError> {
        let shared = shared.clone();
        let body = move || {
            if let Err(error) = run(&shared) {
                shared.fail(error);
            }
        };
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(body);
        let thread = thread.map_err(|error| NodeError::Thread(name, error.to_string()))?;
        self.threads.push((name, thread));
        Ok(())
    }

    fn start_tasks(
        &self,
        shared: &Arc<Shared>,
        inbound: mpsc::Receiver<Inbound>,
        runtimes: &ChannelRuntimes,
    ) {
        let stop = self.stop.clone();
        let until_stopped = |task: futures::future::BoxFuture<'static, ()>| {
            let stop = stop.clone();
            tokio::spawn(async move {
                tokio::select! {
                    () = task => {}
                    () = stop.cancelled() => {}
                }
            });
        };

        let receiving = inbound::run(shared.clone(), inbound);
        runtimes.raft.spawn(stop.clone().run_until_cancelled_owned(receiving));

        until_stopped(Box::pin(disk::measure(shared.clone())));
        until_stopped(Box::pin(snapshot_io::run(shared.clone())));
        until_stopped(Box::pin(watch_membership(shared.clone())));
        until_stopped(Box::pin(addresses::follow_routes(shared.clone())));
        until_stopped(Box::pin(addresses::seek(shared.clone())));
        until_stopped(Box::pin(administrators::register(shared.clone())));

        let serving =
            shared.bulk.clone().serve(shared.snapshots.sender.clone(), Arc::new(self.handle()));
        let serving = AbortOnDropHandle::new(runtimes.bulk.spawn(serving));
        // It ends only together with the node.
        until_stopped(Box::pin(async { drop(serving.await) }));

        until_stopped(Box::pin(channels::watch(shared.clone())));
        until_stopped(Box::pin(upkeep::flush_deletions(shared.clone())));
        until_stopped(Box::pin(upkeep::keep_seeds(shared.clone())));
        until_stopped(Box::pin(upkeep::keep_pack_counters(shared.clone())));
        until_stopped(Box::pin(super::events::share(shared.clone())));
        until_stopped(Box::pin(status::follow_transfers(shared.clone())));

        let host = self.handle().host();
        let jobs = host.spawn(Priority::Normal, jobs::supervise(host.clone()).map(Ok));
        // It ends only together with the node.
        until_stopped(Box::pin(jobs.map(drop)));
    }
}

async fn run_raft(shared: Arc<Shared>, raft: RaftThread, inbox: InboxReceiver) {
    let Err(halt) = raft.run(inbox).await else { return };
    if matches!(halt, Halt::LogLost { .. }) {
        remember_loss(&shared, &halt);
    }
    shared.fail(halt);
}

/// One step of the log writer, and its measurement.
fn write_log(
    shared: &Shared,
    writer: &mut LogWriter<RaftLog>,
    jobs: &mut VecDeque<LogJob>,
) -> Result<Option<LogOutput>, StorageError> {
    let began = Instant::now();
    let output = writer.step(jobs)?;
    if let Some(LogOutput::Report(Input::Persisted { .. })) = output {
        shared.timeline.note_log_write(began.elapsed());
        shared.timeline.note(Milestone::Synced, shared.storage.log.last_index(), Instant::now());
    }
    Ok(output)
}

/// Executes the result of one step of the applier.
fn take_applied(shared: &Shared, output: ApplyOutput<StateDb>) {
    let keyring = &shared.live.register().keyring;
    if !Arc::ptr_eq(keyring, &shared.keyring.borrow()) {
        let before = shared.keyring.send_replace(keyring.clone());
        if before.rotations != keyring.rotations {
            slog::info!(shared.logger, "the certificate authority was rotated";
                "rotations" => keyring.rotations);
            // `ratoon profile create` reads the authority from the files of the state.
            let live = shared.live.clone();
            let logger = shared.logger.clone();
            shared.runtime.spawn_blocking(move || {
                if let Err(error) = flush(&live) {
                    slog::warn!(logger, "the new authority is not flushed yet"; "error" => %error);
                }
            });
        }
    }

    shared.jobs.note_applied(&output);
    let is_install = matches!(output.report, Input::Installed(_));
    shared.commit_clock.note(&output.report, shared.clock.now());
    shared.inbox.report(output.report);
    if !is_install {
        return;
    }

    shared.salvage.close();
    // Deleting the files of a whole generation must not delay Raft or the next entries.
    let data = shared.storage.data.clone();
    let live = shared.live.clone();
    let logger = shared.logger.clone();
    shared.runtime.spawn_blocking(move || {
        output.replaced.into_iter().for_each(StateDb::discard);
        // During the next install, the disk would count a generation as old that still serves reads.
        let _no_install = live.lock_prepared();
        if let Err(error) = data.remove_old_generations() {
            slog::warn!(logger, "old generations of the state remain until the next start";
                "error" => %error);
        }
    });
}

struct Disk {
    databases: ratoon_storage::Shared,
    storage: NodeStorage,
    opened: OpenedState<StateDb>,
}

/// Records on disk that this node has lost acknowledged entries, and so may not vote. Otherwise a
/// restarted node could vote before the leader's next heartbeat detects the loss again.
fn remember_loss(shared: &Shared, halt: &Halt) {
    if let Err(error) = shared.storage.data.mark_lost(&halt.to_string()) {
        // The node halts anyway, but nothing prevents the next start.
        slog::error!(shared.logger, "the loss of entries could not be recorded on disk: \
            do not start this node again"; "error" => %error);
    }
}

/// Opens log and state, after completing an install that a crash interrupted.
fn open_disk(options: &Options, data: Arc<DataDir>, logger: &Logger) -> Result<Disk, NodeError> {
    if data.is_removed() {
        return Err(NodeError::Removed);
    }
    if data.is_replaced() {
        return Err(NodeError::Replaced);
    }

    let databases = ratoon_storage::Shared::new(&options.storage, logger.clone());
    let reserve_bytes = options.snapshots.disk_reserve_bytes / 2;
    databases.set_reserve(ratoon_storage::Reserve::new(data.path(), reserve_bytes));
    let log = own_files::open_log(&data, &databases, options)?;
    if let Some(plan) = data.redo_install_at_boot(&log)? {
        slog::info!(logger, "completed an install that a crash interrupted";
            "index" => plan.start.index, "generation" => plan.generation);
    }
    let was_clean = data.begin_run()?;
    let storage = NodeStorage { data, log };
    let is_alone = options.seeds.is_empty();
    let opened = open_state(
        &storage,
        Release::THIS,
        FEATURES,
        &options.seed_keys,
        is_alone,
        |generation| {
            let directory = storage.data.generation(generation);
            StateDb::open_at_least(
                &directory,
                storage.log.start().index,
                &databases,
                &options.storage,
            )
        },
    )?;
    if opened.state.is_none() && opened.generation > 0 {
        // If it was deleted, the next generation alone would look as if `state/CURRENT` were outdated.
        storage.data.restore_state_directory(opened.generation)?;
    }
    if opened.is_rebuilt {
        slog::info!(logger, "the copy of the state is live"; "index" => opened.applied);
    }
    opened.live.health.note_checked(was_clean);
    Ok(Disk { databases, storage, opened })
}

/// Returns the keyring; fails if the identity does not belong to it.
fn own_keyring(register: &Register, identity: &Identity) -> Result<Arc<Keyring>, NodeError> {
    if register.keyring.is_removed(identity.node()) {
        return Err(NodeError::Removed);
    }
    CertificateAuthority::open(&register.keyring, identity)?;
    Ok(register.keyring.clone())
}

/// Logs at each start what to do about a clock that has jumped forward.
fn report_clock(state: &State, logger: &Logger) {
    let ahead_ms = state.clock_unconfirmed_ms();
    if ahead_ms > 0 {
        slog::warn!(logger, "the clock went ahead earlier: nothing expires because of that for 24 \
            hours. If the clock is right: `ratoon cluster clock confirm`. If not: correct it";
            "by" => %ShownDuration(ahead_ms));
    }
}

fn start_core(
    options: &Options,
    identity: &Identity,
    addresses: &AddressBook,
    disk: &Disk,
    offer: Option<Offer>,
    clock: Clock,
    logger: &Logger,
) -> Result<Core, NodeError> {
    let raft = &options.raft;
    let now = clock.now();
    let config = Config {
        node: identity.node(),
        cluster: identity.cluster(),
        bulk_address: addresses.detected().bulk,
        seed: rand::random(),
        boot: rand::random(),
        tick: raft.tick,
        election_ticks: raft.election_ticks,
        heartbeat_ticks: raft.heartbeat_ticks,
        request_timeout: raft.request_timeout,
        lease: raft.lease,
        pin_renewal: raft.pin_age_max / 4,
        pin_age_max: raft.pin_age_max,
        pin_bytes_max: raft.pin_bytes_max,
        log_bytes_soft: raft.log_bytes_soft,
        log_bytes_hard: raft.log_bytes_hard,
        flush_bytes: raft.flush_bytes,
        append_window_bytes: APPEND_WINDOW_BYTES as u64,
        promotion_lag_max: 1000,
        promote: raft.promote,
    };

    let log = disk.storage.log.clone();
    Ok(Core::new(config, disk.opened.boot(&log, offer)?, Box::new(log), now, logger)?)
}

/// Asks the cluster to admit this node and to store its addresses. Stops the node if it was
/// removed.
async fn watch_membership(shared: Arc<Shared>) {
    let now_ms = || shared.clock.now().monotonic_ms;
    let mut watch = MembershipWatch::new(shared.id(), shared.addresses.clone(), now_ms());
    let mut logged = None;
    loop {
        let raft_status = shared.published.borrow().raft_status.clone();
        let nodes = shared.nodes.borrow().clone();
        let condition = shared.live.health.condition();
        let answer = match watch.next(now_ms(), &raft_status, &nodes, condition) {
            None => None,
            Some(Question::Addresses(node)) => Some(addresses::exchange(&shared, node).await),
            Some(Question::Request(Some(node), request)) => {
                Some(calls::send(&shared, node, &request).await.map(|_| ()))
            }
            Some(Question::Request(None, request)) => {
                Some(shared.submit(request, Route::AnyLeader).await.map(|_| ()))
            }
        };
        if let Some(Err(failure)) = &answer
            && logged.replace(failure.code) != Some(failure.code)
        {
            slog::info!(shared.logger, "the cluster does not answer this node yet";
                "error" => %failure);
        }
        match watch.answered(answer) {
            Ok(pause_ms) => tokio::time::sleep(Duration::from_millis(pause_ms)).await,
            Err(failure) if failure.code == Code::Unauthenticated => return shared.end_removed(),
            Err(failure) => return shared.fail(NodeError::AddressRefused(failure)),
        }
    }
}

/// Ignores an error from a full disk during the shutdown. A node that waited for disk space can
/// stop at any time: the next start replays its log.
fn unless_the_disk_is_full(
    shared: &Shared,
    result: Result<(), NodeError>,
) -> Result<(), NodeError> {
    let is_full = match &result {
        Err(NodeError::Storage(StorageError::DiskFull { .. })) => true,
        Err(NodeError::Kv(error) | NodeError::State(StateError::Store(error))) => {
            error.fault == StoreFault::DiskFull
        }
        _ => false,
    };
    if !is_full {
        return result;
    }
    slog::warn!(shared.logger, "stopping although the disk is full");
    Ok(())
}

async fn hand_over_leadership(handle: &Handle) {
    let Published { raft_status, matched, .. } = handle.shared.published.borrow().clone();
    if let Some(to) = admin::successor(handle.shared.id(), &raft_status, &matched) {
        admin::hand_over(&handle.host(), to).await;
    }
}
