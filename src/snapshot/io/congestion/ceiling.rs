//! A cap on the congestion window after congestion has caused losses. A policer or a short queue
//! drops packets before any delay shows, so the model of the path alone would overrun it all the
//! time.

use std::time::{Duration, Instant};

use super::path::Path;
use super::round::Round;

/// The fraction of the carried bytes at which a ceiling starts (multiplicative decrease).
const BACKOFF: f64 = 0.85;
/// For how many rounds a ceiling stays at its lowest: until the losses of the reduced window are
/// known.
const SETTLING_ROUNDS: u32 = 4;
/// How long a ceiling stays below the old limit. Loss-based flows need this time to grow into the
/// bandwidth that was freed.
const HOLD_FOR_OTHERS: Duration = Duration::from_secs(5);
/// How many round trips a ceiling stays below the old limit on a path that loss-based flows cannot
/// use anyway.
const HOLD_ROUND_TRIPS: u32 = 12;
/// The first step above the carried bytes, as a share of them. Each further step is larger by
/// `STEP_GROWTH`.
const FIRST_STEP: f64 = 0.005;
const STEP_GROWTH: f64 = 1.3;
/// A ceiling is lifted at this multiple of the carried bytes.
const FACTOR_MAX: f64 = 1.5;
/// Two measurements of the same bottleneck differ by less than this share.
const SCATTER: f64 = 0.05;

#[derive(Clone, Debug)]
pub(super) struct Ceiling {
    /// The bytes per round trip that the path delivered while it was congested.
    carried_bytes: f64,
    set: Instant,
    rounds: u32,
    steps: i32,
    /// Packets were lost below the ceiling, and no queue explains it.
    has_seen_random_loss: bool,
    /// The current limit, as a multiple of `carried_bytes`.
    factor: f64,
}

impl Ceiling {
    pub fn new(now: Instant, carried_bytes: f64) -> Ceiling {
        Ceiling {
            carried_bytes,
            set: now,
            rounds: 0,
            steps: 0,
            has_seen_random_loss: false,
            factor: BACKOFF,
        }
    }

    /// The ceiling after one more round; None once it is lifted. Like Cubic's window, it stays long
    /// near the old limit, and then rises ever faster.
    pub fn raised(mut self, round: &Round, path: &Path) -> Option<Ceiling> {
        self.rounds += 1;
        if self.rounds <= SETTLING_ROUNDS {
            return Some(self);
        }
        self.has_seen_random_loss |= round.lost_packets > 0.0 && path.has_no_queue(round);
        let hold = if path.is_clean() && !self.has_seen_random_loss {
            HOLD_FOR_OTHERS
        } else {
            HOLD_ROUND_TRIPS * path.base_round_trip()
        };
        let held = round.ended.saturating_duration_since(self.set);
        if held < hold {
            let left = 1.0 - held.div_duration_f64(hold);
            self.factor = 1.0 - (1.0 - BACKOFF) * left.powi(3);
        } else {
            self.factor = 1.0 + FIRST_STEP * STEP_GROWTH.powi(self.steps);
            self.steps += 1;
        }
        (self.factor <= FACTOR_MAX).then_some(self)
    }

    /// Delivered bytes per round trip.
    pub fn bytes(&self) -> f64 {
        self.carried_bytes * self.factor
    }

    /// Whether the path has carried clearly more than `later` assumes. Then slowing down has not helped,
    /// and the losses may have another cause than this connection.
    pub fn is_above(&self, later: &Ceiling) -> bool {
        later.carried_bytes < (1.0 - SCATTER) * self.carried_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::super::path::tests::round;
    use super::*;

    /// The limit after each round of 40 ms, until the ceiling is lifted.
    fn course(lost_packets: u32) -> Vec<f64> {
        let mut path = Path::new();
        let mut now = Instant::now();
        path.update(&round(1e6, 0));
        path.sample_loss(&round(1e6, lost_packets));
        let ceilings = std::iter::successors(Some(Ceiling::new(now, 100.0)), |ceiling| {
            now += Duration::from_millis(40);
            ceiling.clone().raised(&Round { ended: now, ..round(1e6, 0) }, &path)
        });
        ceilings.map(|ceiling| ceiling.bytes()).collect()
    }

    #[test]
    fn a_ceiling_begins_below_what_was_carried_and_only_rises() {
        for course in [course(0), course(50)] {
            assert_eq!(course[0], 85.0);
            assert!(course.is_sorted() && course[course.len() - 1] > 125.0, "{course:?}");
        }
    }

    #[test]
    fn it_leaves_room_for_seconds_only_on_a_path_without_random_loss() {
        let rounds_below = |course: Vec<f64>| course.iter().filter(|bytes| **bytes < 100.0).count();
        assert_eq!((rounds_below(course(0)), rounds_below(course(50))), (125, 12));
    }
}
