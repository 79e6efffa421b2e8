//! Passes inputs to a node's core, and turns its outputs into events.

use anyhow::{Result, bail};
use ratoon_core::replica::timing::INPUTS_PER_CYCLE_MAX;
use ratoon_core::replica::{ApplyJob, LogJob, Runtime, Task, calls};
use ratoon_core::store::read;
use ratoon_model::codec::peer::encode_envelope;
use ratoon_model::log::LogWrite;
use ratoon_model::proto::internal::v1::Envelope;
use ratoon_model::storage::{LogStorage, StateStorage, Storage};
use ratoon_model::types::{
    Code, Failure, Index, Instant, Node, NodeId, Payload, Revision, Role, SnapshotId,
};
use ratoon_raft::{Answer, Core, Input, InstalledState, Output, RaftStatus, RequestId};
use ratoon_snapshot_proto::{SnapshotOffer, receiver};

use super::calls::Origin;
use super::clients::{Response, collection};
use super::machine::{CallFor, Machine, MachineEvent, Waiting};
use super::network::{Channel, Packet};
use super::{Ask, Cluster, EPOCH_MS, Event};
use crate::checks::committed::removes;
use crate::checks::message;

impl Cluster {
    pub(super) fn tick(&mut self, node: NodeId) -> Result<()> {
        let tick_us = self.machine(node).tick_us;
        self.push_machine(node, tick_us, MachineEvent::Tick);
        self.check_bounds(node)?;
        self.check_blame(node)?;
        self.run_core(node, true)?;
        if self.is_running(node) {
            self.maybe_save_lineage(node)?;
        }
        Ok(())
    }

    pub(super) fn wake(&mut self, node: NodeId) -> Result<()> {
        self.machine_mut(node).alive().wake_pending = false;
        self.run_core(node, false)
    }

    pub(super) fn time_out(&mut self, node: NodeId, due_at: Instant) -> Result<()> {
        match self.machine_mut(node).alive().core.wake_at() == Some(due_at) {
            true => self.run_core(node, false),
            false => Ok(()),
        }
    }

    fn run_core(&mut self, node: NodeId, tick: bool) -> Result<()> {
        let scheduled_at = self.machine_mut(node).alive().core.wake_at();
        let at_once = match self.random.chance(500) {
            true => 1 + self.random.below(3) as usize,
            false => INPUTS_PER_CYCLE_MAX,
        };
        let now_us = self.now_us;
        let now = self.machine(node).now(now_us);
        for _ in 0..at_once {
            let Some(input) = self.machine_mut(node).alive().inbox.pop_front() else { break };
            self.note_input(node, &input)?;
            if !self.call_core(node, |core| core.handle(now, input))? {
                return Ok(());
            }
        }
        let ends = |core: &mut Core| {
            if tick {
                core.handle(now, Input::Tick)?;
            }
            core.advance(now)
        };
        if !self.call_core(node, ends)? {
            return Ok(());
        }
        let process = self.machine_mut(node).alive();
        let more = !process.inbox.is_empty() && !std::mem::replace(&mut process.wake_pending, true);
        if more {
            let delay = self.random.interval(self.settings.disk.wake_us);
            self.push_machine(node, delay, MachineEvent::Wake);
        }
        let wake_at = self.machine_mut(node).alive().core.wake_at();
        if wake_at != scheduled_at
            && let Some(due_at) = wake_at
        {
            // The server's timer rounds up to the next millisecond.
            let delay_us = (due_at.as_millis() + 1 - now.instant.as_millis()) * 1000;
            self.push_machine(node, delay_us, MachineEvent::Timeout(due_at));
        }
        self.dispatch_outputs(node)
    }

    pub(super) fn dispatch_outputs(&mut self, node: NodeId) -> Result<()> {
        while let Some(output) = self.machine_mut(node).alive().core.poll_output() {
            self.dispatch_output(node, output)?;
        }
        let core = &self.machine_mut(node).alive().core;
        let commit = core.commit_index();
        let applied = core.applied_index();
        let term = core.status().term;
        self.checks.progress(node, term, commit, applied)
    }

