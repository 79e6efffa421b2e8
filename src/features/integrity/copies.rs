//! Asks all nodes for hashes of their stored rows, and decides by a vote which rows are right. Both
//! scrubs, which look for corruption, and repairs use it.
//!
//! 1. `Copies::open` commits the entry `COMPUTE_DIGEST`. Each node that applies it keeps a *view*,
//!    a read-only snapshot of its state. All these views should be equal.
//! 2. `Copies::sums` asks each node for the *sum* of a range of keys: the hash, number and size of
//!    its rows. A sum is *whole* if the node could read the range to its end.
//! 3. `Quorum::verdict` returns the sum that wins the vote.
//!
//! A failing call is retried until a timeout, the *patience*. After that, the node is *lost*. A
//! node that cannot reach the entry may still take part with an older view, and is then *stale*.
//!
//! The *chain* is a running hash of all writes that a node has applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use ratoon_jobs::ranges::difference::{self, Difference, OwnRow};
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::{
    OpenedView, RangeCall, RowRange, RowRanges, RowSum, SourceView, StoredRow,
};
use ratoon_model::types::{Code, Command, Failure, Index, NodeId};
use ratoon_replica::health::{Findings, VIEW_IDLE};

use super::{CallKind, Host, ScrubAnswer, ScrubCall, answer};

/// The patience when an operator or a repair is waiting to go on.
pub(super) const SHORT_PATIENCE: Duration = Duration::from_secs(5);
/// The patience of background work. It expires before the other nodes drop their idle views.
pub(super) const LONG_PATIENCE: Duration = VIEW_IDLE.checked_div(2).expect("not zero");
const OPEN: CallKind = CallKind::Open(true);

pub(super) type Sums = BTreeMap<NodeId, RowSum>;

/// Calls a node, which may be this one. Retries the call after a retryable failure, for
/// `patience`.
pub async fn ask(
    host: &Arc<dyn Host>,
    node: NodeId,
    call: &ScrubCall,
    patience: Duration,
) -> Result<ScrubAnswer, Failure> {
    let once = || async {
        if node == host.id() {
            answer(host, call.clone()).await
        } else {
            host.call(node, call.clone()).await
        }
    };
    host.retry(patience, once).await
}

/// What the calls and votes have shown so far.
#[derive(Default)]
pub(super) struct Tally {
    /// Nodes that are not asked again, each with its last failure.
    pub lost: BTreeMap<NodeId, Failure>,
    /// Nodes that have reported corruption of their own state.
    pub corrupt: BTreeSet<NodeId>,
    /// Nodes that differ from the majority, each with the first range in which it differs, and the
    /// right sum of that range.
    pub outvoted: BTreeMap<NodeId, (RowRange, RowSum)>,
    /// Nodes that run a different release from this node, each with its version.
    pub other_releases: BTreeMap<NodeId, String>,
    pub wire_bytes: u64,
    /// The longest time that a node took for one call.
    pub work_time: Duration,
}

/// The views of all nodes at one log index.
pub(super) struct Copies<'a> {
    pub host: &'a Arc<dyn Host>,
    pub nodes: Vec<NodeId>,
    pub quorum: Quorum,
    /// The index, chain and voters that most nodes have reported for their views.
    pub opened: OpenedView,
    pub patience: Duration,
    /// Names the views in calls: the index of the entry, or a timestamp if there is no entry.
    index: Index,
    /// Nodes that are asked for the state that they happen to have, instead of the state at
    /// `index`.
    stale_views: BTreeSet<NodeId>,
    tally: Mutex<Tally>,
}

impl<'a> Copies<'a> {
    fn new(host: &'a Arc<dyn Host>, index: Index, nodes: Vec<NodeId>, patience: Duration) -> Self {
        Copies {
            host,
            nodes,
            quorum: Quorum::default(),
            opened: OpenedView::default(),
            patience,
            index,
            stale_views: BTreeSet::new(),
            tally: Mutex::default(),
        }
    }

    /// Commits an entry, and waits until the nodes have applied it.
    pub async fn open(
        host: &'a Arc<dyn Host>,
        nodes: Vec<NodeId>,
        patience: Duration,
    ) -> Result<Self, Failure> {
        let index = host.propose(Command::COMPUTE_DIGEST).await?.index;
        let mut copies = Self::new(host, index, nodes, patience);
        let answers = copies.ask(&copies.nodes, OPEN).await;
        let views: Vec<_> = answers.into_values().filter_map(|answer| answer.opened).collect();
        let occurrences = |view: &OpenedView| views.iter().filter(|other| *other == view).count();
        let most_common = views.iter().max_by_key(|view| occurrences(view));
        copies.opened = most_common.cloned().ok_or_else(|| copies.too_few())?;
        copies.quorum.is_forked = views.iter().any(|view| *view != copies.opened);
        copies.quorum.voters = copies.opened.voters.iter().copied().map(NodeId).collect();
        Ok(copies)
    }

