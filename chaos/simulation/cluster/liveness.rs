//! The liveness phase: one quorum becomes reliable but perhaps slow, and every other fault stays.
//!
//! Ending all faults hides a cluster that waits for a node which will never return, and fast links
//! hide a cluster that collapses under its own retries. So in this phase, writes must commit within
//! a time that follows from their bytes and the bandwidth, no write may be replicated twice, and
//! pulls and merges must finish. The method is TigerBeetle's; see "Simulation Testing for
//! Liveness" (2023).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use ratoon_core::features::branches::first_to_advance;
use ratoon_core::replica::Method;
use ratoon_model::codec::{self, decode_entry};
use ratoon_model::log::LogStore;
use ratoon_model::storage::{LogStorage, StateStorage, Storage};
use ratoon_model::types::{ConfState, Index, NodeId, Payload, Role};
use ratoon_raft::ClientRequest;
use ratoon_snapshot_proto::TransferState;

use super::Cluster;
use super::writers::{VALUE_BYTES_MIN, Writer};

/// The range of slow links, in bytes per second. Below it, the heartbeats of the fastest simulated
/// clocks would fill the link.
const SLOW_RATES: (u64, u64) = (32_000, 100_000);
const FAST_RATE: u64 = 100_000_000;
/// The time that a slow link needs for the values of all writers.
const PAYLOAD_TIME: Duration = Duration::from_secs(14);
/// How much longer than on an ideal link the writes may take. A forwarded value crosses two links,
/// and shares them with heartbeats.
const SLOWDOWN_MAX: u64 = 4;

pub struct Liveness {
    quorum: BTreeSet<NodeId>,
    bytes_per_second: u64,
    pub writers: Vec<Writer>,
    payload_bytes: u64,
    /// The last entry that was committed before the phase.
    began_after: Index,
    /// By this time, the first write must be acknowledged, and later all work must be done.
    deadline_us: u64,
    stage: Stage,
}

/// Prepares a liveness phase that begins during a pull.
#[derive(Clone, Copy)]
pub struct Provocation {
    /// The voter that stays down until it needs a snapshot.
    absent: Option<NodeId>,
    compacted_us: u64,
    /// No further fault disturbs the pull, and clients pause during it. Without later writes, a
    /// crash makes a node forget that its last entries are committed.
    pub is_quiet: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The quorum may first need an election, or a snapshot.
    FirstWrite,
    AllWrites,
    /// Every node that the leader can reach must apply this index.
    Jobs(Index),
}

impl Cluster {
    /// Makes a voter need a snapshot: it stays away until the others have compacted their logs.
    pub fn provoke_pull(&mut self) -> Result<()> {
        let voters = self.existing_voters();
        if voters.len() < 3 {
            return Ok(());
        }
        // Most simulated states are so small that a node would never choose ranges by itself.
        if self.random.chance(500) {
            self.settings.ranges.method = Some(Method::Ranges);
        }

        let absent = *self.random.pick(&voters);
        let is_quiet = self.random.chance(700);
        self.provocation =
            Some(Provocation { absent: Some(absent), compacted_us: self.now_us, is_quiet });
        self.crash(absent)
    }

    /// Call it after each event, until the liveness phase begins.
    pub fn continue_provocation(&mut self) {
        let Some(mut provocation) = self.provocation else { return };
        if provocation.is_quiet && provocation.absent.is_none() {
            self.lull_until_us = self.lull_until_us.max(self.now_us + self.election_us());
        }

        if let Some(absent) = provocation.absent
            && self.now_us >= provocation.compacted_us + self.election_us()
        {
            let last = self.machine(absent).disk.data.log().last_index();
            let is_compacted =
                |voter: &NodeId| self.machine(*voter).disk.data.log().start().index > last;
            if self.existing_voters().iter().filter(|voter| **voter != absent).all(is_compacted) {
                provocation.absent = None;
                self.boot_after(absent, 100_000);
            } else {
                provocation.compacted_us = self.now_us;
                self.send_to_all(&ClientRequest::CompactLog);
            }
        }
        self.provocation = Some(provocation);
    }

    /// The voters that are pulling files, or key ranges of a view that they have opened.
    pub fn pulling_voters(&self) -> BTreeSet<NodeId> {
        let is_pulling_voter = |node: &NodeId| {
            let Some(process) = &self.machine(*node).process else { return false };
            let ranges = process.live.transfer.shown(None).filter(|it| it.finished_unix_ms == 0);
            process.core.status().conf_state.voters.contains(&node.0)
                && ranges.is_none_or(|ranges| ranges.state == TransferState::Pulling.name())
        };
        self.running_pulls().into_iter().map(|pull| pull.0).filter(is_pulling_voter).collect()
    }