    fn dispatch_output(&mut self, node: NodeId, output: Output) -> Result<()> {
        self.note_output(node, &output)?;
        let now = self.machine(node).now(self.now_us);
        let process = self.machine_mut(node).alive();
        let mut dispatcher = process.dispatcher.take().expect("outputs are dispatched one by one");
        dispatcher.dispatch(now, output, &mut SimulatedRuntime { cluster: self, node })?;
        self.machine_mut(node).alive().dispatcher = Some(dispatcher);
        Ok(())
    }

    /// Reports an output of a core to the checks and the trace.
    fn note_output(&mut self, node: NodeId, output: &Output) -> Result<()> {
        let now = self.now_us;
        let trace = &mut self.trace;
        match output {
            Output::Send { to, bytes, .. } => {
                let message = message::peek(bytes);
                trace.note(now, node, message.kind(), [to.0, message.term.0, message.index]);
                trace.describe(now, node, || format!("{message:?}"));
                self.checks.sends(node, *to, &message)?;
                self.figures.messages += 1;
            }
            Output::Persist { number, write } => {
                let last = write.entries.last().map_or(0, |entry| entry.index);
                trace.note(now, node, "persist", [*number, last]);
                self.checks.persists(node, *number, write)?;
                self.note_write_of_leader(node, write)?;
            }
            Output::Apply { generation, entries } => {
                let first = entries[0].index;
                let last = entries[entries.len() - 1].index;
                trace.note(now, node, "apply", [*generation, first, last]);
                let new_count = self.checks.dispatches(node, entries)?;
                self.figures.entries += new_count;
                let bytes_max = self.settings.pin_bytes_max.max(self.settings.log_bytes_hard);
                let mut logs =
                    self.machines.values().map(|machine| machine.disk.data.log().bytes());
                let is_costly = logs.any(|bytes| bytes > bytes_max);
                self.checks.follow_pins(new_count, self.settings.pin_age_ms_max, is_costly)?;
                self.checks.follow_clock(EPOCH_MS + self.now_us / 1000)?;
                self.figures.own_removals += u64::from(removes(node, entries));
                let new = entries.iter().rev().take(new_count as usize);
                let changes =
                    new.filter(|entry| matches!(entry.payload, Payload::ConfChange { .. }));
                self.figures.membership_changes += changes.count() as u64;
            }
            Output::CompactLog { start } => {
                trace.note(now, node, "compact", [start.index, start.term.0]);
                self.figures.compactions += 1;
                let disk = &self.machine(node).disk;
                let persisted =
                    if disk.taint.differs { Index::MAX } else { disk.persisted_index()? };
                let pins = self.machine_mut(node).alive().known_pins.clone();
                self.checks.compacts(node, *start, persisted, &pins)?;
            }
            Output::Install(plan) => {
                trace.note(now, node, "install", [plan.start.index, plan.generation]);
                let applied = self.machine_mut(node).alive().applying();
                self.checks.installs(node, plan, applied)?;
            }
            Output::ReplaceState { generation, index } => {
                trace.note(now, node, "replace", [*index, *generation]);
                self.checks.replaces_state(node, *index)?;
            }
            Output::Answer { request_id, result } => {
                trace.note(now, node, "answer", [*request_id, u64::from(result.is_ok())]);
                trace.describe(now, node, || format!("{output:?}"));
            }
            Output::ReadReady { request_id, index } => {
                trace.note(now, node, "read ready", [*request_id, *index]);
            }
            Output::FetchSnapshot { from, offer } => {
                trace.note(now, node, "fetch snapshot", [offer.index, from.0]);
            }
            Output::Changed(raft_status) => {
                let leader = raft_status.leader.map_or(0, |leader| leader.0);
                trace.note(now, node, "changed", [raft_status.term.0, leader]);
                self.figures.elections += self.checks.raft_status(node, raft_status)?;
            }
            other => trace.describe(now, node, || format!("{other:?}")),
        }
        Ok(())
    }