    /// Opens the newest state of a node that an operator trusts, and makes that node the only voter.
    /// This commits no entry, so it needs no leader.
    pub async fn open_trusted(host: &'a Arc<dyn Host>, trusted: NodeId) -> Result<Self, Failure> {
        let nodes = vec![trusted, host.id()];
        let mut copies = Self::new(host, host.now().monotonic.as_millis(), nodes, SHORT_PATIENCE);
        copies.stale_views.extend(&copies.nodes);
        let answer = copies.ask(&copies.nodes, OPEN).await.remove(&trusted);
        let Some(opened) = answer.and_then(|answer| answer.opened) else {
            copies.end_trust_if_corrupt(trusted);
            return Err(copies.too_few());
        };
        copies.opened = opened;
        copies.quorum =
            Quorum { voters: [trusted].into(), stale: [host.id()].into(), is_forked: false };
        Ok(copies)
    }

    /// Stops trusting the `trusted` node if it is corrupt itself, because its repair may need the
    /// vote of this node. Call it after a failure.
    pub fn end_trust_if_corrupt(&self, trusted: NodeId) {
        if self.tally().corrupt.contains(&trusted) {
            self.host.live().health().update(Findings::end_trust);
        }
    }

    /// Lets the nodes that have not reached the index take part with the state that they have.
    pub async fn add_stale(&mut self) {
        let lost: Vec<_> = std::mem::take(&mut self.tally().lost).into_keys().collect();
        self.stale_views.extend(&lost);
        // These nodes have used up their patience already, so each gets a single attempt.
        let usual_patience = std::mem::replace(&mut self.patience, Duration::ZERO);
        let answers = self.ask(&lost, OPEN).await;
        self.patience = usual_patience;
        let own_id = self.host.id();
        for node in lost {
            if node == own_id || answers.contains_key(&node) {
                self.quorum.stale.insert(node);
            }
        }
    }

