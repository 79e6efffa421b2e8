//! Admission control: how many bytes of commands a node has in flight, and whose command is next.
//!
//! An entry cannot be taken back, and every later entry waits for it. So a leader appends only what
//! its quorum commits in about a second, and a follower forwards only what the leader answers in
//! that time. Other commands wait in a queue, where a small one can still overtake them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ratoon_model::limits::{KIB, UNCOMMITTED_BYTES_MAX};
use ratoon_model::types::Instant;

/// How long a command should wait behind others that are in flight.
const QUEUEING_DELAY: Duration = Duration::from_secs(1);
/// An idle path with a longer latency is treated as if it had this one.
const IDLE_LATENCY_MAX: Duration = Duration::from_secs(4);
/// The window of a path whose rate is unknown: one second of 256 kbit/s.
const WINDOW_BYTES_MIN: u64 = 32 * KIB as u64;
/// A path with at most this much in flight counts as idle.
const IDLE_BYTES_MAX: u64 = 4 * KIB as u64;
const WINDOW_BYTES_MAX: u64 = UNCOMMITTED_BYTES_MAX / 2;
/// The factor by which the window grows in one round trip at most. A short burst says little about
/// the rate, because rate limiters let it pass.
const GROWTH_MAX: u64 = 4;
/// Commands up to this size have a queue of their own, so that a client's renewals and sessions
/// never wait behind its bulk data.
const SMALL_BYTES_MAX: u64 = KIB as u64;

/// Limits the bytes in flight to what the path delivers within `horizon`.
///
/// Like BBR, it measures the delivery rate with each command: the bytes that were delivered while
/// the command was in flight, divided by that time.
#[derive(Default)]
pub(super) struct Window {
    /// The bytes in flight, without the oversized command.
    bytes: u64,
    /// The size of the one command that may be in flight although it does not fit.
    oversized_bytes: Option<u64>,
    /// The total of all commands that were ever delivered.
    delivered_bytes: u64,
    /// The largest recent estimate of the limit, and when it was made.
    estimate_bytes: u64,
    estimated_at: Instant,
    /// The latency without queueing: round trips and disks.
    idle_latency: Duration,
}

/// The place of one command in the window.
pub(super) struct Slot {
    bytes: u64,
    is_oversized: bool,
    taken_at: Instant,
    delivered_before: u64,
}

impl Window {
    pub fn has_room(&self, now: Instant, bytes: u64) -> bool {
        self.oversized_bytes.is_none() || self.fits(now, bytes)
    }

    /// Counts a command as in flight. If there is no room, it exceeds the limit.
    pub fn take(&mut self, now: Instant, bytes: u64) -> Slot {
        let is_oversized = self.oversized_bytes.is_none() && !self.fits(now, bytes);
        if is_oversized {
            self.oversized_bytes = Some(bytes);
        } else {
            self.bytes += bytes;
        }
        Slot { bytes, is_oversized, taken_at: now, delivered_before: self.delivered_bytes }
    }

    /// Frees the slot of a command that was not delivered.
    pub fn release(&mut self, slot: &Slot) {
        if slot.is_oversized {
            self.oversized_bytes = None;
        } else {
            self.bytes -= slot.bytes;
        }
    }

    /// Updates the limit with a command that has its result.
    pub fn note_delivered(&mut self, now: Instant, slot: &Slot) {
        self.delivered_bytes += slot.bytes;
        let delivered = self.delivered_bytes - slot.delivered_before;
        let latency = (now - slot.taken_at).max(Duration::from_millis(1));

        // Without an allowance for this latency, a fast but long path would never be filled.
        let concurrent_bytes = delivered + self.bytes + self.oversized_bytes.unwrap_or(0);
        if concurrent_bytes <= IDLE_BYTES_MAX {
            self.idle_latency = latency.min(IDLE_LATENCY_MAX);
        }

        let per_horizon =
            delivered * self.horizon().as_millis() as u64 / latency.as_millis() as u64;
        let estimate = per_horizon.min(GROWTH_MAX * delivered);
        if estimate >= self.estimate_bytes || now >= self.estimated_at + self.horizon() {
            self.estimate_bytes = estimate;
            self.estimated_at = now;
        }
    }

