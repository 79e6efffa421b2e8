//! Reads everything that the nodes store. The leader compares the rows of all nodes, and has each verify
//! its packs. The position is replicated, so the next leader continues there.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use slog::{error, info, warn};

use super::copies::{Copies, LONG_PATIENCE_MS, SHORT_PATIENCE_MS};
use super::ranges::{Sweep, after};
use super::{CallKind, Host, own_view};
use crate::backoff::Backoff;
use crate::files::{PackId, Packs};
use crate::host::{Job, JobStep};
use crate::kv::{Family, View};
use crate::proto::internal::v1::{RowRange, ScrubPosition, ScrubProgress, Verdict};
use crate::proto::v1::{Scrub, ScrubRequest};
use crate::raft::Condition;
use crate::state::{files, read, scrub as stored};
use crate::types::{Code, Command, Failure, Index, NodeId, ScrubCommand};

const POLL_MS: u64 = 500;
/// One view is used for this time. Then the position is committed.
const STEP_MS: u64 = 5_000;
/// A read is followed by a pause this many times as long, so that it takes 5 % of the time of any disk.
const PAUSE_FACTOR: u64 = 19;
/// A disk that has hung once must not stop the scrub for hours.
const PAUSE_MS_MAX: u64 = 60_000;
/// The next cycle begins this many times sooner after a missed node, a dispute or a snapshot.
const REPEAT_DIVISOR: u64 = 7;
/// The `family` of a position among the packs.
const PACKS: u32 = Family::ALL.len() as u32;

async fn pace(host: &Arc<dyn Host>, bytes: u64, work_ms: u64) {
    let by_rate = (bytes * 1000 / host.options().scrub.bytes_per_second).saturating_sub(work_ms);
    host.sleep(by_rate.max(PAUSE_FACTOR * work_ms).min(PAUSE_MS_MAX)).await;
}

/// After a crash or an install, a node reads its own rows and packs without waiting for a cycle. That
/// verifies their checksums; the chain compares what it has applied.
pub struct SelfCheck {
    host: Arc<dyn Host>,
    /// The first step only waits, so that the start of the node has the disk to itself.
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
        let (live, pause_ms) = (self.host.live(), 2 * POLL_MS);
        let generation = live.generation();
        let is_due = !live.health().is_checked() && live.health().mark().is_some();
        if std::mem::take(&mut self.is_starting) || !is_due {
            return Ok(JobStep::Idle { pause_ms });
        }
        let bytes = read_own(&self.host).await?;
        if generation == live.generation() {
            info!(self.host.logger(), "has read all data of this node"; "bytes" => bytes);
            live.health().note_checked(true);
        }
        Ok(JobStep::Worked { pause_ms })
    }
}

async fn read_own(host: &Arc<dyn Host>) -> Result<u64, Failure> {
    let (mut sweep, mut total) = (Sweep::new(), 0);
    loop {
        let began_ms = host.elapsed_ms();
        let next = sweep.next(&*own_view(host)?, host.options().scrub.range_bytes)?;
        let Some((_, sum)) = next else { break };
        total += sum.bytes;
        pace(host, sum.bytes, host.elapsed_ms() - began_ms).await;
    }
    let packs = files::packs(&*own_view(host)?, |_, row| row.holders.contains(&host.id().0))?;
    // The newest packs were the last to be written.
    for (id, row) in packs.into_iter().rev() {
        let began_ms = host.elapsed_ms();
        Packs::new(host.clone()).verify(id).await?;
        total += row.bytes;
        pace(host, row.bytes, host.elapsed_ms() - began_ms).await;
    }
    Ok(total)
}

/// Quarantines the nodes that have differed from the majority.
pub(super) async fn name_outvoted(copies: &Copies<'_>) {
    let outvoted = std::mem::take(&mut copies.tally().outvoted);
    for (node, (range, sum)) in outvoted {
        let (place, index) = (copies.describe(&range), copies.opened.index);
        let reason = format!("{place} differ from those of the majority at index {index}");
        copies
            .ask_one(
                node,
                CallKind::Outvoted(Verdict { range: Some(range), sum: Some(sum), reason }),
            )
            .await;
    }
}

/// The leader's job. It begins cycles when they are due, and advances the running scrubs.
pub struct Scrubber {
    host: Arc<dyn Host>,
    /// The packs of the scrub that began at this index, in order.
    packs: Option<(Index, Vec<PackId>)>,
}

#[async_trait]
impl Job for Scrubber {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        Ok(match self.advance().await? {
            true => JobStep::Worked { pause_ms: 0 },
            false => JobStep::Idle { pause_ms: POLL_MS },
        })
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(POLL_MS, 4 * POLL_MS)
    }
}

impl Scrubber {
    pub fn new(host: Arc<dyn Host>) -> Scrubber {
        Scrubber { host, packs: None }
    }

    fn is_in_charge(&self) -> bool {
        self.host.leads() && self.host.live().health().condition() < Condition::Quarantined
    }

    async fn commit(&self, command: ScrubCommand) -> Result<bool, Failure> {
        self.host.propose(Command::from(command)).await.map(|_| true)
    }