    /// Begins the phase, unless the cluster has no quorum that could work.
    pub fn begin_liveness(&mut self) -> Result<()> {
        self.provocation = None;
        let Some(quorum) = self.choose_quorum() else { return Ok(()) };
        self.calm = true;
        self.lull_until_us = 0;

        let slow_rate = self.random.magnitude(SLOW_RATES.0, SLOW_RATES.1);
        let bytes_per_second = if self.random.chance(750) { slow_rate } else { FAST_RATE };
        self.network.become_reliable(&quorum, bytes_per_second);

        let writers = Writer::draw(&mut self.random, slow_rate * PAYLOAD_TIME.as_secs());
        let payload_bytes = writers.iter().map(Writer::bytes_left).sum();
        self.written_in_bulk = payload_bytes;
        let deadline_us = self.now_us + self.catch_up_time(bytes_per_second, payload_bytes);
        self.describe(|| format!("liveness: quorum {quorum:?}, {bytes_per_second} bytes/s"));
        self.liveness = Some(Liveness {
            quorum: quorum.clone(),
            bytes_per_second,
            writers,
            payload_bytes,
            began_after: self.checks.committed_last(),
            deadline_us,
            stage: Stage::FirstWrite,
        });

        let is_power_cut = self.random.chance(700);
        for node in self.machines.keys().copied().collect::<Vec<_>>() {
            // The cluster refuses data while the disk of any voter is full.
            self.set_disk_space(node, u64::MAX);
            if quorum.contains(&node) {
                self.make_reliable(node, is_power_cut)?;
            } else {
                self.leave_faulty(node, is_power_cut)?;
            }
        }
        self.start_writers();
        Ok(())
    }

    /// A random majority of the voters. It prefers voters that are pulling a snapshot, because
    /// nothing can then be committed until the pull ends.
    fn choose_quorum(&mut self) -> Option<BTreeSet<NodeId>> {
        let voters = self.committed_members()?.voters;
        let mut candidates = self.existing_voters();
        if !self.have_clients_started || 2 * candidates.len() <= voters.len() {
            return None;
        }

        let receivers: Vec<NodeId> = self.running_pulls().into_iter().map(|pull| pull.0).collect();
        candidates.sort_by_cached_key(|node| (!receivers.contains(node), self.random.next_u64()));
        Some(candidates.into_iter().take(voters.len() / 2 + 1).collect())
    }

    /// The voters whose machines were not retired.
    fn existing_voters(&self) -> Vec<NodeId> {
        let voters = self.committed_members().unwrap_or_default().voters.into_iter().map(NodeId);
        voters.filter(|node| self.machines.get(node).is_some_and(|it| !it.is_retired)).collect()
    }

    /// The newest committed membership.
    fn committed_members(&self) -> Option<ConfState> {
        let mut newest_first = (1..=self.checks.committed_last()).rev();
        newest_first.find_map(|index| match &self.checks.entry(index)?.payload {
            Payload::ConfChange { conf_state, .. } => Some(conf_state.clone()),
            _ => None,
        })
    }

    fn make_reliable(&mut self, node: NodeId, is_power_cut: bool) -> Result<()> {
        let is_pulling = self.running_pulls().iter().any(|(receiver, _)| *receiver == node);
        if is_power_cut && (!is_pulling || self.random.chance(200)) {
            self.crash(node)?;
        }

        let has_slow_disk = self.random.chance(150);
        // A write that takes as long as the timeout of requests cannot be told from one that hangs.
        let append_us_max =
            (2 * self.election_us()).min(1_000 * self.settings.request_timeout_ms / 4);
        let append_us = self.random.below(append_us_max);
        let machine = self.machine_mut(node);
        machine.slow_until_us = 0;
        machine.slow_append_us = if has_slow_disk { append_us } else { 0 };
        machine.disk.data.log().set_unreadable(false);
        self.boot_after(node, 100_000);
        Ok(())
    }

    /// Keeps the faults of a node outside the quorum, or makes them worse.
    fn leave_faulty(&mut self, node: NodeId, is_power_cut: bool) -> Result<()> {
        let is_paused = self.machine(node).paused_until(self.now_us).is_some();
        if is_power_cut || is_paused || self.random.chance(300) {
            return self.crash(node);
        }
        if self.random.chance(300) {
            // Cuts no longer heal, whatever their length.
            self.isolate(node, 0);
        }
        Ok(())
    }

    /// Whether the node may not boot, because its crash is one of the faults that stay.
    pub(super) fn stays_down(&self, node: NodeId) -> bool {
        self.liveness.as_ref().is_some_and(|phase| !phase.quorum.contains(&node))
            || self.provocation.is_some_and(|provocation| provocation.absent == Some(node))
    }

    /// The time for elections and for catching up by the log or by snapshots, in microseconds.
    fn catch_up_time(&self, bytes_per_second: u64, payload_bytes: u64) -> u64 {
        let logs = self.machines.values().map(|machine| machine.disk.data.log().bytes());
        let bytes = logs.max().unwrap_or(0) + self.snapshot_bytes_max + payload_bytes;
        1_000 * self.recovery_ms_max() + link_time_us(bytes, bytes_per_second)
    }

