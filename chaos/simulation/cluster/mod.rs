//! A whole cluster in one thread, driven by a queue of events.
//!
//! Time jumps from event to event. Events replace the threads, sockets and files of
//! `src/node`. The core cannot tell the difference.

mod boot;
mod bounds;
mod bulk_link;
mod bulk_receiver;
mod bulk_sender;
mod calls;
mod clients;
mod experiments;
mod faults;
mod halts;
mod health;
mod jobs;
pub mod keys;
mod liveness;
mod machine;
mod network;
mod old_disks;
mod operations;
mod operator;
mod recovery;
mod reference;
mod releases;
mod rot;
mod runtime;
mod snapshots;
mod staging;
mod stop;
mod stream;
mod succession;
mod tasks;
mod workers;
mod writers;

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use bulk_link::{BulkLink, LinkEvent};
use bytes::Bytes;
use ratoon_history::random::Random;
use ratoon_model::types::{ClusterId, NodeId, SnapshotId};
use ratoon_raft::{ClientRequest, Input};
use slog::Logger;

use crate::checks::Checks;
use crate::figures::Figures;
use crate::settings::Settings;
use crate::trace::{Listener, Trace};
use crate::world::{Environment, Site};
pub use clients::{Caller, Response, collection};
use clients::{Client, ClientEvent};
pub use experiments::changes;
use faults::Fault;
use liveness::{Liveness, Provocation};
use machine::{Machine, MachineEvent, Stored};
use network::{Channel, Network, Packet};
use operations::Operation;
use operator::Operator;
pub use reference::{Entry, Reference};
use releases::Releases;
pub use rot::Corruption;

/// Start time of every run, in milliseconds since the epoch.
pub const EPOCH_MS: u64 = 1_700_000_000_000;

/// A request of a caller to a node.
#[derive(Clone, Debug)]
pub enum Ask {
    /// A request for the core.
    Request(ClientRequest),
    /// A linearizable read of a key.
    Get(Vec<u8>),
    /// A request of the operator that a task of the node serves.
    Operation(Operation),
}

/// A scheduled event.
#[derive(Debug)]
enum Event {
    /// An event of a node's process, identified by its boot number.
    Machine(NodeId, u64, MachineEvent),
    Boot(NodeId),
    Deliver {
        from: NodeId,
        to: NodeId,
        packet: Packet,
    },
    /// A caller's request arrives at a node.
    Arrive {
        caller: Caller,
        attempt: u64,
        node: NodeId,
        ask: Ask,
    },
    /// A node's response arrives at its caller.
    Respond {
        caller: Caller,
        attempt: u64,
        response: Response,
    },
    /// An event on a connection of the bulk channel.
    Link(u64, LinkEvent),
    /// The next step of a client.
    Client(usize, ClientEvent),
    /// The next step of a writer of the liveness phase.
    Writer(usize, ClientEvent),
    /// The multiplexed stream becomes writable and takes the queued requests.
    StreamWritable,
    /// The next step of the operator.
    Operator,
    /// The next random command.
    Experiment,
    /// A fault starts or ends.
    Fault(Fault),
    /// A stored row gets corrupted.
    Rot,
    /// The next step of a rolling upgrade.
    Upgrade,
}

pub struct Cluster {
    pub settings: Settings,
    pub trace: Trace,
    pub figures: Figures,
    pub checks: Checks,
    /// No fault begins any more. After the liveness phase, all faults have ended, too.
    pub calm: bool,
    provocation: Option<Provocation>,
    liveness: Option<Liveness>,
    /// The bytes that the writers of the liveness phase put.
    written_in_bulk: u64,
    have_clients_started: bool,
    /// Clients start no operation before this time.
    lull_until_us: u64,
    random: Random,
    logger: Logger,
    id: ClusterId,
    site: Site,
    environment: Arc<Environment>,
    now_us: u64,
    queue: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    machines: BTreeMap<NodeId, Machine>,
    network: Network,
    links: BTreeMap<u64, BulkLink>,
    /// Every snapshot that was ever built.
    contents: BTreeMap<SnapshotId, Arc<Stored>>,
    /// Size of the largest snapshot that was ever built.
    snapshot_bytes_max: u64,
    /// See `Settings::builds_together`.
    builds_end_us: u64,
    clients: Vec<Client>,
    streams: stream::Streams,
    operator: Operator,
    releases: Releases,
    /// Random commands without a response: time of the request, and the request.
    experiments: BTreeMap<u64, (u64, Bytes)>,
    next_name: u64,
    rot: Option<rot::Rot>,
    /// The reference replica. Only workloads other than the records need it.
    reference: Option<Reference>,
    /// A copy of a pack was corrupted, so the other copies must survive.
    pub has_corrupt_pack: bool,
}

