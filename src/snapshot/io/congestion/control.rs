//! The state machine of the congestion controller. It sets the congestion window after each round.
//!
//! | phase | window | next phase |
//! |---|---|---|
//! | Startup | doubles in each round trip | Cruise, after a queue or congestion |
//! | Cruise | what the path holds, and a short queue | Drain, when the model is old or contradicted; Startup, when no queue forms |
//! | Drain | half of what the path holds | Cruise, with a new round trip and random loss |

use std::time::{Duration, Instant};

use super::ceiling::Ceiling;
use super::path::{Loss, Path};
use super::round::{Ack, Round, RoundMeter};
use super::{ACK_DELAY_MAX, ACK_EVERY_PACKETS_MAX};

/// The initial window. It is larger than usual, because a transfer starts with this window again
/// after each disconnect.
pub(super) const INITIAL_WINDOW_BYTES: u64 = 32 * 1200;
const WINDOW_PACKETS_MIN: u64 = 5;
/// A round that is faster than all earlier ones by this factor has not filled the path.
const STARTUP_GROWTH: f64 = 1.5;
/// The model is measured again after both this time and this many rounds at the full window.
const DRAIN_AFTER: Duration = Duration::from_secs(5);
const DRAIN_AFTER_ROUNDS: u32 = 60;
/// The minimum number of rounds from one drain to the next drain that losses cause.
const DRAIN_AFTER_ROUNDS_MIN: u32 = 6;
const LONG_QUEUE_ROUNDS_MAX: u32 = 8;
/// With a queue of this many times the target, a slow round is trusted immediately.
const FLOODED_QUEUE: f64 = 8.0;
const ROOM_ROUNDS_MAX: u32 = 4;
/// The number of lossy rounds in a row that means congestion. A random burst of losses hits one
/// round, whereas congestion lasts.
const LOSSY_ROUNDS_MAX: u32 = 2;
/// A drain halves the window for this many rounds. Its measurements arrive one round later.
const DRAIN_ROUNDS: u32 = 3;
/// Loss counts as random if this fraction of it persists during a drain.
const REMAINING_LOSS_MIN: f64 = 0.33;
/// The window of Startup is at most this many times what the model permits.
const STARTUP_GAIN_MAX: f64 = 4.0;

#[derive(Clone, Debug)]
pub(super) struct Control {
    phase: Phase,
    window: u64,
    packet_bytes: u64,
    meter: RoundMeter,
    path: Path,
    ceiling: Option<Ceiling>,
    streaks: Streaks,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Phase {
    Startup,
    /// The steady state. `rounds` counts the rounds in which the window was the limit.
    Cruise {
        began: Instant,
        rounds: u32,
    },
    /// The window is halved, to measure the path again. `suspect_loss` is the share of lost packets
    /// that has caused the drain.
    Drain {
        rounds: u32,
        suspect_loss: Option<f64>,
    },
}

/// For how many rounds in a row each condition has held.
#[derive(Clone, Copy, Debug, Default)]
struct Streaks {
    lossy: u32,
    long_queue: u32,
    /// Rounds in which nothing shows that the path is full.
    room: u32,
}

impl Control {
    pub fn new(now: Instant, mtu: u16) -> Control {
        Control {
            phase: Phase::Startup,
            window: INITIAL_WINDOW_BYTES,
            packet_bytes: mtu.into(),
            meter: RoundMeter::new(now),
            path: Path::new(),
            ceiling: None,
            streaks: Streaks::default(),
        }
    }

    /// Bytes that may be in flight.
    pub fn window(&self) -> u64 {
        self.window.max(WINDOW_PACKETS_MIN * self.packet_bytes)
    }

    pub fn handle_mtu(&mut self, mtu: u16) {
        self.packet_bytes = mtu.into();
    }

    pub fn handle_ack(&mut self, now: Instant, ack: Ack) {
        self.meter.handle_ack(now, ack);
        if self.phase != Phase::Startup || ack.is_app_limited {
            return;
        }
        if !self.path.is_measured() || self.path.queue_ratio(ack.smoothed_round_trip) <= 1.0 {
            self.window += ack.bytes;
            return;
        }
        // The window that has built this queue was half as large. By the end of the round it would
        // have doubled again.
        self.window /= 2;
        self.path.add_rate(self.window as f64 / ack.smoothed_round_trip.as_secs_f64());
        self.phase = Phase::Cruise { began: now, rounds: 0 };
    }

    pub fn handle_loss(&mut self, sent: Instant, bytes: u64) {
        self.meter.handle_loss(sent, bytes);
    }

    pub fn handle_mark(&mut self, sent: Instant) {
        self.meter.handle_mark(sent);
    }

    /// Called once all acknowledgements in a packet from the peer have been handled.
    pub fn handle_end_of_acks(&mut self, now: Instant) {
        let Some(round) = self.meter.poll_round(now) else { return };
        let has_grown = round.rate > STARTUP_GROWTH * self.path.rate();
        self.path.update(&round);
        self.ceiling = self.ceiling.take().and_then(|ceiling| ceiling.raised(&round, &self.path));
        self.phase = match self.phase {
            Phase::Startup => self.start_up(&round, has_grown),
            Phase::Cruise { began, rounds } => self.cruise(&round, began, rounds),
            Phase::Drain { rounds, suspect_loss } => self.drain(&round, rounds + 1, suspect_loss),
        };
        self.window = self.target_window() as u64;
    }

