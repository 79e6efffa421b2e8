//! Estimates the cluster's current commit time.

use parking_lot::Mutex;
use ratoon_model::types::{CommitTime, Instant, Now};
use ratoon_raft::Input;

/// Continues the clocks of the replicated state with this machine's monotonic clock. The wall-clock
/// time of this machine plays no part, because it may be wrong.
pub struct CommitClock {
    newest: Mutex<Reading>,
}

#[derive(Clone, Copy)]
struct Reading {
    /// The commit time of an entry.
    time: CommitTime,
    /// When this node applied it, by the monotonic clock.
    applied_at: Instant,
}

impl CommitClock {
    /// Starts the clock at `time`, the commit time of the last entry in the state.
    pub fn new(time: CommitTime, now: Now) -> Self {
        let reading = Reading { time, applied_at: now.instant };
        CommitClock { newest: Mutex::new(reading) }
    }

    /// Updates the time from a report of the applier.
    pub fn note(&self, report: &Input, now: Now) {
        // The state before an install may have had a corrupt time.
        let (time, is_new_state) = match report {
            Input::Applied { time, .. } => (time, false),
            Input::Installed(state) => (&state.time, true),
            _ => return,
        };
        let mut newest = self.newest.lock();
        if is_new_state || time.monotonic >= newest.time.monotonic {
            *newest = Reading { time: *time, applied_at: now.instant };
        }
    }

    /// Estimates the commit time of an entry proposed now. The estimate is too early by the time
    /// that the last entry took, and after a restart by the time since the last entry.
    pub fn now(&self, now: Now) -> CommitTime {
        let newest = *self.newest.lock();
        newest.time.after(now.instant - newest.applied_at)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ratoon_model::types::ClusterTime;
    use ratoon_model::types::UnixTime;

    use super::*;

    fn at(monotonic_ms: u64, unix_ms: u64) -> Now {
        Now { instant: Instant::from_millis(monotonic_ms), unix: UnixTime::from_millis(unix_ms) }
    }

    fn applied(time: CommitTime) -> Input {
        Input::Applied {
            generation: 1,
            index: 1,
            replies: vec![],
            pins: None,
            nodes: None,
            time,
            unconfirmed: Duration::ZERO,
        }
    }

    #[test]
    fn commit_time_goes_on_whatever_the_clock_of_the_machine_shows() {
        let clock = CommitClock::new(CommitTime::new(UnixTime::from_millis(100)), at(0, 0));
        clock.note(&applied(CommitTime::new(UnixTime::from_millis(3_000))), at(10, 0));
        // An older entry must not set the clock back.
        clock.note(&applied(CommitTime::new(UnixTime::from_millis(2_000))), at(12, 0));
        assert_eq!(clock.now(at(15, 9_000)), CommitTime::new(UnixTime::from_millis(3_005)));
        // A step of the wall-clock time does set it back.
        let back = CommitTime {
            monotonic: ClusterTime::from_millis(3_010),
            assumed: ClusterTime::from_millis(3_010),
            unix: UnixTime::from_millis(500),
        };
        clock.note(&applied(back), at(20, 9_000));
        assert_eq!(clock.now(at(21, 0)).unix.as_millis(), 501);
    }
}
