//! Emulates one direction of a link: decides when each datagram is forwarded, whether it is duplicated,
//! and whether it is dropped.
//!
//! Uses no socket and no clock. The decisions depend only on the seed and the arguments, so that
//! they are reproducible.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const QUEUE_DEFAULT: Duration = Duration::from_millis(500);

/// Delay between a datagram and its duplicate.
const DUPLICATE_DELAY: Duration = Duration::from_millis(1);

/// Properties of one direction of a link. By default, it forwards every datagram immediately.
#[derive(Clone, PartialEq, Debug)]
pub struct Link {
    /// Drops all datagrams, including those in the queue.
    pub cut: bool,
    /// Remaining bytes until the link is cut. The datagram that exceeds them is dropped. None: no limit.
    pub cut_after_bytes: Option<u64>,
    /// Delay of every datagram.
    pub delay: Duration,
    /// Maximum of a random additional delay of each datagram. Datagrams that arrive at shorter
    /// intervals may overtake each other.
    pub jitter: Duration,
    /// Probability that a datagram is dropped, 0 to 1.
    pub loss: f64,
    /// Mean number of datagrams that are lost in a row. `loss` remains the share of all datagrams.
    /// 1: losses are independent.
    pub loss_burst: f64,
    /// Probability that a datagram is duplicated, 0 to 1.
    pub duplicate: f64,
    /// Probability that a datagram is delayed by `reorder_by`, so that later ones overtake it, 0 to 1.
    pub reorder: f64,
    pub reorder_by: Duration,
    /// The bandwidth; 0 means no limit.
    pub bytes_per_second: u64,
    pub bottleneck: Bottleneck,
}

/// What a link does with datagrams that exceed its bandwidth.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bottleneck {
    /// The datagrams wait, as in a router. Datagrams that would wait longer than this are dropped.
    Queue(Duration),
    /// Nothing waits. A token bucket that fills in this time passes a burst, and drops the rest.
    Policer(Duration),
}

impl Default for Link {
    fn default() -> Self {
        Link {
            cut: false,
            cut_after_bytes: None,
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            loss: 0.0,
            loss_burst: 1.0,
            duplicate: 0.0,
            reorder: 0.0,
            reorder_by: Duration::from_millis(10),
            bytes_per_second: 0,
            bottleneck: Bottleneck::Queue(QUEUE_DEFAULT),
        }
    }
}

impl Link {
    /// One direction of a path without loss, whose queue holds the bytes of one round trip.
    pub fn new(mbit_per_second: f64, round_trip_ms: u64) -> Link {
        let round_trip = Duration::from_millis(round_trip_ms);
        Link {
            delay: round_trip / 2,
            bytes_per_second: (mbit_per_second * 1e6 / 8.0) as u64,
            bottleneck: Bottleneck::Queue(round_trip),
            ..Link::default()
        }
    }

    /// Subtracts `bytes` from `cut_after_bytes`, and cuts the link if fewer bytes are left.
    pub fn count_bytes(&mut self, bytes: u64) {
        let Some(left) = self.cut_after_bytes else { return };
        self.cut_after_bytes = left.checked_sub(bytes);
        self.cut |= self.cut_after_bytes.is_none();
    }
}

/// Decision about one datagram. Times are on the clock of the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Forward it at `due`, and a duplicate at `duplicate_due`.
    Pass {
        due: Duration,
        duplicate_due: Option<Duration>,
    },
    Cut,
    Lost,
    /// Dropped by the [`Bottleneck`].
    Full,
}

/// Emulator of one direction of a link.
#[derive(Debug)]
pub struct Emulator {
    random: StdRng,
    /// Time at which the link has transmitted all datagrams accepted so far.
    busy_until: Duration,
    was_lost: bool,
}

impl Emulator {
    pub fn new(seed: u64) -> Self {
        Emulator {
            random: StdRng::seed_from_u64(seed),
            busy_until: Duration::ZERO,
            was_lost: false,
        }
    }

