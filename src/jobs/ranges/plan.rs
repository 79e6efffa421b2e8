//! Schedules a pull: which ranges of a view are left, and which source gets the next range. It
//! reads no clock and performs no I/O.
//!
//! A source gets a range whenever it has a free stream. So the nearest source serves the most
//! ranges, without any labels, and a dead source costs only the ranges that it has open. At the
//! end, an idle source takes these ranges over (work stealing).
//!
//! The open ranges of a source share its bandwidth, so they all finish late, and a kill loses all
//! of them. Therefore a source begins with one stream, and gets more only while its ranges finish
//! quickly.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ratoon_api::backoff::Backoff;
use ratoon_model::kv::Family;
use ratoon_model::limits::PULL_STREAMS_DEFAULT;
use ratoon_model::proto::internal::v1::{OutlinedRange, RowRange, RowSum};
use ratoon_model::types::{Failure, Instant, NodeId, Retry};

use super::fill::Filled;

/// The number of ranges by which the outline may run ahead, so that memory does not grow with the
/// state.
const OPEN_RANGES_MAX: usize = 2_048;
/// The time after which another source may take a range over. It doubles with each takeover of that
/// range, so that even the slowest network link finishes a range eventually.
const TAKE_OVER_AFTER: Duration = Duration::from_secs(2);
pub const STREAMS_MAX: usize = PULL_STREAMS_DEFAULT;
/// A source gains a stream if a range takes less than `QUICK`, and loses a stream if a range
/// takes more than `SLOW`.
const QUICK: Duration = Duration::from_millis(1_500);
const SLOW: Duration = Duration::from_secs(3);
const PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

pub struct Plan {
    /// The rest of the family that is being outlined; `None` once the outline is complete.
    pub unoutlined: Option<RowRange>,
    /// The open ranges by their numbers, which ascend with the keys.
    open: BTreeMap<u64, Work>,
    outlined_ranges: u64,
    pub outlined_bytes: u64,
    /// An estimate of what is not outlined yet.
    pub rest_bytes: u64,
    pub done_bytes: u64,
    sources: BTreeMap<NodeId, Source>,
    /// The sources whose rows differ from the rows on which two other sources agree.
    pub wrong_sources: BTreeSet<NodeId>,
}

#[derive(Clone)]
pub struct Work {
    number: u64,
    pub range: RowRange,
    pub summary: RowSum,
    /// Whether two sources agree on the summary.
    pub is_confirmed: bool,
    /// Whether all rows must be fetched, because fetching only the difference has not led to the
    /// right digest.
    pub wants_all_rows: bool,
    take_overs: u32,
    /// Which source works on the range, and since when.
    taken: Option<(NodeId, Instant)>,
}

struct Source {
    /// Why the last call to this source has failed.
    failure: Option<Failure>,
    pauses: Backoff,
    paused_until: Instant,
    streams: usize,
}

impl Source {
    /// Whether the source cannot serve this view, however often it is asked.
    fn is_out(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.retry == Retry::Never)
    }
}

impl Plan {
    pub fn new() -> Plan {
        Plan {
            unoutlined: Some(RowRange::whole(Family::ALL[0])),
            open: BTreeMap::new(),
            outlined_ranges: 0,
            outlined_bytes: 0,
            rest_bytes: 0,
            done_bytes: 0,
            sources: BTreeMap::new(),
            wrong_sources: BTreeSet::new(),
        }
    }

    /// Resets the sources for a new attempt. All nodes get another chance, except for the
    /// `wrong_sources`.
    pub fn begin_attempt(&mut self, nodes: &[NodeId]) {
        self.open.values_mut().for_each(|work| work.taken = None);
        let source =
            || Source { failure: None, pauses: PAUSES, paused_until: Instant::ZERO, streams: 1 };
        let nodes = nodes.iter().filter(|node| !self.wrong_sources.contains(node));
        self.sources = nodes.map(|node| (*node, source())).collect();
    }

    pub fn is_done(&self) -> bool {
        self.unoutlined.is_none() && self.open.is_empty()
    }

    /// The nodes that may still serve this view; nodes whose last call has failed come last.
    pub fn sources(&self) -> Vec<NodeId> {
        let mut usable: Vec<_> =
            self.sources.iter().filter(|(_, source)| !source.is_out()).collect();
        usable.sort_by_key(|(_, source)| source.failure.is_some());
        usable.into_iter().map(|(node, _)| *node).collect()
    }

    /// Describes what has gone wrong at each source. Returns `None` while there is a source whose
    /// last call has not failed.
    pub fn outage(&self) -> Option<String> {
        let failures = self.sources.iter().map(|(node, source)| {
            source.failure.as_ref().map(|failure| format!("node {node}: {}", failure.message))
        });
        let failures = failures.collect::<Option<Vec<_>>>()?;
        Some(format!("no member can send key ranges ({})", failures.join("; ")))
    }

    pub fn note_answer(&mut self, node: NodeId) {
        if let Some(source) = self.sources.get_mut(&node) {
            source.failure = None;
            source.pauses.reset();
        }
    }

    pub fn note_failure(&mut self, node: NodeId, failure: Failure, now: Instant) {
        if let Some(source) = self.sources.get_mut(&node) {
            source.failure = Some(failure);
            source.paused_until = now + source.pauses.next_pause();
        }
    }