    /// Reports a leader's log write to the checks. Does nothing unless the node leads.
    fn note_write_of_leader(&mut self, node: NodeId, write: &LogWrite) -> Result<()> {
        let Some(process) = &self.machine(node).process else { return Ok(()) };
        let status = process.core.status().clone();
        let applied = process.core.applied_index();
        let RaftStatus { role: Role::Leader, term, conf_state, .. } = status else { return Ok(()) };
        self.checks.disk_space.keep_voters(node, &conf_state.voters);
        self.checks.disk_space.leader_writes(node, term, write, self.now_us)?;
        for entry in write.entries.iter().filter(|entry| entry.term == term) {
            if self.checks.pins.leader_writes(entry, applied) {
                self.maybe_hand_over(node, &conf_state.voters);
            }
        }
        Ok(())
    }

    fn note_input(&mut self, node: NodeId, input: &Input) -> Result<()> {
        let now = self.now_us;
        let trace = &mut self.trace;
        match input {
            Input::Persisted { number, .. } => trace.note(now, node, "persisted", [*number]),
            Input::Applied { index, pins, nodes, generation, .. } => {
                trace.note(now, node, "applied", [*index]);
                let process = self.machine_mut(node).alive();
                if process.live.current().is_some_and(|(live, _)| live == *generation) {
                    if let Some(pins) = pins {
                        process.known_pins.clone_from(pins);
                    }
                    if let Some(nodes) = nodes {
                        process.known_nodes.clone_from(nodes);
                    }
                }
            }
            Input::Flushed { index, .. } => {
                trace.note(now, node, "flushed", [*index]);
                self.checks.flushed(node, *index);
            }
            Input::Installed(InstalledState { generation, pins, nodes, .. }) => {
                trace.note(now, node, "installed", [*generation]);
                let process = self.machine_mut(node).alive();
                process.known_pins.clone_from(pins);
                process.known_nodes.clone_from(nodes);
            }
            Input::Message { from, bytes, report, lineage, .. } => {
                trace.describe(now, node, || format!("from {from}: {:?}", message::peek(bytes)));
                // The sender's report of its disk space stays valid for one election timeout.
                let ticks = self.settings.election_ticks as u64 - 1;
                let until_us = now + ticks * self.machine(node).tick_us;
                let is_outdated = self.is_outdated((node, *from), lineage.as_ref());
                let bytes = if is_outdated { u64::MAX } else { report.spare_disk_bytes };
                self.note_disk_space((node, *from), bytes, until_us);
            }
            Input::Read { request_id } => {
                trace.describe(now, node, || format!("{input:?}"));
                let committed = self.checks.committed_last();
                if let Some(waiting) = self.machine_mut(node).alive().pending.get_mut(request_id) {
                    waiting.committed = committed;
                }
            }
            Input::DiskSpace { spare_bytes } => {
                trace.note(now, node, "disk space", [*spare_bytes]);
                self.note_disk_space((node, node), *spare_bytes, u64::MAX);
            }
            other => trace.describe(now, node, || format!("{other:?}")),
        }
        Ok(())
    }

    /// Tells the checks what `node` knows about the disk of `from`.
    fn note_disk_space(&mut self, (node, from): (NodeId, NodeId), bytes: u64, until_us: u64) {
        let core = &self.machine_mut(node).alive().core;
        let is_voter = core.status().conf_state.voters.contains(&from.0);
        let bytes = if is_voter { bytes } else { u64::MAX };
        self.checks.disk_space.hears((node, from), bytes, self.now_us..until_us);
    }

