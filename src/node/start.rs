//! Starts a node from its data directory.
//!
//! A start completes an install that a crash has interrupted, opens the log and the state, builds
//! the Raft core from them, and then starts threads and tasks.

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread::JoinHandle;

use futures::FutureExt;
use ratoon_core::admin::CertificateCache;
use ratoon_core::features::integrity::{OpenedState, open_state};
use ratoon_core::host::{JobState, Priority};
use ratoon_core::replica::{AddressBook, CommitClock, Dispatcher};
use ratoon_core::store::State;
use ratoon_core::{FEATURES, jobs};
use ratoon_model::limits::APPEND_WINDOW_BYTES;
use ratoon_model::log::LogStore;
use ratoon_model::storage::Generations;
use ratoon_model::types::{Keyring, Register, Release, ShownDuration};
use ratoon_net::{CertificateAuthority, Channel, Endpoint, Identity};
use ratoon_raft::{Boot, Config, Core, Halt, Offer, log_position, record_start};
use ratoon_storage::{DataDir, PinnedFiles, StateDb};
use slog::Logger;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::digests::Digests;
use super::dispatch::ServerRuntime;
use super::handle::Handle;
use super::inbox::{Clock, Inbox, InboxReceiver};
use super::membership_task::watch_membership;
use super::peers::{Inbound, Peers};
use super::pending::PendingRequests;
use super::raft_thread::RaftThread;
use super::runtimes::{ChannelRuntimes, within};
use super::shared::{Published, Shared};
use super::storage::NodeStorage;
use super::{
    NodeError, Options, addresses, administrators, channels, disk, inbound, own_files, status,
    upkeep, workers,
};
use crate::bulk::Transport;
use crate::meters::{Requests, Timeline};
use crate::snapshot_io::{self, Snapshots};

/// Queued inbound frames and calls.
const INBOUND_MAX: usize = 1024;

pub struct Node {
    pub(super) handle: Handle,
    pub(super) failures: mpsc::UnboundedReceiver<NodeError>,
    pub(super) raft: Option<tokio::task::JoinHandle<()>>,
    pub(super) threads: Vec<(&'static str, JoinHandle<()>)>,
    pub(super) stop: CancellationToken,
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

        let log = storage.log.clone();
        let position = Box::new(move || log_position(&log).ok());
        let start_peers = || Peers::start(raft_endpoint, logger.clone(), inbound_sender, position);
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
            jobs: JobState::new(ratoon_core::SERVICES),
            pending: PendingRequests::default(),
            requests: Arc::new(Requests::new(options.slow_request, logger.clone())),
            timeline: Timeline::default(),
            applied_index: watch::Sender::new(published.applied_index),
            published: watch::Sender::new(published),
            nodes: watch::Sender::new(nodes),
            lineage: watch::Sender::new(core.lineage().clone()),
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
        shared.pack_notes().join.lock().restore(shared.snapshots.records.pack_counters());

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
        self.raft = Some(runtimes.raft.spawn(raft.run(shared.clone(), inbox)));

        self.spawn("log", shared, move |shared| {
            workers::run_log(shared, &log_receiver, &apply_jobs)
        })?;
        let state = disk.opened.state;
        self.spawn("apply", shared, move |shared| {
            workers::run_apply(shared, &apply_receiver, state)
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
        until_stopped(Box::pin(upkeep::keep_lineage(shared.clone())));
        until_stopped(Box::pin(upkeep::keep_pack_counters(shared.clone())));
        until_stopped(Box::pin(super::events::share(shared.clone())));
        until_stopped(Box::pin(status::follow_transfers(shared.clone())));

        let host = self.handle().host();
        let jobs = host.spawn(Priority::Normal, jobs::supervise(host.clone()).map(Ok));
        // It ends only together with the node.
        until_stopped(Box::pin(jobs.map(drop)));
    }
}

struct Disk {
    databases: ratoon_storage::Shared,
    storage: NodeStorage,
    opened: OpenedState<StateDb>,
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
    let ahead = state.clock_unconfirmed();
    if !ahead.is_zero() {
        slog::warn!(logger, "the clock went ahead earlier: records expire by it, but nothing \
            is deleted. If the clock is right: `ratoon cluster clock confirm`. If not: correct it";
            "by" => %ShownDuration(ahead));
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
        entry_cache_bytes: options.memory.entry_cache_bytes,
        append_window_bytes: APPEND_WINDOW_BYTES as u64,
        promotion_lag_max: 1000,
        promote: raft.promote,
    };

    let log = disk.storage.log.clone();
    let position = log_position(&log).map_err(Halt::from)?;
    let lineage = record_start(&disk.storage, config.boot, position)?;
    let boot = Boot { lineage, ..disk.opened.boot(&disk.storage, offer)? };
    Ok(Core::new(config, boot, Box::new(log), now, logger)?)
}
