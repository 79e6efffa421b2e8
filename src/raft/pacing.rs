//! Group commit and read batching: decides when requests wait for the current *round*, one exchange
//! of the leader with a quorum, to complete.
//!
//! A round costs every node several wake-ups, and for writes an fsync, however few requests it has.
//! Without pacing, a busy leader begins a round whenever a few requests have arrived. With it, the
//! leader holds new requests until the rounds in flight complete, or the next batch is as large as
//! they are. So a lone client never waits.
//!
//! The wait lasts about as long as a round. Requests therefore only wait while the quorum is near,
//! that is, its latency is low.

/// The quorum is near if a round takes no longer than this.
const NEAR_MS: u64 = 5;
/// After one fast round, the quorum counts as near for this time. Under load, nearly all rounds
/// take longer than the network's round trip.
const MEMORY_MS: u64 = 30_000;
/// Requests do not wait for a round that is older than this: its messages may be lost.
const ROUND_MS_MAX: u64 = 50;

/// Tracks whether the quorum is near. Even an idle node has a round of reads every second, so the
/// latency is known before load arrives.
#[derive(Default)]
pub(super) struct Pacing {
    near_until_ms: u64,
}

/// The rounds of one kind that are in flight.
#[derive(Clone, Copy)]
pub(super) struct UnderWay {
    pub requests: usize,
    /// When the newest of these rounds began.
    pub begun_ms: u64,
}

impl UnderWay {
    /// When requests stop waiting for these rounds.
    pub fn overdue_ms(self) -> u64 {
        self.begun_ms + ROUND_MS_MAX
    }
}

impl Pacing {
    /// Records the duration of a round that has just completed.
    pub fn note_round(&mut self, begun_ms: u64, now_ms: u64) {
        if now_ms <= begun_ms + NEAR_MS {
            self.near_until_ms = now_ms + MEMORY_MS;
        }
    }

    /// Whether the `waiting` requests are held back further.
    pub fn holds(&self, now_ms: u64, waiting: usize, under_way: UnderWay) -> bool {
        now_ms < self.near_until_ms.min(under_way.overdue_ms()) && waiting < under_way.requests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_round_of(took_ms: u64) -> Pacing {
        let mut pacing = Pacing::default();
        pacing.note_round(1_000 - took_ms, 1_000);
        pacing
    }

    fn ten_since(begun_ms: u64) -> UnderWay {
        UnderWay { requests: 10, begun_ms }
    }

    #[test]
    fn requests_wait_until_they_are_as_many_as_those_under_way() {
        let holds = |(waiting, requests)| {
            after_round_of(NEAR_MS).holds(1_000, waiting, UnderWay { requests, begun_ms: 1_000 })
        };
        assert_eq!([(1, 0), (1, 1), (9, 10), (10, 10)].map(holds), [false, false, true, false]);
    }

    #[test]
    fn no_request_waits_for_a_distant_quorum_or_for_a_stalled_round() {
        assert!(!after_round_of(NEAR_MS + 1).holds(1_000, 1, ten_since(1_000)));
        assert!(!after_round_of(1).holds(1_000 + ROUND_MS_MAX, 1, ten_since(1_000)));
    }

    #[test]
    fn slow_rounds_end_the_waiting_only_if_no_fast_one_is_among_them() {
        let mut pacing = after_round_of(1);
        pacing.note_round(1_000, 1_100);
        assert!(pacing.holds(1_100, 1, ten_since(1_100)));
        assert!(!pacing.holds(1_000 + MEMORY_MS, 1, ten_since(1_000 + MEMORY_MS)));
    }
}
