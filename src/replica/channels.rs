//! The state of the two channels to another node, from periodic samples of their connections.
//!
//! A channel is *blocked* if it has no connection while the other channel has one. If neither has a
//! connection, the node is *unreachable*, which is one problem and not two.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::limits::CHANNEL_DOWN_AFTER;
use ratoon_model::proto::v1::PeerChannel;
use ratoon_model::proto::v1::peer_channel::{Kind, State};
use ratoon_model::types::{ChannelProblem, ConnectionSample, Instant, NodeId, Traffic};

/// Packet loss and rates are averages over this time.
const WINDOW: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct ChannelSample {
    pub address: String,
    pub dialled: Dialled,
    /// All open connections with the peer, including the connections that the peer has opened.
    pub connections: Vec<ConnectionSample>,
}

/// The connection that this node keeps to the peer.
#[derive(Clone, Debug)]
pub enum Dialled {
    Up,
    /// There is no connection. The reason is given if it is known.
    Down(Option<ChannelProblem>),
}

#[derive(Debug)]
pub struct PeerChannels {
    peer: NodeId,
    raft: Meter,
    bulk: Meter,
}

/// What is known about one channel.
#[derive(Debug)]
struct Meter {
    address: String,
    /// Why the channel has no connection; `None` while it has one.
    problem: Option<ChannelProblem>,
    /// When the channel last got or lost its connection.
    changed_at: Instant,
    round_trip_us: u64,
    /// The traffic of each connection at the last sample.
    counted: BTreeMap<u64, Traffic>,
    /// The traffic of all connections, including closed connections, at each sample in the window.
    /// Never empty.
    totals: VecDeque<(Instant, Traffic)>,
}

impl PeerChannels {
    pub fn new(peer: NodeId, now: Instant) -> Self {
        PeerChannels { peer, raft: Meter::new(now), bulk: Meter::new(now) }
    }

    pub fn handle_samples(&mut self, now: Instant, raft: ChannelSample, bulk: ChannelSample) {
        self.raft.add(now, raft);
        self.bulk.add(now, bulk);
    }

    /// Returns the state of both channels at the last sample.
    pub fn status(&self) -> [PeerChannel; 2] {
        let channels = [(Kind::Raft, &self.raft, &self.bulk), (Kind::Bulk, &self.bulk, &self.raft)];
        channels.map(|(kind, meter, other)| PeerChannel {
            peer: self.peer.0,
            kind: kind.into(),
            state: meter.state(other).into(),
            ..meter.figures()
        })
    }
}

impl Meter {
    fn new(now: Instant) -> Self {
        Meter {
            address: String::new(),
            problem: None,
            changed_at: now,
            round_trip_us: 0,
            counted: BTreeMap::new(),
            totals: VecDeque::from([(now, Traffic::default())]),
        }
    }

    fn add(&mut self, now: Instant, sample: ChannelSample) {
        let was_up = self.problem.is_none();
        self.problem = match sample.dialled {
            Dialled::Up => None,
            Dialled::Down(problem) => {
                problem.or(self.problem.take()).or_else(|| Some(ChannelProblem::new("no answer")))
            }
        };
        if was_up != self.problem.is_none() {
            self.changed_at = now;
        }
        self.address = sample.address;
        self.count(now, &sample.connections);
    }

    fn count(&mut self, now: Instant, connections: &[ConnectionSample]) {
        let (_, mut total) = self.newest();
        let mut busiest = (0, 0);
        for connection in connections {
            let before = self.counted.get(&connection.id).copied().unwrap_or_default();
            let recent = connection.traffic.since(before);
            total.add(recent);
            // The connection that sends the most has the most recent measurements.
            busiest = busiest.max((recent.sent_bytes, connection.round_trip_us));
        }
        (_, self.round_trip_us) = busiest;
        self.counted = connections.iter().map(|sample| (sample.id, sample.traffic)).collect();
        self.totals.push_back((now, total));
        self.totals.retain(|(sampled_at, _)| *sampled_at + WINDOW >= now);
    }

    fn newest(&self) -> (Instant, Traffic) {
        *self.totals.back().expect("the newest sample is kept")
    }

    fn is_settled(&self) -> bool {
        self.changed_at + CHANNEL_DOWN_AFTER <= self.newest().0
    }

