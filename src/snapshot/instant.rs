//! Readings of a monotonic clock. Nothing here reads a clock.

use std::ops::{Add, AddAssign, Sub};
use std::time::Duration;

/// A reading of one machine's monotonic clock, in whole milliseconds since an arbitrary start.
///
/// Unlike [`std::time::Instant`], it can be made from a number, so a simulation can supply the time.
/// Only readings of the same clock are comparable. Its arithmetic saturates, and never panics.
///
/// ```
/// use std::time::Duration;
///
/// use ratoon_snapshot::Instant;
///
/// let start = Instant::from_millis(500);
/// let deadline = start + Duration::from_secs(2);
/// assert_eq!(deadline - start, Duration::from_secs(2));
/// assert_eq!(start - deadline, Duration::ZERO);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Instant(u64);

impl Instant {
    /// The start of the clock, and the default. As a deadline, it has always passed.
    pub const ZERO: Instant = Instant(0);
    /// A time that no clock reaches.
    pub const MAX: Instant = Instant(u64::MAX);

    /// The reading this many milliseconds after the start of the clock.
    pub const fn from_millis(millis: u64) -> Instant {
        Instant(millis)
    }

    /// The milliseconds since the start of the clock.
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// The time that has passed since `earlier`; zero if that is in fact later. The same as `-`.
    pub const fn since(self, earlier: Instant) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// Drops a fraction of a millisecond, and saturates at [`Instant::MAX`].
impl Add<Duration> for Instant {
    type Output = Instant;

    fn add(self, duration: Duration) -> Instant {
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Instant(self.0.saturating_add(millis))
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Instant) -> Duration {
        self.since(earlier)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_saturates_at_both_ends() {
        assert_eq!(Instant::MAX + Duration::from_millis(1), Instant::MAX);
        assert_eq!(Instant::from_millis(1) + Duration::MAX, Instant::MAX);
        assert_eq!(Instant::ZERO - Instant::MAX, Duration::ZERO);
    }

    #[test]
    fn a_fraction_of_a_millisecond_is_dropped() {
        assert_eq!(Instant::ZERO + Duration::from_millis(7) / 4, Instant::from_millis(1));
    }
}
