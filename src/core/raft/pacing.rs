//! Decides when requests wait for the end of a *round*: one exchange of the leader with a majority.
//!
//! A round costs every node several wake-ups, and for writes a sync, however few requests it has. Without
//! pacing, a busy leader begins a round whenever a few requests have arrived. With it, the next round
//! begins once it is as large as those under way, or when these have ended. So a lone client never waits.
//!
//! The wait lasts at most as long as a round. Requests therefore only wait while the majority is near.

/// The majority is near if a round takes no longer than this.
const NEAR_MS: u64 = 5;
/// One fast round counts for this time. Under load, most rounds are slower than the network and the disks.
const MEMORY_MS: u64 = 250;

#[derive(Default)]
pub(super) struct Pacing {
    near_until_ms: u64,
}

impl Pacing {
    /// A round has ended now.
    pub fn note_round(&mut self, begun_ms: u64, now_ms: u64) {
        if now_ms <= begun_ms + NEAR_MS {
            self.near_until_ms = now_ms + MEMORY_MS;
        }
    }

    /// Whether `waiting` requests go on waiting, while rounds with `under_way` requests have not ended.
    pub fn holds(&self, now_ms: u64, waiting: usize, under_way: usize) -> bool {
        now_ms < self.near_until_ms && waiting < under_way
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

    #[test]
    fn requests_wait_until_they_are_as_many_as_those_under_way() {
        let holds = |(waiting, under_way)| after_round_of(NEAR_MS).holds(1_000, waiting, under_way);
        assert_eq!([(1, 0), (1, 1), (9, 10), (10, 10)].map(holds), [false, false, true, false]);
    }

    #[test]
    fn no_request_waits_for_a_distant_majority() {
        assert!(!after_round_of(NEAR_MS + 1).holds(1_000, 1, 10));
    }

    #[test]
    fn slow_rounds_end_the_waiting_only_if_no_fast_one_is_among_them() {
        let mut pacing = after_round_of(1);
        pacing.note_round(1_000, 1_100);
        assert!(pacing.holds(1_100, 1, 10));
        assert!(!pacing.holds(1_000 + MEMORY_MS, 1, 10));
    }
}
