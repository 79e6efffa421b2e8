//! The status and progress of a pull.

use crate::{Index, NodeId, SnapshotId, UnixTime};

/// The state of a pull, in the order of its progress.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TransferState {
    /// The node has received a reference.
    Offered,
    /// Connecting to a source, or reading the manifest.
    FetchingManifest,
    /// Determining which data is missing.
    Planning,
    /// Data is arriving, or should be: see [`TransferStatus::stall_reason`].
    Pulling,
    /// All bytes are staged; the digests are being checked.
    Verifying,
    /// Verified and fsynced.
    Durable,
    /// Accepted by Raft. `Transfers` skips this state.
    Stepped,
    /// The node has taken the snapshot over. With `Transfers`, this means that it is in the store.
    Installed,
    /// No longer needed: the log caught up, or a newer snapshot replaced it.
    Superseded,
    /// The pull has failed, for this reason.
    Failed(String),
}

impl TransferState {
    /// The name of the variant.
    pub fn name(&self) -> &'static str {
        match self {
            TransferState::Offered => "Offered",
            TransferState::FetchingManifest => "FetchingManifest",
            TransferState::Planning => "Planning",
            TransferState::Pulling => "Pulling",
            TransferState::Verifying => "Verifying",
            TransferState::Durable => "Durable",
            TransferState::Stepped => "Stepped",
            TransferState::Installed => "Installed",
            TransferState::Superseded => "Superseded",
            TransferState::Failed(_) => "Failed",
        }
    }

    /// Whether the state cannot change any more.
    pub fn is_final(&self) -> bool {
        matches!(
            self,
            TransferState::Installed | TransferState::Superseded | TransferState::Failed(_)
        )
    }
}

/// The status of a pull, as its receiver reports it. Counters continue after a restart.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransferStatus {
    /// The snapshot that is pulled.
    pub snapshot: SnapshotId,
    /// The snapshot contains all entries up to this index.
    pub index: Index,
    /// This node.
    pub receiver: NodeId,
    /// The node from which it pulls now.
    pub source: NodeId,
    /// The phase of the pull.
    pub state: TransferState,
    /// Size of the snapshot.
    pub total_bytes: u64,
    /// Staged bytes of this snapshot.
    pub done_bytes: u64,
    /// Average over the last few seconds.
    pub bytes_per_second: u64,
    /// Bytes already staged when the pull last resumed; 0: it never resumed.
    pub resumed_from_bytes: u64,
    /// How often the pull continued with staged data after an interruption or a restart.
    pub resumes: u64,
    /// Bytes received more than once for the same (snapshot, part, chunk).
    pub resent_bytes: u64,
    /// Bytes received and then discarded because the pull changed to another snapshot or was
    /// cancelled.
    pub discarded_bytes: u64,
    /// Bytes taken from local files.
    pub reused_bytes: u64,
    /// Payload bytes received since the first offer.
    pub received_bytes: u64,
    /// Why the pull makes no progress; empty while it does.
    pub stall_reason: String,
    /// Size of the message that carried the offer.
    pub message_bytes: u64,
    /// When the first offer arrived.
    pub started_at: UnixTime,
    /// When the pull ended; zero: it is running.
    pub finished_at: UnixTime,
}

/// Why a pull has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum FailureKind {
    /// The offer belongs to another cluster, or names no source.
    InvalidOffer,
    /// The manifest or the data is invalid at every source, or they break the protocol.
    BadSource,
    /// The local disk has failed. A full disk is not a failure: the pull waits for space.
    Disk,
    /// The application has cancelled the pull.
    Cancelled,
    /// The application could not use the complete snapshot.
    Rejected,
}
