//! Two jobs that read all stored data in order to detect corruption. They never repair it.
//!
//! `SelfCheck` runs on every node, and only verifies that node's checksums.
//!
//! `Scrubber` runs on the leader. A *scrub* compares the rows of all nodes, and then has each node
//! verify its *packs*, which hold the content of users' files. The leader verifies the packs in
//! object stores. A scrub pauses between reads, unless an operator has asked for it to run `now`. A
//! *cycle* is a periodic scrub of everything. Each step of the job:
//!
//! 1. opens `Copies`, which are read-only views of all nodes' states at one log index;
//! 2. compares ranges of keys, or verifies packs, for a few seconds;
//! 3. commits the *position* that it has reached, so that the next leader can continue there.
//!
//! A node is *absent* from a step if a call to it has failed (*lost*), or if its view is at another
//! index (*stale*). The scrub reports it as *missed*.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use ratoon_api::backoff::Backoff;
use ratoon_api::parse::milliseconds;
use ratoon_files::{PackWalk, Packs};
use ratoon_jobs::host::{Job, JobStep};
use ratoon_model::kv::{Family, View};
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::{
    RowRange, ScrubPosition, ScrubProgress, ScrubRow, Verdict,
};
use ratoon_model::proto::v1::{Scrub, ScrubRequest, ScrubStatus};
use ratoon_model::row_range::after;
use ratoon_model::types::{
    ClusterTime, Code, Command, Failure, Index, NodeId, REPAIR_COMPLETED, ScrubCommand, UnixTime,
};
use ratoon_raft::Condition;
use ratoon_store::read;
use slog::{error, info, warn};

use super::copies::{Copies, LONG_PATIENCE, SHORT_PATIENCE};
use super::ranges::Sweep;
use super::reconcile::Goal;
use super::{CallKind, Host, own_view, state as stored};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long one step uses its views.
const STEP_TIME: Duration = Duration::from_secs(5);
/// A read is followed by a pause this many times as long, so that a scrub takes 5% of the time of
/// any disk.
const PAUSE_FACTOR: u32 = 19;
/// The longest pause after a read. A disk that has hung once must not stop the scrub for hours.
const PAUSE_MAX: Duration = Duration::from_mins(1);
/// The next cycle begins this many times sooner after a missed node, a dispute or a snapshot.
const REPEAT_DIVISOR: u64 = 7;
/// The family number that stands for the packs in a position. A position is a column family and a
/// key, and the packs count as one more family, after the real families.
const PACKS: u32 = Family::ALL.len() as u32;

/// Pauses after a read of `bytes` that took `work_time`, to limit both the rate and the load on the disk.
async fn pace(host: &Arc<dyn Host>, bytes: u64, work_time: Duration) {
    let allotted = Duration::from_millis(bytes * 1000 / host.options().scrub.bytes_per_second);
    let pause_for_rate = allotted.saturating_sub(work_time);
    let pause_for_disk = PAUSE_FACTOR * work_time;
    host.sleep(pause_for_rate.max(pause_for_disk).min(PAUSE_MAX)).await;
}

/// The job that reads this node's own rows and packs after a crash or the install of a snapshot,
/// without waiting for a cycle. It verifies their checksums, and compares nothing with other nodes.
pub struct SelfCheck {
    host: Arc<dyn Host>,
    /// Whether the first step is still to come. That step only waits, so that the starting node has
    /// the disk to itself.
    is_starting: bool,
}

impl SelfCheck {
    pub fn new(host: Arc<dyn Host>) -> SelfCheck {
        SelfCheck { host, is_starting: true }
    }
}

#[async_trait]
impl Job for SelfCheck {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let live = self.host.live();
        let pause = 2 * POLL_INTERVAL;
        let generation = live.generation();
        let has_intact_state = || live.health().mark().is_some();
        // Before its refill, an old copy of a disk does not know which packs it should have.
        let is_due =
            !live.health().is_checked() && has_intact_state() && !live.health().has_lost_log();
        let is_first_step = std::mem::replace(&mut self.is_starting, false);
        if is_first_step || !is_due {
            return Ok(JobStep::Idle { pause });
        }
        let bytes = read_own(&self.host).await?;
        // If a snapshot has replaced the state meanwhile, the new state needs a check of its own.
        if generation == live.generation() {
            info!(self.host.logger(), "has read all data of this node"; "bytes" => bytes);
            live.health().note_checked(true);
        }
        Ok(JobStep::Worked { pause })
    }
}