    /// Sends a message that may be lost.
    fn send(&mut self, from: NodeId, to: NodeId, urgent: bool, packet: Packet) {
        if !self.machine_mut(from).alive().addresses.contains_key(&to) {
            return self.report(from, Input::Unreachable(to));
        }
        let is_down = self.is_down(from, to);
        if (is_down || self.network.is_cut(from, to)) && self.random.chance(50) {
            self.report(from, Input::Unreachable(to));
        }
        if self.has_lost(from, to) {
            return;
        }
        if self.network.is_congested(self.now_us, from, to) {
            self.figures.congestion_drops += 1;
            return;
        }
        let link = (Channel::Raft, from, to);
        let wait = if urgent {
            self.network.pass_beside(self.now_us, link, packet.bytes())
        } else {
            self.network.pass(self.now_us, link, packet.bytes())
        };
        for delay in self.network.datagram(&mut self.random, from, to) {
            self.push(wait + delay, Event::Deliver { from, to, packet: packet.clone() });
        }
    }

    pub(super) fn save_seeds(&mut self, node: NodeId) {
        let Machine { disk, process: Some(process), .. } = self.machine_mut(node) else { return };
        let Some(seeds) = process.seed_keeper.due(&process.nodes, &*process.live) else { return };
        disk.seeds = seeds.nodes.iter().map(|seed| seed.id).collect();
        disk.seed_keys = seeds.register.clone();
        process.seed_keeper.handle_saved(seeds);
    }

    /// Removes a request that is about to be answered. Fails if it was answered before.
    fn end_waiting(&mut self, node: NodeId, request_id: RequestId) -> Result<Waiting> {
        match self.machine_mut(node).alive().pending.remove(&request_id) {
            Some(waiting) => Ok(waiting),
            None => bail!("request {request_id} is answered twice"),
        }
    }

    /// Sends the result of a request to its origin.
    pub(super) fn finish(
        &mut self,
        node: NodeId,
        waiting: Waiting,
        result: Result<Answer, Failure>,
    ) {
        match waiting.origin {
            Origin::Caller(caller, attempt) => {
                self.respond(caller, attempt, Response::Answer(result));
            }
            Origin::Peer { from, call } => {
                self.send_on_stream(
                    node,
                    from,
                    Packet::Reply { call, response: calls::encode_result(result) },
                );
            }
            Origin::Group(group, position) => self.answer_in_group(node, &group, position, result),
            Origin::Membership => self.membership_answered(node, Some(result.map(|_| ()))),
            Origin::Job(reply) => self.answer_job(reply, result),
            Origin::Operator => {}
        }
    }

    fn serve_read(&mut self, node: NodeId, waiting: Waiting, index: u64) -> Result<()> {
        if index < waiting.committed {
            bail!(
                "index {} was committed before this operation began: a read at {index}",
                waiting.committed
            );
        }
        if let Origin::Job(_) = waiting.origin {
            self.finish(node, waiting, Ok(Answer::Applied(index, Default::default())));
            return Ok(());
        }
        let (Ask::Get(key), Origin::Caller(caller, attempt)) = (&waiting.ask, &waiting.origin)
        else {
            bail!("the core reports a read as ready, but the request is not a read of a client");
        };
        let Some((_, db)) = self.machine_mut(node).alive().live.current() else {
            let failure = Failure::new(Code::NotReady, "no state yet");
            self.finish(node, waiting, Err(failure));
            return Ok(());
        };
        let view = db.view();
        let found = read::get(&*view, &collection(), key, &Revision::Now);
        if let (Err(_), Some(corruption)) = (&found, db.corruption()) {
            self.finish(node, waiting, Err(corruption.into()));
            return Ok(());
        }
        let applied = read::applied(&*view)?;
        if applied < index {
            bail!("a read at index {index} is released while the state is at {applied}");
        }
        let response = match found {
            Ok(record) => Response::Value(applied, record),
            Err(error) => bail!("a read failed: {error}"),
        };
        self.respond(*caller, *attempt, response);
        Ok(())
    }
}

/// The runtime of a simulated node.
struct SimulatedRuntime<'a> {
    cluster: &'a mut Cluster,
    node: NodeId,
}

