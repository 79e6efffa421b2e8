//! Rows of the cluster as a whole: its progress, its clock and its nodes.

use bincode::{BorrowDecode, Encode};
use ratoon_model::types::{self, ClusterTime, LayerId, NodeId, UnixTime};

use super::LagGuard;

/// The last entry committed in one millisecond, which is the key, by the monotonic clock. There is
/// a row for nearly every entry, so the times of day are stored as differences, which are usually 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct TimeRow {
    pub index: u64,
    /// Time of day minus monotonic time. Constant since `era_began`.
    pub ahead_ms: i64,
    /// Assumed time minus monotonic time.
    pub assumed_ahead_ms: i64,
    pub era_began: ClusterTime,
}

/// Raft membership at the applied index; lists are sorted.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct ConfState {
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
    /// The voters of the old configuration. Empty unless a joint change is in progress.
    pub voters_outgoing: Vec<u64>,
    /// The nodes that become learners when the joint change ends.
    pub learners_next: Vec<u64>,
    /// Whether raft-rs leaves the joint configuration automatically.
    pub auto_leave: bool,
}

impl From<&types::ConfState> for ConfState {
    fn from(conf_state: &types::ConfState) -> Self {
        ConfState {
            voters: conf_state.voters.clone(),
            learners: conf_state.learners.clone(),
            voters_outgoing: conf_state.voters_outgoing.clone(),
            learners_next: conf_state.learners_next.clone(),
            auto_leave: conf_state.auto_leave,
        }
    }
}

impl From<ConfState> for types::ConfState {
    fn from(row: ConfState) -> Self {
        types::ConfState {
            voters: row.voters,
            learners: row.learners,
            voters_outgoing: row.voters_outgoing,
            learners_next: row.learners_next,
            auto_leave: row.auto_leave,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Cluster {
    pub id: [u8; 16],
    /// The creation time, by the clock of the first node.
    pub created_at: UnixTime,
    /// The encoded keyring; see `codec::keys`.
    pub keyring: Vec<u8>,
    /// The skipped indexes: one gap for each restore or recovery, the oldest first.
    pub gaps: Vec<Gap>,
}

/// Indexes that the cluster has skipped. `recovery/epochs.rs` explains the fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Gap {
    pub committed: u64,
    pub applied: u64,
    pub epoch: u64,
}

/// The feature level, and numbers that would otherwise have to be counted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Counters {
    /// It must stay the first field, because the storage reads it, too.
    pub feature_level: u32,
    pub namespaces: u64,
    /// The number of collections, not counting dropped ones.
    pub collections: u64,
    /// Id of the next collection or layer; never reused.
    pub next_layer: u64,
    /// The highest fencing token so far. See `features/locks/lib.rs`.
    pub last_fence: u64,
    /// The number of entries in each part of the audit log.
    pub audited: [u64; 3],
    /// For clients with expensive writes: the monotonic time until which their rate limit is used
    /// up.
    pub busy_until: Vec<(String, ClusterTime)>,
    /// The number of stored events of collections. The next field has the index of the last deleted
    /// event.
    pub events: u64,
    pub events_trimmed_to: u64,
    pub lag_guards: Vec<LagGuard>,
    pub quotas: u64,
    pub horizons: Horizons,
    pub protected_namespaces: u64,
}

/// A pass over all layers, in several entries, that finds their lowest GC horizon.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Horizons {
    /// The lowest GC horizon that the last pass has found. No layer needs the commit times before
    /// it.
    pub floor: ClusterTime,
    /// The progress of the running pass: the first layer that it has not seen, and the lowest
    /// horizon among the earlier layers.
    pub pass: Option<(LayerId, ClusterTime)>,
}

/// The leadership priority of a node. There is no row if it is 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Priority(pub i32);

/// A Raft log and snapshot pin; its receiver is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Pin {
    /// The Raft log entries above this index are kept.
    pub index: u64,
    /// Snapshot id and its source.
    pub snapshot: Option<([u8; 32], u64)>,
    /// Monotonic time of the last renewal.
    pub renewed_at: ClusterTime,
}

impl From<&types::Pin> for Pin {
    fn from(pin: &types::Pin) -> Self {
        Pin {
            index: pin.index,
            snapshot: pin.snapshot.map(|(id, source)| (id.0, source.0)),
            renewed_at: pin.renewed_at,
        }
    }
}

impl Pin {
    /// Converts the row whose key is `receiver`.
    pub fn into_pin(self, receiver: NodeId) -> types::Pin {
        types::Pin {
            receiver,
            index: self.index,
            snapshot: self
                .snapshot
                .map(|(id, source)| (ratoon_snapshot_proto::Digest(id), NodeId(source))),
            renewed_at: self.renewed_at,
        }
    }
}

/// A join token; the hash of its secret is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Token {
    /// The monotonic time from which the join token is refused.
    pub expires: ClusterTime,
    /// The time of day from which the join token is refused. Reaching either of the two times is
    /// enough.
    pub expires_at: UnixTime,
    /// Whether a node that joins with this token stays a learner until an operator promotes it.
    pub learner: bool,
    /// The node that joined with it.
    pub used_by: Option<u64>,
    /// The host that a node must advertise to join with this token; empty: any host.
    pub host: String,
    /// The client that created it; empty: a node.
    pub client: String,
}