    fn horizon(&self) -> Duration {
        self.idle_latency + QUEUEING_DELAY
    }

    fn fits(&self, now: Instant, bytes: u64) -> bool {
        self.bytes + bytes <= self.limit(now)
    }

    fn limit(&self, now: Instant) -> u64 {
        // The path may have changed since.
        let is_outdated = now > self.estimated_at + 2 * self.horizon();
        let estimate = if is_outdated { 0 } else { self.estimate_bytes };
        estimate.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
    }
}

/// The commands that share one queue, and one share of the bandwidth.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Flow {
    client: u64,
    is_small: bool,
}

/// Gives each flow the same number of bytes, by self-clocked fair queueing (Golestani, 1994).
///
/// The first command of a flow has a *finish time*: the number of bytes that each flow will have
/// sent when this command is sent. The command with the earliest finish time is next.
#[derive(Default)]
pub(super) struct FairQueue {
    flows: BTreeMap<Flow, VecDeque<Queued>>,
    finish_times: BTreeSet<(u64, Flow)>,
    /// The finish time of the last command that has left.
    virtual_time: u64,
    len: usize,
    bytes: u64,
}

#[derive(Clone, Copy)]
pub(super) struct Queued {
    pub key: u64,
    pub bytes: u64,
}

impl FairQueue {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn push(&mut self, client: u64, queued: Queued) {
        let flow = Flow { client, is_small: queued.bytes <= SMALL_BYTES_MAX };
        let queue = self.flows.entry(flow).or_default();
        if queue.is_empty() {
            self.finish_times.insert((self.virtual_time + queued.bytes, flow));
        }
        queue.push_back(queued);
        self.len += 1;
        self.bytes += queued.bytes;
    }

    /// Removes the next command, if its size is accepted.
    pub fn pop_if(&mut self, accepts: impl Fn(u64) -> bool) -> Option<Queued> {
        let &(finish_time, flow) = self.finish_times.first()?;
        let queue = self.flows.get_mut(&flow).expect("it has a finish time");
        let next = queue.pop_front_if(|next| accepts(next.bytes))?;
        self.len -= 1;
        self.bytes -= next.bytes;

        self.finish_times.pop_first();
        self.virtual_time = finish_time;
        if let Some(following) = queue.front() {
            self.finish_times.insert((finish_time + following.bytes, flow));
        } else {
            self.flows.remove(&flow);
        }
        Some(next)
    }

    /// The keys of all commands that wait behind another command of their flow.
    pub fn backlog(&self) -> impl Iterator<Item = u64> {
        self.flows.values().flat_map(|queue| queue.iter().skip(1)).map(|queued| queued.key)
    }