impl Cluster {
    /// Creates a cluster of one node, which boots immediately.
    pub fn new(
        site: Site,
        environment: Arc<Environment>,
        settings: Settings,
        random: Random,
        listener: &Listener,
    ) -> Self {
        let mut cluster = Cluster::empty(site, environment, settings, random, listener);
        cluster.found_anew();
        cluster
    }

    fn empty(
        site: Site,
        environment: Arc<Environment>,
        settings: Settings,
        mut random: Random,
        listener: &Listener,
    ) -> Self {
        let checks = Checks::default();
        let clients = (0..settings.load.clients)
            .map(|_| Client::new(random.chance(settings.load.sessions)))
            .collect();
        Cluster {
            network: Network::new(settings.network.clone()),
            streams: stream::Streams::default(),
            operator: Operator::default(),
            releases: Releases::new(settings.upgrade_ms, random.clone().fork()),
            experiments: BTreeMap::new(),
            figures: Figures::default(),
            calm: false,
            liveness: None,
            written_in_bulk: 0,
            have_clients_started: false,
            lull_until_us: 0,
            provocation: None,
            now_us: 0,
            queue: BTreeMap::new(),
            sequence: 0,
            machines: BTreeMap::new(),
            links: BTreeMap::new(),
            contents: BTreeMap::new(),
            snapshot_bytes_max: 0,
            builds_end_us: 0,
            next_name: 0,
            rot: None,
            reference: None,
            has_corrupt_pack: false,
            settings,
            trace: Trace::new(listener.clone()).of_site(site),
            checks,
            random,
            logger: listener.logger(),
            id: ClusterId([7 + site as u8; 16]),
            site,
            environment,
            clients,
        }
    }

    /// Counts of events so far.
    pub fn count(&self) -> Figures {
        let mut figures = self.figures.clone();
        figures.simulated_ms = self.now_us / 1000;
        figures.digests_compared = self.checks.digests_compared();
        figures.accounts_compared = self.checks.accounts_compared();
        let resent = &self.checks.resent;
        figures.bytes_pulled = resent.delivered;
        figures.bytes_resent = resent.repeated;
        figures.bytes_resent_max = resent.allowed;
        figures
    }

    /// Adds a line about the whole cluster to the text of the trace.
    pub fn describe(&self, text: impl FnOnce() -> String) {
        self.trace.describe(self.now_us, NodeId(0), text);
    }

    pub fn next_event_us(&self) -> u64 {
        self.queue.first_key_value().map_or(u64::MAX, |((at_us, _), _)| *at_us)
    }

    /// Lets time pass, at most until the next event.
    pub fn advance_to(&mut self, now_us: u64) {
        self.now_us = now_us;
    }

    /// Processes the next event, which must be due.
    pub fn step(&mut self) -> Result<()> {
        let ((at_us, _), event) = self.queue.pop_first().context("no event is left")?;
        ensure!(at_us == self.now_us, "the event is not due");
        self.figures.steps += 1;
        self.handle_event(event)?;
        self.wake_jobs();
        self.checks.take_violation()
    }