    /// Returns the state of this channel, given the `other` channel. When a node stops or starts,
    /// one channel notices it before the other, so both must have settled before a problem is
    /// reported.
    fn state(&self, other: &Meter) -> State {
        match (&self.problem, &other.problem) {
            (None, _) => State::Up,
            _ if !self.is_settled() || !other.is_settled() => State::Connecting,
            (Some(_), None) => State::Blocked,
            (Some(_), Some(_)) => State::Unreachable,
        }
    }

    fn figures(&self) -> PeerChannel {
        let (began, first) = self.totals[0];
        let (ended, last) = self.newest();
        let recent = last.since(first);
        let per_second =
            |bytes: u64| (bytes * 1000).checked_div(milliseconds(ended - began)).unwrap_or(0);
        let problem = self.problem.clone().unwrap_or_else(|| ChannelProblem::new(""));
        PeerChannel {
            address: self.address.clone(),
            round_trip_us: self.round_trip_us,
            // A packet may be found lost after the window in which it was sent.
            loss: (recent.lost_packets as f64 / recent.sent_packets.max(1) as f64).min(1.0),
            sent_bytes_per_second: per_second(recent.sent_bytes),
            received_bytes_per_second: per_second(recent.received_bytes),
            problem: problem.text,
            cause: problem.cause.into(),
            ..PeerChannel::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_MS: u64 = 500;

    fn sample(is_up: bool, connections: Vec<ConnectionSample>) -> ChannelSample {
        let dialled = if is_up { Dialled::Up } else { Dialled::Down(None) };
        ChannelSample { address: "b:7401".to_owned(), dialled, connections }
    }

    /// The states that the bulk channel passes through in 30 s. `are_up`: Raft and bulk at a time.
    fn bulk_states(are_up: impl Fn(u64) -> (bool, bool)) -> Vec<State> {
        let mut channels = PeerChannels::new(NodeId(2), Instant::ZERO);
        let mut states = Vec::new();
        for now_ms in (0..60).map(|step| step * SAMPLE_MS) {
            let (raft, bulk) = are_up(now_ms);
            channels.handle_samples(
                Instant::from_millis(now_ms),
                sample(raft, Vec::new()),
                sample(bulk, Vec::new()),
            );
            states.push(channels.status()[1].state());
        }
        states.dedup();
        states
    }

    #[test]
    fn a_channel_that_fails_alone_is_blocked_until_it_works_again() {
        let states = bulk_states(|now| (true, !(5_000..10_000).contains(&now)));
        assert_eq!(states, [State::Up, State::Connecting, State::Blocked, State::Up]);
    }

    #[test]
    fn a_short_break_is_no_failure() {
        let states = bulk_states(|now| (true, !(5_000..8_000).contains(&now)));
        assert_eq!(states, [State::Up, State::Connecting, State::Up]);
    }

    #[test]
    fn a_node_that_stops_and_starts_is_never_taken_for_a_blocked_channel() {
        let states =
            bulk_states(|now| (!(7_000..20_000).contains(&now), !(5_000..22_500).contains(&now)));
        assert!(states.contains(&State::Unreachable) && !states.contains(&State::Blocked));
    }

    #[test]
    fn figures_are_recent_and_cover_all_connections() {
        // In each step, a connection sends 100 packets of 10 bytes.
        let connection = |id, steps: u64, lost_packets| ConnectionSample {
            id,
            round_trip_us: 50_000,
            traffic: Traffic {
                sent_bytes: 1_000 * steps,
                received_bytes: 0,
                sent_packets: 100 * steps,
                lost_packets,
            },
        };
        let mut channels = PeerChannels::new(NodeId(2), Instant::ZERO);
        for step in 1..=40 {
            // One lost many packets long ago. The other is replaced in each step, and loses 4%.
            let connections = vec![connection(0, step, 90), connection(step, 1, 4)];
            let raft = sample(true, Vec::new());
            let bulk = sample(true, connections);
            channels.handle_samples(Instant::from_millis(step * SAMPLE_MS), raft, bulk);
        }
        let [raft, bulk] = channels.status();
        assert_eq!((bulk.sent_bytes_per_second, bulk.round_trip_us), (4_000, 50_000));
        assert_eq!((bulk.loss, raft.loss), (0.02, 0.0));
    }
}
