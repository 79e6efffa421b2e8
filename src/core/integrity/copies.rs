//! The states of all nodes at one index, and the vote among them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;

use super::{CallKind, Host, ScrubAnswer, ScrubCall, answer};
use crate::backoff::Backoff;
use crate::health::{Findings, VIEW_IDLE_MS};
use crate::kv::View;
use crate::proto::internal::v1::{OpenedView, RowRange, RowRanges, RowSum};
use crate::types::{Code, Command, Failure, Index, NodeId, Retry};

const PAUSE_MS_MAX: u64 = 1_000;
/// How long calls are repeated: if somebody waits for the result, and otherwise.
pub(super) const SHORT_PATIENCE_MS: u64 = 5_000;
pub(super) const LONG_PATIENCE_MS: u64 = VIEW_IDLE_MS / 2;

pub(super) type Sums = BTreeMap<NodeId, RowSum>;

/// Calls any node, and repeats the call while that may help.
pub async fn ask(
    host: &Arc<dyn Host>,
    node: NodeId,
    call: &ScrubCall,
    patience_ms: u64,
) -> Result<ScrubAnswer, Failure> {
    let ends_ms = host.elapsed_ms() + patience_ms;
    let mut backoff = Backoff::new(2, PAUSE_MS_MAX);
    loop {
        let result = match node == host.id() {
            true => answer(host, call.clone()).await,
            false => host.call(node, call.clone()).await,
        };
        if !result.as_ref().is_err_and(|it| it.retry != Retry::Never)
            || host.elapsed_ms() >= ends_ms
        {
            return result;
        }
        host.sleep(backoff.next_ms()).await;
    }
}

#[derive(Default)]
pub(super) struct Tally {
    /// Nodes that are not asked again, each with its last failure.
    pub lost: BTreeMap<NodeId, Failure>,
    pub damaged: BTreeSet<NodeId>,
    /// Each with the first range in which it differed from the majority, and the right sum.
    pub outvoted: BTreeMap<NodeId, (RowRange, RowSum)>,
    pub wire_bytes: u64,
    /// The longest time that a node took for one call.
    pub work_ms: u64,
}

pub(super) struct Copies<'a> {
    pub host: &'a Arc<dyn Host>,
    pub nodes: Vec<NodeId>,
    pub quorum: Quorum,
    pub opened: OpenedView,
    pub patience_ms: u64,
    index: Index,
    /// Nodes whose views no entry has fixed.
    stale_views: BTreeSet<NodeId>,
    tally: Mutex<Tally>,
}

impl<'a> Copies<'a> {
    fn new(host: &'a Arc<dyn Host>, index: Index, nodes: Vec<NodeId>, patience_ms: u64) -> Self {
        Copies {
            host,
            nodes,
            quorum: Quorum::default(),
            opened: OpenedView::default(),
            patience_ms,
            index,
            stale_views: BTreeSet::new(),
            tally: Mutex::default(),
        }
    }

    /// Commits an entry, and waits until the nodes have applied it.
    pub async fn open(
        host: &'a Arc<dyn Host>,
        nodes: Vec<NodeId>,
        refreshes: bool,
        patience_ms: u64,
    ) -> Result<Self, Failure> {
        let mut copies =
            Self::new(host, host.propose(Command::COMPUTE_DIGEST).await?.0, nodes, patience_ms);
        let answers = copies.ask(&copies.nodes, CallKind::Open(refreshes)).await;
        let views: Vec<_> = answers.into_values().filter_map(|it| it.opened).collect();
        let most = views.iter().max_by_key(|one| views.iter().filter(|it| it == one).count());
        copies.opened = most.cloned().ok_or_else(|| copies.too_few())?;
        copies.quorum.is_forked = views.iter().any(|it| *it != copies.opened);
        copies.quorum.voters = copies.opened.voters.iter().copied().map(NodeId).collect();
        Ok(copies)
    }

    /// The newest state of one node, which alone decides. This needs no leader.
    pub async fn open_trusted(host: &'a Arc<dyn Host>, trusted: NodeId) -> Result<Self, Failure> {
        let nodes = vec![trusted, host.id()];
        let mut copies = Self::new(host, host.now().monotonic_ms, nodes, SHORT_PATIENCE_MS);
        copies.stale_views.extend(&copies.nodes);
        let answer = copies.ask(&copies.nodes, CallKind::Open(false)).await.remove(&trusted);
        let Some(opened) = answer.and_then(|it| it.opened) else {
            copies.end_trust_if_damaged(trusted);
            return Err(copies.too_few());
        };
        copies.opened = opened;
        copies.quorum =
            Quorum { voters: [trusted].into(), stale: [host.id()].into(), is_forked: false };
        Ok(copies)
    }

    /// Call it after a failure. A damaged node may need the votes of those that trust it.
    pub fn end_trust_if_damaged(&self, trusted: NodeId) {
        if self.tally().damaged.contains(&trusted) {
            self.host.live().health().update(Findings::end_trust);
        }
    }

    /// Lets the nodes that have not reached the index take part with the state that they have.
    pub async fn add_stale(&mut self) {
        let lost: Vec<_> = std::mem::take(&mut self.tally().lost).into_keys().collect();
        self.stale_views.extend(&lost);
        let patience_ms = std::mem::take(&mut self.patience_ms);
        let answered = self.ask(&lost, CallKind::Open(false)).await;
        self.patience_ms = patience_ms;
        let own = self.host.id();
        self.quorum.stale.extend(lost.iter().filter(|it| **it == own || answered.contains_key(it)));
    }

