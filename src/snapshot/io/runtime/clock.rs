//! The clock of a rate limit. All users of a rate limit must read the same clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ratoon_snapshot_proto::{Instant, Now, UnixTime};
use tokio::time;

/// Reads the time for the state machines, from the clock of tokio.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: time::Instant,
}

impl Clock {
    /// Starts a clock at zero.
    pub fn start() -> Self {
        Clock { start: time::Instant::now() }
    }

    /// The current time.
    pub fn now(&self) -> Now {
        // The Unix time is only displayed, so a clock before 1970 may be shown as 1970.
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now { instant: Instant::ZERO + self.start.elapsed(), unix: UnixTime::ZERO + unix }
    }

    /// The deadline for a timer that fires when the clock shows `due`, or slightly later.
    pub fn deadline(&self, due: Instant) -> time::Instant {
        // Add a margin: if the timer fired slightly too early, nothing would be due yet.
        self.start + (due - Instant::ZERO) + Duration::from_micros(200)
    }
}