    pub fn note_wrong(&mut self, node: NodeId) {
        self.sources.remove(&node);
        self.wrong_sources.insert(node);
    }

    pub fn has_room(&self) -> bool {
        self.open.len() < OPEN_RANGES_MAX
    }

    /// Adds the next ranges. Returns false if they do not follow each other.
    pub fn add_outline(&mut self, outline: Vec<OutlinedRange>, is_confirmed: bool) -> bool {
        for OutlinedRange { end, summary } in outline {
            let (Some(rest), Some(summary)) = (&self.unoutlined, summary) else { return false };
            if !end.is_empty() && end <= rest.start {
                return false;
            }
            let range = RowRange { end: end.clone(), ..rest.clone() };
            self.unoutlined = rest.rest_after(end).or(rest.next_family());
            self.outlined_bytes += summary.bytes;
            self.outlined_ranges += 1;
            let number = self.outlined_ranges;
            let work = Work {
                number,
                range,
                summary,
                is_confirmed,
                wants_all_rows: false,
                take_overs: 0,
                taken: None,
            };
            self.open.insert(number, work);
        }
        true
    }

    /// Assigns to `node` the first range that nobody works on.
    pub fn take(&mut self, node: NodeId, now: Instant) -> Option<Work> {
        let source = self.sources.get(&node).filter(|it| !it.is_out() && it.paused_until <= now)?;
        let is_its = |work: &&Work| work.taken.is_some_and(|(by, _)| by == node);
        if self.open.values().filter(is_its).count() >= source.streams {
            return None;
        }
        let work = self.open.values_mut().find(|work| work.taken.is_none())?;
        work.taken = Some((node, now));
        Some(work.clone())
    }

    /// Puts an unfinished range back into the plan. The range keeps what its worker has learned.
    pub fn put_back(&mut self, work: Work) {
        self.open.insert(work.number, Work { taken: None, ..work });
    }

    pub fn finish(&mut self, work: &Work, filled: Filled, now: Instant) {
        self.open.remove(&work.number);
        self.done_bytes += work.summary.bytes;
        let Some((node, since)) = work.taken else { return };
        let Some(Source { streams, .. }) = self.sources.get_mut(&node) else { return };
        // An equal range is quick on any network link. So is the last range of a family, which may
        // be tiny.
        let has_tested_link = matches!(filled, Filled::BySource) && !work.range.end.is_empty();
        match now - since {
            took if took < QUICK && has_tested_link => *streams = STREAMS_MAX.min(*streams + 1),
            took if took >= SLOW => *streams = (*streams - 1).max(1),
            _ => {}
        }
    }

    /// Whether another worker has taken this range over. The old worker must then stop immediately,
    /// because the new worker writes to that range.
    pub fn is_taken_over(&self, work: &Work) -> bool {
        self.open.get(&work.number).is_none_or(|now| now.take_overs != work.take_overs)
    }

    /// Frees the overdue ranges if another source has nothing to do. Returns whether there were any.
    pub fn take_over(&mut self, now: Instant) -> bool {
        let busy: Option<BTreeSet<_>> =
            self.open.values().map(|work| work.taken.map(|(node, _)| node)).collect();
        let is_idle = |(node, source): (&NodeId, &Source)| {
            source.failure.is_none() && busy.as_ref().is_some_and(|busy| !busy.contains(node))
        };
        if !self.sources.iter().any(is_idle) {
            return false;
        }
        let mut has_freed = false;
        for work in self.open.values_mut() {
            let patience = TAKE_OVER_AFTER * (1 << work.take_overs.min(16));
            if let Some((node, _)) = work.taken.take_if(|(_, since)| *since + patience <= now) {
                work.take_overs += 1;
                has_freed = true;
                // Pause the slow source. Otherwise its own streams would take the range again.
                self.sources.entry(node).and_modify(|it| it.paused_until = now + TAKE_OVER_AFTER);
            }
        }
        has_freed
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// The number of ranges that one source gets in each round, if all of them take this many
    /// milliseconds.
    fn open_in_rounds<const N: usize>(filled: Filled, rounds_ms: [u64; N]) -> [usize; N] {
        const NODE: NodeId = NodeId(1);
        let mut plan = Plan::new();
        plan.begin_attempt(&[NODE]);
        let range = |end| OutlinedRange { end: vec![end].into(), summary: Some(RowSum::default()) };
        assert!(plan.add_outline((1..=50).map(range).collect(), true));
        let mut now = Instant::ZERO;
        rounds_ms.map(|round_ms| {
            let open: Vec<_> = std::iter::from_fn(|| plan.take(NODE, now)).collect();
            now += Duration::from_millis(round_ms);
            open.iter().for_each(|work| plan.finish(work, filled, now));
            open.len()
        })
    }

    #[test]
    fn a_source_has_as_many_open_ranges_as_it_finishes_quickly() {
        let rounds = [100, 100, 100, 2_000, 5_000, 5_000];
        assert_eq!(open_in_rounds(Filled::BySource, rounds), [1, 2, 4, 4, 4, 1]);
    }

    /// After a restart, a node first compares all ranges that it already has.
    #[test]
    fn equal_ranges_earn_a_source_no_streams() {
        assert_eq!(open_in_rounds(Filled::WasEqual, [1, 1, 1]), [1, 1, 1]);
    }
}
