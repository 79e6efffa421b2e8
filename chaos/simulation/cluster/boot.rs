//! Creates, boots and crashes nodes: the counterpart of `src/node/start.rs` on in-memory
//! fakes of the storage.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use ratoon_core::FEATURES;
use ratoon_core::features::integrity::{OpenedState, open_state};
use ratoon_core::replica::{
    AddressBook, Applier, ApplierOptions, CommitClock, Dispatcher, LogWriter, MembershipWatch,
    SeedKeeper, Snapshots, Task,
};
use ratoon_core::store::{self, Genesis, State};
use ratoon_model::log::{HardState, LogStart, LogStore};
use ratoon_model::proto::internal::v1::LineageRecord;
use ratoon_model::storage::memory::{MemoryState, MemoryStorage};
use ratoon_model::storage::{Generations, LogStorage, StateStorage, Storage};
use ratoon_model::types::{
    Addresses, ClusterId, Node, NodeId, NodeKey, Register, RegisteredClient, Term, UnixTime,
};
use ratoon_raft::{Boot, Config, Core, log_position, record_start};
use ratoon_snapshot_io::store::{Catalog, DigestCache, MemorySnapshotStore, PinPolicy};
use ratoon_snapshot_proto::{RateLimit, Sender, receiver, sender};

use super::bulk_receiver::BulkReceiver;
use super::bulk_sender::BulkSender;
use super::calls::Origin;
use super::clients::{Caller, Response};
use super::machine::{Api, Disk, Machine, MachineEvent, Process};
use super::staging::{StagedChunk, Staging};
use super::tasks::FLUSH_EVERY_US;
use super::{Cluster, EPOCH_MS, Event, keys};
use crate::checks::DIGEST_EVERY;
use crate::cluster::workers::{OPERATIONS_MAX, Workers};

/// Factor by which a boot raises the probability of a disk failure.
const BOOT_FAILURES: u64 = 20;

/// The first node of every cluster.
pub const FOUNDER: NodeId = NodeId(1);

/// The addresses of a node that has moved this many times.
pub fn addresses(node: NodeId, moves: u64) -> Addresses {
    let at = |port: u16| format!("node{node}-{moves}:{port}");
    Addresses { raft: at(1), bulk: at(2), api: at(3), ..Default::default() }
}

impl Cluster {
    /// The initial state of a cluster that has not taken over from another cluster.
    pub(super) fn genesis(&self) -> Genesis {
        let addresses = addresses(FOUNDER, 0);
        Genesis {
            cluster: self.id,
            node: Node { id: FOUNDER, addresses, learner: false, lacks_packs: false, priority: 0 },
            keyring: keys::first_keyring(),
            created_at: UnixTime::from_millis(EPOCH_MS),
            client: RegisteredClient::first([0; 32]),
            feature_level: self.releases.first_level(),
        }
    }

    /// Creates the first node: state at index 1, and a log that starts after it.
    pub(super) fn found_anew(&mut self) {
        let state = MemoryState::new();
        let genesis = self.genesis();
        state.write(&store::genesis(&genesis)).expect("memory does not fail");
        let start = LogStart { index: 1, term: Term(1) };
        self.found(FOUNDER, &state, start, HardState { term: Term(1), vote: 0, commit: 1 });
    }

    /// Starts the only node, the operator and the faults.
    pub(super) fn found(
        &mut self,
        node: NodeId,
        state: &MemoryState,
        start: LogStart,
        hard_state: HardState,
    ) {
        state.flush().expect("memory does not fail");
        self.checks.founded(state);
        let disk = Disk::empty(start, hard_state, BTreeSet::new(), self.settings.pin_policy());
        disk.data.directory().insert(1, state);
        disk.data.directory().set_first_generation(1).expect("the generation exists");
        self.add_machine(node, Disk { chain: vec![(node, keys::key(0))], ..disk });
        self.push(1_000, Event::Operator);
        self.plan_faults();
        self.plan_upgrade();
    }

    /// Adds an enrolled node with an empty disk that boots soon.
    pub(super) fn add_joiner(&mut self, own: NodeKey, sponsor: NodeId, seed_keys: Arc<Register>) {
        let chain = [&[own], &self.machine(sponsor).disk.chain[..]].concat();
        let seeds = self.members().into_iter().collect();
        let policy = self.settings.pin_policy();
        let disk = Disk::empty(LogStart::default(), HardState::default(), seeds, policy);
        self.releases.add_joiner(own.0);
        self.add_machine(own.0, Disk { seed_keys, chain, ..disk });
    }

