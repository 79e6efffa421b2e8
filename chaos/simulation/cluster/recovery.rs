//! The state that a cluster must reach by itself after all faults have ended.

use anyhow::{Context, Result, ensure};
use ratoon_api::parse::milliseconds;
use ratoon_core::features::integrity::content_digest;
use ratoon_core::replica::Readiness;
use ratoon_model::limits::{BUILD_RETRY_PAUSE, CLOCK_SKEW_MS_MAX, OFFER_PAUSE_MAX};
use ratoon_model::storage::{Generations, StateStorage, Storage};
use ratoon_model::types::{ConfState, NodeId, Role};
use ratoon_raft::RaftStatus;

use super::Cluster;
use super::machine::{Machine, Stored, Waiting};
use crate::checks::paused::Peer;
use crate::checks::{pins, transfers};

/// Scrubs and repairs may each wait a minute for a node.
const REPAIRS_MS_MAX: u64 = 300_000;

impl Cluster {
    /// Deadline for recovery, in milliseconds after the end of all faults.
    pub fn recovery_ms_max(&self) -> u64 {
        let settings = &self.settings;
        let election_ms = settings.tick_ms * settings.election_ticks as u64;
        60_000
            + 40 * election_ms
            + 4 * settings.lease_ms
            + 4 * settings.pin_age_ms_max
            + 6 * settings.request_timeout_ms
            + self.transfers_ms_max()
            + self.rot.as_ref().map_or(0, |_| REPAIRS_MS_MAX)
    }

    /// Time in which all nodes can pull a snapshot one after another at the rate limit.
    fn transfers_ms_max(&self) -> u64 {
        let bytes_of = |stored: &Stored| stored.parts.iter().map(|part| part.len() as u64).sum();
        let largest: u64 = self.contents.values().map(|stored| bytes_of(stored)).max().unwrap_or(0);
        match self.settings.transfer.bytes_per_second {
            0 => 0,
            rate => 2 * self.machines.len() as u64 * largest * 1000 / rate,
        }
    }

    /// Whether the cluster has recovered; Err: what is missing.
    pub fn is_recovered(&self) -> Result<(), String> {
        let nodes: Vec<NodeId> = self
            .machines
            .iter()
            .filter(|(node, machine)| !machine.is_retired && !self.checks.is_removed(**node))
            .map(|(node, _)| *node)
            .collect();
        for node in &nodes {
            let status = self.machine(*node).process.as_ref().map(|it| it.live.health.status());
            if self.machine(*node).disk.taint.differs
                || self.machine(*node).disk.is_old_copy
                || status.iter().any(|it| *it != Default::default())
            {
                return Err(format!("node {node} is not repaired: {status:?}"));
            }
        }
        let leader = self.leader(&nodes)?;
        self.has_right_time(leader)?;
        let conf_state = self.raft_status(leader).conf_state.clone();
        for node in nodes.iter().filter(|node| !self.is_stranded(**node, &conf_state)) {
            self.has_converged(*node, leader, &conf_state)?;
        }
        if let Some(node) = self.untold_node(&conf_state) {
            return Err(format!("node {node} was removed, and still runs"));
        }
        if let Some(member) = members(&conf_state).find(|member| !nodes.contains(member)) {
            return Err(format!("the lost node {member} is still a member"));
        }
        if !self.clients_are_served() || !self.operator_is_idle() {
            return Err("a client or the operator has not completed its requests".to_owned());
        }
        Ok(())
    }

    /// A removed node that is still running, although it could learn of its removal from a member.
    fn untold_node(&self, conf_state: &ConfState) -> Option<NodeId> {
        let mut removed = self.machines.iter().filter(|(node, _)| self.checks.is_removed(**node));
        let is_untold = |machine: &Machine| {
            let process = machine.process.as_ref();
            process.is_some_and(|process| match &process.nodes[..] {
                [] => machine.disk.seeds.iter().any(|seed| conf_state.contains(*seed)),
                nodes => nodes.iter().any(|node| conf_state.contains(node.id)),
            })
        };
        removed.find(|(_, machine)| is_untold(machine)).map(|(node, _)| *node)
    }

