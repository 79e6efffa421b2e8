//! Nodes, their roles, and committed log entries as the state machine sees them.

use bytes::Bytes;

use super::{Index, NodeId, SnapshotId, Term};
use crate::types::ClusterTime;

pub use crate::messages::v1::Addresses;

/// An enrolled node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    pub id: NodeId,
    pub addresses: Addresses,
    /// Whether the node stays a learner until it is promoted by hand.
    pub learner: bool,
    /// Whether the node has joined, but still fetches the content of files.
    pub lacks_packs: bool,
    /// The node's priority as a leader. A leader hands over to a voter with a higher priority; see
    /// `raft/priority.rs`.
    pub priority: i32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Enrolled but not yet a member.
    Enrolled,
    /// Receives the log, but does not vote.
    Learner,
    Follower,
    Candidate,
    Leader,
}

/// Raft membership, independent of raft-rs's ConfState. Lists are sorted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConfState {
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
    /// Voters of the outgoing configuration during a joint change.
    pub voters_outgoing: Vec<u64>,
    /// The nodes that become learners when the joint change ends.
    pub learners_next: Vec<u64>,
    /// Whether raft-rs leaves the joint configuration automatically.
    pub auto_leave: bool,
}

impl ConfState {
    /// Whether `node` has any role.
    pub fn contains(&self, node: NodeId) -> bool {
        let lists = [&self.voters, &self.learners, &self.voters_outgoing, &self.learners_next];
        lists.iter().any(|list| list.contains(&node.0))
    }
}

/// A change of one node's membership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MembershipChange {
    /// Makes an enrolled node a learner.
    AddLearner(NodeId),
    /// Makes a learner a voter.
    Promote(NodeId),
    /// Removes a node permanently.
    Remove(NodeId),
}

/// A pin keeps the data that the receiver of a snapshot needs: every node keeps log entries, and
/// the source keeps the snapshot. Pins are replicated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pin {
    pub receiver: NodeId,
    /// Entries above this index are kept.
    pub index: Index,
    /// The snapshot being pulled and its source, once known.
    pub snapshot: Option<(SnapshotId, NodeId)>,
    /// Commit time of the entry that created or renewed it, by the monotonic clock.
    pub renewed_at: ClusterTime,
}

/// A committed log entry for the state machine.
#[derive(Clone, PartialEq, Debug)]
pub struct Committed {
    pub index: Index,
    pub term: Term,
    pub payload: Payload,
}

#[derive(Clone, PartialEq, Debug)]
pub enum Payload {
    /// The first entry of a new leader.
    Empty,
    /// An encoded `Entry` (time and request).
    Command(Bytes),
    /// A membership change that Raft has adopted; the state machine stores the result.
    ConfChange {
        /// An encoded `Entry` whose command is the change; empty for Raft's own changes.
        context: Bytes,
        /// Membership from this index on.
        conf_state: ConfState,
    },
}
