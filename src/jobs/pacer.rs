//! Throttles garbage collection: decides how long it pauses after a step.
//!
//! Every node applies each step, and clients wait meanwhile. A pause as long as the step leaves
//! them half of the time. If the clients are busy, but write little, the collector *yields*: it
//! pauses longer, but only so long that it still deletes garbage faster than they create it.

/// A pause is at most this many times as long as its step.
const PAUSE_FACTOR_MAX: u64 = 7;
/// The longest pause between two steps, ms.
pub const PAUSE_MS_MAX: u64 = 1_000;
/// While it yields, the collector deletes at least this many rows for each version that is written.
/// A write leaves at most two rows of garbage: the version that it replaces, and its change.
const ROWS_PER_VERSION: u64 = 4;
/// Yielding adds at most this time until the collector is next idle, ms.
const YIELDED_MS_MAX: u64 = 60_000;

/// What the node has measured at the end of a step that deletes garbage.
#[derive(Clone, Copy)]
pub struct StepReport {
    /// The current time, by the monotonic clock.
    pub now_ms: u64,
    pub took_ms: u64,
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
    yielded_ms: u64,
}

impl Pacer {
    /// Returns how long to pause after a step, which is at least `step.took_ms`.
    pub fn pause_ms(&mut self, step: StepReport) -> u64 {
        let Some(previous) = self.previous.replace(step) else {
            return step.took_ms;
        };
        if !step.is_busy {
            return step.took_ms;
        }
        let written = step.written_versions - previous.written_versions;
        // The time in which clients write as much as this step's deletions compensate for.
        let cycle_ms = (step.deleted_rows * (step.now_ms - previous.now_ms))
            .checked_div(written * ROWS_PER_VERSION)
            .unwrap_or(u64::MAX);
        let longest_ms = (PAUSE_FACTOR_MAX * step.took_ms).min(PAUSE_MS_MAX);
        let wanted_ms = cycle_ms.saturating_sub(step.took_ms).min(longest_ms);
        let added_ms = wanted_ms.saturating_sub(step.took_ms).min(YIELDED_MS_MAX - self.yielded_ms);
        self.yielded_ms += added_ms;
        step.took_ms + added_ms
    }

    /// Stops yielding until the collector is next idle.
    pub fn hurry(&mut self) {
        self.yielded_ms = YIELDED_MS_MAX;
    }

    /// Resets the time that yielding has added. Call it when no step is due.
    pub fn note_idle(&mut self) {
        self.yielded_ms = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOOK_MS: u64 = 20;
    const DELETED_ROWS: u64 = 5_000;

    /// Equal steps, concurrent with clients that write at a constant rate.
    #[derive(Default)]
    struct Collection {
        pacer: Pacer,
        now_ms: u64,
        versions_per_ms: u64,
        is_busy: bool,
    }

    impl Collection {
        fn busy(versions_per_ms: u64) -> Collection {
            Collection { versions_per_ms, is_busy: true, ..Collection::default() }
        }

        /// The pause after the last of these steps.
        fn run(&mut self, steps: usize) -> u64 {
            let mut pause_ms = 0;
            for _ in 0..steps {
                self.now_ms += TOOK_MS;
                pause_ms = self.pacer.pause_ms(StepReport {
                    now_ms: self.now_ms,
                    took_ms: TOOK_MS,
                    deleted_rows: DELETED_ROWS,
                    written_versions: self.now_ms * self.versions_per_ms,
                    is_busy: self.is_busy,
                });
                self.now_ms += pause_ms;
            }
            pause_ms
        }
    }

    #[test]
    fn an_idle_cluster_collects_for_half_of_the_time() {
        assert_eq!(Collection::default().run(10), TOOK_MS);
    }

    #[test]
    fn busy_readers_keep_seven_eighths_of_the_time() {
        assert_eq!(Collection::busy(0).run(10), 7 * TOOK_MS);
    }

    #[test]
    fn the_collector_yields_only_while_it_deletes_twice_what_writers_leave() {
        for versions_per_ms in 1..200 {
            let pause_ms = Collection::busy(versions_per_ms).run(10);
            let garbage_rows = 2 * versions_per_ms * (TOOK_MS + pause_ms);
            assert!(pause_ms == TOOK_MS || 2 * garbage_rows <= DELETED_ROWS, "{versions_per_ms}");
        }
        assert_eq!(Collection::busy(25).run(10), 30);
    }

    #[test]
    fn a_hurry_lasts_until_the_collector_is_idle() {
        let mut collection = Collection::busy(0);
        collection.pacer.hurry();
        assert_eq!(collection.run(10), TOOK_MS);
        collection.pacer.note_idle();
        assert_eq!(collection.run(1), 7 * TOOK_MS);
    }

    #[test]
    fn each_backlog_is_delayed_by_at_most_a_minute() {
        let mut collection = Collection::busy(0);
        assert_eq!(collection.run(1_000), TOOK_MS);
        assert_eq!(collection.now_ms, 1_000 * 2 * TOOK_MS + YIELDED_MS_MAX);
        collection.pacer.note_idle();
        assert_eq!(collection.run(1), 7 * TOOK_MS);
    }
}