    /// Returns whether there was work.
    async fn advance(&mut self) -> Result<bool, Failure> {
        if !self.is_in_charge() {
            return Ok(false);
        }
        let host = &self.host.clone();
        let view = own_view(host)?;
        let (row, members) = (stored::row(&*view)?, read::conf_state(&*view)?);
        let running = row.running.into_iter().filter_map(|it| it.scrub.zip(it.position));
        let Some((mut scrub, position)) =
            running.min_by_key(|(it, _)| (!it.now, it.collection.is_empty()))
        else {
            let last = row.status.and_then(|it| it.last_cycle);
            let is_settled = last.is_none_or(|it| it.is_conclusive()) && row.uncompared.is_empty();
            let divisor = if is_settled { 1 } else { REPEAT_DIVISOR };
            let every_ms = host.options().scrub.every_ms / divisor;
            self.packs = None;
            if every_ms == 0 || host.now().monotonic_ms < row.cycle_ms + every_ms {
                return Ok(false);
            }
            return self.commit(ScrubCommand::Start(ScrubRequest::default())).await;
        };
        let members = [members.voters, members.learners].concat().into_iter().map(NodeId).collect();
        // A paced scrub waits for a node that restarts, but only until one has stayed away.
        let patience_ms = match (scrub.missed_nodes.is_empty(), scrub.now) {
            (true, false) => LONG_PATIENCE_MS,
            (true, true) => SHORT_PATIENCE_MS,
            (false, _) => POLL_MS,
        };
        let mut copies =
            Copies::open(host, members, position == ScrubPosition::default(), patience_ms).await?;
        copies.add_stale().await;
        let position = match self.read_from(&copies, &mut scrub, position).await {
            // This node cannot tell what to read, and no other can lead.
            Err(_) if host.live().health().condition() == Condition::Damaged => {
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
        self.commit(ScrubCommand::Advance(ScrubProgress { scrub: Some(scrub), position })).await
    }

    async fn read_from(
        &mut self,
        copies: &Copies<'_>,
        scrub: &mut Scrub,
        mut position: ScrubPosition,
    ) -> Result<Option<ScrubPosition>, Failure> {
        let (view, ends_ms) = (copies.own_view()?, self.host.elapsed_ms() + STEP_MS);
        let (ranges, mut absent) = (stored::ranges(&*view, &scrub.collection)?, None);
        loop {
            let before = scrub.bytes;
            let next = match remaining(&ranges, &position) {
                Some(range) => Some(compare(copies, &range, scrub).await),
                None => self.verify_next_pack(copies, &*view, &position, scrub).await?,
            };
            let (lost, work_ms) = {
                let mut tally = copies.tally();
                add_nodes(&mut scrub.damaged_nodes, tally.damaged.iter().map(|it| it.0));
                let lost: Vec<_> =
                    tally.lost.keys().chain(&copies.quorum.stale).map(|node| node.0).collect();
                (lost, std::mem::take(&mut tally.work_ms))
            };
            if *absent.get_or_insert(lost.len()) < lost.len() {
                // The node gets another chance, with a new view.
                scrub.bytes = before;
                return Ok(Some(position));
            }
            // The repair of a damaged node compares all its rows.
            let missed = lost.into_iter().filter(|it| !scrub.damaged_nodes.contains(it));
            add_nodes(&mut scrub.missed_nodes, missed);
            if !scrub.now {
                pace(&self.host, scrub.bytes - before, work_ms).await;
            }
            match next {
                Some(next) if self.host.elapsed_ms() < ends_ms && self.is_in_charge() => {
                    position = next
                }
                next => return Ok(next),
            }
        }
    }

    async fn verify_next_pack(
        &mut self,
        copies: &Copies<'_>,
        view: &dyn View,
        position: &ScrubPosition,
        scrub: &mut Scrub,
    ) -> Result<Option<ScrubPosition>, Failure> {
        let (_, packs) = match &mut self.packs {
            Some(listed) if listed.0 == scrub.index => listed,
            other => other.insert((scrub.index, stored::packs(view, &scrub.collection)?)),
        };
        let done =
            packs.partition_point(|id| position.family == PACKS && id.to_bytes() < position.key);
        let Some(id) = packs.get(done).copied() else { return Ok(None) };
        if let Some(row) = files::pack(view, id)?.filter(|row| row.store.is_empty()) {
            // They check their packs after their repair.
            let mut nodes = copies.nodes.clone();
            nodes.retain(|node| *node == self.host.id() || !copies.tally().damaged.contains(node));
            let answers = copies.ask(&nodes, CallKind::VerifyPack(id.to_bytes())).await;
            scrub.damaged_packs += answers.values().filter(|it| it.is_pack_damaged).count() as u64;
            scrub.bytes += row.bytes;
        }
        Ok(Some(ScrubPosition { family: PACKS, key: after(&id.to_bytes()) }))
    }
}

/// What is left of the first range that is not done.
fn remaining(ranges: &[RowRange], at: &ScrubPosition) -> Option<RowRange> {
    ranges.iter().find_map(|range| match range.family == at.family && range.start < at.key {
        true => range.rest_after(at.key.clone()),
        false => (range.family >= at.family).then(|| range.clone()),
    })
}

/// Compares the first part of a range, and returns the position after it.
async fn compare(copies: &Copies<'_>, range: &RowRange, scrub: &mut Scrub) -> ScrubPosition {
    let (part, sums) = copies.first_part(range).await;
    let next = ScrubPosition {
        family: part.family + u32::from(part.end.is_empty()),
        key: part.end.clone(),
    };
    scrub.bytes += sums.values().map(|sum| sum.bytes).max().unwrap_or(0);
    if let Err(Failure { code: Code::Diverged, message, .. }) =
        copies.reconcile(part, sums, false).await
        && scrub.disputed.is_empty()
    {
        error!(copies.host.logger(), "replicas differ"; "alarm" => &message);
        scrub.disputed = message;
    }
    name_outvoted(copies).await;
    next
}

fn add_nodes(nodes: &mut Vec<u64>, more: impl Iterator<Item = u64>) {
    *nodes = nodes.iter().copied().chain(more).collect::<BTreeSet<_>>().into_iter().collect();
}