    pub fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock()
    }

    pub fn own_view(&self) -> Result<Arc<dyn View>, Failure> {
        let is_stale = self.stale_views.contains(&self.host.id());
        self.host.live().health().lock().view(self.index, is_stale)
    }

    /// The failure to return when too few nodes respond. It lists the lost nodes.
    pub fn too_few(&self) -> Failure {
        let lost: String = self
            .tally()
            .lost
            .iter()
            .map(|(node, failure)| format!("; node {node}: {}", failure.message))
            .collect();
        Failure::new(Code::Unavailable, format!("too few replicas can be compared{lost}"))
    }

    /// Calls the nodes concurrently. Lost nodes are absent from the result.
    pub async fn ask(&self, nodes: &[NodeId], kind: CallKind) -> BTreeMap<NodeId, ScrubAnswer> {
        let calls: Vec<_> = nodes.iter().map(|node| self.ask_one(*node, kind.clone())).collect();
        let answers = nodes.iter().zip(join_all(calls).await);
        answers.filter_map(|(node, answer)| Some((*node, answer?))).collect()
    }

    /// Calls one node, and updates the tally. Returns `None` if the node is lost.
    pub async fn ask_one(&self, node: NodeId, kind: CallKind) -> Option<ScrubAnswer> {
        if self.tally().lost.contains_key(&node) {
            return None;
        }
        let is_stale = self.stale_views.contains(&node);
        let call = ScrubCall { index: self.index, is_stale, kind: Some(kind) };
        let result = ask(self.host, node, &call, self.patience).await;
        let answer = self.unless_lost(node, result)?;

        let mut tally = self.tally();
        if answer.is_corrupt {
            tally.corrupt.insert(node);
        }
        if answer.version != self.host.release().version {
            tally.other_releases.insert(node, answer.version.clone());
        }
        tally.work_time = tally.work_time.max(Duration::from_millis(answer.work_ms));
        if node != self.host.id() {
            tally.wire_bytes += (call.encoded_len() + answer.encoded_len()) as u64;
        }
        Some(answer)
    }

    /// Turns `own`, this node's rows of a range, into the rows of `source`, and transfers only their
    /// difference. The result is sorted, and unverified. Returns `None` if the source is lost.
    pub async fn fetch(
        &self,
        source: NodeId,
        range: &RowRange,
        own: &[StoredRow],
    ) -> Option<Vec<StoredRow>> {
        let stale_name = if self.stale_views.contains(&source) { self.index } else { 0 };
        let view = Some(SourceView { index: self.index, stale_name });
        let call = |kind| async move {
            let call = RangeCall { view, kind: Some(kind), is_voted: true };
            let answer = self.host.read_ranges(source, &call, &|_| {}).await?;
            self.tally().wire_bytes += (call.encoded_len() + answer.encoded_len()) as u64;
            Ok(answer)
        };

        let hashed =
            |row: &StoredRow| OwnRow::new(self.index, range.column_family(), &row.key, &row.value);
        let compared: Vec<_> = own.iter().map(hashed).collect();
        let result =
            self.host.retry(self.patience, || difference::fetch(range, &compared, call)).await;
        let Difference { lacking, surplus } = self.unless_lost(source, result)?;

        let mut rows: BTreeMap<_, _> = own.iter().map(|row| (&row.key[..], row)).collect();
        for row in surplus {
            rows.remove(&row.key[..]);
        }
        rows.extend(lacking.iter().map(|row| (&row.key[..], row)));
        Some(rows.into_values().cloned().collect())
    }

    /// Notes that a node is lost, if its call has failed.
    fn unless_lost<T>(&self, node: NodeId, result: Result<T, Failure>) -> Option<T> {
        let note = |failure: Failure| {
            let mut tally = self.tally();
            if failure.code == Code::Corrupt {
                tally.corrupt.insert(node);
            }
            tally.lost.insert(node, failure);
        };
        result.map_err(note).ok()
    }

    /// For each range, the sums of all nodes that respond.
    pub async fn sums(&self, ranges: Vec<RowRange>) -> Vec<Sums> {
        let mut all = vec![Sums::new(); ranges.len()];
        for (node, answer) in self.ask(&self.nodes, CallKind::Sums(RowRanges { ranges })).await {
            for (sums, sum) in all.iter_mut().zip(answer.sums) {
                sums.insert(node, sum);
            }
        }
        all
    }

    async fn sums_of_one(&self, range: &RowRange) -> Sums {
        self.sums(vec![range.clone()]).await.remove(0)
    }

    /// Returns the first part of `range` that all nodes can read in one call, and their sums of
    /// that part. A node reads only a limited number of bytes per call.
    pub async fn first_part(&self, range: &RowRange) -> (RowRange, Sums) {
        let mut sums = self.sums_of_one(range).await;
        let Some(end) = earliest_stop(range, &sums) else {
            return (range.clone(), sums);
        };
        let part = RowRange { end, ..range.clone() };
        // `rest` is the key at which a node has stopped reading.
        let all_have_read_the_part =
            sums.values().all(|sum| sum.rest == part.end && !sum.is_unreadable);
        if all_have_read_the_part {
            // The same sums are whole sums of the part, which saves a second round of calls.
            for sum in sums.values_mut() {
                sum.rest.clear();
            }
        } else {
            sums = self.sums_of_one(&part).await;
        }
        (part, sums)
    }
}

/// The smallest key inside `range` at which a node has stopped reading. A stop at corruption counts
/// only if all nodes have hit corruption.
fn earliest_stop(range: &RowRange, sums: &Sums) -> Option<Bytes> {
    let are_all_unreadable = sums.values().all(|sum| sum.is_unreadable);
    let counted = sums.values().filter(|sum| are_all_unreadable || !sum.is_unreadable);
    counted.map(|sum| &sum.rest).filter(|stop| **stop > range.start).min().cloned()
}

/// Decides whose votes count, and how many a verdict needs.
#[derive(Default)]
pub(super) struct Quorum {
    pub voters: BTreeSet<NodeId>,
    /// Nodes whose state is at another index. The others are *current*.
    pub stale: BTreeSet<NodeId>,
    /// Whether the chains of the current nodes differ (a *fork*). One of these nodes may have
    /// missed a write, and would then wrongly agree with the stale nodes.
    pub is_forked: bool,
}

