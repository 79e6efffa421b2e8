//! One rate limit for all bulk data of a node in one direction.
//!
//! Each user has a [`Throttle`]. It moves a piece, and then waits until the token bucket has
//! refilled enough for that piece and for the earlier pieces of all users. So the users take turns,
//! and none can starve another. All users of a limit must read the same clock.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::Instant;
use crate::limits::{PIECE_BYTES_MAX, PIECE_BYTES_MIN};

/// Burst size: an idle limit accumulates tokens for at most this time.
const BURST: Duration = Duration::from_millis(100);

/// A token bucket. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct RateLimit(Arc<Mutex<Bucket>>);

#[derive(Debug, Default)]
struct Bucket {
    /// The rate; 0 means no limit.
    bytes_per_second: u64,
    /// The tokens, in thousandths of a byte, so that one millisecond adds `bytes_per_second`. A
    /// negative value is a debt, which lets pieces pass that are larger than the bucket.
    tokens: i128,
    filled_at: Instant,
}

/// One user of a [`RateLimit`].
#[derive(Debug)]
pub struct Throttle {
    limit: RateLimit,
    ready_at: Instant,
}

impl RateLimit {
    /// Creates a rate limit; 0 means no limit.
    pub fn new(bytes_per_second: u64) -> Self {
        RateLimit(Arc::new(Mutex::new(Bucket { bytes_per_second, ..Bucket::default() })))
    }

    pub fn bytes_per_second(&self) -> u64 {
        self.bucket().bytes_per_second
    }

    /// Changes the rate, and drops the old debt: at a lower rate, that would take too long to
    /// repay.
    pub fn set_rate(&self, now: Instant, bytes_per_second: u64) {
        *self.bucket() = Bucket { bytes_per_second, tokens: 0, filled_at: now };
    }

    /// A reasonable size for one piece: a quarter of a second's bytes, within limits.
    pub fn piece_bytes(&self) -> u64 {
        match self.bytes_per_second() {
            0 => PIECE_BYTES_MAX as u64,
            rate => (rate / 4).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX as u64),
        }
    }

    pub fn throttle(&self) -> Throttle {
        Throttle { limit: self.clone(), ready_at: Instant::ZERO }
    }

    fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.0.lock()
    }
}

impl Bucket {
    /// Takes tokens for these bytes, and returns the time at which the bucket will have covered
    /// them.
    fn take(&mut self, now: Instant, bytes: u64) -> Instant {
        let rate = i128::from(self.bytes_per_second);
        if rate == 0 {
            return now;
        }
        let tokens_in = |time: Duration| rate * time.as_millis().cast_signed();
        let earned = tokens_in(now - self.filled_at);
        self.filled_at = self.filled_at.max(now);
        self.tokens = (self.tokens + earned).min(tokens_in(BURST));
        self.tokens -= i128::from(bytes) * 1000;
        let debt = (-self.tokens).max(0);
        now + Duration::from_millis(((debt + rate - 1) / rate) as u64)
    }
}

impl Throttle {
    /// Changes the limit for all its users.
    pub(super) fn set_rate(&mut self, now: Instant, bytes_per_second: u64) {
        self.limit.set_rate(now, bytes_per_second);
        self.ready_at = now;
    }

    pub(super) fn piece_bytes(&self) -> u64 {
        self.limit.piece_bytes()
    }

    pub fn take(&mut self, now: Instant, bytes: u64) {
        self.ready_at = self.limit.bucket().take(now, bytes);
    }

    /// When this user may move its next piece; None: now.
    pub fn ready_at(&self, now: Instant) -> Option<Instant> {
        (self.ready_at > now).then_some(self.ready_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes that each user moves in ten seconds, if all want as much as they can get.
    fn moved<const USERS: usize>(limit: &RateLimit, start_ms: u64) -> [u64; USERS] {
        let mut throttles = [(); USERS].map(|()| limit.throttle());
        let mut moved = [0; USERS];
        for now in (start_ms..start_ms + 10_000).map(Instant::from_millis) {
            for (throttle, moved) in throttles.iter_mut().zip(&mut moved) {
                while throttle.ready_at(now).is_none() {
                    throttle.take(now, 50_000);
                    *moved += 50_000;
                }
            }
        }
        moved
    }

    #[test]
    fn the_limit_holds_for_the_sum_of_its_users() {
        let [alone] = moved(&RateLimit::new(1_000_000), 0);
        let together: u64 = moved::<3>(&RateLimit::new(1_000_000), 0).iter().sum();
        for sum in [alone, together] {
            assert!((10_000_000..=10_150_000).contains(&sum), "{sum}");
        }
    }

    #[test]
    fn a_user_that_always_asks_last_gets_an_equal_share() {
        let [first, _, last] = moved(&RateLimit::new(1_000_000), 0);
        assert!(first - last <= 50_000, "{first} {last}");
    }

    #[test]
    fn an_idle_time_saves_up_only_a_small_burst() {
        let [sum] = moved(&RateLimit::new(1_000_000), 3_600_000);
        assert!(sum <= 10_150_000, "{sum}");
    }

    #[test]
    fn a_new_rate_drops_the_old_debt() {
        let limit = RateLimit::new(1_000_000);
        limit.throttle().take(Instant::ZERO, 250_000);
        limit.set_rate(Instant::ZERO, 1_000);
        let mut throttle = limit.throttle();
        throttle.take(Instant::ZERO, 100);
        assert_eq!(throttle.ready_at(Instant::ZERO), Some(Instant::from_millis(100)));
    }

    #[test]
    fn no_limit_never_waits() {
        let mut throttle = RateLimit::new(0).throttle();
        throttle.take(Instant::ZERO, u64::MAX);
        assert_eq!(throttle.ready_at(Instant::ZERO), None);
    }
}
