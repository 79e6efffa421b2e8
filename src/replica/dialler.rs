//! Reconnect logic: decides when and where a node redials a peer. It opens no connection itself.

use std::time::Duration;

use ratoon_api::backoff::Backoff;
use ratoon_api::parse::milliseconds;
use ratoon_model::limits::{RECONNECT_MAX, RECONNECT_MIN};

/// A connection attempt that has lasted longer than this resets the backoff.
const STABLE_AFTER: Duration = RECONNECT_MAX.saturating_mul(2);

/// The reconnect state for one peer. In its methods, `known` is always the peer's address in the
/// `AddressBook`.
pub struct Dialler {
    /// Source address of a message that arrived while there was no connection.
    heard_at: Option<String>,
    backoff: Backoff,
}

impl Default for Dialler {
    fn default() -> Self {
        Dialler { heard_at: None, backoff: Backoff::new(RECONNECT_MIN, RECONNECT_MAX) }
    }
}

impl Dialler {
    /// Remembers the `source` of a message that came while there was no connection. That finds a
    /// node that restarted at a new address, because an endpoint dials and listens on one socket.
    pub fn handle_heard(&mut self, known: &str, source: String) {
        if source != known {
            self.heard_at = Some(source);
        }
    }

    /// Forgets the source of the last message. Call it when a connection is established, and when
    /// the known address changes.
    pub fn forget_heard(&mut self) {
        self.heard_at = None;
    }

    /// Returns the address to dial next. The source of a message replaces the known address for one
    /// attempt.
    pub fn next_address(&mut self, known: &str) -> String {
        self.heard_at.take().unwrap_or_else(|| known.to_owned())
    }

    /// The pause after an attempt that has `lasted` this long, with or without a connection.
    ///
    /// `draw` returns a random number up to its argument, as jitter, so that nodes that lost each
    /// other at the same time do not dial in lockstep.
    pub fn pause(&mut self, lasted: Duration, draw: impl FnOnce(u64) -> u64) -> Duration {
        if lasted > STABLE_AFTER {
            self.backoff.reset();
        }
        let longest_ms = milliseconds(self.backoff.next_pause());
        let shortest_ms = longest_ms / 2;
        Duration::from_millis(shortest_ms + draw(longest_ms - shortest_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_source_of_a_message_is_dialled_once() {
        let mut dialler = Dialler::default();
        dialler.handle_heard("old:1", "new:1".to_owned());
        assert_eq!([(); 2].map(|()| dialler.next_address("old:1")), ["new:1", "old:1"]);
        dialler.handle_heard("old:1", "new:1".to_owned());
        dialler.forget_heard();
        assert_eq!(dialler.next_address("newer:1"), "newer:1");
    }

    #[test]
    fn pauses_grow_until_a_connection_has_lasted() {
        let mut dialler = Dialler::default();
        let longest = [(); 7].map(|()| dialler.pause(STABLE_AFTER, |most| most));
        assert_eq!(longest, [50, 100, 200, 400, 800, 1_000, 1_000].map(Duration::from_millis));
        assert_eq!(dialler.pause(Duration::ZERO, |_| 0), Duration::from_millis(500));
        assert_eq!(
            dialler.pause(STABLE_AFTER + Duration::from_millis(1), |most| most),
            Duration::from_millis(50)
        );
    }
}
