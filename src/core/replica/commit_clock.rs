//! Estimates the cluster's current commit time.

use parking_lot::Mutex;

use crate::raft::Input;
use crate::types::{CommitTime, Now};

/// Continues the clocks of the replicated state with this machine's monotonic clock. The time of
/// day of this machine plays no part, because it may be wrong.
pub struct CommitClock {
    /// The newest commit time, and the monotonic time (ms) when this node applied it.
    newest: Mutex<(CommitTime, u64)>,
}

impl CommitClock {
    /// `time`: commit time of the last entry in the state.
    pub fn new(time: CommitTime, now: Now) -> Self {
        CommitClock { newest: Mutex::new((time, now.monotonic_ms)) }
    }

    /// Updates the time from a report of the applier.
    pub fn note(&self, report: &Input, now: Now) {
        let (Input::Applied { time, .. } | Input::Installed { time, .. }) = report else { return };
        let mut newest = self.newest.lock();
        if time.monotonic_ms >= newest.0.monotonic_ms {
            *newest = (*time, now.monotonic_ms);
        }
    }

    /// Estimates the commit time of an entry proposed now. The estimate is too early by the time
    /// that the last entry took, and after a restart by the time since the last entry.
    pub fn now(&self, now: Now) -> CommitTime {
        let (newest, since_ms) = *self.newest.lock();
        newest.after(now.monotonic_ms.saturating_sub(since_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_time_goes_on_whatever_the_clock_of_the_machine_shows() {
        let at = |monotonic_ms, unix_ms| Now { monotonic_ms, unix_ms };
        let applied = |time| Input::Installed {
            generation: 1,
            pins: vec![],
            nodes: vec![],
            time,
            unconfirmed_ms: 0,
        };
        let clock = CommitClock::new(CommitTime::new(100), at(0, 0));
        clock.note(&applied(CommitTime::new(3_000)), at(10, 0));
        // An older entry must not set the clock back.
        clock.note(&applied(CommitTime::new(2_000)), at(12, 0));
        assert_eq!(clock.now(at(15, 9_000)), CommitTime::new(3_005));
        // A step of the time of day does.
        let back = CommitTime { monotonic_ms: 3_010, assumed_ms: 3_010, unix_ms: 500 };
        clock.note(&applied(back), at(20, 9_000));
        assert_eq!(clock.now(at(21, 0)).unix_ms, 501);
    }
}
