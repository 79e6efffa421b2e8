//! Runs the core's background jobs in each node. Whatever they await becomes a simulation event.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::FutureExt;
use futures::channel::oneshot::Sender;
use ratoon_api::parse::milliseconds;
use ratoon_core::features::integrity::{self, ScrubAnswer, ScrubCall};
use ratoon_core::host::{Host, JobOptions, Priority, ScrubOptions};
use ratoon_core::replica::timing::scrub_call_timeout;
use ratoon_core::replica::{ApplyOutput, calls};
use ratoon_core::store::read::contacts::Contacts;
use ratoon_model::types::{Code, Failure, Index, NodeId, Role};
use ratoon_raft::{Answer, ClientRequest, Condition, Input, RequestId};
use ratoon_snapshot_proto::receiver;

use super::calls::Origin;
use super::machine::CallFor;
use super::{Ask, Caller, Cluster};
use crate::world::{Effect, NodeHost, NodeParts, Owner, Readings, Reply, at_once};

const NO_SCRUBS: ScrubOptions =
    ScrubOptions { every: Duration::ZERO, bytes_per_second: 1 << 20, range_bytes: 1 << 20 };

/// The jobs of a process. Its tasks are cancelled when this is dropped.
pub struct Jobs {
    host: Arc<NodeHost>,
    /// The last request before the node was quarantined. All later requests have arrived at a
    /// quarantined node.
    pub refuses_after: Option<RequestId>,
    /// Tasks that wait until an index is applied.
    waiting: Vec<(Index, Sender<()>)>,
}

impl Jobs {
    pub fn note_applied<S>(&self, output: &ApplyOutput<S>) {
        self.host.jobs().note_applied(output);
    }
}

impl Drop for Jobs {
    fn drop(&mut self) {
        self.host.stop();
    }
}

impl Cluster {
    pub(super) fn start_jobs(&mut self, node: NodeId) {
        let options = JobOptions {
            collect: self.settings.collect,
            files: self.settings.files,
            replications: self.settings.replications,
            ranges: self.settings.ranges,
            scrub: self.rot.as_ref().map_or(NO_SCRUBS, |rot| rot.options),
            condition_delay_max: std::time::Duration::MAX,
        };
        let site = self.site;
        let environment = self.environment.clone();
        let logger = self.logger.new(slog::o!("node" => node.0));
        let machine = self.machine_mut(node);
        let storage = machine.disk.data.clone();
        let snapshots = machine.disk.store.clone();
        let remains = machine.disk.state();
        let owner = Owner { site, node, life: machine.life };
        let process = machine.alive();
        let live = process.live.clone();
        let book = process.book.clone();
        let parts = NodeParts { options, logger, live, storage, snapshots, book, remains };
        let host = NodeHost::boot(environment, owner, parts);
        host.start(Priority::Normal, ratoon_core::jobs::supervise(host.clone()).boxed());
        process.jobs = Some(Jobs { host, refuses_after: None, waiting: Vec::new() });
    }

    fn jobs(&self, node: NodeId) -> Option<&Jobs> {
        self.machines.get(&node)?.process.as_ref()?.jobs.as_ref()
    }

    /// Any running node, as a client would find one.
    pub fn some_host(&mut self) -> Option<Arc<dyn Host>> {
        let node = self.some_node();
        Some(self.jobs(node)?.host.clone())
    }

    /// The contacts of idle mirrors that any running node has.
    pub fn contacts(&self) -> Contacts {
        let all = Contacts::default();
        for (node, machine) in &self.machines {
            let Some(jobs) = self.jobs(*node) else { continue };
            let own = jobs.host.live().contacts(machine.now(self.now_us).instant);
            all.merge(own.after(0).contacts);
        }
        all
    }

    pub(super) fn host(&self, node: NodeId) -> Option<Arc<NodeHost>> {
        Some(self.jobs(node)?.host.clone())
    }

    pub fn is_running(&self, node: NodeId) -> bool {
        self.jobs(node).is_some()
    }

    pub(super) fn answer_scrub(
        &mut self,
        node: NodeId,
        call: ScrubCall,
    ) -> Result<ScrubAnswer, Failure> {
        let jobs = self.jobs(node).ok_or_else(|| Failure::new(Code::Unavailable, "it is down"))?;
        at_once(integrity::answer(&jobs.host.without_delays(), call))
    }

    /// Brings the host of a node up to date. Err: the node is suspended for this time, in microseconds.
    pub fn prepare_poll(&self, node: NodeId) -> Result<(), u64> {
        let machine = self.machine(node);
        if let Some(until_us) = machine.paused_until(self.now_us) {
            return Err(until_us - self.now_us);
        }
        let process = machine.process.as_ref().expect("the tasks of a dead process are dropped");
        let local_time = machine.now(self.now_us);
        let readings = Readings {
            local_time,
            now: process.commit_clock.now(local_time),
            leads: process.core.status().role == Role::Leader,
            applied_index: process.core.applied_index(),
        };
        process.jobs.iter().for_each(|jobs| jobs.host.set_readings(readings));
        Ok(())
    }

