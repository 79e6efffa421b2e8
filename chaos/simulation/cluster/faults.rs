//! Starts and ends faults, and finally ends all of them.

use std::time::Duration;

use anyhow::Result;
use ratoon_api::parse::milliseconds;
use ratoon_core::host::FileOptions;
use ratoon_model::storage::Storage;
use ratoon_model::types::{NodeId, Role, SnapshotId};
use ratoon_raft::{ClientRequest, Input, Route};
use ratoon_snapshot_proto::SnapshotOffer;

use super::calls::Origin;
use super::staging::StagedChunk;
use super::{Ask, Cluster, Event};

/// A fault starts or ends.
#[derive(Clone, Debug)]
pub enum Fault {
    Crash,
    /// A node is shut down gracefully and restarted.
    Stop,
    /// Several nodes crash at the same time.
    MassCrash,
    /// A node is down until the others have compacted their logs, so that it needs a snapshot.
    Absence,
    /// The operator requests a compaction on all nodes.
    CompactAll,
    Partition,
    /// The leader is partitioned off, just long enough to be replaced.
    Isolation,
    /// Some network links fail, each in one direction.
    OneWay,
    /// Some links become slow.
    Clog,
    Pause,
    /// All clients pause.
    Lull,
    /// The wall clock of a machine jumps.
    Clock,
    /// The receiver or the source of a pull crashes, or their link fails.
    Pull,
    /// The operator requests a compaction or a snapshot, or quarantines a snapshot.
    Maintenance,
    /// A bit flips in a machine's staged or stored snapshots.
    BitFlip,
    /// A machine's log becomes unreadable.
    LogRead,
    /// A machine is lost permanently.
    Loss,
    /// A disk is copied, or rolled back to its copy.
    OldDisk,
    /// The disk of a machine has only its reserve left, or is slow for long enough to cause a handover.
    FullDisk,
    /// The disk has space again.
    FreeDisk(NodeId),
    /// These links work again.
    Heal(Vec<(NodeId, NodeId)>),
    /// These links have normal delays again.
    Unclog(Vec<(NodeId, NodeId)>),
}

impl Cluster {
    /// Schedules the first fault of each kind.
    pub(super) fn plan_faults(&mut self) {
        for fault in [
            Fault::Crash,
            Fault::MassCrash,
            Fault::Absence,
            Fault::Partition,
            Fault::Isolation,
            Fault::OneWay,
            Fault::Clog,
            Fault::Pause,
            Fault::Lull,
            Fault::Clock,
            Fault::Pull,
            Fault::Maintenance,
            Fault::BitFlip,
            Fault::LogRead,
            Fault::Loss,
            Fault::FullDisk,
            Fault::Stop,
            Fault::OldDisk,
        ] {
            self.plan_fault(fault);
        }
    }

    fn plan_fault(&mut self, fault: Fault) {
        let faults = &self.settings.faults;
        let mean_ms = match fault {
            Fault::Crash => faults.crash_ms,
            Fault::Stop => faults.stop_ms,
            Fault::MassCrash => faults.mass_crash_ms,
            Fault::Absence => faults.absence_ms,
            Fault::Partition => faults.partition_ms,
            Fault::Isolation => faults.isolation_ms,
            Fault::OneWay => faults.one_way_ms,
            Fault::Clog => faults.clog_ms,
            Fault::Pause => faults.pause_ms,
            Fault::Lull => faults.lull_ms,
            Fault::Clock => faults.clock_ms,
            Fault::Pull => faults.pull_ms,
            Fault::Maintenance => faults.maintenance_ms,
            Fault::BitFlip => faults.bit_flip_ms,
            Fault::LogRead => faults.log_read_ms,
            Fault::Loss => faults.loss_ms,
            Fault::OldDisk => faults.old_disk_ms,
            Fault::FullDisk => faults.full_disk_ms,
            Fault::Heal(_) | Fault::Unclog(_) | Fault::FreeDisk(_) | Fault::CompactAll => 0,
        };
        if mean_ms > 0 {
            let delay = self.random.interval(mean_ms * 1000);
            self.push(delay, Event::Fault(fault));
        }
    }

