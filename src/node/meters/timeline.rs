//! Records when the newest entries of the Raft log reached each milestone, and so where a write
//! spent its latency.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ratoon_model::types::Index;

use super::Histogram;
use super::trace::{self, Stage};

/// How many groups of entries are remembered. A request is answered long before its group is
/// forgotten.
const GROUPS_MAX: usize = 256;
/// The number of recent groups over which `commit_time` takes the median.
const COMMIT_SAMPLES: usize = 5;
const COMMIT_SAMPLE_AGE_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
pub enum Milestone {
    /// The entries were passed to the log thread.
    Appended,
    Synced,
    Committed,
}

#[derive(Default)]
pub struct Timeline(Mutex<Times>);

#[derive(Default)]
struct Times {
    /// For each milestone, the last index of each group, ascending.
    reached: [VecDeque<(Index, Instant)>; 3],
    /// One histogram for each stage, in the order of `Stage::ALL`.
    stages: [Histogram; Stage::ALL.len()],
    log_writes: Histogram,
}

impl Times {
    fn when(&self, milestone: Milestone, index: Index) -> Option<Instant> {
        let groups = &self.reached[milestone as usize];
        groups.get(groups.partition_point(|(last, _)| *last < index)).map(|(_, at)| *at)
    }

    /// Splits the latency of the write at `index` into stages. They add up to the time from `began`
    /// until `now`.
    fn stages_of(&self, index: Index, began: Instant, now: Instant) -> [(Stage, Duration); 4] {
        let within = |milestone, from: Instant, to: Instant| {
            self.when(milestone, index).unwrap_or(to).clamp(from, to)
        };
        let appended = within(Milestone::Appended, began, now);
        let committed = within(Milestone::Committed, appended, now);
        // The followers may form a quorum without this node.
        let synced = within(Milestone::Synced, appended, committed);
        [
            (Stage::Queue, appended - began),
            (Stage::Sync, synced - appended),
            (Stage::Replication, committed - synced),
            (Stage::Apply, now - committed),
        ]
    }

    fn observe(&mut self, waits: &[(Stage, Duration)]) {
        waits.iter().for_each(|(stage, waited)| self.stages[*stage as usize].observe(*waited));
        trace::note_waits(waits);
    }
}

impl Timeline {
    /// Records that all entries up to `last` have reached the milestone.
    pub fn note(&self, milestone: Milestone, last: Index, now: Instant) {
        let groups = &mut self.0.lock().reached[milestone as usize];
        // A new leader replaces entries.
        groups.truncate(groups.partition_point(|(known, _)| *known < last));
        if groups.len() == GROUPS_MAX {
            groups.pop_front();
        }
        groups.push_back((last, now));
    }

    pub fn note_log_write(&self, took: Duration) {
        self.0.lock().log_writes.observe(took);
    }

    /// Records the stages of the running request, which has proposed the entry at `index` on this
    /// leader and now has its response.
    pub fn note_write(&self, index: Index, began: Instant) {
        let mut times = self.0.lock();
        let stages = times.stages_of(index, began, Instant::now());
        times.observe(&stages);
    }

    /// Records that the running request has waited in one stage, from `began` until now.
    pub fn note_wait(&self, stage: Stage, began: Instant) {
        self.0.lock().observe(&[(stage, began.elapsed())]);
    }

    /// Returns the median time from the append of an entry to its commit; `None` if there were too
    /// few recent commits.
    pub fn commit_time(&self, now: Instant) -> Option<Duration> {
        let times = self.0.lock();
        let commits =
            times.reached[Milestone::Committed as usize].iter().rev().take(COMMIT_SAMPLES);
        let recent = commits.filter(|(_, committed)| now - *committed < COMMIT_SAMPLE_AGE_MAX);
        let mut took: Vec<Duration> = recent
            .filter_map(|(last, committed)| {
                Some(*committed - times.when(Milestone::Appended, *last)?)
            })
            .collect();
        took.sort_unstable();
        (took.len() == COMMIT_SAMPLES).then(|| took[COMMIT_SAMPLES / 2])
    }

    pub fn stages(&self) -> Vec<(Stage, Histogram)> {
        Stage::ALL.into_iter().zip(self.0.lock().stages.clone()).collect()
    }

    pub fn log_writes(&self) -> Histogram {
        self.0.lock().log_writes.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stages of the entry 7, whose request began at 0 and ended at 100.
    fn stages_ms(appended: u64, synced: Option<u64>, committed: u64) -> [u128; 4] {
        let timeline = Timeline::default();
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        for (milestone, ms) in [
            (Milestone::Appended, Some(appended)),
            (Milestone::Synced, synced),
            (Milestone::Committed, Some(committed)),
        ] {
            timeline.note(milestone, 5, began);
            ms.into_iter().for_each(|ms| timeline.note(milestone, 9, at(ms)));
        }
        timeline.0.lock().stages_of(7, began, at(100)).map(|(_, waited)| waited.as_millis())
    }

    #[test]
    fn the_stages_add_up_whether_the_own_disk_or_the_quorum_is_slower() {
        assert_eq!(stages_ms(10, Some(12), 90), [10, 2, 78, 10]);
        assert_eq!(stages_ms(10, Some(95), 20), [10, 10, 0, 80]);
        assert_eq!(stages_ms(10, None, 20), [10, 10, 0, 80]);
    }

    #[test]
    fn the_time_of_a_commit_is_known_only_while_there_are_writes() {
        let timeline = Timeline::default();
        let began = Instant::now();
        for (index, ms) in (1..).zip([300, 1, 300, 300, 2]) {
            timeline.note(Milestone::Appended, index, began);
            timeline.note(Milestone::Committed, index, began + Duration::from_millis(ms));
        }
        assert_eq!(timeline.commit_time(began), Some(Duration::from_millis(300)));
        assert_eq!(timeline.commit_time(began + 2 * COMMIT_SAMPLE_AGE_MAX), None);
    }
}
