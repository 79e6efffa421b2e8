//! Snapshots of a machine's disk, to which the machine is rolled back later.
//!
//! Only a rollback that the other voters have witnessed is safe, so no other is made. Every
//! invariant must then hold, and the node must be refilled. No node without a rollback may believe
//! that it had one.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Result, ensure};
use ratoon_model::proto::internal::v1::{Lineage, Position};
use ratoon_model::storage::memory::MemoryStorage;
use ratoon_model::storage::{Generations, Storage};
use ratoon_model::types::{ConfState, NodeId, Register};
use ratoon_raft::{Halt, log_position};

use super::machine::Disk;
use super::{Cluster, Event};

/// A snapshot of a disk, without the Raft snapshots and pulls that it had.
pub struct OldDisk {
    data: MemoryStorage,
    seeds: BTreeSet<NodeId>,
    seed_keys: Arc<Register>,
    members: ConfState,
}

fn order(position: Position) -> (u64, u64, bool) {
    (position.term, position.index, position.has_voted)
}

impl Cluster {
    /// Whether `node` may ignore a frame of `from`, because it has seen a later state of the sender.
    pub(super) fn is_outdated(
        &mut self,
        (node, from): (NodeId, NodeId),
        lineage: Option<&Lineage>,
    ) -> bool {
        let Some(sent) = lineage.and_then(|lineage| lineage.starts.last()) else { return false };
        let peers = &self.machine_mut(node).alive().core.lineage().peers;
        let Some(seen) = peers.get(&from.0).copied() else { return false };
        let is_earlier = sent.position.map(order) < seen.position.map(order);
        is_earlier || sent.start < seen.start || self.machine(from).disk.is_old_copy
    }

    /// Rolls a machine back if that is safe. Otherwise takes a snapshot of its disk, unless it has a
    /// usable one. The node may be running.
    pub(super) fn copy_or_restore_disk(&mut self, node: NodeId) -> Result<()> {
        let Some(members) = self.newest_members(|_| true) else { return Ok(()) };
        if self.may_be_lost(node) && self.is_witnessed(node, &members)? {
            return self.restore_disk(node);
        }

        // The snapshot must know the members, or it could find a quorum without a witness.
        let is_current = self.newest_members(|other| other == node).is_some();
        if !is_current || !members.contains(node) || !self.may_be_lost(node) {
            return Ok(());
        }
        if self.machine(node).old_disk.as_ref().is_some_and(|old| old.members == members) {
            return Ok(());
        }
        if self.random.chance(300) {
            self.crash_for_a_while(node)?;
        }
        let machine = self.machine_mut(node);
        let Disk { data, seeds, seed_keys, .. } = &machine.disk;
        let old = OldDisk {
            data: data.copy(),
            seeds: seeds.clone(),
            seed_keys: seed_keys.clone(),
            members,
        };
        // The position of the log is compared later, and an unfinished install would still move it.
        if old.data.directory().install_plan()?.is_none() {
            machine.old_disk = Some(old);
        }
        Ok(())
    }

    /// Whether `node` has a snapshot, and each other voter has saved a later position of it.
    fn is_witnessed(&self, node: NodeId, members: &ConfState) -> Result<bool> {
        let Some(old) = self.machine(node).old_disk.as_ref().filter(|old| old.members == *members)
        else {
            return Ok(false);
        };
        let copied = order(log_position(old.data.log())?);
        for voter in members.voters.iter().filter(|voter| **voter != node.0) {
            let record = self.machine(NodeId(*voter)).disk.data.directory().lineage()?;
            let seen = record.peers.get(&node.0).and_then(|seen| seen.position);
            if seen.is_none_or(|seen| order(seen) <= copied) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn restore_disk(&mut self, node: NodeId) -> Result<()> {
        self.trace.note(self.now_us, node, "rolled back", []);
        self.figures.disks_restored += 1;
        self.crash_for_a_while(node)?;
        // Frames from before the witnesses saw the later state do not outlive their connections.
        self.queue.retain(|_, event| {
            !matches!(event, Event::Deliver { to, packet: super::Packet::Frame(_), .. } if *to == node)
        });

        let policy = self.settings.pin_policy();
        let machine = self.machine_mut(node);
        let OldDisk { data, seeds, seed_keys, .. } =
            machine.old_disk.take().expect("it is witnessed");
        let chain = std::mem::take(&mut machine.disk.chain);
        let empty = Disk::empty(Default::default(), Default::default(), seeds, policy);
        machine.disk = Disk { data, seed_keys, chain, is_old_copy: true, ..empty };
        self.checks.loses_log(node);
        self.checks.loses_state(node);
        self.checks.resent.removed(node, |_| true);

        // Alone, it may start several times before it meets anyone.
        if self.random.chance(300) {
            self.isolate(node, 5 * self.election_us());
        }
        Ok(())
    }

    /// Restarts a node that has found itself rolled back, as `src/node/raft_thread.rs` does.
    pub(super) fn restart_for_refill(&mut self, node: NodeId, halt: &Halt) -> Result<()> {
        let disk = &mut self.machine_mut(node).disk;
        ensure!(disk.is_old_copy, "it was not rolled back, but halts: {halt}");
        // If the disk fails, the next start finds the loss again.
        disk.is_old_copy = disk.data.directory().mark_lost(&halt.to_string()).is_err();
        self.trace.note(self.now_us, node, "finds its rollback", []);
        self.crash_for_a_while(node)
    }

    /// Sometimes saves what a node has seen of the others.
    pub(super) fn maybe_save_lineage(&mut self, node: NodeId) -> Result<()> {
        if !self.random.chance(200) {
            return Ok(());
        }
        let machine = self.machine_mut(node);
        let directory = machine.disk.data.directory().clone();
        let record = machine.alive().core.lineage();
        if directory.lineage()?.peers != record.peers && directory.save_lineage(record).is_err() {
            self.halts_by_disk(node)?;
        }
        Ok(())
    }
}
