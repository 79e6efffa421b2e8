//! Network links between nodes: bandwidth, delay, loss, duplicates, and cuts in one or both
//! directions.
//!
//! While there are faults, frames are datagrams, which is worse than what Raft gets from QUIC. In the
//! liveness phase, a link behaves like the real transport: it loses nothing, appends wait in its
//! queue, and heartbeats overtake them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ratoon_history::random::Random;
use ratoon_model::types::NodeId;

use crate::settings::NetworkSettings;

/// A message between nodes.
#[derive(Clone, Debug)]
pub enum Packet {
    /// A frame, which may be lost.
    Frame(Bytes),
    Call {
        call: u64,
        request: Bytes,
    },
    Reply {
        call: u64,
        response: Bytes,
    },
    /// The sender knows that the receiver was removed from the cluster.
    Removed,
}

impl Packet {
    /// Approximate size in bytes.
    pub fn bytes(&self) -> usize {
        const HEAD: usize = 60;
        HEAD + match self {
            Packet::Frame(bytes)
            | Packet::Call { request: bytes, .. }
            | Packet::Reply { response: bytes, .. } => bytes.len(),
            Packet::Removed => 0,
        }
    }
}

/// Channels have separate queues and do not delay each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Channel {
    Raft,
    Bulk,
}

/// A link drops a datagram that would wait longer than this in its queue, microseconds.
const QUEUE_US_MAX: u64 = 500_000;

/// A message of at most this size fits into one packet, so it need not wait for other streams.
const PACKET_BYTES: usize = 1_200;

pub struct Network {
    settings: NetworkSettings,
    /// Whether links behave like the real transport.
    pub is_reliable: bool,
    /// When the queue of each link will be empty, by channel, from, to.
    busy_until_us: BTreeMap<(Channel, NodeId, NodeId), u64>,
    /// Cut links: from, to.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Additional delay of every message, microseconds.
    clogged: BTreeMap<(NodeId, NodeId), u64>,
}

impl Network {
    pub fn new(settings: NetworkSettings) -> Self {
        Network {
            settings,
            is_reliable: false,
            busy_until_us: BTreeMap::new(),
            cut: BTreeSet::new(),
            clogged: BTreeMap::new(),
        }
    }

    /// Ends all losses and long delays, and the cuts within a quorum. Other cuts stay.
    pub fn become_reliable(&mut self, quorum: &BTreeSet<NodeId>, bytes_per_second: u64) {
        let mut cut = std::mem::take(&mut self.cut);
        cut.retain(|(from, to)| !quorum.contains(from) || !quorum.contains(to));
        self.end_faults();
        self.cut = cut;
        self.settings.bytes_per_second = bytes_per_second;
        self.is_reliable = true;
    }

    /// Ends all faults, and the limit on the bandwidth.
    pub fn end_faults(&mut self) {
        self.is_reliable = false;
        self.cut.clear();
        self.clogged.clear();
        self.busy_until_us.clear();
        self.settings = NetworkSettings {
            bytes_per_second: 0,
            delay_us: match self.settings.is_far {
                true => self.settings.delay_us,
                false => self.settings.delay_us.min(1_000),
            },
            is_far: self.settings.is_far,
            jitter_us: self.settings.jitter_us.min(1_000),
            loss: 0,
            duplicates: 0,
            stragglers: 0,
            corruption: 0,
        };
    }

    pub fn cut(&mut self, from: NodeId, to: NodeId) -> bool {
        self.cut.insert((from, to))
    }

    pub fn heal(&mut self, from: NodeId, to: NodeId) {
        self.cut.remove(&(from, to));
    }

    pub fn slow_down(&mut self, from: NodeId, to: NodeId, delay_us: u64) {
        self.clogged.insert((from, to), delay_us);
    }

    pub fn restore_speed(&mut self, from: NodeId, to: NodeId) {
        self.clogged.remove(&(from, to));
    }

    pub fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Minimum delay of a message, microseconds.
    pub fn delay_us(&self) -> u64 {
        self.settings.delay_us
    }

    /// Whether two nodes can maintain a connection.
    pub fn is_connected(&self, one: NodeId, other: NodeId) -> bool {
        !self.is_cut(one, other) && !self.is_cut(other, one)
    }

    /// Queueing and transmission time of this many bytes.
    pub fn pass(
        &mut self,
        now_us: u64,
        (channel, from, to): (Channel, NodeId, NodeId),
        bytes: usize,
    ) -> u64 {
        let rate = self.settings.bytes_per_second;
        if rate == 0 {
            return 0;
        }
        let busy = self.busy_until_us.entry((channel, from, to)).or_default();
        *busy = (*busy).max(now_us) + bytes as u64 * 1_000_000 / rate;
        *busy - now_us
    }

    /// Like `pass`, for a message that has a stream of its own, or a priority. A small one overtakes
    /// the queue of a reliable link, and delays what is sent after it.
    pub fn pass_beside(
        &mut self,
        now_us: u64,
        link: (Channel, NodeId, NodeId),
        bytes: usize,
    ) -> u64 {
        let wait_us = self.pass(now_us, link, bytes);
        if self.is_reliable && bytes <= PACKET_BYTES {
            return bytes as u64 * 1_000_000 / self.settings.bytes_per_second;
        }
        wait_us
    }

    /// Whether the queue of a link is full, so that it drops the next datagram.
    pub fn is_congested(&self, now_us: u64, from: NodeId, to: NodeId) -> bool {
        let busy = self.busy_until_us.get(&(Channel::Raft, from, to));
        !self.is_reliable && busy.is_some_and(|until| *until > now_us + QUEUE_US_MAX)
    }

    /// Delay of each copy of a datagram; empty if the datagram is lost.
    pub fn datagram(&self, random: &mut Random, from: NodeId, to: NodeId) -> Vec<u64> {
        if self.is_cut(from, to) || random.chance(self.settings.loss) {
            return Vec::new();
        }
        let mut copies = vec![self.delay(random, from, to)];
        if random.chance(self.settings.duplicates) {
            copies.push(self.delay(random, from, to));
        }
        copies
    }

    /// Delay of a message on a reliable stream; None: the connection breaks.
    pub fn stream(&self, random: &mut Random, from: NodeId, to: NodeId) -> Option<u64> {
        if !self.is_connected(from, to) {
            return None;
        }
        let mut delay = self.delay(random, from, to);
        while random.chance(self.settings.loss) {
            delay += 2 * self.delay(random, from, to) + 1_000;
        }
        Some(delay)
    }

    fn delay(&self, random: &mut Random, from: NodeId, to: NodeId) -> u64 {
        if self.is_reliable {
            // Jitter would reorder the appends of a stream.
            return self.settings.delay_us;
        }
        let mut delay = self.settings.delay_us + random.interval(self.settings.jitter_us);
        if random.chance(self.settings.stragglers) {
            delay *= 100;
        }
        delay + self.clogged.get(&(from, to)).copied().unwrap_or(0)
    }
}
