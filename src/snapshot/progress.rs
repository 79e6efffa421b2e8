//! The progress of a pull.

use ratoon_snapshot_proto::{TransferState, TransferStatus};

use crate::SnapshotId;

/// What a pull is doing.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Phase {
    /// It connects to a source, and reads the manifest.
    Connecting,
    /// It copies what local files have of the snapshot.
    Planning,
    /// Data is arriving, or should be: see [`Progress::stall_reason`].
    Pulling,
    /// All bytes are here. They are being verified and stored.
    Verifying,
    /// The snapshot is in the store.
    Done,
    /// The snapshot is no longer needed.
    Superseded,
    /// The pull has failed, for this reason.
    Failed(String),
}

impl Phase {
    /// Whether the pull has ended.
    pub fn is_final(&self) -> bool {
        matches!(self, Phase::Done | Phase::Superseded | Phase::Failed(_))
    }
}

/// How far a pull has got. The counters continue after a restart, and after a change to another snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Progress {
    /// The snapshot that is pulled.
    pub snapshot: SnapshotId,
    /// The snapshot contains all entries up to this index.
    pub index: u64,
    /// The node from which it pulls now; `u64::MAX` for a bucket.
    pub source: u64,
    /// What it is doing.
    pub phase: Phase,
    /// The size of the snapshot.
    pub total_bytes: u64,
    /// The bytes of the snapshot that are here.
    pub done_bytes: u64,
    /// The bytes that have arrived, before compression: data, manifests and checksums.
    pub received_bytes: u64,
    /// The bytes that were taken from local files.
    pub reused_bytes: u64,
    /// The bytes that have arrived more than once.
    pub resent_bytes: u64,
    /// The bytes that were here when the pull last resumed; 0 if it never has.
    pub resumed_from_bytes: u64,
    /// The rate of `received_bytes` over the last few seconds.
    pub bytes_per_second: u64,
    /// Why the pull makes no progress, such as a full disk or an unreachable source.
    pub stall_reason: Option<String>,
}

impl Progress {
    pub(crate) fn of(status: TransferStatus) -> Progress {
        let phase = match status.state {
            TransferState::Offered | TransferState::FetchingManifest => Phase::Connecting,
            TransferState::Planning => Phase::Planning,
            TransferState::Pulling => Phase::Pulling,
            TransferState::Verifying | TransferState::Durable | TransferState::Stepped => {
                Phase::Verifying
            }
            TransferState::Installed => Phase::Done,
            TransferState::Superseded => Phase::Superseded,
            TransferState::Failed(reason) => Phase::Failed(reason),
        };
        Progress {
            snapshot: status.snapshot,
            index: status.index,
            source: status.source,
            phase,
            total_bytes: status.total_bytes,
            done_bytes: status.done_bytes,
            received_bytes: status.received_bytes,
            reused_bytes: status.reused_bytes,
            resent_bytes: status.resent_bytes,
            resumed_from_bytes: status.resumed_from_bytes,
            bytes_per_second: status.bytes_per_second,
            stall_reason: Some(status.stall_reason).filter(|reason| !reason.is_empty()),
        }
    }
}