    /// Executes what a task of this node has asked for while it was polled.
    pub fn take_effects(&mut self, node: NodeId) -> Result<()> {
        let effects = self.jobs(node).map(|jobs| jobs.host.take_effects()).unwrap_or_default();
        effects.into_iter().try_for_each(|effect| self.take_effect(node, effect))
    }

    fn take_effect(&mut self, node: NodeId, effect: Effect) -> Result<()> {
        if !self.is_running(node) || self.halts_by_disk(node)? {
            return Ok(());
        }
        let process = self.machine_mut(node).alive();
        match effect {
            Effect::Call(to, call, reply) => {
                // The transport usually notices a broken connection long before the timeout.
                let limit = match !self.calm && self.random.chance(100) {
                    true => scrub_call_timeout(&call),
                    false => Duration::from_millis(self.settings.request_timeout_ms),
                };
                self.call(
                    node,
                    to,
                    calls::encode_scrub(call),
                    Some(milliseconds(limit)),
                    CallFor::Scrub(reply),
                );
            }
            Effect::Request(request, route, reply) => {
                let ask = Ask::Request(request.clone());
                let request_id = process.add_request(Origin::Job(reply), ask);
                let is_time = matches!(&request, ClientRequest::Propose(bytes) if bytes.is_empty());
                self.figures.times_proposed += u64::from(is_time);
                self.report(node, Input::Client { request_id, request, route });
            }
            Effect::CatchUp(reply) => {
                let request_id = process.add_request(Origin::Job(reply), Ask::Get(Vec::new()));
                self.report(node, Input::Read { request_id });
            }
            Effect::AwaitApplied(index, reached) => {
                process.jobs.as_mut().expect("it runs").waiting.push((index, reached));
            }
            Effect::Reach(to, reply) => {
                let is_reached =
                    to == node || (!self.is_down(node, to) && self.network.is_connected(node, to));
                // The task may have given up.
                let _unheard = reply.send(is_reached);
            }
            Effect::Status(reply) => {
                self.sample_channels(node);
                // The task may have ended.
                let _unheard = reply.send(self.node_status(node));
            }
            Effect::Report(input) => self.pass_on(node, input),
            Effect::TellReceiver(receiver::Input::Offer(offer)) => {
                self.figures.ranges_given_up += 1;
                self.check_reason_for_files(node)?;
                self.fetch_snapshot(node, offer)?;
            }
            Effect::TellReceiver(input) => self.handle_receiver(node, input)?,
            Effect::Respond(attempt, response) => self.respond(Caller::Operator, attempt, response),
            Effect::Replaced => self.end_replaced(node)?,
            Effect::Stop => self.finish_stop(node)?,
            Effect::Restart => {
                self.crash(node)?;
                self.boot_after(node, 1_000);
            }
        }
        Ok(())
    }

    fn pass_on(&mut self, node: NodeId, input: Input) {
        if let Input::Health { condition, .. } = input {
            let process = self.machine_mut(node).alive();
            let last = (condition >= Condition::Quarantined).then_some(process.next_request_id);
            let jobs = process.jobs.as_mut().expect("it runs");
            jobs.refuses_after = last.map(|last| jobs.refuses_after.unwrap_or(last));
            self.trace.note(self.now_us, node, "condition", [condition as u64]);
            self.figures.freezes += u64::from(condition == Condition::Frozen);
        }
        self.report(node, input);
    }

    pub(super) fn answer_job(&mut self, reply: Reply<Answer>, result: Result<Answer, Failure>) {
        // The task may have given up.
        let _unheard = reply.send(result);
    }

    /// Wakes the tasks whose index is applied now.
    pub(super) fn wake_jobs(&mut self) {
        for process in self.machines.values_mut().filter_map(|machine| machine.process.as_mut()) {
            if let Some(jobs) = process.jobs.as_mut().filter(|jobs| !jobs.waiting.is_empty()) {
                let applied = process.core.applied_index();
                jobs.waiting.retain(|(index, task)| *index > applied && !task.is_canceled());
            }
        }
    }

    /// Fails if a job has met an error that indicates a bug. Jobs retry failures, so a bug would
    /// otherwise show only as slowness.
    pub fn check_jobs(&self) -> Result<()> {
        for (node, machine) in &self.machines {
            let Some(jobs) = self.jobs(*node) else { continue };
            for job in jobs.host.jobs().board.status(machine.now(self.now_us)) {
                let is_defect =
                    match job.failure.as_ref().and_then(|found| Code::parse(&found.code)) {
                        Some(Code::Internal) => true,
                        // Other jobs also read object stores, which may return wrong data.
                        Some(Code::Corrupt) => job.name == "collector" && self.rot.is_none(),
                        _ => false,
                    };
                ensure!(!is_defect, "a job of node {node} has failed: {job:?}");
            }
        }
        Ok(())
    }
}