impl Quorum {
    /// The sum of the right rows; None if that would be a guess. Current voters decide. Stale
    /// voters are counted only if the current voters are not enough.
    pub fn verdict<'a>(&self, sums: &'a Sums) -> Option<&'a RowSum> {
        let mut current = Vec::new();
        let mut stale = Vec::new();
        for (node, sum) in sums {
            if !self.voters.contains(node) || !sum.is_whole() {
                continue;
            }
            if self.stale.contains(node) {
                stale.push(sum);
            } else {
                current.push(sum);
            }
        }
        let needed = self.votes_needed(sums);
        let winner = current.iter().copied().find(|sum| votes_for(sum, &current) >= needed);
        if winner.is_some() || self.may_miss_intact_voter(sums) {
            return winner;
        }
        self.confirmed_by_stale(&current, &stale, needed)
    }

    /// Whether there is a fork, and a current voter has not responded. That voter may be the only
    /// node with some write. All other nodes would then agree with the stale voters, and be wrong.
    fn may_miss_intact_voter(&self, sums: &Sums) -> bool {
        self.is_forked && self.voters.difference(&self.stale).any(|node| !sums.contains_key(node))
    }

    /// Returns the number of votes that a verdict needs: a majority of the current voters that can
    /// read the range. A voter that does not respond counts as able to read it. With three voters
    /// or more, a verdict also needs at least two votes.
    ///
    /// After a fork, stale voters also count as able to read it. For example, of five voters, A and
    /// B may have applied an entry in the same wrong way. They must not outvote C just because D
    /// and E are stale.
    fn votes_needed(&self, sums: &Sums) -> usize {
        let can_read = |node: &&NodeId| sums.get(node).is_none_or(RowSum::is_whole);
        let is_counted = |node: &&NodeId| self.is_forked || !self.stale.contains(node);
        let able = self.voters.iter().filter(is_counted).filter(can_read).count();
        let quorum = able / 2 + 1;
        let copies_min = if self.voters.len() >= 3 { 2 } else { 1 };
        quorum.max(copies_min)
    }

    /// The only current sum that reaches `needed` votes with the help of stale voters.
    ///
    /// Stale voters may confirm a sum on which all current voters agree. They may also break a tie
    /// about a single row, but only in favour of a row that they have: they may lack a row because
    /// it is new.
    fn confirmed_by_stale<'a>(
        &self,
        current: &[&'a RowSum],
        stale: &[&RowSum],
        needed: usize,
    ) -> Option<&'a RowSum> {
        let may_break_tie = !self.is_forked && current.iter().all(|sum| sum.rows <= 1);
        let mut confirmed = current.iter().copied().filter(|sum| {
            let current_votes = votes_for(sum, current);
            let is_unanimous = current_votes == current.len();
            let may_confirm = is_unanimous || (may_break_tie && sum.rows == 1);
            may_confirm && current_votes + votes_for(sum, stale) >= needed
        });
        let first = confirmed.next()?;
        let is_unambiguous = confirmed.all(|other| other == first);
        is_unambiguous.then_some(first)
    }
}

fn votes_for(sum: &RowSum, votes: &[&RowSum]) -> usize {
    votes.iter().filter(|vote| **vote == sum).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A character per voter. `a`, `b`, `c`: one row; `n`: none; capitals: stale; `!`: unreadable;
    /// `?`: no response.
    fn verdict(votes: &str) -> Option<char> {
        verdict_of(Quorum::default(), votes)
    }

    fn verdict_of(mut quorum: Quorum, votes: &str) -> Option<char> {
        let mut sums = Sums::new();
        for (node, vote) in (1..).map(NodeId).zip(votes.bytes()) {
            quorum.voters.insert(node);
            if vote.is_ascii_uppercase() {
                quorum.stale.insert(node);
            }
            let vote = vote.to_ascii_lowercase();
            let sum = RowSum {
                hash: vec![vote].into(),
                rows: u64::from(vote != b'n'),
                is_unreadable: vote == b'!',
                ..RowSum::default()
            };
            if vote != b'?' {
                sums.insert(node, sum);
            }
        }
        quorum.verdict(&sums).map(|sum| sum.hash[0].into())
    }

    #[test]
    fn after_a_fork_a_verdict_needs_a_quorum_of_all_voters() {
        let verdict = |votes| verdict_of(Quorum { is_forked: true, ..Quorum::default() }, votes);
        assert_eq!(["AAabb", "AAbaa", "Abaa", "B?b", "BB?bb"].map(verdict), [None; 5]);
        assert_eq!(["baa", "Baa", "BBaaa", "Abaaa", "AA!aa"].map(verdict), [Some('a'); 5]);
    }

    #[test]
    fn a_verdict_is_never_a_guess() {
        for votes in ["a", "!a", "baa", "!aa", "aa?", "Baa", "A!a", "Aba", "Ana", "!!aa", "BBbaa"] {
            assert_eq!(verdict(votes), Some('a'), "{votes}");
        }
        for votes in
            ["!", "ab", "abc", "ab?", "!!a", "!a?", "!ab", "Nna", "BBa", "aabb", "aab??", "ABab"]
        {
            assert_eq!(verdict(votes), None, "{votes}");
        }
    }
}