    /// Decides about a datagram of `bytes` that arrives at `now`.
    pub fn decide(&mut self, link: &Link, now: Duration, bytes: usize) -> Verdict {
        if link.cut {
            return Verdict::Cut;
        }
        let Some(start) = self.schedule(link, now, bytes) else {
            return Verdict::Full;
        };
        // A lost datagram has used its share of the bandwidth, like one that noise destroys.
        if self.loses(link) {
            return Verdict::Lost;
        }
        let mut due = start + link.delay;
        if !link.jitter.is_zero() {
            due += link.jitter.mul_f64(self.random.random::<f64>());
        }
        if self.happens(link.reorder) {
            due += link.reorder_by;
        }
        let duplicate_due = self.happens(link.duplicate).then(|| due + DUPLICATE_DELAY);
        Verdict::Pass { due, duplicate_due }
    }

    /// Time at which the transmission of the datagram begins; None if the bottleneck drops it.
    fn schedule(&mut self, link: &Link, now: Duration, bytes: usize) -> Option<Duration> {
        if link.bytes_per_second == 0 {
            return Some(now);
        }
        let turn = self.busy_until.max(now);
        let (backlog_max, start) = match link.bottleneck {
            Bottleneck::Queue(length) => (length, turn),
            Bottleneck::Policer(bucket) => (bucket, now),
        };
        if turn - now > backlog_max {
            return None;
        }
        let nanos = bytes as u128 * 1_000_000_000 / u128::from(link.bytes_per_second);
        let duration = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.busy_until = turn.saturating_add(duration);
        Some(start)
    }

    /// Decides whether the next datagram is lost. Bursts follow Gilbert's model: a chain of two
    /// states, one of which loses every datagram.
    fn loses(&mut self, link: &Link) -> bool {
        let burst_ends = 1.0 / link.loss_burst;
        let probability = if link.loss_burst <= 1.0 {
            link.loss
        } else if self.was_lost {
            1.0 - burst_ends
        } else {
            burst_ends * link.loss / (1.0 - link.loss)
        };
        self.was_lost = self.happens(probability);
        self.was_lost
    }