    fn add_machine(&mut self, node: NodeId, disk: Disk) {
        let drift = self.random.between(950, 1050);
        let machine = Machine {
            disk,
            old_disk: None,
            process: None,
            life: 0,
            moves: 0,
            paused_until_us: 0,
            delayed_requests: 0,
            delayed_until_us: 0,
            slow_until_us: 0,
            slow_append_us: 0,
            skew_ms: 0,
            tick_us: self.settings.tick_ms * drift,
            is_retired: false,
            is_lost: false,
            is_replaced: false,
            boots_at_us: None,
        };
        self.machines.insert(node, machine);
        self.boot_after(node, 1);
    }

    /// Boots a node after a delay, if it is down.
    pub(super) fn boot_after(&mut self, node: NodeId, delay_us: u64) {
        let at = self.now_us + delay_us;
        let machine = self.machine_mut(node);
        if machine.process.is_some() || machine.is_retired || machine.boots_at_us.is_some() {
            return;
        }
        machine.boots_at_us = Some(at);
        self.push(delay_us, Event::Boot(node));
    }

    pub(super) fn boot(&mut self, node: NodeId) -> Result<()> {
        let stays_down = self.stays_down(node);
        let machine = self.machine_mut(node);
        machine.boots_at_us = None;
        if machine.is_retired || machine.is_replaced || stays_down {
            return Ok(());
        }
        ensure!(machine.process.is_none(), "it is already running");
        machine.life += 1;
        let is_back = machine.life > 1;
        if self.settings.moves > 0 && is_back && self.random.chance(self.settings.moves) {
            self.machine_mut(node).moves += 1;
            self.figures.moves += 1;
        }
        let machine = self.machine_mut(node);
        machine.paused_until_us = 0;
        machine.disk.data.log().set_unreadable(false);
        let Some((opened, lineage)) = self.open_disk(node)? else { return Ok(()) };
        if opened.live.register().keyring.is_removed(node) {
            self.retire(node);
            return Ok(());
        }
        self.start_process(node, opened, lineage)?;
        self.start_jobs(node);
        let tick_us = self.machine(node).tick_us;
        self.push_machine(node, tick_us, MachineEvent::Tick);
        self.push_machine(node, 1_000, MachineEvent::WatchMembership);
        self.report_disk_space(node);
        self.push_machine(node, FLUSH_EVERY_US, MachineEvent::Task(Task::FlushDeletions));
        self.dispatch_outputs(node)?;
        self.resume_pull(node)
    }

    /// Completes an interrupted install and returns the live generation of the state and the lineage.
    /// None: the disk failed.
    fn open_disk(
        &mut self,
        node: NodeId,
    ) -> Result<Option<(OpenedState<MemoryState>, LineageRecord)>> {
        self.maybe_break_disk(node, BOOT_FAILURES);
        let data = self.machine(node).disk.data.clone();
        let redone = data.directory().redo_install_at_boot(data.log());
        let disk = &self.machine(node).disk;
        // A state may fail to load only if corruption was injected.
        let opened = open_state(
            &data,
            self.releases.of(node),
            FEATURES,
            &disk.seed_keys,
            !disk.taint.differs,
            |generation| {
                Ok(data.directory().state(generation).expect("the current generation exists"))
            },
        );
        let lineage = record_start(&data, self.machine(node).life, log_position(data.log())?);
        if self.machine(node).disk.data.fuse().is_blown() {
            // The next start repeats everything that this one did.
            self.figures.halts += 1;
            data.crash(self.random.next_u64(), self.random.next_u64());
            self.boot_after(node, 1_000_000);
            return Ok(None);
        }
        self.figures.installs_redone += u64::from(redone?.is_some());
        let opened = opened.context("loading the state")?;
        if opened.state.is_none() {
            self.checks.loses_state(node);
        }
        Ok(Some((opened, lineage?)))
    }

