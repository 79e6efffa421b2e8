//! The error that ends a node.

use ratoon_core::replica::ReplicaError;
use ratoon_core::store::StateError;
use ratoon_model::kv::KvError;
use ratoon_model::storage::StorageError;
use ratoon_model::types::Failure;
use ratoon_net::NetError;
use ratoon_raft::Halt;
use ratoon_snapshot_io::store::StoreError;
use thiserror::Error;

/// Why a node failed to start, or had to stop.
#[derive(Debug, Error)]
pub enum NodeError {
    /// Disk or data directory: the operator must act.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The state database failed: halt.
    #[error("the state database failed: {0}")]
    Kv(#[from] KvError),
    /// The replicated state failed: halt.
    #[error("the state machine failed: {0}")]
    State(#[from] StateError),
    /// Raft cannot continue: halt.
    #[error(transparent)]
    Halt(#[from] Halt),
    /// An endpoint or the identity: the operator must act.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The snapshot store: the operator must act.
    #[error("the snapshot store failed: {0}")]
    Snapshots(#[from] StoreError),
    /// The replica found a defect: halt.
    #[error("{0}")]
    Apply(String),
    /// A thread of the node could not start, panicked, or exited without an error: halt.
    #[error("thread {0}: {1}")]
    Thread(&'static str, String),
    /// Start the node again, after `save_lost_files`.
    #[error("the Raft log must be written again, and the node must restart")]
    MustRestart,
    /// This node was removed from its cluster.
    #[error("this node was removed from the cluster")]
    Removed,
    /// A recovered or restored cluster has taken the place of this node's cluster.
    #[error("another cluster has taken over from that of this node")]
    Replaced,
    /// The other nodes cannot use this node's addresses, or know the node at other addresses: the
    /// operator must act.
    #[error("{0}")]
    AddressRefused(Failure),
}

impl From<ReplicaError> for NodeError {
    /// Converts the error and keeps its cause, because the operator acts on the cause.
    fn from(error: ReplicaError) -> Self {
        match error {
            ReplicaError::State(error) => NodeError::State(error),
            ReplicaError::Kv(error) => NodeError::Kv(error),
            ReplicaError::Log(error) => NodeError::Halt(Halt::from(error)),
            ReplicaError::Storage(error) => NodeError::Storage(error),
            ReplicaError::NotPrepared(_) => NodeError::Apply(error.to_string()),
        }
    }
}
