//! Two jobs that run on every node, and watch the health of its state.
//!
//! `HealthReport` passes known corruption on to the Raft core, the server log and the disk.
//!
//! `ChainVote` detects that this node has applied an entry differently than the others. The *chain*
//! is a running hash of all writes that a node has applied, and Raft messages carry its newest
//! value, the *mark*. If a peer's mark contradicts the chain, the node holds a *vote*: it asks all
//! voters for their chain at that index. A node only ever judges itself:
//!
//! | result | consequence |
//! |---|---|
//! | a majority agrees with this node | none; any alarm is cleared |
//! | a majority agrees on another value | this node is quarantined until it is repaired |
//! | nodes differ, and there is no majority | an *alarm* for the operator, and further votes |
//!
//! The states that nodes have migrated are all valid, but may differ. Until a majority has agreed with
//! such a state, its node votes again and again, and takes the rows of that majority or else of the
//! leader.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use futures::future::select;
use futures::stream::FuturesUnordered;
use ratoon_api::backoff::Backoff;
use ratoon_jobs::host::{Job, JobStep};
use ratoon_model::kv::KvError;
use ratoon_model::types::{Failure, Index, Instant, NodeId};
use ratoon_raft::{Condition, Input};
use ratoon_replica::health::VIEW_IDLE;
use ratoon_store::read;
use slog::{error, info};

use super::copies::ask;
use super::{CallKind, Cause, Corruption, Host, ScrubAnswer, ScrubCall, Trust, listed, own_view};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time that a voter has to reach an index, and the pause between two votes.
const VOTE_TIME: Duration = Duration::from_secs(1);
/// A difference that no vote settles raises an alarm after this time, even if all responses agree.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// How many recent values of the chain a vote compares, in order to name the first entry that
/// differs.
const HISTORY: u32 = 2_048;

/// Tells the Raft core whether this node may serve, and keeps known corruption on the disk.
pub struct HealthReport {
    host: Arc<dyn Host>,
    /// What the Raft core was last told: the state's `Condition`, and whether the state may be
    /// wrong.
    reported: Option<(Condition, bool)>,
    /// The corruption that was last written to the server log, and to the disk. Each is written
    /// only once.
    logged: Option<Corruption>,
    saved: Option<Corruption>,
}

impl HealthReport {
    pub fn new(host: Arc<dyn Host>) -> HealthReport {
        HealthReport { host, reported: None, logged: None, saved: None }
    }

    /// Logs new corruption, and stores it so that it is still known after a restart.
    fn save(&mut self, corruption: Option<Corruption>) -> Result<(), Failure> {
        let is_new = std::mem::replace(&mut self.logged, corruption.clone()) != corruption;
        if self.saved != corruption
            && let Some(new) = &corruption
        {
            if is_new {
                error!(self.host.logger(), "the state of this node is corrupt"; "reason" => &new.reason);
            }
            self.host.disk().save_corruption(new).map_err(KvError::from)?;
        }
        self.saved = corruption;
        Ok(())
    }
}

#[async_trait]
impl Job for HealthReport {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let host = self.host.clone();
        let health = host.live().health();
        let is_doubted = host.doubt().is_some();
        host.live().note_failed_reads();
        let condition = health.condition();
        let began = host.instant();
        let report = Some((condition, is_doubted));
        if self.reported != report {
            self.reported = report;
            host.report(Input::Health { condition, is_doubted });
        }
        let corruption = health.lock().corruption.clone();
        let saved = self.save(corruption);
        // The job waits here, because a new condition must end its pause immediately.
        let changed = health.until(|findings| findings.condition() != condition);
        select(pin!(changed), host.sleep(POLL_INTERVAL)).await;
        let passed = host.instant() - began;
        // Drop the views that no scrub or repair has used for a while.
        health.lock().views.retain(|_, (_, idle)| {
            *idle += passed;
            *idle < VIEW_IDLE
        });
        saved.map(|()| JobStep::Idle { pause: Duration::ZERO })
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_millis(1), Duration::from_millis(1))
    }
}

/// Holds a vote when this node's chain differs from a peer's chain, and as long as there is an
/// alarm.
pub struct ChainVote {
    host: Arc<dyn Host>,
    /// The voters that have differed from this node in votes without a majority.
    dissenters: BTreeSet<NodeId>,
    /// Since when the marks of a peer have kept contradicting this node.
    contradicted_at: Option<Instant>,
    /// The last value of `Disk::is_migrated`, which never becomes true while the node runs.
    is_migrated: bool,
}

enum Vote {
    /// A majority agrees, with this node or against it. Or the state is migrated, and needs no alarm.
    Settled,
    /// No value has a majority.
    Open {
        /// How this node differs from some voters; `None` if all voters that have responded agree
        /// with it.
        difference: Option<String>,
        /// The voters that have not responded.
        silent: Vec<NodeId>,
    },
}

#[async_trait]
impl Job for ChainVote {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        self.is_migrated = self.is_migrated && self.host.disk().is_migrated();
        let Some(index) = self.disputed_index() else {
            return Ok(JobStep::Idle { pause: POLL_INTERVAL });
        };
        // A vote fails if this node's state is unreadable. A repair is then already in progress.
        if let Ok(vote) = self.vote(index).await
            && let Some(alarm) = self.alarm_after(vote, index)
        {
            self.set_alarm(alarm);
        }
        Ok(JobStep::Worked { pause: VOTE_TIME })
    }
}

impl ChainVote {
    pub fn new(host: Arc<dyn Host>) -> ChainVote {
        ChainVote { host, dissenters: BTreeSet::new(), contradicted_at: None, is_migrated: true }
    }