    pub(super) fn fault(&mut self, fault: Fault) -> Result<()> {
        let is_sequel = matches!(
            fault,
            Fault::Heal(_) | Fault::Unclog(_) | Fault::FreeDisk(_) | Fault::CompactAll
        );
        let is_quiet = self.provocation.is_some_and(|provocation| provocation.is_quiet);
        if self.calm || (is_quiet && !is_sequel) {
            return Ok(());
        }
        self.trace.describe(self.now_us, NodeId(0), || format!("fault: {fault:?}"));
        self.plan_fault(fault.clone());
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        match fault {
            Fault::Crash => {
                let node = *self.random.pick(&nodes);
                self.crash_for_a_while(node)?;
            }
            Fault::Stop => self.stop_some_node(),
            Fault::MassCrash => {
                let share = *self.random.pick(&[300, 600, 1000]);
                for node in nodes {
                    if self.random.chance(share) {
                        self.crash_for_a_while(node)?;
                    }
                }
            }
            Fault::Absence => self.leave_behind(&nodes)?,
            Fault::CompactAll => self.send_to_all(&ClientRequest::CompactLog),
            Fault::Partition => {
                let links = self.links_between_halves(&nodes);
                self.cut(links);
            }
            Fault::Isolation => self.isolate_leader(&nodes),
            Fault::OneWay => {
                let links = self.some_links(&nodes);
                self.cut(links);
            }
            Fault::Clog => self.clog(&nodes),
            Fault::Pause => {
                let node = *self.random.pick(&nodes);
                self.pause(node);
            }
            Fault::Lull => {
                self.lull_until_us = self.now_us + self.random.magnitude(500_000, 20_000_000);
            }
            Fault::Clock => {
                let node = *self.random.pick(&nodes);
                self.set_clock(node);
            }
            Fault::Pull => self.disturb_a_pull()?,
            Fault::Maintenance => {
                let node = *self.random.pick(&nodes);
                self.run_operator_request(node);
            }
            Fault::BitFlip | Fault::LogRead | Fault::Loss | Fault::OldDisk => {
                let node = *self.random.pick(&nodes);
                self.corruption(node, &fault)?;
            }
            Fault::FullDisk => {
                let node = *self.random.pick(&nodes);
                if self.random.chance(150) {
                    self.machine_mut(node).slow_until_us = self.now_us + 10_000_000;
                } else {
                    self.fill_disk(node);
                }
            }
            Fault::FreeDisk(node) => self.set_disk_space(node, u64::MAX),
            Fault::Heal(links) => {
                links.into_iter().for_each(|(from, to)| self.network.heal(from, to))
            }
            Fault::Unclog(links) => {
                links.into_iter().for_each(|(from, to)| self.network.restore_speed(from, to));
            }
        }
        Ok(())
    }

    fn clog(&mut self, nodes: &[NodeId]) {
        let links = self.some_links(nodes);
        for (from, to) in &links {
            let delay = self.random.magnitude(10_000, 2_000_000);
            self.network.slow_down(*from, *to, delay);
        }
        let length = self.fault_length();
        self.push(length, Event::Fault(Fault::Unclog(links)));
    }

    fn fill_disk(&mut self, node: NodeId) {
        self.set_disk_space(node, 0);
        let length = self.fault_length();
        self.push(length, Event::Fault(Fault::FreeDisk(node)));
    }

    /// Makes the clock of a machine jump by up to 60 days.
    fn set_clock(&mut self, node: NodeId) {
        let jump = self.random.magnitude(1, 60 * 24 * 3_600_000) as i64;
        self.machine_mut(node).skew_ms = if self.random.chance(500) { jump } else { -jump };
    }

    /// All links between two random halves of the nodes.
    fn links_between_halves(&mut self, nodes: &[NodeId]) -> Vec<(NodeId, NodeId)> {
        let side: Vec<bool> = nodes.iter().map(|_| self.random.chance(500)).collect();
        let mut links = Vec::new();
        for (one, first) in nodes.iter().zip(&side) {
            let others = nodes.iter().zip(&side).filter(|(_, second)| *second != first);
            links.extend(others.map(|(other, _)| (*one, *other)));
        }
        links
    }

    /// Corrupts or destroys a machine's stored data.
    fn corruption(&mut self, node: NodeId, fault: &Fault) -> Result<()> {
        match fault {
            Fault::BitFlip => self.flip_bit(node),
            Fault::LogRead => self.machine(node).disk.data.log().set_unreadable(true),
            Fault::OldDisk => self.copy_or_restore_disk(node)?,
            _ => self.lose_machine(node)?,
        }
        Ok(())
    }

    /// Ends all faults (pauses end as scheduled) and restarts all nodes that are down.
    pub fn end_faults(&mut self) {
        self.calm = true;
        self.lull_until_us = 0;
        self.network.end_faults();
        self.restart_clients();
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        for node in nodes {
            let machine = self.machine_mut(node);
            machine.skew_ms = 0;
            machine.slow_until_us = 0;
            machine.slow_append_us = 0;
            machine.disk.data.log().set_unreadable(false);
            self.set_disk_space(node, u64::MAX);
            self.boot_after(node, 100_000);
        }
    }

