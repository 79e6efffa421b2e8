//! Lets tasks wait for the rate limit of one direction. `ratoon_core::transfer::RateLimit` decides.

use std::sync::Arc;

use tokio::sync::{Mutex, Notify};
use tokio::time::sleep_until;

use super::clock::BulkClock;
use ratoon_core::transfer::{RateLimit, Throttle};

/// All its callers together are one user of the limit. The state machine of snapshots is the other.
#[derive(Clone)]
pub(super) struct Limiter(Arc<Shared>);

struct Shared {
    clock: BulkClock,
    limit: RateLimit,
    /// The callers queue for it, piece by piece.
    throttle: Mutex<Throttle>,
    /// Held until the last whole message is paid for.
    message_turn: Arc<Mutex<()>>,
    rate_changed: Notify,
}

impl Limiter {
    pub fn new(clock: BulkClock, bytes_per_second: u64) -> Self {
        let limit = RateLimit::new(bytes_per_second);
        Limiter(Arc::new(Shared {
            clock,
            throttle: Mutex::new(limit.throttle()),
            limit,
            message_turn: Arc::default(),
            rate_changed: Notify::new(),
        }))
    }

    pub fn rate_limit(&self) -> RateLimit {
        self.0.limit.clone()
    }

    pub fn set_rate(&self, bytes_per_second: u64) {
        self.0.limit.set_rate(self.0.clock.now().monotonic_ms, bytes_per_second);
        self.0.rate_changed.notify_waiters();
    }

    /// The largest piece to pass to `admit`.
    pub fn piece_bytes(&self) -> usize {
        self.0.limit.piece_bytes() as usize
    }

    /// Waits until a piece may be moved. A caller that gives up uses nothing of the rate.
    pub async fn admit(&self, bytes: usize) {
        let Shared { clock, limit, throttle, rate_changed, .. } = &*self.0;
        if limit.bytes_per_second() == 0 {
            return;
        }
        let mut throttle = throttle.lock().await;
        if let Some(ready_ms) = throttle.ready_at_ms(clock.now().monotonic_ms) {
            tokio::select! {
                () = sleep_until(clock.instant(ready_ms)) => {}
                () = rate_changed.notified() => {}
            }
        }
        throttle.take(clock.now().monotonic_ms, bytes as u64);
    }

    /// Like `admit`, for a message of any size. It passes with its first piece, and the next message waits
    /// until the rest is paid for. A debt for all of it would stop the other users for too long.
    pub async fn admit_whole(&self, bytes: usize) {
        if self.0.limit.bytes_per_second() == 0 {
            return;
        }
        let turn = self.0.message_turn.clone().lock_owned().await;
        let first = bytes.min(self.piece_bytes());
        self.admit(first).await;
        let limiter = self.clone();
        tokio::spawn(async move {
            let mut left = bytes - first;
            while left > 0 {
                let piece = left.min(limiter.piece_bytes());
                limiter.admit(piece).await;
                left -= piece;
            }
            drop(turn);
        });
    }
}
