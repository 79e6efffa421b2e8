//! Estimates the cluster's current commit time, and its time of day.

use parking_lot::Mutex;
use ratoon_model::types::{CommitTime, Instant, Now, UnixTime};
use ratoon_raft::Input;

/// Continues the clocks of the replicated state with this machine's monotonic clock. The wall-clock
/// time of this machine plays no part, because it may be wrong.
pub struct CommitClock {
    newest: Mutex<Reading>,
    /// See `Core::agreed_time`.
    agreed: Mutex<Option<Now>>,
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
        CommitClock { newest: Mutex::new(reading), agreed: Mutex::new(None) }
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

    pub fn note_agreed(&self, agreed: Option<Now>) {
        *self.agreed.lock() = agreed;
    }

    /// The time of day by which reads hide expired records.
    pub fn time_of_day(&self, now: Now) -> UnixTime {
        let agreed = *self.agreed.lock();
        match agreed {
            Some(agreed) => agreed.unix + (now.instant - agreed.instant),
            // The node has not heard of a leader since its start. Only the clock of its machine
            // can tell how long it was off.
            None => self.now(now).unix.max(now.unix),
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
    fn the_time_of_day_is_that_of_the_machine_only_until_the_voters_have_agreed() {
        let clock = CommitClock::new(CommitTime::new(UnixTime::from_millis(100)), at(0, 0));
        assert_eq!(clock.time_of_day(at(5, 9_000)).as_millis(), 9_000);
        assert_eq!(clock.time_of_day(at(5, 0)).as_millis(), 105, "a flat battery");
        clock.note_agreed(Some(at(10, 3_000)));
        for machine_ms in [0, 9_000] {
            assert_eq!(clock.time_of_day(at(15, machine_ms)).as_millis(), 3_005);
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
