//! Measures a connection in rounds. A round ends when a packet that was sent after its start is
//! acknowledged, so it lasts at least one round trip and sees a whole window.

use std::time::{Duration, Instant};

/// The minimum duration of a round. On short paths, shorter rounds would measure the scheduler.
const DURATION_MIN: Duration = Duration::from_millis(10);
/// The minimum number of packets in a round. The mean round trip of fewer packets would measure
/// jitter.
const PACKETS_MIN: u32 = 8;
/// Without an acknowledgement for two round trips and this time, the path was idle or cut.
const SILENCE_MIN: Duration = Duration::from_millis(50);

/// What one round has measured.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Round {
    pub ended: Instant,
    /// Acknowledged bytes per second.
    pub rate: f64,
    /// Mean time from sending a packet to its acknowledgement. Unlike the shortest time, it includes
    /// jitter and delayed acknowledgements, for which the window must also have room.
    pub round_trip: Duration,
    /// Acknowledged and lost packets together.
    pub packets: f64,
    pub lost_packets: f64,
    /// How often losses were noticed. A burst is noticed once or twice.
    pub loss_events: u32,
    /// The sender ran out of data, so the path may be faster than `rate`.
    pub is_app_limited: bool,
    /// A router has reported congestion by ECN.
    pub is_marked: bool,
}

#[derive(Clone, Debug)]
pub(super) struct RoundMeter {
    began: Instant,
    last_ack: Instant,
    /// Losses of packets that were sent before this time are not counted.
    counts_from: Instant,
    counts: Counts,
}

#[derive(Clone, Debug, Default)]
struct Counts {
    has_ack_of_own_packet: bool,
    acked_packets: u32,
    app_limited_packets: u32,
    acked_bytes: u64,
    lost_bytes: u64,
    loss_events: u32,
    round_trips: Duration,
    is_marked: bool,
}

/// The acknowledgement of one packet.
#[derive(Clone, Copy)]
pub(super) struct Ack {
    pub sent: Instant,
    pub bytes: u64,
    pub is_app_limited: bool,
    /// quinn's smoothed RTT.
    pub smoothed_round_trip: Duration,
}

impl RoundMeter {
    pub fn new(now: Instant) -> Self {
        RoundMeter { began: now, last_ack: now, counts_from: now, counts: Counts::default() }
    }

    pub fn handle_ack(&mut self, now: Instant, ack: Ack) {
        if now > self.last_ack + 2 * ack.smoothed_round_trip + SILENCE_MIN {
            // An outage says nothing about the rate that the path has now.
            *self = RoundMeter::new(now);
        }
        self.last_ack = now;
        let counts = &mut self.counts;
        counts.has_ack_of_own_packet |= ack.sent >= self.began;
        counts.acked_packets += 1;
        if ack.is_app_limited {
            counts.app_limited_packets += 1;
        }
        counts.acked_bytes += ack.bytes;
        counts.round_trips += now.saturating_duration_since(ack.sent);
    }

    pub fn handle_loss(&mut self, sent: Instant, bytes: u64) {
        if sent >= self.counts_from {
            self.counts.lost_bytes += bytes;
            self.counts.loss_events += 1;
        }
    }

    pub fn handle_mark(&mut self, sent: Instant) {
        self.counts.is_marked |= sent >= self.counts_from;
    }

    /// Stops counting the losses of packets that were sent before now. Losses are noticed late, and
    /// the losses of a window that was already reduced must not reduce it again.
    pub fn ignore_earlier_losses(&mut self, now: Instant) {
        self.counts_from = now;
    }

    /// Returns the round if it is complete, and begins the next one.
    pub fn poll_round(&mut self, now: Instant) -> Option<Round> {
        let duration = now.saturating_duration_since(self.began);
        let has_packets = self.counts.acked_packets >= PACKETS_MIN;
        if !(self.counts.has_ack_of_own_packet && has_packets && duration >= DURATION_MIN) {
            return None;
        }
        self.began = now;
        let counts = std::mem::take(&mut self.counts);
        let acked_packets = f64::from(counts.acked_packets);
        // quinn reports losses in bytes.
        let lost_packets = acked_packets * counts.lost_bytes as f64 / counts.acked_bytes as f64;
        Some(Round {
            ended: now,
            rate: counts.acked_bytes as f64 / duration.as_secs_f64(),
            round_trip: counts.round_trips / counts.acked_packets,
            packets: acked_packets + lost_packets,
            lost_packets,
            loss_events: counts.loss_events,
            is_app_limited: counts.app_limited_packets > counts.acked_packets / 8,
            is_marked: counts.is_marked,
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(100);

    /// Acknowledges ten packets of 1,000 bytes that were sent at `sent`, and polls for a round.
    fn acknowledge(meter: &mut RoundMeter, sent: Instant, now: Instant) -> Option<Round> {
        let ack = Ack { sent, bytes: 1000, is_app_limited: false, smoothed_round_trip: ROUND_TRIP };
        (0..10).for_each(|_| meter.handle_ack(now, ack));
        meter.poll_round(now)
    }

    #[test]
    fn a_round_ends_with_the_acknowledgement_of_a_packet_that_was_sent_in_it() {
        let before = Instant::now();
        let began = before + ROUND_TRIP / 2;
        let mut meter = RoundMeter::new(began);
        assert_eq!(acknowledge(&mut meter, before, before + ROUND_TRIP), None);
        meter.handle_loss(began, 5000);
        let round = acknowledge(&mut meter, began, began + ROUND_TRIP).unwrap();
        assert_eq!((round.rate, round.round_trip), (200_000.0, ROUND_TRIP));
        assert_eq!((round.packets, round.lost_packets, round.loss_events), (25.0, 5.0, 1));
    }

    #[test]
    fn an_outage_and_its_losses_are_in_no_round() {
        let began = Instant::now();
        let mut meter = RoundMeter::new(began);
        let ended = began + 20 * ROUND_TRIP;
        assert_eq!(acknowledge(&mut meter, ended - ROUND_TRIP, ended), None);
        meter.handle_loss(began, 1_000_000);
        let round = acknowledge(&mut meter, ended, ended + ROUND_TRIP).unwrap();
        assert_eq!((round.rate, round.lost_packets), (200_000.0, 0.0));
    }
}