    fn start_up(&mut self, round: &Round, has_grown: bool) -> Phase {
        let loss = self.path.judge_loss(round);
        if has_grown && loss != Loss::Heavy && !round.is_marked {
            self.path.sample_loss(round);
            self.streaks.lossy = 0;
        } else if self.is_congested(round, loss) || (loss == Loss::Heavy && !has_grown) {
            self.back_off(round, loss);
            return Phase::Cruise { began: round.ended, rounds: 0 };
        }
        Phase::Startup
    }

    fn cruise(&mut self, round: &Round, began: Instant, rounds: u32) -> Phase {
        let loss = self.path.judge_loss(round);
        if self.is_congested(round, loss) {
            let was_in_vain = self.back_off(round, loss);
            if was_in_vain && !round.is_marked && rounds >= DRAIN_AFTER_ROUNDS_MIN {
                return self.begin_drain(round.ended, Some(round.lost_packets / round.packets));
            }
        }
        if round.is_app_limited {
            return self.phase;
        }
        let path = &mut self.path;
        let streaks = &mut self.streaks;
        if path.queue_ratio(round.round_trip) > FLOODED_QUEUE && round.rate < path.rate() / 2.0 {
            // The rate has dropped. With rounds this long, the old rates would count for many seconds.
            path.replace_rate(round.rate);
        }
        let has_room = path.has_no_queue(round) && self.ceiling.is_none() && loss == Loss::Random;
        let rounds_with_room = count(&mut streaks.room, has_room);
        let rounds_with_long_queue = count(&mut streaks.long_queue, path.has_long_queue(round));
        let is_old = rounds >= DRAIN_AFTER_ROUNDS && round.ended >= began + DRAIN_AFTER;
        if is_old || rounds_with_long_queue >= LONG_QUEUE_ROUNDS_MAX {
            self.begin_drain(round.ended, None)
        } else if rounds_with_room >= ROOM_ROUNDS_MAX {
            self.streaks = Streaks::default();
            Phase::Startup
        } else {
            Phase::Cruise { began, rounds: rounds + 1 }
        }
    }

    fn begin_drain(&mut self, now: Instant, suspect_loss: Option<f64>) -> Phase {
        self.streaks = Streaks::default();
        self.meter.ignore_earlier_losses(now);
        self.path.age_loss_samples();
        Phase::Drain { rounds: 0, suspect_loss }
    }

    /// Handles one round of a drain, and returns the next phase. `rounds` includes this round. The
    /// first round acknowledges packets from before the drain, and the second does not see all its
    /// losses yet.
    fn drain(&mut self, round: &Round, rounds: u32, suspect_loss: Option<f64>) -> Phase {
        match rounds {
            ..=1 => {}
            2 => self.path.replace_round_trip(round),
            _ => self.path.sample_loss(round),
        }
        if rounds <= DRAIN_ROUNDS {
            return Phase::Drain { rounds, suspect_loss };
        }
        if suspect_loss.is_some_and(|loss| self.path.random_loss() > REMAINING_LOSS_MIN * loss) {
            self.ceiling = None;
        }
        Phase::Cruise { began: round.ended, rounds: 0 }
    }

    fn is_congested(&mut self, round: &Round, loss: Loss) -> bool {
        let lossy_rounds = count(&mut self.streaks.lossy, loss != Loss::Random);
        let has_overflowed = loss != Loss::Random && self.path.has_long_queue(round);
        round.is_marked || has_overflowed || lossy_rounds >= LOSSY_ROUNDS_MAX
    }

    /// Sets a new ceiling. Returns true if the previous ceiling has not helped.
    fn back_off(&mut self, round: &Round, loss: Loss) -> bool {
        if loss == Loss::Heavy && !round.is_app_limited {
            self.path.replace_rate(round.rate);
        }
        let carried = round.rate * round.round_trip.as_secs_f64();
        let carried = carried.max(self.path.bandwidth_delay_product()).min(self.window() as f64);
        let ceiling = Ceiling::new(round.ended, carried);
        let was_in_vain = self.ceiling.as_ref().is_some_and(|last| last.is_above(&ceiling));
        self.ceiling = Some(ceiling);
        self.streaks.lossy = 0;
        self.meter.ignore_earlier_losses(round.ended);
        was_in_vain
    }

    fn target_window(&self) -> f64 {
        let path = &self.path;
        // The peer may delay the acknowledgement of this much. Two more packets are the same for fast
        // and slow flows, which makes their shares converge.
        let packet_bytes = self.packet_bytes as f64;
        let delayed = path.rate() * ACK_DELAY_MAX.as_secs_f64();
        let slack =
            delayed.min(f64::from(ACK_EVERY_PACKETS_MAX) * packet_bytes) + 2.0 * packet_bytes;
        let full = path.bandwidth_delay_product() + path.rate() * path.queue_target().as_secs_f64();
        let ceiling = self.ceiling.as_ref().map_or(f64::INFINITY, Ceiling::bytes);
        match self.phase {
            // A policer builds no queue, and may drop little at first.
            Phase::Startup => {
                (self.window as f64).min((STARTUP_GAIN_MAX * full).max(INITIAL_WINDOW_BYTES as f64))
            }
            Phase::Drain { rounds: ..DRAIN_ROUNDS, .. } => {
                (path.bandwidth_delay_product() / 2.0 + slack).min(ceiling)
            }
            Phase::Cruise { .. } | Phase::Drain { .. } => {
                path.with_room_for_loss((full + slack).min(ceiling))
            }
        }
    }
}

/// Continues or ends a streak, and returns its length.
fn count(streak: &mut u32, holds: bool) -> u32 {
    *streak = if holds { *streak + 1 } else { 0 };
    *streak
}