/// Reads all rows and packs of this node, and returns their size in bytes.
async fn read_own(host: &Arc<dyn Host>) -> Result<u64, Failure> {
    let mut sweep = Sweep::new();
    let mut total = 0;
    loop {
        let began = host.instant();
        let next = sweep.next(&*own_view(host)?, host.options().scrub.range_bytes)?;
        let Some((_, sum)) = next else { break };
        total += sum.bytes;
        pace(host, sum.bytes, host.instant() - began).await;
    }
    let mut walk = PackWalk::AtStart;
    while walk != PackWalk::Ended {
        let page = walk.next_page(&*own_view(host)?, host.options().files.packs.page)?;
        for (id, row) in page.into_iter().filter(|(_, row)| row.holders.contains(&host.id().0)) {
            let began = host.instant();
            Packs::new(host.clone()).verify(id).await?;
            total += row.bytes;
            pace(host, row.bytes, host.instant() - began).await;
        }
    }
    Ok(total)
}

/// Notifies each node whose rows differ from the majority's rows, so that it quarantines itself.
pub(super) async fn notify_outvoted(copies: &Copies<'_>) {
    let outvoted = std::mem::take(&mut copies.tally().outvoted);
    for (node, (range, sum)) in outvoted {
        let place = copies.describe(&range);
        let index = copies.opened.index;
        let reason = format!("{place} differ from those of the majority at index {index}");
        let verdict = Verdict { range: Some(range), sum: Some(sum), reason };
        copies.ask_one(node, CallKind::Outvoted(verdict)).await;
    }
}

/// The leader's job. It begins cycles when they are due, and advances the running scrubs.
pub struct Scrubber {
    host: Arc<dyn Host>,
    /// The list of packs, cached so that they are listed only once for each scrub.
    packs: Option<PackList>,
    /// The last position that was read again because a node had replaced its state.
    repeated: Option<ScrubPosition>,
}

struct PackList {
    /// The log index at which the scrub began.
    scrub_index: Index,
    /// The ids of the packs, in ascending order.
    ids: Vec<PackId>,
}

#[async_trait]
impl Job for Scrubber {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let Some(command) = self.next_command().await? else {
            return Ok(JobStep::Idle { pause: POLL_INTERVAL });
        };
        self.host.propose(Command::from(command)).await?;
        Ok(JobStep::Worked { pause: Duration::ZERO })
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(POLL_INTERVAL, 4 * POLL_INTERVAL)
    }
}

impl Scrubber {
    pub fn new(host: Arc<dyn Host>) -> Scrubber {
        Scrubber { host, packs: None, repeated: None }
    }

    fn is_in_charge(&self) -> bool {
        self.host.leads() && self.host.condition() < Condition::Quarantined
    }

    /// Works on the most urgent scrub, and returns the command that records its progress. If no scrub
    /// is running, returns the command that starts a cycle, once that is due.
    async fn next_command(&mut self) -> Result<Option<ScrubCommand>, Failure> {
        if !self.is_in_charge() {
            return Ok(None);
        }
        let view = own_view(&self.host)?;
        let row = stored::row(&*view)?;
        let members = read::conf_state(&*view)?;
        let Some((scrub, position)) = most_urgent(&row.running) else {
            self.packs = None;
            let is_due = self.is_cycle_due(&*view, row)?;
            return Ok(is_due.then(|| ScrubCommand::Start(ScrubRequest::default())));
        };
        let nodes = [members.voters, members.learners].concat().into_iter().map(NodeId).collect();
        let progress = self.advance(nodes, scrub, position).await?;
        Ok(Some(ScrubCommand::Advance(progress)))
    }

    fn is_cycle_due(&self, view: &dyn View, row: ScrubRow) -> Result<bool, Failure> {
        if row.status.as_ref().is_some_and(may_alarm_be_over) {
            return Ok(true);
        }
        let last_cycle = row.status.and_then(|status| status.last_cycle);
        let was_conclusive = last_cycle
            .as_ref()
            .is_none_or(|cycle| cycle.is_conclusive() && cycle.unread_packs == 0);
        let has_unchecked_snapshots = !row.uncompared.is_empty();
        let divisor = if was_conclusive && !has_unchecked_snapshots { 1 } else { REPEAT_DIVISOR };
        let every = Duration::from_millis(milliseconds(self.host.options().scrub.every) / divisor);

        // Disks also rot while they are off, and only the time of day counts that.
        let now = self.host.now();
        let ended_at = match last_cycle {
            Some(cycle) => UnixTime::from_millis(cycle.finished_unix_ms),
            None => read::created_at(view)?,
        };
        let by_day = (now.unix - ended_at).saturating_sub(read::clock_unconfirmed(view)?);
        let by_running = now.monotonic - ClusterTime::from_millis(row.cycle_ms);
        Ok(!every.is_zero() && by_running.max(by_day) >= every)
    }

