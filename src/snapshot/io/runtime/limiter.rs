//! An async wrapper around `ratoon_snapshot_proto::RateLimit`: tasks wait here for the rate limit of one direction.

use std::sync::Arc;

use ratoon_snapshot_proto::limits::RATE_MIN;
use ratoon_snapshot_proto::{RateLimit, Throttle};
use tokio::sync::{Mutex, watch};
use tokio::time::sleep_until;

use super::clock::Clock;

/// A rate limit for one direction. All transfers that get a clone of it share it, and take turns.
///
/// The default has no limit.
#[derive(Clone, Debug)]
pub struct Limiter(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    clock: Clock,
    limit: RateLimit,
    /// All callers of `admit` together are one user of the limit, and queue for it.
    throttle: Mutex<Throttle>,
    /// Held until the last whole message is paid for.
    message_turn: Arc<Mutex<()>>,
    rate: watch::Sender<u64>,
}

impl Default for Limiter {
    fn default() -> Self {
        Limiter::new(0)
    }
}

impl Limiter {
    /// Creates a limit; 0 means no limit. A rate below 16 KiB/s is raised to that, or transfers
    /// would time out.
    pub fn new(bytes_per_second: u64) -> Self {
        let limit = RateLimit::new(usable(bytes_per_second));
        Limiter(Arc::new(Shared {
            clock: Clock::start(),
            throttle: Mutex::new(limit.throttle()),
            message_turn: Arc::default(),
            rate: watch::Sender::new(limit.bytes_per_second()),
            limit,
        }))
    }

    /// Returns the rate; 0 means no limit.
    pub fn bytes_per_second(&self) -> u64 {
        self.0.limit.bytes_per_second()
    }

    /// Changes the rate, also for transfers that are running. See [`new`](Self::new) for the
    /// values.
    pub fn set_rate(&self, bytes_per_second: u64) {
        let rate = usable(bytes_per_second);
        self.0.limit.set_rate(self.0.clock.now().instant, rate);
        self.0.rate.send_replace(rate);
    }

    pub(super) fn rate_limit(&self) -> RateLimit {
        self.0.limit.clone()
    }

    pub(super) fn clock(&self) -> Clock {
        self.0.clock
    }

    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.0.rate.subscribe()
    }

    /// The largest piece to pass to `admit`.
    pub fn piece_bytes(&self) -> usize {
        self.0.limit.piece_bytes() as usize
    }

    /// Lets other traffic share the limit: waits until a piece may be moved.
    ///
    /// Cancellation safe: a caller that gives up consumes none of the bandwidth.
    pub async fn admit(&self, bytes: usize) {
        let Shared { clock, limit, throttle, .. } = &*self.0;
        if limit.bytes_per_second() == 0 {
            return;
        }
        let mut throttle = throttle.lock().await;
        let mut changes = self.changes();
        if let Some(ready_at) = throttle.ready_at(clock.now().instant) {
            tokio::select! {
                () = sleep_until(clock.deadline(ready_at)) => {}
                _ = changes.changed() => {}
            }
        }
        throttle.take(clock.now().instant, bytes as u64);
    }

    /// Like `admit`, for a message of any size. It passes with its first piece, and the next
    /// message waits until the rest is paid for. Charging the whole message in one step would stop
    /// the other users for too long.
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

fn usable(bytes_per_second: u64) -> u64 {
    if bytes_per_second == 0 { 0 } else { bytes_per_second.max(RATE_MIN) }
}
