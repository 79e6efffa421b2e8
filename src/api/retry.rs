//! The default timeouts of clients, and their pauses between attempts. The client library and the
//! clients of the simulation share them.

use std::time::Duration;

/// The time for one call with all its attempts.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a client leaves a silent node for the next one.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after every endpoint has failed once; doubles from then on.
const BACKOFF_FIRST: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The pause after a number of failed attempts: short until every endpoint was tried, then growing.
///
/// `jitter` is a random number from 0 to 1, which keeps clients from retrying at the same time.
pub fn pause(attempts: u32, endpoints: usize, jitter: f64) -> Duration {
    let rounds = attempts as usize / endpoints.max(1);
    let full = match u32::try_from(rounds).unwrap_or(u32::MAX) {
        0 => BACKOFF_FIRST / 5,
        round => BACKOFF_FIRST.saturating_mul(1 << (round - 1).min(10)).min(BACKOFF_MAX),
    };
    full.mul_f64(0.5 + jitter / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_are_short_until_every_endpoint_was_tried_and_then_grow_to_a_bound() {
        assert_eq!(pause(2, 3, 1.0), BACKOFF_FIRST / 5);
        assert_eq!(pause(3, 3, 0.0), BACKOFF_FIRST / 2);
        for attempts in [50, 1000, u32::MAX] {
            assert_eq!(pause(attempts, 1, 1.0), BACKOFF_MAX);
        }
    }
}