    /// Checks the progress of the phase, and ends it when all its work is done. Returns whether it
    /// goes on.
    pub fn check_liveness(&mut self) -> Result<bool> {
        let Some(phase) = &self.liveness else { return Ok(false) };
        if let Some(missing) = self.missing_in(phase) {
            if self.now_us <= phase.deadline_us {
                return Ok(true);
            }
            if self.is_still_quorum(&phase.quorum) {
                let Liveness { quorum, bytes_per_second, .. } = phase;
                bail!("nodes {quorum:?} are a quorum at {bytes_per_second} bytes/s, but {missing}");
            }
            self.liveness = None;
            return Ok(false);
        }

        let Liveness { bytes_per_second, payload_bytes, .. } = *phase;
        let (stage, time_us) = match phase.stage {
            Stage::FirstWrite => (Stage::AllWrites, self.time_for_writes(phase)),
            Stage::AllWrites => {
                self.check_replicated_once(phase.began_after)?;
                let stage = Stage::Jobs(self.checks.committed_last());
                (stage, self.catch_up_time(bytes_per_second, payload_bytes))
            }
            Stage::Jobs(_) => {
                self.figures.live_quorums += 1;
                self.liveness = None;
                return Ok(false);
            }
        };
        let phase = self.liveness.as_mut().expect("it is still running");
        phase.stage = stage;
        phase.deadline_us = self.now_us + time_us;
        Ok(true)
    }

    /// The time for the remaining writes of a quorum that has begun to commit, in microseconds.
    fn time_for_writes(&self, phase: &Liveness) -> u64 {
        // Each write may meet a node that is cut off, and waits for the disks of two nodes.
        let writes: u64 = phase.writers.iter().map(Writer::writes_left).max().unwrap_or(0);
        let latency_us = 30_000_000 + (writes + 1) * 8 * self.election_us();
        latency_us + link_time_us(phase.payload_bytes, phase.bytes_per_second)
    }

    /// What the current stage still waits for.
    fn missing_in(&self, phase: &Liveness) -> Option<String> {
        let bytes_left: u64 = phase.writers.iter().map(Writer::bytes_left).sum();
        match phase.stage {
            Stage::FirstWrite => {
                (bytes_left == phase.payload_bytes).then(|| "they commit no write".to_owned())
            }
            Stage::AllWrites => (bytes_left > 0)
                .then(|| format!("{bytes_left} of {} bytes wait", phase.payload_bytes)),
            Stage::Jobs(index) => self.unfinished_job(&phase.quorum, index),
        }
    }

    fn unfinished_job(&self, quorum: &BTreeSet<NodeId>, index: Index) -> Option<String> {
        let running = self.machines.iter();
        let running =
            running.filter_map(|(node, machine)| Some((*node, machine.process.as_ref()?)));
        let leaders = running.clone().filter(|(_, found)| found.core.status().role == Role::Leader);
        let Some((leader, leading)) = leaders.max_by_key(|(_, found)| found.core.status().term)
        else {
            return Some("no node leads".to_owned());
        };

        for (node, process) in running {
            let is_member = leading.core.status().conf_state.contains(node);
            let is_reliable = quorum.contains(&node) || !self.machine(node).needs_refill();
            let applied = process.core.applied_index();
            if is_member
                && is_reliable
                && self.network.is_connected(leader, node)
                && applied < index
            {
                return Some(format!("node {node} stays at index {applied}, before {index}"));
            }
        }

        let view = leading.live.current()?.1.view();
        let merge = first_to_advance(&*view, 0).ok()??;
        Some(format!("the merge of index {merge} does not finish"))
    }

    /// Whether the premise of the phase still holds. A change of the membership may have been in
    /// flight when it began, and a crash may have cost a node its log.
    fn is_still_quorum(&self, quorum: &BTreeSet<NodeId>) -> bool {
        let processes = quorum.iter().filter_map(|node| {
            let process = self.machine(*node).process.as_ref()?;
            (!self.machine(*node).needs_refill()).then_some((*node, process))
        });
        let processes: BTreeMap<_, _> = processes.collect();
        let is_quorum = |members: &ConfState| {
            let voters = members.voters.iter();
            let present = voters.filter(|voter| processes.contains_key(&NodeId(**voter)));
            2 * present.count() > members.voters.len()
        };

        let newest = processes.values().max_by_key(|process| process.core.commit_index());
        newest.is_some_and(|process| is_quorum(&process.core.status().conf_state))
            && self.committed_members().is_some_and(|members| is_quorum(&members))
    }

    /// Checks that no leader has appended a value twice, however often its writer has retried.
    fn check_replicated_once(&self, after: Index) -> Result<()> {
        let mut seen = BTreeMap::new();
        for index in after + 1..=self.checks.committed_last() {
            let Some(entry) = self.checks.entry(index) else { continue };
            let Payload::Command(bytes) = &entry.payload else { continue };
            let (_, request) = decode_entry(bytes.clone())?;
            let is_value = request.len() as u64 > VALUE_BYTES_MIN
                && codec::decode_request(request.clone())?.session.is_some();
            if is_value {
                let earlier = seen.insert((entry.term, request), index);
                ensure!(earlier.is_none(), "a retry was appended again: {earlier:?} and {index}");
            }
        }
        Ok(())
    }
}

/// The time that these bytes may take on a link, in microseconds.
fn link_time_us(bytes: u64, bytes_per_second: u64) -> u64 {
    SLOWDOWN_MAX * bytes * 1_000_000 / bytes_per_second
}