    /// Returns true with this probability. Uses no random number if it is 0.
    fn happens(&mut self, probability: f64) -> bool {
        probability > 0.0 && self.random.random::<f64>() < probability
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const NOW: Duration = Duration::from_secs(7);

    fn pass_at(verdict: &Verdict) -> Duration {
        match verdict {
            Verdict::Pass { due, .. } => *due,
            other => panic!("expected a pass, got {other:?}"),
        }
    }

    #[test]
    fn a_default_link_forwards_each_datagram_once_and_immediately() {
        let mut emulator = Emulator::new(1);
        for bytes in [1, 100, 1452, 65_507] {
            let verdict = emulator.decide(&Link::default(), NOW, bytes);
            assert_eq!(verdict, Verdict::Pass { due: NOW, duplicate_due: None });
        }
    }

    #[test]
    fn decisions_depend_on_the_seed() {
        let link = Link { loss: 0.3, duplicate: 0.3, reorder: 0.3, ..Link::default() };
        let verdicts = |seed| {
            let mut emulator = Emulator::new(seed);
            (0..200).map(|_| emulator.decide(&link, NOW, 1200)).collect::<Vec<_>>()
        };
        assert_eq!(verdicts(5), verdicts(5));
        assert_ne!(verdicts(5), verdicts(6));
    }

    #[test]
    fn loss_and_duplication_match_their_probabilities() {
        let link = Link { loss: 0.2, duplicate: 0.1, ..Link::default() };
        let mut emulator = Emulator::new(2);
        let mut verdicts = Vec::new();
        verdicts.resize_with(10_000, || emulator.decide(&link, NOW, 1200));
        let lost = verdicts.iter().filter(|v| **v == Verdict::Lost).count();
        let is_duplicated =
            |v: &&Verdict| matches!(v, Verdict::Pass { duplicate_due: Some(_), .. });
        assert!((1_800..2_200).contains(&lost), "{lost}");
        assert!((650..950).contains(&verdicts.iter().filter(is_duplicated).count()));
    }

    #[test]
    fn a_byte_rate_delays_datagrams_and_drops_those_that_would_wait_too_long() {
        let link = Link { bytes_per_second: 10_000, ..Link::default() };
        let mut emulator = Emulator::new(3);
        let first = pass_at(&emulator.decide(&link, NOW, 1000));
        let second = pass_at(&emulator.decide(&link, NOW, 1000));
        assert_eq!(first, NOW);
        assert_eq!(second - first, Duration::from_millis(100));
        let mut full = 0;
        for _ in 0..100 {
            match emulator.decide(&link, NOW, 1000) {
                Verdict::Pass { due, .. } => assert!(due - NOW <= QUEUE_DEFAULT),
                Verdict::Full => full += 1,
                other => panic!("{other:?}"),
            }
        }
        assert!(full > 90, "{full}");
        // A second later the queue is empty.
        let later = NOW + Duration::from_secs(1);
        assert_eq!(pass_at(&emulator.decide(&link, later, 1000)), later);
    }

    #[test]
    fn bursts_keep_the_share_of_lost_datagrams() {
        let link = Link { loss: 0.05, loss_burst: 10.0, ..Link::default() };
        let mut emulator = Emulator::new(6);
        let lost: Vec<bool> =
            (0..200_000).map(|_| emulator.decide(&link, NOW, 1200) == Verdict::Lost).collect();
        let losses = lost.iter().filter(|is_lost| **is_lost).count();
        let bursts = lost.windows(2).filter(|pair| !pair[0] && pair[1]).count();
        assert!((8_500..11_500).contains(&losses), "{losses}");
        assert!((850..1_150).contains(&bursts), "{bursts}");
    }

    #[test]
    fn a_policer_passes_a_burst_without_delay_and_then_only_its_rate() {
        let bottleneck = Bottleneck::Policer(Duration::from_millis(450));
        let link = Link { bytes_per_second: 10_000, bottleneck, ..Link::default() };
        let mut emulator = Emulator::new(7);
        for _ in 0..5 {
            assert_eq!(pass_at(&emulator.decide(&link, NOW, 1000)), NOW);
        }
        assert_eq!(emulator.decide(&link, NOW, 1000), Verdict::Full);
        let later = NOW + Duration::from_millis(100);
        assert_eq!(pass_at(&emulator.decide(&link, later, 1000)), later);
        assert_eq!(emulator.decide(&link, later, 1000), Verdict::Full);
    }

    #[test]
    fn a_reordered_datagram_is_overtaken_by_the_next_one() {
        let reordering = Link { reorder: 1.0, ..Link::default() };
        let mut emulator = Emulator::new(4);
        let first = pass_at(&emulator.decide(&reordering, NOW, 1200));
        let later = NOW + Duration::from_millis(1);
        let second = pass_at(&emulator.decide(&Link::default(), later, 1200));
        assert!(first > second);
    }

    #[test]
    fn a_link_is_cut_after_the_configured_number_of_bytes() {
        let mut link = Link { cut_after_bytes: Some(2_500), ..Link::default() };
        for (bytes, cut) in [(1_200, false), (1_200, false), (100, false), (1, true), (1, true)] {
            link.count_bytes(bytes);
            assert_eq!(link.cut, cut, "{link:?}");
        }
    }

    #[test]
    fn a_cut_link_drops_everything() {
        let mut emulator = Emulator::new(5);
        let link = Link { cut: true, duplicate: 1.0, ..Link::default() };
        assert_eq!(emulator.decide(&link, NOW, 1), Verdict::Cut);
    }
}
