//! The clocks of a machine and of the cluster. Rows contain these times, so a change of them needs a new
//! format.

use bincode::{BorrowDecode, Encode};

/// The commit time of an entry by the clocks of the replicated state. They differ only after a
/// machine's clock was wrong, or while a step (jump) of the wall-clock time is not confirmed: see
/// `model/clock.rs`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Encode, BorrowDecode)]
pub struct CommitTime {
    /// Running time, and confirmed forward steps. Never decreases.
    pub monotonic_ms: u64,
    /// Running time, and all forward steps. Never decreases.
    pub assumed_ms: u64,
    /// The wall-clock time, for display. May go backwards.
    pub unix_ms: u64,
}

impl CommitTime {
    /// The time at which a cluster is created.
    pub fn new(unix_ms: u64) -> CommitTime {
        CommitTime { monotonic_ms: unix_ms, assumed_ms: unix_ms, unix_ms }
    }

    /// The time `ms` later.
    pub fn after(self, ms: u64) -> CommitTime {
        self.shifted(RunningTime { ms, assumed_ahead_ms: 0 })
    }

    pub fn shifted(self, by: RunningTime) -> CommitTime {
        CommitTime {
            monotonic_ms: self.monotonic_ms.saturating_add(by.ms),
            assumed_ms: self.assumed_ms.saturating_add(by.assumed_ms()),
            unix_ms: self.unix_ms.saturating_add(by.assumed_ms()),
        }
    }

    /// The time since an earlier commit.
    pub fn since(self, earlier: CommitTime) -> RunningTime {
        RunningTime::new(
            self.monotonic_ms.saturating_sub(earlier.monotonic_ms),
            self.assumed_ms.saturating_sub(earlier.assumed_ms),
        )
    }

    /// This time, with each of the two running clocks moved ahead to its value in `other` if it is
    /// behind.
    pub fn not_before(self, other: CommitTime) -> CommitTime {
        CommitTime {
            monotonic_ms: self.monotonic_ms.max(other.monotonic_ms),
            assumed_ms: self.assumed_ms.max(other.assumed_ms),
            ..self
        }
    }

    /// This time, with each of the two running clocks moved back to its value in `other` if it is
    /// ahead.
    pub fn not_after(self, other: CommitTime) -> CommitTime {
        CommitTime {
            monotonic_ms: self.monotonic_ms.min(other.monotonic_ms),
            assumed_ms: self.assumed_ms.min(other.assumed_ms),
            ..self
        }
    }

    /// The expiry of something that lasts for `ms` from now on.
    pub fn deadline(self, ms: u64) -> RunningTime {
        let end = self.after(ms);
        RunningTime::new(end.monotonic_ms, end.assumed_ms)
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
        self.ms <= now.monotonic_ms && self.assumed_ms() <= now.assumed_ms
    }

    /// The wall-clock time at which it passes, for display.
    pub fn unix_at(self, now: CommitTime) -> u64 {
        let left_ms = |end_ms: u64, now_ms: u64| end_ms.wrapping_sub(now_ms).cast_signed();
        let left_ms =
            left_ms(self.ms, now.monotonic_ms).max(left_ms(self.assumed_ms(), now.assumed_ms));
        now.unix_ms.saturating_add_signed(left_ms)
    }
}