    fn start_process(
        &mut self,
        node: NodeId,
        opened: OpenedState<MemoryState>,
        lineage: LineageRecord,
    ) -> Result<()> {
        let boot_seed = self.random.next_u64();
        let now_us = self.now_us;
        let cluster = self.id;
        let config = config(&self.settings, node, cluster, boot_seed);
        let logger = self.logger.new(slog::o!("node" => node.0));
        let machine = self.machine_mut(node);
        let data = machine.disk.data.clone();
        let now = machine.now(now_us);
        let log = data.log().clone();
        machine.disk.store.forget_pins();
        let snapshots = Arc::new(Snapshots::new(
            (cluster, node),
            Arc::new(data.clone()),
            opened.live.clone(),
            machine.disk.store.clone(),
            logger.clone(),
        ));
        snapshots.log_starts_at(log.start().index);
        let boot = Boot { lineage, ..opened.boot(&data, snapshots.newest())? };
        let OpenedState { live: running, state, .. } = opened;
        self.checks.boot(node, log.hard_state(), &boot)?;
        self.checks.mirror_log(node, &log)?;
        self.trace.note(now_us, node, "boot", [boot.applied, boot.hard_state.term.0]);
        let is_alone = boot.conf_state.voters == [node.0];
        self.figures.lone_voter_boots += u64::from(self.machine(node).life > 1 && is_alone);
        let core = Core::new(config, boot, Box::new(log), now, &logger)
            .map_err(|halt| anyhow!("it halts at boot: {halt}"))?;
        let (bulk, source) = self.transfer_machines(node, boot_seed);
        let batch_bytes = self.random.magnitude(1, 100_000) as usize;
        let options = ApplierOptions {
            batch_bytes,
            group_bytes: 1_000 + batch_bytes,
            digest_every: DIGEST_EVERY,
        };
        let nodes = state.as_ref().map(State::nodes).unwrap_or_default();
        let known_pins = state.as_ref().map(State::pins).unwrap_or_default();
        let time = state.as_ref().map(State::time).unwrap_or_default();
        let machine = self.machine(node);
        let known = if nodes.is_empty() { machine.disk.seed_nodes() } else { nodes.clone() };
        let book = Arc::new(AddressBook::new(node, addresses(node, machine.moves), &known));
        let dispatcher = Dispatcher::new(snapshots.clone(), book.clone(), self.settings.ranges);
        let applier = Applier::new(Arc::new(data.clone()), running.clone(), state, options);
        let process = Process {
            core,
            inbox: VecDeque::new(),
            wake_pending: false,
            workers: Workers::new(LogWriter::new(data.log().clone()), applier),
            live: running,
            snapshots,
            dispatcher: Some(dispatcher),
            known_nodes: nodes.clone(),
            nodes,
            known_pins,
            addresses: book.others().into_iter().collect(),
            connections: BTreeMap::new(),
            channels: BTreeMap::new(),
            seed_keeper: SeedKeeper::new(node, !machine.disk.seeds.is_empty()),
            book: book.clone(),
            pending: BTreeMap::new(),
            next_request_id: 0,
            calls: BTreeMap::new(),
            membership: MembershipWatch::new(node, book, now.instant),
            commit_clock: CommitClock::new(time, now),
            bulk,
            source,
            retentions: 0,
            api: Api::default(),
            jobs: None,
        };
        self.machine_mut(node).process = Some(process);
        Ok(())
    }

    fn transfer_machines(&self, node: NodeId, seed: u64) -> (BulkReceiver, BulkSender) {
        let settings = &self.settings.transfer;
        let options = receiver::ReceiverOptions {
            streams: settings.streams,
            rate_limit: RateLimit::new(settings.bytes_per_second),
            grace: Duration::from_millis(settings.grace_ms),
            leftovers_kept_for: Duration::from_millis(settings.leftovers_ms),
            unwritten_bytes_max: settings.unwritten_bytes_max,
            run_bytes_min: settings.run_bytes,
            run_bytes_max: settings.run_bytes,
            // The files here are so small that only small blocks are ever searched for.
            // A node keeps its size across restarts, as it does outside the simulation.
            block_bytes: [16, 64, 4096][node.0 as usize % 3],
            ..ratoon_model::manifest::receiver_options(node, self.id, seed)
        };
        let last = self.machine(node).disk.staging.last.clone();
        let source = sender::SenderOptions {
            pulls_max: settings.pulls_max,
            rate_limit: RateLimit::new(settings.bytes_per_second),
            buffer_bytes_max: settings.buffer_bytes_max,
            ..sender::SenderOptions::default()
        };
        let now = self.machine(node).now(self.now_us);
        (BulkReceiver::new(options, last, now), BulkSender::new(Sender::new(source)))
    }