    pub(super) fn set_disk_space(&mut self, node: NodeId, spare_bytes: u64) {
        self.environment.set_spare_disk_bytes(self.site, node, spare_bytes);
        self.report_disk_space(node);
    }

    /// Measures the disk of a node.
    pub(super) fn report_disk_space(&mut self, node: NodeId) {
        let spare_bytes = self.environment.spare_disk_bytes(self.site, node);
        self.report(node, Input::DiskSpace { spare_bytes });
    }

    fn pause(&mut self, node: NodeId) {
        let until = self.now_us + self.fault_length();
        let now_us = self.now_us;
        let answered_us = self.answered_within_us();
        let machine = self.machine_mut(node);
        // Keep the count while requests from the last pause may still be queued.
        if now_us > machine.delayed_until_us + answered_us {
            machine.delayed_requests = 0;
        }
        // A new pause must not end before the current pause, because the events of the machine are
        // already postponed to the end of the current pause.
        machine.paused_until_us = machine.paused_until_us.max(until);
        machine.delayed_until_us = machine.delayed_until_us.max(until);
        self.figures.pauses += 1;
    }

    fn fault_length(&mut self) -> u64 {
        self.random.interval(self.settings.faults.length_ms * 1000)
    }

    pub(super) fn crash_for_a_while(&mut self, node: NodeId) -> Result<()> {
        self.crash(node)?;
        let length = self.fault_length();
        self.boot_after(node, length);
        Ok(())
    }

    fn some_links(&mut self, nodes: &[NodeId]) -> Vec<(NodeId, NodeId)> {
        let count = 1 + self.random.below(2 * nodes.len() as u64);
        let mut links = Vec::new();
        for _ in 0..count {
            let link = (*self.random.pick(nodes), *self.random.pick(nodes));
            if link.0 != link.1 {
                links.push(link);
            }
        }
        links
    }

    fn leave_behind(&mut self, nodes: &[NodeId]) -> Result<()> {
        let node = *self.random.pick(nodes);
        self.crash(node)?;
        // A leader keeps the log for a follower until the follower has been silent for an election timeout.
        let silent_us = 3 * self.election_us();
        self.push(silent_us, Event::Fault(Fault::CompactAll));
        self.boot_after(node, silent_us + 3 * self.settings.disk.flush_us + self.election_us());
        Ok(())
    }

    /// Isolates the leader briefly. It returns before its requests time out, and finds other
    /// entries at their indexes.
    fn isolate_leader(&mut self, nodes: &[NodeId]) {
        let leads = |node: &&NodeId| {
            let process = self.machine(**node).process.as_ref();
            process.is_some_and(|process| process.core.status().role == Role::Leader)
        };
        let Some(&leader) = nodes.iter().find(leads) else { return };
        let length_us = self.random.between(self.election_us(), 3 * self.election_us());
        self.isolate(leader, length_us);
    }

    /// Sometimes cuts off a leader that has just offered a snapshot, if its successor could offer
    /// another snapshot with the same index.
    pub(super) fn maybe_replace_source(&mut self, leader: NodeId, offer: &SnapshotOffer) {
        let mut stored = self.machines.values().flat_map(|machine| &machine.disk.snapshots);
        let has_twin =
            stored.any(|(id, it)| *id != offer.reference.id && it.manifest.index == offer.index);
        if has_twin && !self.calm && self.random.chance(500) {
            self.isolate(leader, 6 * self.election_us());
        }
    }

    /// Isolates a node that has just stored a pack, so that it does not see the pack's row before
    /// the upload deadline has passed.
    pub fn isolate_past_upload_deadline(&mut self, node: NodeId) {
        let FileOptions { upload_ttl, grace, .. } = self.settings.files;
        self.isolate(node, 1_000 * milliseconds(upload_ttl + grace + Duration::from_secs(2)));
    }

    pub(super) fn isolate(&mut self, node: NodeId, length_us: u64) {
        let others = self.machines.keys().copied().filter(|other| *other != node);
        let links = others.flat_map(|other| [(node, other), (other, node)]).collect();
        self.cut_for(links, length_us);
    }

    pub(super) fn election_us(&self) -> u64 {
        1_000 * self.settings.tick_ms * self.settings.election_ticks as u64
    }

    pub(super) fn cut(&mut self, links: Vec<(NodeId, NodeId)>) {
        let length_us = self.fault_length();
        self.cut_for(links, length_us);
    }

