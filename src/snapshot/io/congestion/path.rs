//! The model of a network path: its bandwidth, its base RTT (without queueing), and its random
//! loss, which does not depend on the sending rate.

use std::time::Duration;

use super::round::Round;

/// The number of recent rounds whose highest rate is the path's rate.
const RATE_ROUNDS: usize = 10;
/// The lower limit for the queue target. On short paths the queue must still cover the scheduling
/// pauses of the two processes.
const QUEUE_TARGET_MIN: Duration = Duration::from_millis(4);
/// The most random loss that is compensated. The limit bounds the harm of a wrong estimate.
const RANDOM_LOSS_MAX: f64 = 0.2;
/// With less random loss than this, TCP Cubic can use a path, too.
const CLEAN_LOSS_MAX: f64 = 0.002;
/// A round that loses this share beyond the random loss was sent far too fast.
const HEAVY_LOSS: f64 = 0.2;
/// Losses that are noticed no more often than this in a round are a burst. Congestion spreads them.
const BURST_EVENTS_MAX: u32 = 5;
const OLD_SAMPLES_WEIGHT: f64 = 0.4;
/// A queue counts as long above this multiple of the queue target.
const LONG_QUEUE: f64 = 2.0;
const NO_QUEUE: f64 = 0.2;

#[derive(Clone, Debug)]
pub(super) struct Path {
    /// The rates of the last rounds in bytes per second, newest first.
    rates: [f64; RATE_ROUNDS],
    /// The minimum RTT of all rounds since the last drain.
    base_round_trip: Option<Duration>,
    /// The packets of the rounds that cannot have filled the path, and whose losses are therefore
    /// random.
    sampled_packets: f64,
    sampled_losses: f64,
}

/// What the losses of a round mean.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Loss {
    Random,
    /// More loss than the random loss explains.
    Excess,
    Heavy,
}

impl Path {
    pub fn new() -> Path {
        Path {
            rates: [0.0; RATE_ROUNDS],
            base_round_trip: None,
            sampled_packets: 0.0,
            sampled_losses: 0.0,
        }
    }

    pub fn update(&mut self, round: &Round) {
        if !round.is_app_limited || round.rate > self.rate() {
            self.add_rate(round.rate);
        }
        let shortest = self.base_round_trip.get_or_insert(round.round_trip);
        *shortest = round.round_trip.min(*shortest);
    }

    pub fn add_rate(&mut self, rate: f64) {
        self.rates.rotate_right(1);
        self.rates[0] = rate;
    }

    /// Replaces all measured rates. Call it when the path has become slower, so that earlier rates
    /// no longer count.
    pub fn replace_rate(&mut self, rate: f64) {
        self.rates = [rate; RATE_ROUNDS];
    }

    /// Takes the base RTT from `round`, in which this connection had no queue. The remaining delay
    /// is the path's own, or comes from other flows.
    pub fn replace_round_trip(&mut self, round: &Round) {
        self.base_round_trip = Some(round.round_trip);
    }

    /// Adds `round` to the estimate of the random loss. The round must have been too slow to fill
    /// the path.
    pub fn sample_loss(&mut self, round: &Round) {
        self.sampled_packets += round.packets;
        self.sampled_losses += round.lost_packets;
    }

    /// Lowers the weight of all samples so far, because new samples follow.
    pub fn age_loss_samples(&mut self) {
        self.sampled_packets *= OLD_SAMPLES_WEIGHT;
        self.sampled_losses *= OLD_SAMPLES_WEIGHT;
    }

    /// Delivered bytes per second.
    pub fn rate(&self) -> f64 {
        self.rates.into_iter().fold(0.0, f64::max)
    }

    /// Whether the path has been measured; false before the first round.
    pub fn is_measured(&self) -> bool {
        self.base_round_trip.is_some()
    }

    pub fn base_round_trip(&self) -> Duration {
        self.base_round_trip.unwrap_or_default()
    }

    /// The target queueing delay at the bottleneck. The same surplus raises the rate while there is
    /// no queue.
    pub fn queue_target(&self) -> Duration {
        (self.base_round_trip() / 4).max(QUEUE_TARGET_MIN)
    }