    /// Whether a node cannot find the cluster: it never was a member, and all members that it knows
    /// from its enrollment have been removed.
    fn is_stranded(&self, node: NodeId, conf_state: &ConfState) -> bool {
        let machine = self.machine(node);
        matches!(machine.disk.data.directory().current_generation(), Ok(None))
            && !conf_state.contains(node)
            && !machine.disk.seeds.iter().any(|seed| conf_state.contains(*seed))
    }

    fn raft_status(&self, node: NodeId) -> &RaftStatus {
        self.machine(node).process.as_ref().expect("it lives").core.status()
    }

    fn leader(&self, nodes: &[NodeId]) -> Result<NodeId, String> {
        for node in nodes {
            if self.machine(*node).process.is_none() {
                return Err(format!("node {node} is down"));
            }
        }
        let leads = |node: &&NodeId| self.raft_status(**node).role == Role::Leader;
        let leaders: Vec<NodeId> = nodes.iter().filter(leads).copied().collect();
        match leaders[..] {
            [leader] => Ok(leader),
            _ => Err(format!("one node must lead, but the leaders are {leaders:?}")),
        }
    }

    /// All clocks of machines are right now, so the clock of the cluster must be right, too.
    fn has_right_time(&self, leader: NodeId) -> Result<(), String> {
        let machine = self.machine(leader);
        let now = machine.now(self.now_us);
        let process = machine.process.as_ref().expect("it lives");
        let shown = process.commit_clock.now(now);
        match shown.unix.as_millis().abs_diff(now.unix.as_millis()) > 2 * CLOCK_SKEW_MS_MAX {
            true => Err(format!("the clock of the cluster shows {shown:?} instead of {now:?}")),
            false => Ok(()),
        }
    }

    fn has_converged(
        &self,
        node: NodeId,
        leader: NodeId,
        conf_state: &ConfState,
    ) -> Result<(), String> {
        let process = self.machine(node).process.as_ref().expect("it lives");
        let core = &process.core;
        let leads = &self.machine(leader).process;
        let applied = leads.as_ref().expect("it lives").core.applied_index();
        let raft_status = core.status();
        let learner = process.nodes.iter().any(|known| known.id == node && known.learner);
        let is_member = match raft_status.role {
            Role::Leader | Role::Follower => true,
            Role::Learner => learner,
            Role::Candidate | Role::Enrolled => false,
        };
        if !is_member || raft_status.leader != Some(leader) || raft_status.conf_state != *conf_state
        {
            return Err(format!("node {leader} leads, but node {node} reports {raft_status:?}"));
        }
        if core.applied_index() != applied || core.commit_index() != applied {
            let own = core.applied_index();
            return Err(format!("node {node} is at index {own}, the leader at {applied}"));
        }
        let now = self.machine(node).now(self.now_us);
        let pull = process.bulk.receiver.status(now);
        let readiness = Readiness {
            has_lost_log: process.live.health.has_lost_log(),
            condition: process.live.health.condition(),
            raft_status: raft_status.clone(),
            caught_up_at: core.caught_up_at(),
            has_state: process.live.current().is_some(),
            is_pulling: pull.is_some_and(|pull| !pull.state.is_final())
                || process.live.transfer.is_pulling_ranges(),
        };
        if let Some(problem) = readiness.problem(now) {
            return Err(format!("node {node} is not ready: {problem}"));
        }
        self.require_healthy(node)?;
        if let Some((request_id, waiting)) = process.pending.first_key_value() {
            let Waiting { origin, ask, .. } = waiting;
            return Err(format!(
                "node {node} has not answered request {request_id}, {origin:?}: {ask:?}"
            ));
        }
        let status = process.bulk.receiver.status(self.machine(node).now(self.now_us));
        let disk = &self.machine(node).disk;
        let is_staging_empty = disk.staging.is_empty() && disk.data.directory().staged().is_none();
        transfers::check_receiver(node, status.as_ref(), is_staging_empty)
            .and_then(|()| transfers::check_source(node, process.source.sender.slots_taken()))
            .and_then(|()| pins::check_released(node, &process.known_pins))
            .and_then(|()| self.check_compacted(node))
            .map_err(|error| error.to_string())
    }