    fn cut_for(&mut self, links: Vec<(NodeId, NodeId)>, length_us: u64) {
        let new = links.iter().filter(|(from, to)| self.network.cut(*from, *to)).count();
        self.figures.cuts += new as u64;
        self.push(length_us, Event::Fault(Fault::Heal(links)));
    }

    /// Crashes the receiver or the source of a pull, or cuts the link between them.
    fn disturb_a_pull(&mut self) -> Result<()> {
        let pulls = self.running_pulls();
        if pulls.is_empty() {
            return Ok(());
        }
        let (receiver, source) = *self.random.pick(&pulls);
        match self.random.below(3) {
            0 => self.crash_for_a_while(receiver)?,
            1 => self.crash_for_a_while(source)?,
            _ => self.cut(vec![(receiver, source), (source, receiver)]),
        }
        Ok(())
    }

    /// Sometimes makes a leader that has renewed a pin hand over to a voter that will not apply the
    /// renewal for a while.
    pub(super) fn maybe_hand_over(&mut self, leader: NodeId, voters: &[u64]) {
        if self.calm || voters.is_empty() || !self.random.chance(self.settings.faults.handovers) {
            return;
        }
        let successor = NodeId(*self.random.pick(voters));
        // After ten election timeouts, the successor would notice it and step down.
        let until_us = self.now_us + 9 * self.election_us();
        if successor != leader
            && let Some(machine) = self.machines.get_mut(&successor)
            && let Some(process) = &mut machine.process
        {
            process.workers.applies_from_us = until_us;
            self.send_operator_request(leader, ClientRequest::TransferLeader(successor));
        }
    }

    /// Declares the newest snapshot of a node corrupt, and quarantines it.
    fn lose_a_snapshot(&mut self, node: NodeId) {
        let machine = self.machine_mut(node);
        let newest = machine.disk.snapshots.values().max_by_key(|stored| stored.offer.meta.index);
        let Some(id) = newest.map(|stored| stored.offer.meta.id) else { return };
        if machine.process.is_some() {
            self.set_aside(node, id);
        }
    }

    /// Flips a bit in a staged snapshot, or in a part of a stored snapshot.
    fn flip_bit(&mut self, node: NodeId) {
        let mut random = self.random.fork();
        let disk = &mut self.machine_mut(node).disk;
        if random.chance(500) {
            let Some(StagedChunk { id, part, chunk, bytes }) = disk.staging.flip_bit(&mut random)
            else {
                return;
            };
            self.figures.staged_flips += 1;
            let numbers = [u64::from(part), u64::from(chunk)];
            self.trace.note(self.now_us, node, "staged bit flips", numbers);
            // The receiver may take the corrupt bytes for a valid start of the chunk and fetch the
            // rest. Then the CRC does not match, and it fetches the whole chunk again.
            return self.checks.resent.allow(node, id, 2 * u64::from(bytes));
        }
        let ids: Vec<SnapshotId> = disk.snapshots.keys().copied().collect();
        if ids.is_empty() {
            return;
        }
        let id = *random.pick(&ids);
        let parts = &disk.snapshots[&id].parts;
        let part = random.below(parts.len() as u64) as usize;
        let bytes = parts[part].len() as u64;
        if bytes > 0 {
            disk.flipped_bits.insert((id, part as u32, random.below(bytes)));
            self.figures.stored_flips += 1;
            self.trace.note(self.now_us, node, "stored bit flips", [part as u64]);
        }
    }

    fn run_operator_request(&mut self, node: NodeId) {
        if self.random.chance(200) {
            // Like a cron job that runs on all nodes at the same time: if there are no writes, all
            // snapshots have the same index.
            return self.send_to_all(&ClientRequest::BuildSnapshot);
        }
        let request = match self.random.below(5) {
            0 => return self.lose_a_snapshot(node),
            1 | 2 => ClientRequest::CompactLog,
            _ => ClientRequest::BuildSnapshot,
        };
        self.send_operator_request(node, request);
    }

    pub(super) fn send_to_all(&mut self, request: &ClientRequest) {
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        nodes.into_iter().for_each(|node| self.send_operator_request(node, request.clone()));
    }

    pub(super) fn send_operator_request(&mut self, node: NodeId, request: ClientRequest) {
        let now_us = self.now_us;
        let machine = self.machine_mut(node);
        machine.delayed_requests += u64::from(machine.paused_until(now_us).is_some());
        let Some(process) = &mut machine.process else { return };
        let request_id = process.add_request(Origin::Operator, Ask::Request(request.clone()));
        self.report(node, Input::Client { request_id, request, route: Route::AnyLeader });
    }
}
