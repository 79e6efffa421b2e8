//! Configuration and boot state of a core, and the errors that halt it.

use std::time::Duration;

use raft::Config as RaftConfig;
use ratoon_model::limits;
use ratoon_model::log::{HardState, LogError, LogStore};
use ratoon_model::proto::internal::v1::LineageRecord;
use ratoon_model::types::{ClusterId, CommitTime, ConfState, Index, Node, NodeId, Pin};
use thiserror::Error;

use super::{Condition, Offer};

#[derive(Clone, Debug)]
pub struct Config {
    pub node: NodeId,
    pub cluster: ClusterId,
    /// Where other nodes reach this node's bulk endpoint.
    pub bulk_address: String,
    /// Seeds the election timeouts, together with node and term.
    pub seed: u64,
    /// A random number that distinguishes this start of the node from earlier starts.
    pub boot: u64,
    pub tick: Duration,
    /// A follower starts an election after a random number of ticks without a leader, between this
    /// number and twice this number.
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// A request fails if the log makes no progress for this time.
    pub request_timeout: Duration,
    /// The leader ends the offer of a snapshot if the receiver has not reported progress for this
    /// time.
    pub lease: Duration,
    /// A pin is renewed at most once per this interval.
    pub pin_renewal: Duration,
    /// A pin that was not renewed for this time is released.
    pub pin_age_max: Duration,
    /// The leader releases the oldest pin if the log is larger than each of: this size, the state,
    /// and `log_bytes_hard`.
    pub pin_bytes_max: u64,
    /// The Raft log is compacted when it is larger than this.
    pub log_bytes_soft: u64,
    /// When the log is larger than this, even entries that live followers still need are deleted.
    pub log_bytes_hard: u64,
    /// The state is flushed after this many bytes of applied entries.
    pub flush_bytes: u64,
    /// Total size of the durable entries kept in memory, so that a leader rarely reads them from disk
    /// for a follower.
    pub entry_cache_bytes: usize,
    /// The flow-control window: the leader sends a follower no more entries while this many bytes
    /// are unacknowledged.
    pub append_window_bytes: u64,
    /// A learner must be this close to the commit index to be promoted.
    pub promotion_lag_max: u64,
    /// Whether learners are promoted automatically, unless they joined to stay learners.
    pub promote: bool,
}

/// What the node found on its disk.
#[derive(Clone, Debug)]
pub struct Boot {
    pub hard_state: HardState,
    pub applied: Index,
    pub conf_state: ConfState,
    /// Commit time of the last applied entry.
    pub time: CommitTime,
    pub generation: u64,
    /// The newest snapshot in the store.
    pub offer: Option<Offer>,
    pub pins: Vec<Pin>,
    pub nodes: Vec<Node>,
    pub log_bytes: u64,
    pub state_bytes: u64,
    pub condition: Condition,
    /// Whether the log may lack entries or votes on which other nodes rely; see `refill.rs`.
    pub has_lost_log: bool,
    /// Whether a start has dropped the end of the log; see `torn_tail.rs`.
    pub has_torn_tail: bool,
    /// The result of `record_start`.
    pub lineage: LineageRecord,
}

/// A reason why the node must stop: continuing could lose or corrupt data.
#[derive(Debug, Error)]
pub enum Halt {
    #[error("the Raft log failed: {0}")]
    Log(#[from] LogError),
    #[error("the log and the state contradict each other: {0}")]
    Boot(String),
    /// The log lacks entries that this node has acknowledged to the leader. Acknowledged entries
    /// are lost, and continuing could elect a leader without them.
    #[error(
        "node {leader} leads and expects entry {commit} here, but the Raft log ends at {last}: \
         this node has lost acknowledged entries"
    )]
    LogLost { leader: NodeId, commit: Index, last: Index },
    /// A peer has seen this node in a state that its disk does not have. Refill the log.
    #[error(
        "it was started from an old copy of its disk, or the disk has lost writes: \
         node {seen_by} has seen it in a later state"
    )]
    RolledBack { seen_by: NodeId },
    /// raft-rs returned an error that must not occur.
    #[error("raft failed while {attempted}: {cause}")]
    Raft { attempted: String, cause: String },
}

impl Halt {
    /// Whether the node must be marked as having lost its log, so that its next start is a refill.
    pub fn needs_refill(&self) -> bool {
        matches!(self, Halt::LogLost { .. } | Halt::RolledBack { .. })
    }
}

pub(super) fn raft_config(config: &Config, applied: Index) -> RaftConfig {
    RaftConfig {
        id: config.node.0,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        applied,
        max_size_per_msg: limits::APPEND_BYTES_MAX,
        max_inflight_msgs: limits::APPENDS_IN_FLIGHT_MAX,
        check_quorum: true,
        pre_vote: true,
        max_uncommitted_size: limits::UNCOMMITTED_BYTES_MAX,
        max_committed_size_per_ready: limits::COMMITTED_BYTES_PER_READY_MAX,
        ..RaftConfig::default()
    }
}

pub(super) fn raft_error(attempted: &str, cause: raft::Error) -> Halt {
    Halt::Raft { attempted: attempted.into(), cause: cause.to_string() }
}

/// Checks that the log and the state fit together. They are written separately, but even after a
/// crash these invariants hold.
pub(super) fn check_boot(boot: &Boot, store: &dyn LogStore) -> Result<HardState, Halt> {
    let start = store.start();
    let last = store.last_index();
    if boot.applied < start.index || boot.applied > last {
        return Err(Halt::Boot(format!(
            "the state is at index {}, but the log contains {}..={last}",
            boot.applied,
            start.index + 1
        )));
    }
    let mut hard_state = boot.hard_state;
    hard_state.commit = hard_state.commit.max(boot.applied);
    if hard_state.commit > last {
        return Err(Halt::Boot(format!(
            "index {} was committed, but the log ends at {last}",
            hard_state.commit
        )));
    }
    if hard_state.term < start.term {
        return Err(Halt::Boot(format!(
            "the term is {}, but the log begins in term {}",
            hard_state.term, start.term
        )));
    }
    Ok(hard_state)
}
