//! Throttles garbage collection: decides how long it pauses after a step.
//!
//! Every node applies each step, and clients wait meanwhile. A pause as long as the step leaves
//! them half of the time. If the clients are busy, but write little, the collector *yields*: it
//! pauses longer, but only so long that it still deletes garbage faster than they create it.

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::types::Instant;

/// A pause is at most this many times as long as its step.
const PAUSE_FACTOR_MAX: u32 = 7;
/// The longest pause between two steps.
pub const PAUSE_MAX: Duration = Duration::from_secs(1);
/// While it yields, the collector deletes at least this many rows for each version that is written.
/// A write leaves at most two rows of garbage: the version that it replaces, and its change.
const ROWS_PER_VERSION: u64 = 4;
/// Yielding adds at most this time until the collector is next idle.
const YIELDED_MAX: Duration = Duration::from_mins(1);

/// What the node has measured at the end of a step that deletes garbage.
#[derive(Clone, Copy)]
pub struct StepReport {
    /// The current time, by the monotonic clock.
    pub now: Instant,
    pub took: Duration,
    pub deleted_rows: u64,
    /// The number of record versions written since the start of the node.
    pub written_versions: u64,
    /// See `Host::is_busy`.
    pub is_busy: bool,
}

#[derive(Default)]
pub struct Pacer {
    /// The previous report. The rate of writes is measured from one report to the next.
    previous: Option<StepReport>,
    /// What yielding has added to the pauses since the collector was last idle.
    yielded: Duration,
}

impl Pacer {
    /// Returns how long to pause after a step, which is at least `step.took`.
    pub fn pause(&mut self, step: StepReport) -> Duration {
        let Some(previous) = self.previous.replace(step) else {
            return step.took;
        };
        if !step.is_busy {
            return step.took;
        }
        let written = step.written_versions - previous.written_versions;
        // The time in which clients write as much as this step's deletions compensate for.
        let cycle_time = (step.deleted_rows * milliseconds(step.now - previous.now))
            .checked_div(written * ROWS_PER_VERSION)
            .map_or(Duration::MAX, Duration::from_millis);
        let longest = (PAUSE_FACTOR_MAX * step.took).min(PAUSE_MAX);
        let wanted = cycle_time.saturating_sub(step.took).min(longest);
        let added = wanted.saturating_sub(step.took).min(YIELDED_MAX - self.yielded);
        self.yielded += added;
        step.took + added
    }

    /// Stops yielding until the collector is next idle.
    pub fn hurry(&mut self) {
        self.yielded = YIELDED_MAX;
    }

    /// Resets the time that yielding has added. Call it when no step is due.
    pub fn note_idle(&mut self) {
        self.yielded = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOOK: Duration = Duration::from_millis(20);
    const DELETED_ROWS: u64 = 5_000;

    /// Equal steps, concurrent with clients that write at a constant rate.
    #[derive(Default)]
    struct Collection {
        pacer: Pacer,
        now: Instant,
        versions_per_ms: u64,
        is_busy: bool,
    }

    impl Collection {
        fn busy(versions_per_ms: u64) -> Collection {
            Collection { versions_per_ms, is_busy: true, ..Collection::default() }
        }

        /// The pause after the last of these steps.
        fn run(&mut self, steps: usize) -> Duration {
            let mut pause = Duration::ZERO;
            for _ in 0..steps {
                self.now += TOOK;
                pause = self.pacer.pause(StepReport {
                    now: self.now,
                    took: TOOK,
                    deleted_rows: DELETED_ROWS,
                    written_versions: self.now.as_millis() * self.versions_per_ms,
                    is_busy: self.is_busy,
                });
                self.now += pause;
            }
            pause
        }
    }

    #[test]
    fn an_idle_cluster_collects_for_half_of_the_time() {
        assert_eq!(Collection::default().run(10), TOOK);
    }

    #[test]
    fn busy_readers_keep_seven_eighths_of_the_time() {
        assert_eq!(Collection::busy(0).run(10), 7 * TOOK);
    }

    #[test]
    fn the_collector_yields_only_while_it_deletes_twice_what_writers_leave() {
        for versions_per_ms in 1..200 {
            let pause = Collection::busy(versions_per_ms).run(10);
            let garbage_rows = 2 * versions_per_ms * milliseconds(TOOK + pause);
            assert!(pause == TOOK || 2 * garbage_rows <= DELETED_ROWS, "{versions_per_ms}");
        }
        assert_eq!(Collection::busy(25).run(10), Duration::from_millis(30));
    }

    #[test]
    fn a_hurry_lasts_until_the_collector_is_idle() {
        let mut collection = Collection::busy(0);
        collection.pacer.hurry();
        assert_eq!(collection.run(10), TOOK);
        collection.pacer.note_idle();
        assert_eq!(collection.run(1), 7 * TOOK);
    }

    #[test]
    fn each_backlog_is_delayed_by_at_most_a_minute() {
        let mut collection = Collection::busy(0);
        assert_eq!(collection.run(1_000), TOOK);
        assert_eq!(collection.now, Instant::ZERO + 1_000 * 2 * TOOK + YIELDED_MAX);
        collection.pacer.note_idle();
        assert_eq!(collection.run(1), 7 * TOOK);
    }
}