    fn handle_event(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Machine(node, life, event) => {
                let machine = self.machine(node);
                let now_us = self.now_us;
                if machine.life != life || machine.process.is_none() {
                    return Ok(());
                }
                if let Some(until) = machine.paused_until(now_us) {
                    self.push_at(until, Event::Machine(node, life, event));
                    return Ok(());
                }
                self.machine_event(node, event).with_context(|| format!("node {node}"))
            }
            Event::Boot(node) => self.boot(node).with_context(|| format!("booting node {node}")),
            Event::Deliver { from, to, packet } => self.deliver(from, to, packet),
            Event::Arrive { caller, attempt, node, ask } => self.arrive(caller, attempt, node, ask),
            Event::Respond { caller, attempt, response } => {
                self.take_response(caller, attempt, response)
            }
            Event::Link(name, event) => self.link_event(name, event),
            Event::Client(client, event) => self.client_event(client, event),
            Event::Writer(number, event) => self.writer_event(number, event),
            Event::StreamWritable => {
                self.write_to_stream();
                Ok(())
            }
            Event::Rot => self.rot(),
            Event::Upgrade => self.step_upgrade(),
            // The quorum of the liveness phase gets no help.
            Event::Operator if self.liveness.is_some() => {
                self.push(1_000_000, Event::Operator);
                Ok(())
            }
            Event::Operator => self.operate(),
            Event::Experiment => self.experiment(),
            Event::Fault(fault) => self.fault(fault),
        }
    }

    fn machine_event(&mut self, node: NodeId, event: MachineEvent) -> Result<()> {
        match event {
            MachineEvent::Tick => self.tick(node),
            MachineEvent::Wake => self.wake(node),
            MachineEvent::Timeout(due_at) => self.time_out(node, due_at),
            MachineEvent::Step(worker) => self.step_worker(node, worker),
            MachineEvent::Task(task) => self.finish_task(node, &task),
            MachineEvent::BuildSnapshot => self.build_snapshot(node),
            MachineEvent::PrepareSnapshot(id) => self.prepare_snapshot(node, id),
            MachineEvent::CallTimeout(call) => {
                self.call_timed_out(node, call);
                Ok(())
            }
            MachineEvent::WatchMembership => {
                self.watch_membership(node);
                Ok(())
            }
            MachineEvent::ReceiverTimer => self.receiver_timer(node),
            MachineEvent::SenderTimer => self.sender_timer(node),
            MachineEvent::StagingDone(queue) => self.staging_done(node, queue),
            MachineEvent::OpenStored(id) => self.open_stored(node, id),
            MachineEvent::CheckStored(id, part) => self.check_stored(node, id, part),
        }
    }

    fn push(&mut self, delay_us: u64, event: Event) {
        self.push_at(self.now_us + delay_us, event);
    }

    fn push_at(&mut self, at_us: u64, event: Event) {
        self.sequence += 1;
        self.queue.insert((at_us, self.sequence), event);
    }

    fn push_machine(&mut self, node: NodeId, delay_us: u64, event: MachineEvent) {
        let life = self.machine(node).life;
        self.push(delay_us, Event::Machine(node, life, event));
    }

    fn machine(&self, node: NodeId) -> &Machine {
        self.machines.get(&node).expect("machines are never removed")
    }

    fn machine_mut(&mut self, node: NodeId) -> &mut Machine {
        self.machines.get_mut(&node).expect("machines are never removed")
    }

    /// Remaining time of the pause of all clients.
    fn lull_us(&self) -> u64 {
        self.lull_until_us.saturating_sub(self.now_us)
    }

    /// Queues an input for a node's core, if its process runs.
    fn report(&mut self, node: NodeId, input: Input) {
        let delay = self.random.interval(self.settings.disk.wake_us);
        let machine = self.machine_mut(node);
        let Some(process) = &mut machine.process else { return };
        process.inbox.push_back(input);
        if !std::mem::replace(&mut process.wake_pending, true) {
            self.push_machine(node, delay, MachineEvent::Wake);
        }
    }

    /// Delay of a message on a reliable stream; None: the connection breaks.
    fn stream_delay(
        &mut self,
        channel: Channel,
        from: NodeId,
        to: NodeId,
        bytes: usize,
    ) -> Option<u64> {
        let delay = self.network.stream(&mut self.random, from, to)?;
        let link = (channel, from, to);
        let wait_us = match channel {
            Channel::Raft => self.network.pass_beside(self.now_us, link, bytes),
            Channel::Bulk => self.network.pass(self.now_us, link, bytes),
        };
        Some(delay + wait_us)
    }

    /// A number that is unique in this run.
    fn name(&mut self) -> u64 {
        self.next_name += 1;
        self.next_name
    }

    /// A random duration with this mean, never 0. After all faults have ended, it is shorter.
    fn about(&mut self, mean_us: u64) -> u64 {
        match self.calm {
            true => self.random.between(1, mean_us.min(20_000) + 1),
            false => self.random.interval(mean_us),
        }
    }
}