    /// The queue at this round trip, as a multiple of the target.
    pub fn queue_ratio(&self, round_trip: Duration) -> f64 {
        round_trip.saturating_sub(self.base_round_trip()).div_duration_f64(self.queue_target())
    }

    /// Whether the queue was longer than this connection's window explains.
    pub fn has_long_queue(&self, round: &Round) -> bool {
        self.queue_ratio(round.round_trip) > LONG_QUEUE
    }

    pub fn has_no_queue(&self, round: &Round) -> bool {
        self.queue_ratio(round.round_trip) < NO_QUEUE
    }

    /// The bytes that the path delivers in a round trip without a queue.
    pub fn bandwidth_delay_product(&self) -> f64 {
        self.rate() * self.base_round_trip().as_secs_f64()
    }

    /// The window with which `bytes` arrive in each round trip.
    pub fn with_room_for_loss(&self, bytes: f64) -> f64 {
        bytes / (1.0 - self.random_loss())
    }

    pub fn random_loss(&self) -> f64 {
        (self.sampled_losses / self.sampled_packets.max(1.0)).min(RANDOM_LOSS_MAX)
    }

    pub fn is_clean(&self) -> bool {
        self.random_loss() < CLEAN_LOSS_MAX
    }

    pub fn judge_loss(&self, round: &Round) -> Loss {
        let expected = self.random_loss() * round.packets;
        // The estimate is uncertain, and the count of one round varies by its square root.
        let excess = round.lost_packets - (1.25 * expected + 2.0 * expected.sqrt() + 2.0);
        // Another flow has filled the queue, and has lost packets, too. It will back off.
        let has_overflowed =
            round.lost_packets > 0.0 && self.is_clean() && self.has_long_queue(round);
        if excess > HEAVY_LOSS * round.packets {
            Loss::Heavy
        } else if has_overflowed || (excess > 0.0 && round.loss_events > BURST_EVENTS_MAX) {
            Loss::Excess
        } else {
            Loss::Random
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Instant;

    use super::*;

    /// A round of 1,000 packets in 40 ms.
    pub fn round(rate: f64, lost_packets: u32) -> Round {
        Round {
            ended: Instant::now(),
            rate,
            round_trip: Duration::from_millis(40),
            packets: 1000.0,
            lost_packets: lost_packets.into(),
            loss_events: lost_packets,
            is_app_limited: false,
            is_marked: false,
        }
    }

    #[test]
    fn the_rate_falls_only_after_many_slow_rounds_that_had_enough_to_send() {
        let mut path = Path::new();
        path.update(&round(1e6, 0));
        (0..100).for_each(|_| path.update(&Round { is_app_limited: true, ..round(1e3, 0) }));
        (1..RATE_ROUNDS).for_each(|_| path.update(&round(1e5, 0)));
        assert_eq!(path.rate(), 1e6);
        path.update(&round(1e5, 0));
        assert_eq!(path.rate(), 1e5);
    }

    #[test]
    fn only_loss_beyond_the_sampled_one_counts() {
        let mut path = Path::new();
        path.update(&round(1e6, 0));
        assert_eq!(path.judge_loss(&round(1e6, 100)), Loss::Excess);
        path.sample_loss(&round(1e6, 100));
        let verdicts = [110, 160, 400].map(|lost| path.judge_loss(&round(1e6, lost)));
        assert_eq!(verdicts, [Loss::Random, Loss::Excess, Loss::Heavy]);
    }

    #[test]
    fn one_burst_is_random_unless_the_queue_is_full() {
        let mut path = Path::new();
        path.update(&round(1e6, 0));
        let burst = Round { loss_events: 1, ..round(1e6, 30) };
        assert_eq!(path.judge_loss(&burst), Loss::Random);
        let round_trip = 2 * burst.round_trip;
        assert_eq!(path.judge_loss(&Round { round_trip, ..burst }), Loss::Excess);
    }

    #[test]
    fn no_estimate_of_loss_inflates_the_window_by_more_than_a_quarter() {
        let mut path = Path::new();
        path.sample_loss(&round(1e6, 900));
        assert_eq!(path.with_room_for_loss(1000.0), 1250.0);
    }
}
