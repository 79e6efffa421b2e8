//! Finds out which rows of a range of keys are right, by a vote among the nodes. A scrub uses this
//! to find corrupt nodes, and a repair to get the right rows.
//!
//! Each node reports the *sum* of the range: the hash, number and size of its rows. The *verdict*
//! is the sum on which a majority agrees. Then:
//!
//! | the range has | a scrub | a repair |
//! |---|---|---|
//! | no verdict | splits it, if the sums differ | splits it |
//! | a verdict that this node shares | is done | keeps its own rows |
//! | another verdict | is done | fetches the difference, like a pull of key ranges |
//!
//! The parts of a split range are treated in the same way, down to single rows. So every node may
//! be corrupt, as long as they are corrupt at different rows.
//!
//! - A sum is *whole* if the node could read the range to its end.
//! - A node is *current* if its state is at the compared log index, and *stale* otherwise.
//! - A current node is *outvoted* if its whole sum differs from the verdict.
//! - A node is *uncompared* if it has received a snapshot that no scrub has checked yet.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use ratoon_jobs::ranges::rows::{COMPARED_ROWS_MAX, sum_of_rows};
use ratoon_model::proto::internal::v1::{RowRange, RowSum, SplitRange, StoredRow};
use ratoon_model::types::{Code, Failure, NodeId};

use super::copies::{Copies, Sums};
use super::ranges::{PARTS, rows_of};
use super::state::describe;
use super::{CallKind, listed};

/// The number of ranges that are examined concurrently.
const CALLS_MAX: usize = 8;
/// A range that this node cannot read is split down to `range_bytes` divided by this, so that the
/// node keeps the rows behind the corruption.
const UNREADABLE_DIVISOR: u64 = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// Find the nodes that differ.
    Scrub,
    /// Find the nodes that differ, and get the right rows.
    Repair,
}

/// The result of examining one range.
enum Outcome {
    /// The range is done. These are its right rows; a scrub gets none.
    Rows(Vec<StoredRow>),
    /// The range was split, and each part must be examined.
    Parts(Vec<(RowRange, Sums)>),
}

