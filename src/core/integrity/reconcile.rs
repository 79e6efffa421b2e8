//! Finds the right rows of a range. Ranges are split until a majority agrees on each, so the nodes may be
//! damaged at different rows. For a repair, they are also split until little of what this node lacks
//! is mixed with what it has.

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::copies::{Copies, Sums};
use super::ranges::{PARTS, hash_of};
use super::{CallKind, listed};
use crate::proto::internal::v1::{RowRange, RowSum, SplitRange, StoredRow};
use crate::state::scrub::describe;
use crate::types::{Code, Failure, NodeId};

const CALLS_MAX: usize = 8;
/// A part is fetched once it is this many times smaller than a range: if this node has some of its rows,
/// and if it has none.
const MIXED_DIVISOR: u64 = 1_024;
const LACKING_DIVISOR: u64 = 16;

enum Outcome {
    Rows(Vec<StoredRow>),
    Parts(Vec<(RowRange, Sums)>),
}

impl Copies<'_> {
    /// Notes who is outvoted, and returns the right rows if they are wanted, in any order. Fails with
    /// `diverged` at a row on which no majority agrees.
    pub async fn reconcile(
        &self,
        range: RowRange,
        sums: Sums,
        wants_rows: bool,
    ) -> Result<Vec<StoredRow>, Failure> {
        let (mut rows, mut waiting) = (Vec::new(), vec![(range, sums)]);
        let mut running = FuturesUnordered::new();
        loop {
            while running.len() < CALLS_MAX
                && let Some((range, sums)) = waiting.pop()
            {
                running.push(self.settle(range, sums, wants_rows));
            }
            match running.next().await.transpose()? {
                Some(Outcome::Rows(found)) => rows.extend(found),
                Some(Outcome::Parts(parts)) => waiting.extend(parts),
                None => return Ok(rows),
            }
        }
    }

    async fn settle(
        &self,
        range: RowRange,
        sums: Sums,
        wants_rows: bool,
    ) -> Result<Outcome, Failure> {
        let current = || sums.iter().filter(|(node, _)| !self.quorum.stale.contains(node));
        let verdict = self.quorum.verdict(&sums);
        let may_blame = verdict.is_some_and(|right| self.is_independent(&sums, right));
        let is_trusted = wants_rows && self.host.live().health().lock().is_trusted;
        let own =
            current().find(|(node, sum)| is_trusted && **node == self.host.id() && sum.is_whole());
        let Some(right) = verdict.filter(|_| may_blame || wants_rows).or(own.map(|it| it.1)) else {
            let mut read = current().map(|(_, sum)| sum).filter(|sum| sum.is_whole());
            let first = read.next();
            if !wants_rows && read.all(|sum| Some(sum) == first) {
                return Ok(Outcome::Rows(Vec::new()));
            }
            let bytes = sums.values().map(|sum| sum.bytes).max().unwrap_or(0);
            let parts = self.split(&range, &self.nodes, bytes / PARTS).await;
            return parts.ok_or_else(|| self.dispute(&range, &sums));
        };
        for (node, _) in current().filter(|(_, sum)| may_blame && sum.is_whole() && *sum != right) {
            self.tally().outvoted.entry(*node).or_insert_with(|| (range.clone(), right.clone()));
        }
        if !wants_rows || right.rows == 0 {
            return Ok(Outcome::Rows(Vec::new()));
        }
        let (own, rows) = self.own_rows(&range)?;
        if own == *right {
            return Ok(Outcome::Rows(rows));
        }
        drop(rows);
        let divisor = if own.rows == 0 { LACKING_DIVISOR } else { MIXED_DIVISOR };
        let fetched_max = self.host.options().scrub.range_bytes / divisor;
        let sources: Vec<_> = sums.iter().filter(|it| it.1 == right).map(|it| *it.0).collect();
        for source in sources {
            let outcome = match right.rows == 1 || right.bytes <= fetched_max {
                true => self.fetch(&range, source, right).await,
                false => self.split(&range, &[source], fetched_max.max(right.bytes / PARTS)).await,
            };
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }
        }
        Err(self.too_few())
    }

    /// A snapshot copies wrong rows, too. So a majority may overrule voters that seem intact only if it
    /// outnumbers them without the receivers of recent snapshots.
    fn is_independent(&self, sums: &Sums, right: &RowSum) -> bool {
        let (mut agreeing, mut others) = (0, 0);
        for (node, sum) in sums.iter().filter(|(node, _)| !self.opened.uncompared.contains(&node.0))
        {
            if self.quorum.voters.contains(node) && sum.is_whole() {
                let is_excused =
                    self.quorum.stale.contains(node) || self.tally().damaged.contains(node);
                agreeing += usize::from(sum == right);
                others += usize::from(sum != right && !is_excused);
            }
        }
        others == 0 || agreeing > others || self.opened.uncompared.is_empty()
    }

    /// A damaged block hides the rows of other files, too. Without its file, they can be read.
    fn own_rows(&self, range: &RowRange) -> Result<(RowSum, Vec<StoredRow>), Failure> {
        let bytes_max = self.host.options().scrub.range_bytes;
        let Ok(view) = self.own_view() else { return Ok(Default::default()) };
        let read = range.rows(&*view, bytes_max)?;
        match read.0.is_unreadable.then(|| self.host.disk().salvage()).flatten() {
            Some(salvaged) => Ok(range.rows(&*salvaged, bytes_max)?),
            None => Ok(read),
        }
    }

    async fn fetch(&self, range: &RowRange, source: NodeId, right: &RowSum) -> Option<Outcome> {
        let rows = self.ask_one(source, CallKind::Rows(range.clone())).await?.rows;
        (hash_of(range, &rows) == right.number()).then_some(Outcome::Rows(rows))
    }

    /// None: these nodes cannot divide the range.
    async fn split(&self, range: &RowRange, nodes: &[NodeId], part_bytes: u64) -> Option<Outcome> {
        let call = CallKind::Split(SplitRange { range: Some(range.clone()), part_bytes });
        let answers = self.ask(nodes, call).await;
        let parts = range.split(answers.into_values().flat_map(|it| it.cuts).collect());
        if parts.len() == 1 {
            return None;
        }
        let sums = self.sums(parts.clone()).await;
        Some(Outcome::Parts(parts.into_iter().zip(sums).collect()))
    }

    pub fn describe(&self, range: &RowRange) -> String {
        describe(self.own_view().ok().as_deref(), range)
    }

    fn dispute(&self, range: &RowRange, sums: &Sums) -> Failure {
        let mut groups = std::collections::BTreeMap::<_, Vec<_>>::new();
        for node in &self.quorum.voters {
            let is_stale = self.quorum.stale.contains(node);
            let finding = match sums.get(node).filter(|_| !is_stale) {
                None if self.tally().damaged.contains(node) => "damaged".to_owned(),
                None if is_stale => "not up to date".to_owned(),
                None => "no answer".to_owned(),
                Some(sum) if !sum.is_whole() => "unreadable".to_owned(),
                Some(sum) if sum.rows == 0 => "readable, no row".to_owned(),
                Some(sum) => format!("readable, hash {:08x}", sum.number() as u32),
            };
            groups.entry(finding).or_default().push(*node);
        }
        let mut groups: Vec<_> =
            groups.into_iter().map(|(it, nodes)| format!("{}: {it}", listed(nodes))).collect();
        if self.quorum.verdict(sums).is_some() {
            let copies =
                self.quorum.voters.iter().filter(|it| self.opened.uncompared.contains(&it.0));
            groups.push(format!("{} may have copied it with a snapshot", listed(copies.copied())));
        }
        let message =
            format!("no majority agrees on {} ({})", self.describe(range), groups.join("; "));
        Failure::new(Code::Diverged, message)
    }
}
