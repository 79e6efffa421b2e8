//! Adapts the size of an import's runs to the rate at which the cluster commits them.
//!
//! A run is one log entry, which all later writes wait for. On a slow link, large runs would delay
//! other clients for many seconds, and would not be committed within their own timeout.

use std::time::Duration;

use ratoon_api::limits::KIB;

/// The time that a run should take, including its wait behind the other runs in flight.
const LATENCY: Duration = Duration::from_secs(3);
/// Smaller runs would add too much to the size of their records.
const RUN_BYTES_MIN: usize = 8 * KIB;
/// The first runs, together, take about `LATENCY` at 256 kbit/s.
const RUN_BYTES_FIRST: usize = 16 * KIB;
const GROWTH_MAX: f64 = 4.0;

pub struct Pace {
    run_bytes: usize,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace { run_bytes: RUN_BYTES_FIRST }
    }
}

impl Pace {
    /// The largest size of the next run.
    pub fn run_bytes(&self) -> usize {
        self.run_bytes
    }

    pub fn note_sent(&mut self, bytes: usize, latency: Duration) {
        let factor = LATENCY.div_duration_f64(latency).min(GROWTH_MAX);
        let fitting = (bytes as f64 * factor) as usize;
        self.run_bytes = if latency <= LATENCY {
            // A small run that was quick says nothing against larger ones.
            self.run_bytes.max(fitting)
        } else {
            self.run_bytes.min(fitting).max(RUN_BYTES_MIN)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_grow_while_they_are_quick_and_shrink_when_they_are_slow() {
        let mut pace = Pace::default();
        let mut after = |bytes, ms| {
            pace.note_sent(bytes, Duration::from_millis(ms));
            pace.run_bytes()
        };
        assert_eq!(after(16_000, 0), 64_000);
        assert_eq!(after(64_000, 1_500), 128_000);
        assert_eq!(after(100, 1_500), 128_000);
        assert_eq!(after(128_000, 12_000), 32_000);
        assert_eq!(after(32_000, 60_000), RUN_BYTES_MIN);
    }
}
