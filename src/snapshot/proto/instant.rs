//! Readings of clocks, with one type for each clock. Nothing here reads a clock.

/// Declares the type for the readings of one clock, in whole milliseconds. Its arithmetic saturates,
/// and bincode encodes it like a `u64`.
#[doc(hidden)]
#[macro_export]
macro_rules! clock_reading {
    ($(#[$attribute:meta])* $name:ident) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
        pub struct $name(u64);

        impl $name {
            /// The start of the clock, and the default. As a deadline, it has always passed.
            pub const ZERO: $name = $name(0);
            /// A time that no clock reaches.
            pub const MAX: $name = $name(u64::MAX);

            /// The reading this many milliseconds after the start of the clock.
            pub const fn from_millis(millis: u64) -> $name {
                $name(millis)
            }

            /// The milliseconds since the start of the clock.
            pub const fn as_millis(self) -> u64 {
                self.0
            }

            /// The time that has passed since `earlier`; zero if that is in fact later. The same as `-`.
            pub const fn since(self, earlier: $name) -> std::time::Duration {
                std::time::Duration::from_millis(self.0.saturating_sub(earlier.0))
            }
        }

        /// Drops a fraction of a millisecond, and saturates at `MAX`.
        impl std::ops::Add<std::time::Duration> for $name {
            type Output = $name;

            fn add(self, duration: std::time::Duration) -> $name {
                $name(self.0.saturating_add(duration.as_millis().try_into().unwrap_or(u64::MAX)))
            }
        }

        impl std::ops::AddAssign<std::time::Duration> for $name {
            fn add_assign(&mut self, duration: std::time::Duration) {
                *self = *self + duration;
            }
        }

        /// Drops a fraction of a millisecond, and saturates at `ZERO`.
        impl std::ops::Sub<std::time::Duration> for $name {
            type Output = $name;

            fn sub(self, duration: std::time::Duration) -> $name {
                $name(self.0.saturating_sub(duration.as_millis().try_into().unwrap_or(u64::MAX)))
            }
        }

        impl std::ops::Sub for $name {
            type Output = std::time::Duration;

            fn sub(self, earlier: $name) -> std::time::Duration {
                self.since(earlier)
            }
        }
    };
}

clock_reading! {
    /// A reading of one machine's monotonic clock, in whole milliseconds since an arbitrary start.
    ///
    /// Unlike [`std::time::Instant`], it can be made from a number, so a simulation can supply the time.
    /// Only readings of the same clock are comparable. Its arithmetic saturates, and never panics.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use ratoon_snapshot_proto::Instant;
    ///
    /// let start = Instant::from_millis(500);
    /// let deadline = start + Duration::from_secs(2);
    /// assert_eq!(deadline - start, Duration::from_secs(2));
    /// assert_eq!(start - deadline, Duration::ZERO);
    /// ```
    Instant
}

clock_reading! {
    /// A wall-clock time, in whole milliseconds since 1970. A wall clock may jump in both directions.
    #[derive(bincode::Encode, bincode::Decode)]
    UnixTime
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn arithmetic_saturates_at_both_ends() {
        assert_eq!(Instant::MAX + Duration::from_millis(1), Instant::MAX);
        assert_eq!(Instant::from_millis(1) + Duration::MAX, Instant::MAX);
        assert_eq!(Instant::ZERO - Instant::MAX, Duration::ZERO);
        assert_eq!(Instant::from_millis(1) - Duration::MAX, Instant::ZERO);
    }

    #[test]
    fn a_fraction_of_a_millisecond_is_dropped() {
        assert_eq!(Instant::ZERO + Duration::from_millis(7) / 4, Instant::from_millis(1));
    }
}