    /// Kills a node's process. Unsynced and unflushed data may be lost.
    pub(super) fn crash(&mut self, node: NodeId) -> Result<()> {
        let log_seed = self.random.next_u64();
        let state_seed = self.random.next_u64();
        let cut_at = 1 + self.random.below(OPERATIONS_MAX);
        self.allow_resend_after_disconnect(node);
        if self.random.chance(500) {
            self.lose_power(node);
        }
        let machine = self.machine_mut(node);
        let Some(mut process) = machine.process.take() else { return Ok(()) };
        // A crash always leaves a prefix of the log writes, without gaps. This is also true for the
        // real log: it stores a group of writes as one record, which is lost as a whole if torn.
        if !machine.disk.data.fuse().is_blown() {
            machine.disk.data.fuse().light(cut_at);
            process.workers.cut_off();
        }
        machine.disk.data.crash(log_seed, state_seed);
        self.figures.crashes += 1;
        self.trace.note(self.now_us, node, "crash", []);
        self.checks.crash(node);
        if let Some(attempt) = process.api.attempt
            && self.random.chance(700)
        {
            self.respond(Caller::Operator, attempt, Response::Lost);
        }
        for waiting in process.pending.into_values() {
            match waiting.origin {
                // A broken connection is usually detected.
                Origin::Caller(caller, attempt) => {
                    if self.random.chance(700) {
                        self.respond(caller, attempt, Response::Lost);
                    }
                }
                Origin::Peer { from, call } => self.break_call(from, call),
                Origin::Group(group, _) => self.break_call(group.from, group.call),
                Origin::Membership | Origin::Operator | Origin::Job(_) => {}
            }
        }
        Ok(())
    }
}

impl Cluster {
    /// The machine loses its page cache together with the process.
    fn lose_power(&mut self, node: NodeId) {
        let mut random = self.random.fork();
        let torn = self.machine_mut(node).disk.staging.lose_power(&mut random);
        self.figures.power_losses += 1;
        for StagedChunk { id, bytes, .. } in torn {
            // The receiver takes the bytes that survived for a valid start of the chunk and fetches
            // the rest. Then the CRC does not match, and it fetches the whole chunk again.
            self.checks.resent.allow(node, id, 2 * u64::from(bytes));
        }
    }
}

impl Disk {
    /// Returns the seeds (the members that this node last knew of) as nodes at their first
    /// addresses.
    fn seed_nodes(&self) -> Vec<Node> {
        let node = |id| Node {
            id,
            addresses: addresses(id, 0),
            learner: false,
            lacks_packs: false,
            priority: 0,
        };
        self.seeds.iter().copied().map(node).collect()
    }

    pub(super) fn empty(
        start: LogStart,
        hard_state: HardState,
        seeds: BTreeSet<NodeId>,
        policy: PinPolicy,
    ) -> Self {
        let store_content = Arc::new(MemorySnapshotStore::default());
        let store =
            Catalog::open(store_content.clone(), policy, ratoon_snapshot_io::Logger::default());
        Disk {
            data: MemoryStorage::create(start, hard_state),
            store: Arc::new(store.expect("memory does not fail")),
            store_content,
            snapshots: BTreeMap::new(),
            digests: DigestCache::default(),
            flipped_bits: BTreeSet::new(),
            staging: Staging::default(),
            seeds,
            seed_keys: Arc::default(),
            chain: Vec::new(),
            taint: Default::default(),
            is_old_copy: false,
        }
    }
}

fn config(
    settings: &crate::settings::Settings,
    node: NodeId,
    cluster: ClusterId,
    boot: u64,
) -> Config {
    Config {
        node,
        cluster,
        bulk_address: addresses(node, 0).bulk,
        seed: boot,
        boot,
        tick: Duration::from_millis(settings.tick_ms),
        election_ticks: settings.election_ticks,
        heartbeat_ticks: settings.heartbeat_ticks,
        request_timeout: Duration::from_millis(settings.request_timeout_ms),
        lease: Duration::from_millis(settings.lease_ms),
        pin_renewal: Duration::from_millis(settings.pin_age_ms_max / 4),
        pin_age_max: Duration::from_millis(settings.pin_age_ms_max),
        pin_bytes_max: settings.pin_bytes_max,
        log_bytes_soft: settings.log_bytes_soft,
        log_bytes_hard: settings.log_bytes_hard,
        flush_bytes: settings.flush_bytes,
        entry_cache_bytes: 64 << 20,
        append_window_bytes: settings.append_window_bytes,
        promotion_lag_max: settings.promotion_lag_max,
        promote: true,
    }
}