    /// Removes all commands whose key is not kept.
    pub fn retain(&mut self, is_kept: impl Fn(u64) -> bool) {
        for (finish_time, flow) in std::mem::take(&mut self.finish_times) {
            let queue = self.flows.get_mut(&flow).expect("it has a finish time");
            let first = queue[0];
            queue.retain(|queued| is_kept(queued.key));
            match queue.front() {
                None => drop(self.flows.remove(&flow)),
                Some(next) => {
                    let start_time = finish_time - first.bytes;
                    self.finish_times
                        .insert((self.virtual_time.max(start_time + next.bytes), flow));
                }
            }
        }

        let left = self.flows.values().flatten();
        self.len = left.clone().count();
        self.bytes = left.map(|queued| queued.bytes).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    /// Keeps a path full of commands for 90 s. Returns the share of its rate that was used, in
    /// percent, and the longest latency, both for the last 30 s.
    fn saturate(bytes_per_ms: u64, round_trip_ms: u64, bytes: u64) -> (u64, u64) {
        let mut window = Window::default();
        let probe = window.take(at(0), 100);
        window.note_delivered(at(round_trip_ms), &probe);
        window.release(&probe);

        let mut in_flight = VecDeque::<(u64, Slot)>::new();
        // The time until which the link is busy, as the number of bytes that it could have sent.
        let mut busy_until = 0;
        let mut delivered = 0;
        let mut latency_ms_max = 0;
        for now_ms in round_trip_ms..90_000 {
            while let Some((_, slot)) = in_flight.pop_front_if(|(due_ms, _)| *due_ms <= now_ms) {
                window.note_delivered(at(now_ms), &slot);
                window.release(&slot);
                if now_ms >= 60_000 {
                    delivered += bytes;
                    latency_ms_max = latency_ms_max.max(now_ms - slot.taken_at.as_millis());
                }
            }
            while window.has_room(at(now_ms), bytes) {
                busy_until = (now_ms * bytes_per_ms).max(busy_until) + bytes;
                let due_ms = busy_until / bytes_per_ms + round_trip_ms;
                in_flight.push_back((due_ms, window.take(at(now_ms), bytes)));
            }
        }
        (100 * delivered / (30_000 * bytes_per_ms), latency_ms_max)
    }

    #[test]
    fn a_path_is_full_but_its_queue_is_short() {
        for bytes_per_ms in [32, 250, 2_500, 25_000] {
            for round_trip_ms in [1, 50, 600, 2_000] {
                let (percent, latency_ms) = saturate(bytes_per_ms, round_trip_ms, 2_000);
                let case = format!("{bytes_per_ms} kB/s, {round_trip_ms} ms");
                assert!(percent >= 95, "{case}: {percent}%");
                assert!(latency_ms <= round_trip_ms + 1_300, "{case}: {latency_ms} ms");
            }
        }
    }

    #[test]
    fn commands_that_take_longer_than_the_horizon_go_one_at_a_time() {
        let (percent, latency_ms) = saturate(250, 50, 400_000);
        assert!(percent >= 90 && latency_ms <= 1_700, "{percent}%, {latency_ms} ms");
        let (percent, latency_ms) = saturate(32, 50, 100_000);
        assert!(percent >= 90 && latency_ms <= 3_200, "{percent}%, {latency_ms} ms");
    }

    #[test]
    fn a_small_command_has_room_beside_an_oversized_one() {
        let mut window = Window::default();
        window.take(at(0), 4_000_000);
        assert!(window.has_room(at(0), 100) && !window.has_room(at(0), 100_000));
    }

    #[test]
    fn an_old_estimate_is_not_trusted() {
        let mut window = Window::default();
        let slot = window.take(at(0), 1_000_000);
        window.note_delivered(at(1), &slot);
        assert!(window.has_room(at(2), 3_000_000) && !window.has_room(at(3_000), 100_000));
    }

    fn drain(queue: &mut FairQueue) -> Vec<u64> {
        std::iter::from_fn(|| queue.pop_if(|_| true)).map(|queued| queued.key).collect()
    }

    #[test]
    fn clients_get_the_same_number_of_bytes_and_small_commands_go_first() {
        let mut queue = FairQueue::default();
        for (client, key, bytes) in [(1, 10, 9_000), (1, 11, 9_000), (1, 12, 50)] {
            queue.push(client, Queued { key, bytes });
        }
        for key in 20..25 {
            queue.push(2, Queued { key, bytes: 4_000 });
        }
        assert_eq!(drain(&mut queue), [12, 20, 21, 10, 22, 23, 11, 24]);
        assert_eq!((queue.len(), queue.bytes()), (0, 0));
    }

    #[test]
    fn removed_commands_leave_no_trace() {
        let mut queue = FairQueue::default();
        for (client, key) in [(1, 10), (1, 11), (1, 12), (2, 20)] {
            queue.push(client, Queued { key, bytes: 5_000 });
        }
        assert_eq!(queue.backlog().collect::<Vec<_>>(), [11, 12]);
        queue.retain(|key| key == 12);
        assert_eq!((queue.len(), queue.bytes()), (1, 5_000));
        assert_eq!(drain(&mut queue), [12]);

        for (client, key, bytes) in [(1, 10, 4_000_000), (1, 11, 2_000), (2, 20, 5_000)] {
            queue.push(client, Queued { key, bytes });
        }
        queue.retain(|key| key != 10);
        assert_eq!(drain(&mut queue), [11, 20]);
    }
}