    /// Opens new views on all nodes, and continues a scrub with them.
    async fn advance(
        &mut self,
        nodes: Vec<NodeId>,
        mut scrub: Scrub,
        position: ScrubPosition,
    ) -> Result<ScrubProgress, Failure> {
        let host = &self.host.clone();
        let mut copies = Copies::open(host, nodes, patience(&scrub)).await?;
        copies.add_stale().await;
        if position == ScrubPosition::default() {
            // The block caches of the nodes would hide corruption.
            copies.ask(&copies.nodes, CallKind::Refresh(true)).await;
        }

        let position = match self.read_from(&copies, &mut scrub, position).await {
            // Corruption prevents this node from finding out what to read. It still leads, so no
            // other node can take over. The scrub ends, and reports all nodes as missed.
            Err(_) if host.condition() == Condition::Corrupt => {
                add_nodes(&mut scrub.missed_nodes, copies.nodes.iter().map(|node| node.0));
                None
            }
            position => position?,
        };
        if position.is_none() {
            for (node, failure) in &copies.tally().lost {
                warn!(host.logger(), "a scrub has missed a node"; "peer" => node.0, "error" => %failure);
            }
            info!(host.logger(), "a scrub has ended"; "result" => scrub.outcome());
        }
        Ok(ScrubProgress { scrub: Some(scrub), position })
    }

    /// Compares ranges and then verifies packs, for about `STEP_TIME`. Returns the position at which to
    /// continue, or None if the scrub is complete.
    async fn read_from(
        &mut self,
        copies: &Copies<'_>,
        scrub: &mut Scrub,
        mut position: ScrubPosition,
    ) -> Result<Option<ScrubPosition>, Failure> {
        let view = copies.own_view()?;
        let deadline = self.host.instant() + STEP_TIME;
        let ranges = stored::ranges(&*view, &scrub.collection)?;
        let mut absent_after_first_read = None;

        loop {
            let bytes_before = scrub.bytes;
            let next = match remaining(&ranges, &position) {
                Some(range) => Some(compare(copies, &range, scrub).await),
                None => self.verify_next_pack(copies, &*view, &position, scrub).await?,
            };

            add_nodes(&mut scrub.corrupt_nodes, copies.tally().corrupt.iter().map(|node| node.0));
            let absent = absent_nodes(copies);
            let work_time = std::mem::take(&mut copies.tally().work_time);

            let has_lost_a_node = match absent_after_first_read {
                Some(absent_at_first) => absent.len() > absent_at_first,
                None => self.take_second_chance(copies, &position),
            };
            absent_after_first_read.get_or_insert(absent.len());
            if has_lost_a_node {
                // The next step repeats this read with new views, which gives the node another chance.
                scrub.bytes = bytes_before;
                return Ok(Some(position));
            }

            // A corrupt node does not count as missed, because its repair compares all its rows.
            let missed = absent.into_iter().filter(|node| !scrub.corrupt_nodes.contains(node));
            add_nodes(&mut scrub.missed_nodes, missed);

            if !scrub.now {
                pace(&self.host, scrub.bytes - bytes_before, work_time).await;
            }
            let Some(next) = next else { return Ok(None) };
            if self.host.instant() >= deadline || !self.is_in_charge() {
                return Ok(Some(next));
            }
            position = next;
        }
    }

    /// Whether to repeat the first read of a step, because a node is up but no longer has its view:
    /// a repair has just replaced its state. A position is repeated only once, so the scrub goes on.
    fn take_second_chance(&mut self, copies: &Copies<'_>, position: &ScrubPosition) -> bool {
        let has_lost_view = |failure: &Failure| failure.code == Code::ConditionFailed;
        if !copies.tally().lost.values().any(has_lost_view) {
            return false;
        }
        self.repeated.replace(position.clone()).as_ref() != Some(position)
    }

