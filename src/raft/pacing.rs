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

use std::time::Duration;

use ratoon_model::types::Instant;

/// The quorum is near if a round takes no longer than this.
const NEAR_ROUND_MAX: Duration = Duration::from_millis(5);
/// After one fast round, the quorum counts as near for this time. Under load, nearly all rounds
/// take longer than the network's round trip.
const MEMORY: Duration = Duration::from_secs(30);
/// Requests do not wait for a round that is older than this: its messages may be lost.
const ROUND_AGE_MAX: Duration = Duration::from_millis(50);

/// Tracks whether the quorum is near. Even an idle node has a round of reads every second, so the
/// latency is known before load arrives.
#[derive(Default)]
pub(super) struct Pacing {
    near_until: Instant,
}

/// The rounds of one kind that are in flight.
#[derive(Clone, Copy)]
pub(super) struct UnderWay {
    pub requests: usize,
    /// When the newest of these rounds began.
    pub begun_at: Instant,
}

impl UnderWay {
    /// When requests stop waiting for these rounds.
    pub fn overdue_at(self) -> Instant {
        self.begun_at + ROUND_AGE_MAX
    }
}

impl Pacing {
    /// Records the duration of a round that has just completed.
    pub fn note_round(&mut self, begun_at: Instant, now: Instant) {
        if now <= begun_at + NEAR_ROUND_MAX {
            self.near_until = now + MEMORY;
        }
    }

    /// Whether the `waiting` requests are held back further.
    pub fn holds(&self, now: Instant, waiting: usize, under_way: UnderWay) -> bool {
        now < self.near_until.min(under_way.overdue_at()) && waiting < under_way.requests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant::from_millis(1_000);
    const MILLISECOND: Duration = Duration::from_millis(1);

    /// After a round that began at `START`.
    fn after_round_of(took: Duration) -> Pacing {
        let mut pacing = Pacing::default();
        pacing.note_round(START, START + took);
        pacing
    }

    fn ten_since(begun_at: Instant) -> UnderWay {
        UnderWay { requests: 10, begun_at }
    }

    #[test]
    fn requests_wait_until_they_are_as_many_as_those_under_way() {
        let holds = |(waiting, requests)| {
            let under_way = UnderWay { requests, begun_at: START };
            after_round_of(NEAR_ROUND_MAX).holds(START, waiting, under_way)
        };
        assert_eq!([(1, 0), (1, 1), (9, 10), (10, 10)].map(holds), [false, false, true, false]);
    }

    #[test]
    fn no_request_waits_for_a_distant_quorum_or_for_a_stalled_round() {
        assert!(!after_round_of(NEAR_ROUND_MAX + MILLISECOND).holds(START, 1, ten_since(START)));
        assert!(!after_round_of(Duration::ZERO).holds(START + ROUND_AGE_MAX, 1, ten_since(START)));
    }

    #[test]
    fn slow_rounds_end_the_waiting_only_if_no_fast_one_is_among_them() {
        let mut pacing = after_round_of(Duration::ZERO);
        let later = START + Duration::from_millis(100);
        pacing.note_round(START, later);
        assert!(pacing.holds(later, 1, ten_since(later)));
        assert!(!pacing.holds(START + MEMORY, 1, ten_since(START + MEMORY)));
    }
}
