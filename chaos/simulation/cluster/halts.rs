//! Processes halted by a failing disk in the middle of a step, and machines that are lost
//! permanently.
//!
//! A node halts if it cannot write its log or its state, or cannot read its log. The simulation
//! then starts it again. If its machine is lost, the operator replaces the node.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use ratoon_core::FEATURES;
use ratoon_core::store::State;
use ratoon_model::log::{HardState, LogStart};
use ratoon_model::storage::{StateStorage, Storage};
use ratoon_model::types::{ConfState, NodeId};
use ratoon_raft::{Core, Halt};

use super::Cluster;
use super::machine::Disk;

impl Cluster {
    /// Crashes a node's process if its disk has failed. Returns whether it did.
    pub(super) fn halts_by_disk(&mut self, node: NodeId) -> Result<bool> {
        if !self.machine(node).disk.data.fuse().is_blown() {
            return Ok(false);
        }
        self.figures.halts += 1;
        self.trace.note(self.now_us, node, "disk error", []);
        self.crash_for_a_while(node)?;
        Ok(true)
    }

    /// Passes an input to a core. Returns false if the core halted the process, which only an
    /// unreadable log or a rollback may cause.
    pub(super) fn call_core(
        &mut self,
        node: NodeId,
        call: impl FnOnce(&mut Core) -> Result<(), Halt>,
    ) -> Result<bool> {
        let machine = self.machine_mut(node);
        let fails = machine.disk.data.log().is_unreadable();
        match call(&mut machine.alive().core) {
            Ok(()) => Ok(true),
            Err(Halt::Log(_)) if fails => {
                self.halt_by_log(node)?;
                Ok(false)
            }
            Err(halt) if halt.needs_refill() => {
                self.restart_for_refill(node, &halt)?;
                Ok(false)
            }
            Err(halt) => bail!("it halts: {halt}"),
        }
    }

    pub(super) fn halt_by_log(&mut self, node: NodeId) -> Result<()> {
        self.figures.log_read_halts += 1;
        self.trace.note(self.now_us, node, "log unreadable", []);
        self.crash_for_a_while(node)
    }

    /// Whether the cluster can tolerate the loss of a machine or its log: no other lost machine is
    /// still a member, and the remaining voters are a quorum, of which one knows the newest
    /// membership. Without that voter, they could wait for the lost machine forever.
    pub(super) fn may_be_lost(&self, node: NodeId) -> bool {
        self.lost_members().is_empty()
            && !self.operator_removes()
            && !self.needs_all_nodes()
            && !self.checks.is_removed(node)
            && !self.machine(node).is_retired
            && self
                .newest_members(|other| other != node && self.is_voter(other))
                .is_some_and(|members| may_lose(&members, node))
    }

    /// Destroys a machine or its log, if the cluster can tolerate that.
    pub(super) fn lose_machine(&mut self, node: NodeId) -> Result<()> {
        if !self.may_be_lost(node) {
            return Ok(());
        }
        if self.random.chance(500) {
            return self.lose_log(node);
        }
        self.figures.machines_lost += 1;
        self.trace.note(self.now_us, node, "lost", []);
        self.checks.crash(node);
        let policy = self.settings.pin_policy();
        let machine = self.machine_mut(node);
        machine.process = None;
        machine.is_lost = true;
        machine.is_retired = true;
        let start = LogStart::default();
        let hard_state = HardState::default();
        let chain = std::mem::take(&mut machine.disk.chain);
        machine.disk = Disk { chain, ..Disk::empty(start, hard_state, BTreeSet::new(), policy) };
        Ok(())
    }

    /// Destroys only a node's log, with its term and its vote, and starts the node again.
    fn lose_log(&mut self, node: NodeId) -> Result<()> {
        self.crash_for_a_while(node)?;
        let disk = &mut self.machine_mut(node).disk;
        let Some(db) = disk.state() else { return Ok(()) };
        let state = State::load(&*db.view(), FEATURES)?;
        disk.data.lose_log(LogStart { index: state.applied(), term: state.applied_term() })?;
        self.checks.loses_log(node);
        self.trace.note(self.now_us, node, "log lost", [state.applied()]);
        Ok(())
    }

    /// Whether a member does not vote, because it has lost its log and the leader has not refilled
    /// it yet.
    pub(super) fn has_lost_log(&self) -> bool {
        self.members().into_iter().any(|node| self.machine(node).needs_refill())
    }

    /// Whether the node is running and considers itself a voter.
    fn is_voter(&self, node: NodeId) -> bool {
        let process = self.machine(node).process.as_ref();
        process.is_some_and(|it| it.core.status().conf_state.voters.contains(&node.0))
    }

    /// Lost machines that are still members.
    pub(super) fn lost_members(&self) -> Vec<NodeId> {
        let lost = self.machines.iter().filter(|(_, machine)| machine.is_lost);
        lost.map(|(node, _)| *node).filter(|node| !self.checks.is_removed(*node)).collect()
    }

    /// The current membership, as reported by a running node that `is_asked` selects. That node must
    /// have applied all committed entries, and the entry of the membership that it uses. None if
    /// there is no such node.
    pub(super) fn newest_members(&self, is_asked: impl Fn(NodeId) -> bool) -> Option<ConfState> {
        let newest = self.checks.committed_last();
        let asked = self.machines.iter().filter(|(node, _)| is_asked(**node));
        let mut cores = asked.filter_map(|(_, machine)| Some(&machine.process.as_ref()?.core));
        let core =
            cores.find(|core| core.applied_index() >= newest.max(core.membership_index()))?;
        Some(core.status().conf_state.clone())
    }
}

/// Whether the cluster keeps a quorum without this node, even if the node is being promoted.
fn may_lose(members: &ConfState, node: NodeId) -> bool {
    match (members.voters.contains(&node.0), members.contains(node)) {
        (true, _) => members.voters.len() >= 3,
        (false, true) => members.voters.len() >= 2,
        (false, false) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_minority_may_be_lost_even_if_it_is_about_to_be_promoted() {
        let members = |voters: &[u64]| ConfState {
            voters: voters.to_vec(),
            learners: vec![9],
            ..ConfState::default()
        };
        assert!(may_lose(&members(&[1, 2, 3]), NodeId(2)));
        assert!(!may_lose(&members(&[1, 2]), NodeId(2)));
        // A learner may be promoted before its loss is detected.
        assert!(may_lose(&members(&[1, 2]), NodeId(9)));
        assert!(!may_lose(&members(&[1]), NodeId(9)));
        assert!(may_lose(&members(&[1]), NodeId(8)));
    }
}
