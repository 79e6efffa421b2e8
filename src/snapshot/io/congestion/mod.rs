//! Congestion control based on the measured bandwidth and round-trip time (RTT) of the path.
//!
//! The window is the bandwidth-delay product plus a short queue, as in BBR. Packet loss lowers it
//! only if the loss exceeds the random loss that the path also shows when it is half empty.
//!
//! quinn takes only a window from a controller, and paces at 1.25 windows per round trip.

mod ceiling;
mod control;
mod path;
mod round;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn::{AckFrequencyConfig, TransportConfig};
use quinn_proto::RttEstimator;

use control::{Control, INITIAL_WINDOW_BYTES};
use round::Ack;

/// How many packets one acknowledgement covers. Acknowledging every second packet would take a
/// significant part of the CPU time, and of a narrow return path. With far fewer acknowledgements,
/// one burst of losses could drop all acknowledgements of a window.
pub const ACK_EVERY_PACKETS: u32 = 5;
/// How many packets one acknowledgement covers over loopback, where only the CPU time matters.
pub const ACK_EVERY_PACKETS_MAX: u32 = 11;
/// The longest time for which an acknowledgement is held back.
pub const ACK_DELAY_MAX: Duration = Duration::from_millis(10);
/// A packet is lost once it is this many round trips old and a later one has arrived. The usual 9/8
/// mistakes jitter for loss.
const LOST_AFTER_ROUND_TRIPS: f32 = 1.5;
/// A packet is also lost once this many later ones have arrived: quinn's receiver discards it then.
const LOST_AFTER_PACKETS: u32 = 128;

/// Sets the controller, and the acknowledgement frequency and loss detection that it relies on.
/// `ack_every_packets` is one of the two constants here.
pub fn configure(transport: &mut TransportConfig, ack_every_packets: u32) {
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(ack_every_packets.saturating_sub(1).into())
        .max_ack_delay(Some(ACK_DELAY_MAX))
        // A gap alone declares no loss, so it needs no immediate acknowledgement.
        .reordering_threshold(0u32.into());
    transport
        .congestion_controller_factory(Arc::new(Factory))
        .ack_frequency_config(Some(acks))
        .time_threshold(LOST_AFTER_ROUND_TRIPS)
        .packet_threshold(LOST_AFTER_PACKETS);
}

struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(Control::new(now, mtu))
    }
}

impl Controller for Control {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        is_app_limited: bool,
        round_trip: &RttEstimator,
    ) {
        let smoothed_round_trip = round_trip.get();
        self.handle_ack(now, Ack { sent, bytes, is_app_limited, smoothed_round_trip });
    }

    fn on_end_acks(&mut self, now: Instant, _in_flight: u64, _limited: bool, _last: Option<u64>) {
        self.handle_end_of_acks(now);
    }

    /// Handles lost packets. Persistent congestion gets no reaction of its own: it is an outage,
    /// after which the path is usually the same as before.
    fn on_congestion_event(&mut self, _now: Instant, sent: Instant, _persistent: bool, lost: u64) {
        match lost {
            0 => self.handle_mark(sent),
            bytes => self.handle_loss(sent, bytes),
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.handle_mtu(mtu);
    }

    fn window(&self) -> u64 {
        Control::window(self)
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        INITIAL_WINDOW_BYTES
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    #[test]
    fn heartbeats_alone_never_change_the_window() {
        let began = Instant::now();
        let mut control = Control::new(began, 1200);
        for number in 0..1000 {
            let sent = began + number * ms(20);
            let round_trip = ms(1 + u64::from(number % 50));
            let ack =
                Ack { sent, bytes: 100, is_app_limited: true, smoothed_round_trip: round_trip };
            control.handle_ack(sent + round_trip, ack);
            control.handle_end_of_acks(sent + round_trip);
        }
        assert_eq!(Control::window(&control), INITIAL_WINDOW_BYTES);
    }

    #[test]
    fn a_mark_of_ecn_lowers_the_window_without_any_loss() {
        let window_after = |is_marked| {
            let began = Instant::now();
            let mut control = Control::new(began, 1200);
            for number in 0..4 {
                let sent = began + number * ms(50);
                let now = began + (number + 1) * ms(50);
                let ack =
                    Ack { sent, bytes: 1200, is_app_limited: false, smoothed_round_trip: ms(50) };
                (0..32).for_each(|_| control.handle_ack(now, ack));
                if is_marked && number == 3 {
                    control.handle_mark(sent);
                }
                control.handle_end_of_acks(now);
            }
            Control::window(&control)
        };
        assert!(window_after(true) < 32 * 1200 && window_after(false) > 32 * 1200);
    }
}
