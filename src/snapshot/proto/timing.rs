//! Rate measurement, and jitter.
//!
//! Nothing here reads a clock: times are arguments.

use std::collections::VecDeque;
use std::time::Duration;

use crate::Instant;

/// Pseudo-random numbers from a seed (SplitMix64). For jitter, never for secrets.
#[derive(Clone, Debug)]
pub(super) struct Random {
    state: u64,
}

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Random { state: seed }
    }

    pub(super) fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number in `0..bound`; `bound` is at least 1.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

/// Backoff with jitter: a random time from the upper half of this pause, so that receivers do not
/// retry together.
pub(super) fn jittered(pause: Duration, random: &mut Random) -> Duration {
    let millis = pause.as_millis() as u64;
    Duration::from_millis(millis / 2 + random.below(millis.div_ceil(2) + 1))
}

/// Average bytes per second over the last few seconds.
#[derive(Clone, Debug, Default)]
pub struct RateMeter {
    /// (start of a time slice, bytes in it), oldest first.
    slices: VecDeque<(Instant, u64)>,
}

impl RateMeter {
    const SLICE: Duration = Duration::from_millis(250);
    const WINDOW: Duration = Duration::from_secs(3);

    pub fn add(&mut self, now: Instant, bytes: u64) {
        match self.slices.back_mut() {
            Some((start, sum)) if now < *start + Self::SLICE => *sum += bytes,
            _ => self.slices.push_back((now, bytes)),
        }
        while self.slices.front().is_some_and(|(start, _)| *start + Self::WINDOW < now) {
            self.slices.pop_front();
        }
    }

    pub fn bytes_per_second(&self, now: Instant) -> u64 {
        let recent = || self.slices.iter().filter(|(start, _)| *start + Self::WINDOW >= now);
        let Some((first, _)) = recent().next() else { return 0 };
        let span = (now - *first).max(Self::SLICE);
        recent().map(|(_, bytes)| bytes).sum::<u64>() * 1000 / span.as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_takes_up_to_half_of_a_pause() {
        let mut random = Random::new(1);
        let pause = Duration::from_millis(100);
        let pauses: Vec<_> = (0..100).map(|_| jittered(pause, &mut random).as_millis()).collect();
        assert!(pauses.iter().all(|pause| (50..=101).contains(pause)), "{pauses:?}");
        assert!(pauses.iter().any(|pause| *pause != pauses[0]));
    }

    #[test]
    fn the_rate_covers_only_the_last_seconds() {
        let mut meter = RateMeter::default();
        (0..20).for_each(|slice| meter.add(Instant::from_millis(slice * 100), 1_000));
        let rate = meter.bytes_per_second(Instant::from_millis(2_000));
        assert!((9_000..=11_000).contains(&rate), "{rate}");
        assert_eq!(meter.bytes_per_second(Instant::from_millis(10_000)), 0);
    }
}