    pub fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock()
    }

    pub fn own_view(&self) -> Result<Arc<dyn View>, Failure> {
        self.host
            .live()
            .health()
            .lock()
            .view(self.index, self.stale_views.contains(&self.host.id()))
    }

    pub fn too_few(&self) -> Failure {
        let lost: String = self
            .tally()
            .lost
            .iter()
            .map(|(node, it)| format!("; node {node}: {}", it.message))
            .collect();
        Failure::new(Code::Unavailable, format!("too few replicas can be compared{lost}"))
    }

    pub async fn ask(&self, nodes: &[NodeId], kind: CallKind) -> BTreeMap<NodeId, ScrubAnswer> {
        let calls: Vec<_> = nodes.iter().map(|node| self.ask_one(*node, kind.clone())).collect();
        let answers = nodes.iter().zip(join_all(calls).await);
        answers.filter_map(|(node, answer)| Some((*node, answer?))).collect()
    }

    pub async fn ask_one(&self, node: NodeId, kind: CallKind) -> Option<ScrubAnswer> {
        if self.tally().lost.contains_key(&node) {
            return None;
        }
        let is_stale = self.stale_views.contains(&node);
        let call = ScrubCall { index: self.index, is_stale, kind: Some(kind) };
        let result = ask(self.host, node, &call, self.patience_ms).await;
        let mut tally = self.tally();
        let is_damaged =
            result.as_ref().map_or_else(|it| it.code == Code::Corrupt, |it| it.is_damaged);
        tally.damaged.extend(is_damaged.then_some(node));
        let answer = result.map_err(|failure| tally.lost.insert(node, failure)).ok()?;
        tally.work_ms = tally.work_ms.max(answer.work_ms);
        if node != self.host.id() {
            tally.wire_bytes += (call.encoded_len() + answer.encoded_len()) as u64;
        }
        Some(answer)
    }

    /// For each range, the sums of all nodes that answer.
    pub async fn sums(&self, ranges: Vec<RowRange>) -> Vec<Sums> {
        let mut all = vec![Sums::new(); ranges.len()];
        for (node, answer) in self.ask(&self.nodes, CallKind::Sums(RowRanges { ranges })).await {
            for (sums, sum) in all.iter_mut().zip(answer.sums) {
                sums.insert(node, sum);
            }
        }
        all
    }

    /// The first part of a range that each node reads in one call, with its sums.
    pub async fn first_part(&self, range: &RowRange) -> (RowRange, Sums) {
        let mut sums = self.sums(vec![range.clone()]).await.remove(0);
        let is_readable = sums.values().any(|sum| !sum.is_unreadable);
        let rests =
            sums.values().filter(|sum| sum.is_unreadable != is_readable).map(|sum| &sum.rest);
        let Some(end) = rests.filter(|rest| **rest > range.start).min().cloned() else {
            return (range.clone(), sums);
        };
        let part = RowRange { end, ..range.clone() };
        match sums.values().all(|sum| sum.rest == part.end && !sum.is_unreadable) {
            true => sums.values_mut().for_each(|sum| sum.rest.clear()),
            false => sums = self.sums(vec![part.clone()]).await.remove(0),
        }
        (part, sums)
    }
}

#[derive(Default)]
pub(super) struct Quorum {
    pub voters: BTreeSet<NodeId>,
    /// Nodes whose state is at another index.
    pub stale: BTreeSet<NodeId>,
    /// The chains differ. A node that has missed a write then agrees with the stale ones.
    pub is_forked: bool,
}

impl Quorum {
    /// The sum of the right rows; None if that would be a guess.
    ///
    /// It needs a majority of the voters that can read the range at this index, including those that do
    /// not answer. With three voters or more, it also needs two copies. A stale voter can be the second:
    /// if no other voter disagrees, or for one row that it has. It may lack a row because the row is new.
    pub fn verdict<'a>(&self, sums: &'a Sums) -> Option<&'a RowSum> {
        let votes = sums.iter().filter(|(node, sum)| self.voters.contains(node) && sum.is_whole());
        let (stale, current): (Vec<_>, Vec<_>) =
            votes.partition(|(node, _)| self.stale.contains(node));
        let can_read = |node: &&NodeId| sums.get(node).is_none_or(RowSum::is_whole);
        let able = self.voters.difference(&self.stale).filter(can_read).count();
        let needed = (able / 2 + 1).max(self.voters.len().saturating_sub(1).min(2));
        let count =
            |votes: &[(_, &RowSum)], sum: &RowSum| votes.iter().filter(|it| it.1 == sum).count();
        let candidates = || current.iter().map(|(_, sum)| *sum);
        candidates().find(|sum| count(&current, sum) >= needed).or_else(|| {
            let is_one_row = !self.is_forked && candidates().all(|sum| sum.rows <= 1);
            let mut confirmed = candidates().filter(|sum| {
                let may_confirm =
                    count(&current, sum) == current.len() || (is_one_row && sum.rows == 1);
                may_confirm && count(&current, sum) + count(&stale, sum) >= needed
            });
            confirmed.next().filter(|first| confirmed.all(|other| other == *first))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A character per voter. `a`, `b`, `c`: one row; `n`: none; capitals: stale; `!`: unreadable;
    /// `?`: no answer.
    fn verdict(votes: &str) -> Option<char> {
        let (mut quorum, mut sums) = (Quorum::default(), Sums::new());
        for (node, vote) in (1..).map(NodeId).zip(votes.bytes()) {
            quorum.voters.insert(node);
            quorum.stale.extend(vote.is_ascii_uppercase().then_some(node));
            let vote = vote.to_ascii_lowercase();
            let (hash, rows, is_unreadable) =
                (vec![vote].into(), u64::from(vote != b'n'), vote == b'!');
            sums.extend(
                (vote != b'?')
                    .then_some((node, RowSum { hash, rows, is_unreadable, ..RowSum::default() })),
            );
        }
        quorum.verdict(&sums).map(|sum| sum.hash[0].into())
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
