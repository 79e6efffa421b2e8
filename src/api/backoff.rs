//! Exponential backoff. It reads no clock and draws no random numbers, so the caller adds any jitter.

use std::time::Duration;

/// Delays that double from a minimum to a maximum.
#[derive(Clone, Debug)]
pub struct Backoff {
    shortest: Duration,
    longest: Duration,
    next: Duration,
}

impl Backoff {
    pub const fn new(shortest: Duration, longest: Duration) -> Backoff {
        assert!(shortest.as_millis() >= 1 && shortest.as_millis() <= longest.as_millis());
        Backoff { shortest, longest, next: shortest }
    }

    /// The delay after one more failure.
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = pause.saturating_mul(2).min(self.longest);
        pause
    }

    /// Resets to the minimum delay, after a success.
    pub fn reset(&mut self) {
        self.next = self.shortest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest_and_start_again_after_a_success() {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));
        assert_eq!(
            [(); 5].map(|()| backoff.next_pause()),
            [100, 200, 400, 500, 500].map(Duration::from_millis)
        );
        backoff.reset();
        assert_eq!(backoff.next_pause(), Duration::from_millis(100));
    }
}