    /// Checks all nodes during the recovery: the leader must make progress with each of them.
    pub fn check_progress(&mut self) -> Result<()> {
        let running = || self.machines.iter().filter(|(_, machine)| machine.process.is_some());
        let leader = running().map(|(node, _)| *node).find(|node| {
            let raft_status = self.raft_status(*node);
            raft_status.role == Role::Leader && !self.checks.is_removed(*node)
        });
        let Some(leader) = leader else { return Ok(()) };
        let core = &self.machine(leader).process.as_ref().expect("a leader lives").core;
        let commit = core.commit_index();
        let term = core.status().term;
        let mut peers = Vec::new();
        for (node, matched) in core.matched_indexes() {
            let Some(machine) = self.machines.get(&node) else { continue };
            let Some(process) = machine.process.as_ref() else { continue };
            let status = process.bulk.receiver.status(machine.now(self.now_us));
            let is_pulling = status.is_some_and(|status| !status.state.is_final())
                || process.live.transfer.is_pulling_ranges();
            peers.push(Peer { node, matched, is_pulling });
        }
        // A corrupt leader builds no snapshot.
        let patience_ms = self.paused_ms_max() + self.rot.as_ref().map_or(0, |_| REPAIRS_MS_MAX);
        self.checks.paused.observe(self.now_us / 1000, term, commit, &peers, patience_ms)
    }

    /// How long a peer may make no progress before the leader offers it a snapshot. An earlier
    /// offer may have to time out first, and the leader pauses after failed pulls and failed
    /// builds.
    fn paused_ms_max(&self) -> u64 {
        let settings = &self.settings;
        let election_ms = settings.tick_ms * settings.election_ticks as u64;
        milliseconds(OFFER_PAUSE_MAX + BUILD_RETRY_PAUSE) + 2 * settings.lease_ms + 10 * election_ms
    }

    /// Checks the run as a whole, after the cluster has recovered.
    pub fn judge(&mut self) -> Result<()> {
        let mut final_states = Vec::new();
        for (node, machine) in &self.machines {
            let Some(process) = &machine.process else { continue };
            if let Some((_, db)) = process.live.current()
                && !self.checks.is_removed(*node)
            {
                self.check_keys(*node)?;
                self.checks.digest(*node, &content_digest(&*db.view())?)?;
                final_states.push((*node, db));
            }
        }
        if self.rot.is_some() {
            self.members().into_iter().try_for_each(|node| self.check_rows(node))?;
        }
        ensure!(self.figures.entries > 0, "nothing was ever committed");
        let conf_state = self.newest_members(|_| true);
        let stranded = |node: &&NodeId| {
            let lives = !self.machine(**node).is_retired;
            lives && conf_state.as_ref().is_some_and(|known| self.is_stranded(**node, known))
        };
        self.figures.stranded += self.machines.keys().filter(stranded).count() as u64;
        self.figures.undecided_histories += self.checks.judge(&self.genesis())?;
        // These come last, because the first wrong response says more than the state to which it has led.
        for (node, db) in final_states {
            self.checks.ends(&*db.view()).with_context(|| format!("node {node} in the end"))?;
        }
        Ok(())
    }
}

fn members(conf_state: &ConfState) -> impl Iterator<Item = NodeId> {
    conf_state.voters.iter().chain(&conf_state.learners).map(|id| NodeId(*id))
}
