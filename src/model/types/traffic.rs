//! Samples and counters of traffic, which the transports report to the core.

use std::sync::atomic::AtomicU64;

use crate::proto::v1::peer_channel::Cause;

/// Why a connection has broken, or an attempt to connect has failed.
#[derive(Clone, Debug)]
pub struct ChannelProblem {
    pub text: String,
    pub cause: Cause,
}

impl ChannelProblem {
    /// A problem whose cause is unknown.
    pub fn new(text: &str) -> Self {
        ChannelProblem { text: text.to_owned(), cause: Cause::Unknown }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ConnectionSample {
    /// The id of the connection, which is never reused.
    pub id: u64,
    pub round_trip_us: u64,
    /// The traffic since the connection was opened.
    pub traffic: Traffic,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub sent_packets: u64,
    pub lost_packets: u64,
}

impl Traffic {
    pub fn add(&mut self, other: Traffic) {
        self.sent_bytes += other.sent_bytes;
        self.received_bytes += other.received_bytes;
        self.sent_packets += other.sent_packets;
        self.lost_packets += other.lost_packets;
    }

    pub fn since(self, earlier: Traffic) -> Traffic {
        Traffic {
            sent_bytes: self.sent_bytes.saturating_sub(earlier.sent_bytes),
            received_bytes: self.received_bytes.saturating_sub(earlier.received_bytes),
            sent_packets: self.sent_packets.saturating_sub(earlier.sent_packets),
            lost_packets: self.lost_packets.saturating_sub(earlier.lost_packets),
        }
    }
}

/// Limits and counts the writes to a destination of backups, after their compression.
#[derive(Default)]
pub struct BackupTraffic {
    /// The rate limit in bytes per second; 0 means no limit.
    pub rate: AtomicU64,
    pub written_bytes: AtomicU64,
}