impl Copies<'_> {
    /// Records the outvoted nodes in the tally. For a repair, it returns the right rows, in any
    /// order. Fails with `Code::Diverged` at a row on which no majority agrees.
    pub async fn reconcile(
        &self,
        range: RowRange,
        sums: Sums,
        goal: Goal,
    ) -> Result<Vec<StoredRow>, Failure> {
        let mut rows = Vec::new();
        let mut waiting = vec![(range, sums)];
        let mut running = FuturesUnordered::new();
        loop {
            while running.len() < CALLS_MAX
                && let Some((range, sums)) = waiting.pop()
            {
                running.push(self.examine(range, sums, goal));
            }
            match running.next().await.transpose()? {
                Some(Outcome::Rows(found)) => rows.extend(found),
                Some(Outcome::Parts(parts)) => waiting.extend(parts),
                None => return Ok(rows),
            }
        }
    }

    /// Applies the table in the module comment to one range.
    async fn examine(&self, range: RowRange, sums: Sums, goal: Goal) -> Result<Outcome, Failure> {
        let verdict = self.quorum.verdict(&sums);
        let may_blame = verdict.is_some_and(|right| self.is_independent(&sums, right));
        let right = match goal {
            Goal::Repair => verdict.or(self.own_sum_if_trusted(&sums)),
            Goal::Scrub if may_blame => verdict,
            Goal::Scrub => None,
        };
        let Some(right) = right else {
            return self.split_undecided(&range, &sums, goal).await;
        };
        if may_blame {
            self.note_outvoted(&range, &sums, right);
        }
        if goal == Goal::Scrub || right.rows == 0 {
            return Ok(Outcome::Rows(Vec::new()));
        }
        self.obtain_rows(&range, &sums, right).await
    }

    /// The whole sums of the current nodes.
    fn comparable<'s>(&'s self, sums: &'s Sums) -> impl Iterator<Item = (&'s NodeId, &'s RowSum)> {
        sums.iter().filter(|(node, sum)| !self.quorum.stale.contains(node) && sum.is_whole())
    }

    /// Returns this node's own sum if an operator trusts this node. Its own rows then count as
    /// right wherever there is no verdict.
    fn own_sum_if_trusted<'s>(&'s self, sums: &'s Sums) -> Option<&'s RowSum> {
        let is_trusted = self.host.live().health().lock().is_trusted;
        if !is_trusted {
            return None;
        }
        self.comparable(sums).find(|(node, _)| **node == self.host.id()).map(|(_, sum)| sum)
    }

    fn note_outvoted(&self, range: &RowRange, sums: &Sums, right: &RowSum) {
        for (node, _) in self.comparable(sums).filter(|(_, sum)| *sum != right) {
            self.tally().outvoted.entry(*node).or_insert_with(|| (range.clone(), right.clone()));
        }
    }

    fn do_readers_agree(&self, sums: &Sums) -> bool {
        let mut comparable = self.comparable(sums).map(|(_, sum)| sum);
        let Some(first) = comparable.next() else { return true };
        comparable.all(|sum| sum == first)
    }

    /// Handles a range whose right sum is unknown. Fails if the range cannot be split any further.
    async fn split_undecided(
        &self,
        range: &RowRange,
        sums: &Sums,
        goal: Goal,
    ) -> Result<Outcome, Failure> {
        // A scrub looks only for differences, so it accepts too few votes as long as their sums are
        // equal.
        if goal == Goal::Scrub && self.do_readers_agree(sums) {
            return Ok(Outcome::Rows(Vec::new()));
        }
        let bytes = sums.values().map(|sum| sum.bytes).max().unwrap_or(0);
        let parts = self.split(range, &self.nodes, bytes / PARTS).await;
        parts.ok_or_else(|| self.dispute(range, sums))
    }

    /// Gets the rows that have the `right` sum. If this node's rows have that sum, it takes them.
    /// Otherwise it turns to a node that has the sum.
    async fn obtain_rows(
        &self,
        range: &RowRange,
        sums: &Sums,
        right: &RowSum,
    ) -> Result<Outcome, Failure> {
        let (own, mut rows) = self.own_rows(range, right)?;
        if own == *right {
            return Ok(Outcome::Rows(rows));
        }
        rows.truncate(COMPARED_ROWS_MAX);

        let small_bytes = self.host.options().scrub.range_bytes / UNREADABLE_DIVISOR;
        let hides_rows = own.is_unreadable && right.rows > 1 && right.bytes > small_bytes;
        let needs_split = hides_rows || right.rows > COMPARED_ROWS_MAX as u64;
        let sources = sums.iter().filter(|(node, sum)| *sum == right && **node != self.host.id());
        for (source, _) in sources {
            let outcome = if needs_split {
                self.split(range, &[*source], small_bytes.max(right.bytes / PARTS)).await
            } else {
                self.fetch_right(*source, range, &rows, right).await
            };
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }
        }
        Err(self.too_few())
    }

    /// Whether the verdict holds without the uncompared nodes. A snapshot also copies wrong rows,
    /// so a corrupt node and its copy could otherwise outvote an intact node.
    fn is_independent(&self, sums: &Sums, right: &RowSum) -> bool {
        let mut agreeing = 0_usize;
        let mut dissenting = 0_usize;
        for (node, sum) in sums {
            let is_uncompared = self.opened.uncompared.contains(&node.0);
            if is_uncompared || !self.quorum.voters.contains(node) || !sum.is_whole() {
                continue;
            }
            let is_expected_to_differ =
                self.quorum.stale.contains(node) || self.tally().corrupt.contains(node);
            if sum == right {
                agreeing += 1;
            } else if !is_expected_to_differ {
                dissenting += 1;
            }
        }
        dissenting == 0 || agreeing > dissenting || self.opened.uncompared.is_empty()
    }

    /// Reads the rows of this node. A corrupt block also hides the rows of other files, so after
    /// corruption it reads again from a *salvaged* copy of the database, which lacks the corrupt
    /// file.
    fn own_rows(
        &self,
        range: &RowRange,
        right: &RowSum,
    ) -> Result<(RowSum, Vec<StoredRow>), Failure> {
        let bytes_max = self.host.options().scrub.range_bytes;
        // A node without a view has no rows to keep, and fetches all of them.
        let Ok(view) = self.own_view() else { return Ok(Default::default()) };
        let (sum, mut rows) = rows_of(range, &*view, bytes_max)?;
        if !sum.is_unreadable {
            return Ok((sum, rows));
        }

        if let Some(salvaged) = self.host.disk().salvage() {
            let (salvaged_sum, salvaged_rows) = rows_of(range, &*salvaged, bytes_max)?;
            if salvaged_sum == *right {
                return Ok((salvaged_sum, salvaged_rows));
            }
            rows.extend(salvaged_rows.into_iter().filter(|row| row.key >= sum.rest));
        }
        Ok((sum, rows))
    }

    /// Returns `None` if the source is lost, or if its rows do not have the right sum.
    async fn fetch_right(
        &self,
        source: NodeId,
        range: &RowRange,
        own: &[StoredRow],
        right: &RowSum,
    ) -> Option<Outcome> {
        // After a collision of two fingerprints, only all rows of the source give the right sum.
        for own in [own, &[]] {
            let rows = self.fetch(source, range, own).await?;
            if sum_of_rows(range.column_family(), &rows) == *right {
                return Some(Outcome::Rows(rows));
            }
        }
        None
    }

    /// Asks `nodes` where to divide the range, and then asks all nodes for the sums of the parts.
    /// Returns `None` if the range cannot be divided.
    async fn split(&self, range: &RowRange, nodes: &[NodeId], part_bytes: u64) -> Option<Outcome> {
        let call = CallKind::Split(SplitRange { range: Some(range.clone()), part_bytes });
        let answers = self.ask(nodes, call).await;
        let cuts = answers.into_values().flat_map(|answer| answer.cuts).collect();
        let parts = range.split(cuts);
        if parts.len() == 1 {
            return None;
        }
        let sums = self.sums(parts.clone()).await;
        Some(Outcome::Parts(parts.into_iter().zip(sums).collect()))
    }

    pub fn describe(&self, range: &RowRange) -> String {
        describe(self.own_view().ok().as_deref(), range)
    }

    /// The error for a range that stays undecided. Its message says what each voter has found.
    fn dispute(&self, range: &RowRange, sums: &Sums) -> Failure {
        let mut voters_by_finding = BTreeMap::<String, Vec<NodeId>>::new();
        for node in &self.quorum.voters {
            voters_by_finding.entry(self.finding_of(node, sums)).or_default().push(*node);
        }
        let mut details: Vec<_> = voters_by_finding
            .into_iter()
            .map(|(finding, nodes)| format!("{}: {finding}", listed(nodes)))
            .collect();
        // If there is a verdict, it was rejected because it depends on uncompared nodes.
        if self.quorum.verdict(sums).is_some() {
            let voters = self.quorum.voters.iter().copied();
            let uncompared = voters.filter(|node| self.opened.uncompared.contains(&node.0));
            details.push(format!("{} may have copied it with a snapshot", listed(uncompared)));
        }
        let message =
            format!("no majority agrees on {} ({})", self.describe(range), details.join("; "));
        Failure::new(Code::Diverged, message)
    }

    fn finding_of(&self, node: &NodeId, sums: &Sums) -> String {
        let is_stale = self.quorum.stale.contains(node);
        let current_sum = if is_stale { None } else { sums.get(node) };
        match current_sum {
            None if self.tally().corrupt.contains(node) => "corrupt".to_owned(),
            None if is_stale => "not up to date".to_owned(),
            None => "no answer".to_owned(),
            Some(sum) if !sum.is_whole() => "unreadable".to_owned(),
            Some(sum) if sum.rows == 0 => "readable, no row".to_owned(),
            Some(sum) => {
                format!("readable, hash {}", HEXLOWER.encode(&sum.hash[..sum.hash.len().min(4)]))
            }
        }
    }
}