    /// The index to vote on, if a vote is due.
    fn disputed_index(&mut self) -> Option<Index> {
        let mut findings = self.host.live().health().lock();
        let mismatch = findings.chain.mismatch.take();
        let since = self.contradicted_at.unwrap_or(self.host.instant());
        self.contradicted_at = mismatch.map(|_| since);
        let has_alarm = !findings.alarm.is_empty();
        if mismatch.is_none() && (has_alarm || self.is_migrated) {
            // Only a vote can end either.
            return Some(findings.chain.last);
        }
        mismatch
    }

    /// Collects the voters' chains until a majority agrees. Quarantines this node if it differs
    /// from that majority.
    async fn vote(&mut self, index: Index) -> Result<Vote, Failure> {
        let host = &self.host;
        let health = self.host.live().health();
        let voters = read::conf_state(&*own_view(host)?)?.voters;
        let call = ScrubCall { index, is_stale: false, kind: Some(CallKind::Chain(HISTORY)) };
        let history = async |node| (node, ask(host, node, &call, VOTE_TIME).await);
        let own = history(host.id()).await.1?.chain;

        let mut answers: FuturesUnordered<_> =
            voters.iter().copied().map(NodeId).map(history).collect();

        // The voters by the value of their chain at `index`.
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        let mut earliest_difference = None;
        let mut silent = Vec::new();
        while let Some((node, answer)) = answers.next().await {
            let Ok(ScrubAnswer { chain: theirs, .. }) = answer else {
                silent.push(node);
                continue;
            };

            let group = groups.entry(theirs.first().copied()).or_default();
            group.push(node);
            group.sort_unstable();
            let difference = first_difference(index, &own, &theirs).map(|entry| {
                format!("it has applied {entry} differently than {}", listed(group.clone()))
            });
            match difference {
                Some(_) => self.dissenters.insert(node),
                None => self.dissenters.remove(&node),
            };

            let is_quorum = 2 * group.len() > voters.len();
            if !is_quorum {
                earliest_difference = earliest_difference.or(difference);
                continue;
            }

            // A snapshot may have replaced the state meanwhile.
            let is_current = health.lock().chain.back_from(index).next() == own.first().copied();
            if is_current && self.is_migrated {
                match difference {
                    Some(_) => self.take_rows_of(group[0]),
                    None => host.disk().unmark_migrated().map_err(KvError::from)?,
                }
            } else if is_current && let Some(difference) = difference {
                let last = health.lock().chain.last;
                health.note_corruption(
                    Cause::Outvoted,
                    format!("{difference} (found at index {last})"),
                );
            }
            self.dissenters.clear();
            return Ok(Vote::Settled);
        }

        if self.is_migrated {
            let leader = NodeId(host.status().await.leader);
            let is_current = health.lock().chain.back_from(index).next() == own.first().copied();
            if is_current && std::mem::take(&mut self.dissenters).contains(&leader) {
                self.take_rows_of(leader);
            }
            return Ok(Vote::Settled);
        }

        self.dissenters.retain(|node| voters.contains(&node.0));
        silent.sort_unstable();
        Ok(Vote::Open { difference: earliest_difference, silent })
    }

    /// Replaces a migrated state with that of another node.
    fn take_rows_of(&self, node: NodeId) {
        let health = self.host.live().health();
        let reason =
            format!("it was migrated at another index than node {node}, whose rows it takes");
        health.note_corruption(Cause::Overruled, reason);
        health.note_trust(self.host.id(), Trust { node: node.0, client: String::new() });
    }

    /// The new text of the alarm. An empty text clears the alarm, and None leaves it as it is.
    fn alarm_after(&self, vote: Vote, index: Index) -> Option<String> {
        let Vote::Open { difference, silent } = vote else { return Some(String::new()) };
        let difference = match (difference, self.contradicted_at) {
            (Some(difference), _) => difference,
            // The peer that differs sends its marks, but does not respond to the vote.
            (None, Some(since)) if self.host.instant() >= since + SILENCE_MAX => {
                format!("it has applied an entry up to {index} differently than a peer")
            }
            (None, None) if self.dissenters.is_empty() => return Some(String::new()),
            // A voter that has differed is silent now, so the difference may still exist.
            (None, _) => return None,
        };
        if silent.is_empty() {
            Some(format!("{difference}, and no majority agrees"))
        } else {
            Some(format!("{difference}, and no majority agrees ({}: no answer)", listed(silent)))
        }
    }

    fn set_alarm(&self, alarm: String) {
        let logger = self.host.logger();
        let health = self.host.live().health();
        let before = std::mem::replace(&mut health.lock().alarm, alarm.clone());
        match (before.is_empty(), alarm.is_empty()) {
            (true, false) => error!(logger, "replicas differ"; "alarm" => alarm),
            (false, true) => info!(logger, "the alarm has ended"),
            _ => {}
        }
    }
}

/// Names the entry at which two chains began to differ. Both slices hold the values from `index`
/// backwards. Returns `None` if the chains agree at `index`.
fn first_difference(index: Index, own: &[u64], theirs: &[u64]) -> Option<String> {
    let differing = own.iter().zip(theirs).take_while(|(own, theirs)| own != theirs).count();
    if differing == 0 {
        return None;
    }
    let first = index - (differing as u64 - 1);
    let has_found_agreement = differing < own.len().min(theirs.len());
    Some(if has_found_agreement {
        format!("entry {first}")
    } else {
        format!("an entry up to {first}")
    })
}
