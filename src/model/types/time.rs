//! The clocks of a machine and of the cluster. Rows contain these times, so a change of them needs a new
//! format.

use std::time::Duration;

use bincode::{BorrowDecode, Decode, Encode};
use ratoon_api::parse::milliseconds;

use super::UnixTime;

ratoon_snapshot_proto::clock_reading! {
    /// A time by one of the two clocks of the replicated state that never go backwards. It is the same
    /// on all nodes.
    #[derive(Encode, Decode)]
    ClusterTime
}

/// The commit time of an entry by the clocks of the replicated state. They differ only after a
/// step (jump) of the wall-clock time, which an outage of all nodes or a wrong clock causes: see
/// `model/clock.rs`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Encode, BorrowDecode)]
pub struct CommitTime {
    /// Running time, and short restarts of all nodes. Never decreases.
    pub monotonic: ClusterTime,
    /// Running time, and all forward steps. Never decreases.
    pub assumed: ClusterTime,
    /// The wall-clock time, for display. May go backwards.
    pub unix: UnixTime,
}

impl CommitTime {
    /// The time at which a cluster is created.
    pub fn new(unix: UnixTime) -> CommitTime {
        let start = ClusterTime::from_millis(unix.as_millis());
        CommitTime { monotonic: start, assumed: start, unix }
    }

    pub fn after(self, duration: Duration) -> CommitTime {
        self.shifted(RunningTime { ms: milliseconds(duration), assumed_ahead_ms: 0 })
    }

    pub fn shifted(self, by: RunningTime) -> CommitTime {
        CommitTime {
            monotonic: self.monotonic + Duration::from_millis(by.ms),
            assumed: self.assumed + Duration::from_millis(by.assumed_ms()),
            unix: self.unix + Duration::from_millis(by.assumed_ms()),
        }
    }

    /// How far the assumed clock is ahead of the monotonic clock.
    pub fn ahead_ms(self) -> i64 {
        self.deadline(Duration::ZERO).assumed_ahead_ms
    }

    /// The time since an earlier commit.
    pub fn since(self, earlier: CommitTime) -> RunningTime {
        RunningTime::new(
            milliseconds(self.monotonic - earlier.monotonic),
            milliseconds(self.assumed - earlier.assumed),
        )
    }

    /// This time, with each of the two running clocks moved ahead to its value in `other` if it is
    /// behind.
    pub fn not_before(self, other: CommitTime) -> CommitTime {
        CommitTime {
            monotonic: self.monotonic.max(other.monotonic),
            assumed: self.assumed.max(other.assumed),
            ..self
        }
    }

    /// This time, with each of the two running clocks moved back to its value in `other` if it is
    /// ahead.
    pub fn not_after(self, other: CommitTime) -> CommitTime {
        CommitTime {
            monotonic: self.monotonic.min(other.monotonic),
            assumed: self.assumed.min(other.assumed),
            ..self
        }
    }

    /// The expiry of something that lasts for `lifetime` from now on.
    pub fn deadline(self, lifetime: Duration) -> RunningTime {
        let end = self.after(lifetime);
        RunningTime::new(end.monotonic.as_millis(), end.assumed.as_millis())
    }
}

/// A time by the two clocks of the state that never go backwards, or the time between two such
/// times. Anything with a lifetime expires when both clocks have reached its deadline.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct RunningTime {
    /// The time by the monotonic clock.
    pub ms: u64,
    /// How far the assumed clock is ahead of the monotonic clock.
    pub assumed_ahead_ms: i64,
}

impl RunningTime {
    pub fn new(monotonic_ms: u64, assumed_ms: u64) -> RunningTime {
        let assumed_ahead_ms = assumed_ms.wrapping_sub(monotonic_ms).cast_signed();
        RunningTime { ms: monotonic_ms, assumed_ahead_ms }
    }

    pub fn assumed_ms(self) -> u64 {
        self.ms.saturating_add_signed(self.assumed_ahead_ms)
    }

    pub fn after(self, time: RunningTime) -> RunningTime {
        RunningTime::new(
            self.ms.saturating_add(time.ms),
            self.assumed_ms().saturating_add(time.assumed_ms()),
        )
    }

    /// Returns a time that has passed as soon as `self` or `other` has.
    pub fn earliest(self, other: RunningTime) -> RunningTime {
        RunningTime::new(self.ms.min(other.ms), self.assumed_ms().min(other.assumed_ms()))
    }

    /// Whether both clocks have reached this time. Once that is true, it stays true.
    pub fn has_passed(self, now: CommitTime) -> bool {
        self.ms <= now.monotonic.as_millis() && self.assumed_ms() <= now.assumed.as_millis()
    }

    /// Whether it has passed if every forward step was right.
    pub fn may_have_passed(self, now: CommitTime) -> bool {
        self.assumed_ms() <= now.assumed.as_millis()
    }

    /// The wall-clock time at which it passes, for display.
    pub fn unix_at(self, now: CommitTime) -> UnixTime {
        let left_ms =
            |end_ms: u64, now: ClusterTime| end_ms.wrapping_sub(now.as_millis()).cast_signed();
        let left_ms = left_ms(self.ms, now.monotonic).max(left_ms(self.assumed_ms(), now.assumed));
        UnixTime::from_millis(now.unix.as_millis().saturating_add_signed(left_ms))
    }
}