impl Runtime for SimulatedRuntime<'_> {
    type Error = anyhow::Error;

    fn send(
        &mut self,
        to: NodeId,
        urgent: bool,
        mut frame: Envelope,
        may_embed: Option<SnapshotId>,
    ) -> Result<()> {
        if let Some(id) = may_embed
            && self.cluster.settings.embeds_snapshots
        {
            let snapshots = &self.cluster.machine_mut(self.node).alive().snapshots;
            let is_embedded = snapshots.embed(id, &mut frame).is_ok();
            self.cluster.figures.snapshots_embedded += u64::from(is_embedded);
        }
        self.cluster.send(self.node, to, urgent, Packet::Frame(encode_envelope(&frame)));
        Ok(())
    }

    fn log(&mut self, job: LogJob) -> Result<()> {
        self.cluster.log_job(self.node, job);
        Ok(())
    }

    fn apply(&mut self, mut job: ApplyJob) -> Result<()> {
        if let ApplyJob::Apply(_, entries) = &mut job {
            self.cluster.maybe_skip_write(self.node, entries);
        }
        self.cluster.apply_job(self.node, job);
        Ok(())
    }

    fn start(&mut self, task: Task) -> Result<()> {
        self.cluster.start_task(self.node, task);
        Ok(())
    }

    fn build_snapshot(&mut self) -> Result<()> {
        self.cluster.plan_build(self.node);
        Ok(())
    }

    fn prepare_snapshot(&mut self, id: SnapshotId) -> Result<()> {
        let delay = self.cluster.about(self.cluster.settings.disk.prepare_us);
        self.cluster.push_machine(self.node, delay, MachineEvent::PrepareSnapshot(id));
        Ok(())
    }

    fn forward(&mut self, forwarding: calls::Forwarding) -> Result<()> {
        let leader = forwarding.leader;
        let bytes = forwarding.encode();
        self.cluster.call(self.node, leader, bytes, None, CallFor::Clients(forwarding));
        Ok(())
    }

    fn answer(&mut self, request_id: RequestId, result: Result<Answer, Failure>) -> Result<()> {
        let waiting = self.cluster.end_waiting(self.node, request_id)?;
        let result = match self.cluster.is_unreliable(
            self.node,
            request_id,
            &waiting.ask,
            result.as_ref().is_ok_and(|answer| *answer != Answer::Declined),
        )? {
            true => Err(Failure::new(Code::OutcomeUnknown, "withheld")),
            false => result,
        };
        self.cluster.finish(self.node, waiting, result);
        Ok(())
    }

    fn serve_read(&mut self, request_id: RequestId, index: Index) -> Result<()> {
        let waiting = self.cluster.end_waiting(self.node, request_id)?;
        if self.cluster.is_unreliable(self.node, request_id, &waiting.ask, true)? {
            self.cluster.finish(
                self.node,
                waiting,
                Err(Failure::new(Code::Unavailable, "withheld")),
            );
            return Ok(());
        }
        self.cluster.serve_read(self.node, waiting, index)
    }

    fn pull(&mut self, from: NodeId, offer: SnapshotOffer) -> Result<()> {
        self.cluster.maybe_replace_source(from, &offer);
        self.cluster.fetch_snapshot(self.node, offer)
    }

    fn pulled(&mut self, input: receiver::Input) -> Result<()> {
        match input {
            receiver::Input::Superseded(_) => self.cluster.figures.pulls_overtaken += 1,
            receiver::Input::Installed(_) => self.cluster.figures.snapshots_installed += 1,
            _ => {}
        }
        self.cluster.handle_receiver(self.node, input)
    }

    fn set_address(&mut self, node: NodeId, address: Option<&str>) -> Result<()> {
        self.cluster.set_address(self.node, node, address);
        Ok(())
    }

    fn nodes_changed(&mut self, nodes: Vec<Node>) -> Result<()> {
        self.cluster.machine_mut(self.node).alive().nodes = nodes;
        self.cluster.save_seeds(self.node);
        self.cluster.check_keys(self.node)?;
        self.cluster.drop_removed_receivers(self.node)
    }

    fn status_changed(&mut self, raft_status: RaftStatus) -> Result<()> {
        self.cluster.trace.describe(self.cluster.now_us, self.node, || format!("{raft_status:?}"));
        Ok(())
    }
}