    /// Has the nodes verify the first pack from `position` on. Returns the position after that pack, or
    /// None if no pack is left.
    async fn verify_next_pack(
        &mut self,
        copies: &Copies<'_>,
        view: &dyn View,
        position: &ScrubPosition,
        scrub: &mut Scrub,
    ) -> Result<Option<ScrubPosition>, Failure> {
        let packs = match &mut self.packs {
            Some(cached) if cached.scrub_index == scrub.index => cached,
            outdated => {
                let ids = stored::packs(view, &scrub.collection)?;
                outdated.insert(PackList { scrub_index: scrub.index, ids })
            }
        };

        let is_done = |id: &PackId| position.family == PACKS && id.to_bytes() < position.key;
        let done_count = packs.ids.partition_point(is_done);
        let Some(id) = packs.ids.get(done_count).copied() else { return Ok(None) };
        let next = ScrubPosition { family: PACKS, key: after(&id.to_bytes()) };
        let Some(row) = ratoon_files::pack(view, id)? else { return Ok(Some(next)) };

        if row.store.is_empty() {
            // Other nodes that are corrupt are skipped, because they verify their packs after their
            // repair.
            let mut nodes = copies.nodes.clone();
            nodes.retain(|node| *node == self.host.id() || !copies.tally().corrupt.contains(node));
            let answers = copies.ask(&nodes, CallKind::VerifyPack(id.to_bytes())).await;
            scrub.corrupt_packs +=
                answers.values().filter(|answer| answer.is_pack_corrupt).count() as u64;
            scrub.bytes += row.bytes;
            return Ok(Some(next));
        }

        match Packs::new(self.host.clone()).verify_in_store(id).await {
            Ok(true) => scrub.bytes += row.bytes,
            Ok(false) => scrub.corrupt_packs += 1,
            // The health condition `store_unreachable` has the reason.
            Err(_) => scrub.unread_packs += 1,
        }
        Ok(Some(next))
    }
}

/// Whether a repair has completed during an alarm, after the last cycle began. A new cycle should
/// then follow: only a cycle clears an alarm, and until then no node gets a snapshot.
fn may_alarm_be_over(status: &ScrubStatus) -> bool {
    let began_unix_ms = status.last_cycle.as_ref().map_or(0, |cycle| cycle.started_unix_ms);
    let mut completed = status.repairs.iter().filter(|repair| repair.event == REPAIR_COMPLETED);
    !status.alarm.is_empty() && completed.any(|repair| repair.unix_ms > began_unix_ms)
}

/// Chooses the scrub to work on. Scrubs that an operator wants `now` come first. Among equals,
/// scrubs of a single collection come first.
fn most_urgent(running: &[ScrubProgress]) -> Option<(Scrub, ScrubPosition)> {
    running
        .iter()
        .filter_map(|progress| progress.scrub.clone().zip(progress.position.clone()))
        .min_by_key(|(scrub, _)| (!scrub.now, scrub.collection.is_empty()))
}

/// How long a failing call is retried. A paced scrub waits long enough for a node to restart. Once
/// a scrub has missed a node, it hardly waits any more.
fn patience(scrub: &Scrub) -> Duration {
    if !scrub.missed_nodes.is_empty() {
        POLL_INTERVAL
    } else if scrub.now {
        SHORT_PATIENCE
    } else {
        LONG_PATIENCE
    }
}

fn absent_nodes(copies: &Copies<'_>) -> Vec<u64> {
    copies.tally().lost.keys().chain(&copies.quorum.stale).map(|node| node.0).collect()
}

/// What is left of the first range that is not done.
fn remaining(ranges: &[RowRange], position: &ScrubPosition) -> Option<RowRange> {
    ranges.iter().find_map(|range| {
        let is_begun = range.family == position.family && range.start < position.key;
        if is_begun {
            range.rest_after(position.key.clone())
        } else if range.family >= position.family {
            Some(range.clone())
        } else {
            None
        }
    })
}

/// Compares the first part of a range, and returns the position after it.
async fn compare(copies: &Copies<'_>, range: &RowRange, scrub: &mut Scrub) -> ScrubPosition {
    let (part, sums) = copies.first_part(range).await;
    let ends_family = part.end.is_empty();
    let family = if ends_family { part.family + 1 } else { part.family };
    let next = ScrubPosition { family, key: part.end.clone() };
    scrub.bytes += sums.values().map(|sum| sum.bytes).max().unwrap_or(0);
    let result = copies.reconcile(part, sums, Goal::Scrub).await;
    // A scrub reports only its first dispute, and goes on after it.
    if let Err(Failure { code: Code::Diverged, message, .. }) = result
        && scrub.disputed.is_empty()
    {
        error!(copies.host.logger(), "replicas differ"; "alarm" => &message);
        scrub.disputed = message;
    }
    notify_outvoted(copies).await;
    next
}

/// Adds `more` to `nodes`, which stays sorted and free of duplicates.
fn add_nodes(nodes: &mut Vec<u64>, more: impl Iterator<Item = u64>) {
    *nodes = nodes.iter().copied().chain(more).collect::<BTreeSet<_>>().into_iter().collect();
}
