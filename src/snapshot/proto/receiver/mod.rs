//! Receives a snapshot: from an offer to verified, durable files, despite broken connections,
//! crashes and changes of leader or source.
//!
//! [`Receiver`] runs one pull at a time. It takes [`Input`]s and returns [`Output`]s, which the
//! environment executes and reports on. The environment executes writes to disk in the order in
//! which they were requested. There is no limit on the duration of a pull, only on the time without
//! progress.

mod chunk_tracker;
mod disk;
mod machine;
mod pull;
mod requests;
mod search;
mod source;
mod table;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::limits::{
    BLOCK_BYTES_DEFAULT, DISK_RETRY_PAUSE, LEFTOVERS_KEPT_FOR, PULL_BACKOFF_MAX, PULL_BACKOFF_MIN,
    PULL_STALL_TIMEOUT, PULL_STREAMS_DEFAULT, RUN_BYTES_MAX, RUN_BYTES_MIN, SOURCE_GRACE,
    UNWRITTEN_BYTES_MAX,
};
use crate::manifest::{Manifest, ManifestError};
use crate::reuse::Reused;
use crate::reuse::Search;
use crate::{
    ChunkHeader, ChunkSet, ClusterId, Digest, FailureKind, Index, NodeId, PartialChunk, PullRecord,
    PullRequest, PullResponse, RateLimit, RefusalReason, SnapshotId, SnapshotOffer, SnapshotSource,
    TransferStatus,
};

pub use machine::{Receiver, check_offer};
pub use table::{TRANSITIONS, may_follow};

#[derive(Clone, Debug)]
pub struct ReceiverOptions {
    pub receiver: NodeId,
    /// The Raft group of this node. Offers of other groups are refused.
    pub cluster: ClusterId,
    /// Concurrent requests; 1 to `PULL_STREAMS_MAX`.
    pub streams: usize,
    /// The rate limit, shared with all other bulk data that the node receives.
    pub rate_limit: RateLimit,
    /// If the source is unreachable for longer than this, the receiver pulls another offered
    /// snapshot, or requests another offer.
    pub grace: Duration,
    /// If the source is silent for this long, the receiver plans the pull of another offered snapshot.
    /// It stays with that one if it can reuse at least half of what it has staged, and otherwise waits
    /// for the rest of the grace period. `None`: it always waits.
    pub trial_after: Option<Duration>,
    /// The smallest unit of [reuse](crate::reuse) within a file; a power of two from 16 on.
    pub block_bytes: u32,
    /// A connection without progress for longer than this is replaced.
    pub stall_timeout: Duration,
    pub backoff_min: Duration,
    pub backoff_max: Duration,
    /// Pause before an operation that found the disk full is retried.
    pub disk_retry_pause: Duration,
    /// Staged data without a pull is removed after this time.
    pub leftovers_kept_for: Duration,
    /// Received bytes that may wait for the disk.
    pub unwritten_bytes_max: u64,
    /// Minimum bytes per request, unless fewer are missing.
    pub run_bytes_min: u64,
    pub run_bytes_max: u64,
    /// The seed for jitter.
    pub seed: u64,
    /// The application's own rules. A manifest that fails them is refused before anything is staged.
    pub check_manifest: fn(&Manifest) -> Result<(), ManifestError>,
}

impl ReceiverOptions {
    pub fn new(receiver: NodeId, cluster: ClusterId, seed: u64) -> Self {
        ReceiverOptions {
            receiver,
            cluster,
            streams: PULL_STREAMS_DEFAULT,
            rate_limit: RateLimit::default(),
            grace: SOURCE_GRACE,
            trial_after: None,
            block_bytes: BLOCK_BYTES_DEFAULT,
            stall_timeout: PULL_STALL_TIMEOUT,
            backoff_min: PULL_BACKOFF_MIN,
            backoff_max: PULL_BACKOFF_MAX,
            disk_retry_pause: DISK_RETRY_PAUSE,
            leftovers_kept_for: LEFTOVERS_KEPT_FOR,
            unwritten_bytes_max: UNWRITTEN_BYTES_MAX,
            run_bytes_min: RUN_BYTES_MIN,
            run_bytes_max: RUN_BYTES_MAX,
            seed,
            check_manifest: |_| Ok(()),
        }
    }
}

/// An input of the receiver. `attempt`, `request` and `ticket` are the ids that the receiver gave
/// to a connection, a request and a disk operation in its outputs.
#[derive(Clone, Debug)]
pub enum Input {
    /// A leader offers a snapshot. A pull of another snapshot continues, unless its source is gone.
    Offer(SnapshotOffer),
    /// Like `Offer`, but only this snapshot will do. It reuses what the current pull has staged.
    Demand(SnapshotOffer),
    /// A staged snapshot was found at boot.
    Resume(Box<StagedSnapshot>),
    Connected {
        attempt: u64,
    },
    /// The source could not be reached, or the connection broke.
    Disconnected {
        attempt: u64,
        reason: String,
    },
    /// Part of the manifest, or of a compressed block, has arrived.
    Receiving {
        request: u64,
    },
    /// The source serves `ahead` other receivers first.
    Queued {
        request: u64,
        ahead: u32,
    },
    /// The source refuses the request.
    Refused {
        request: u64,
        reason: RefusalReason,
        message: String,
    },
    /// The complete encoded manifest, unchecked.
    Manifest {
        request: u64,
        bytes: Bytes,
    },
    Frame {
        request: u64,
        header: ChunkHeader,
    },
    /// The next bytes of the frame: at least one, and never past its end.
    Data {
        request: u64,
        bytes: Bytes,
        /// The size of the bytes on the connection, which counts for the rate limit.
        wire_bytes: u64,
    },
    /// The source has checked its own copy of a part.
    Verdict {
        request: u64,
        part_is_good: bool,
    },
    /// The stream of a request ended, perhaps before all data was received. None: it ended cleanly.
    RequestEnded {
        request: u64,
        failure: Option<String>,
    },
    Disk {
        ticket: u64,
        result: DiskResult,
    },
    /// Set the rate limit, bytes per second; 0: no limit.
    Limit(u64),
    /// Stop reading, or continue.
    Pause(bool),
    /// Cancel the pull and remove its staged data.
    Cancel,
    /// The node gets its state in another way. Like `Superseded`, unless all bytes have arrived:
    /// then the snapshot may already have been passed to Raft.
    GiveWay,
    /// raft-rs has accepted the snapshot.
    Stepped(SnapshotId),
    Installed(SnapshotId),
    /// The node no longer needs the snapshot.
    Superseded(SnapshotId),
    /// The durable snapshot could not be used.
    Rejected(SnapshotId, String),
}

impl Input {
    /// Data that was sent uncompressed.
    pub fn uncompressed(request: u64, bytes: Bytes) -> Input {
        Input::Data { request, wire_bytes: bytes.len() as u64, bytes }
    }

    /// The input for a response without data; None: data follows.
    pub fn from_response(request: u64, response: PullResponse) -> Option<Input> {
        match response {
            PullResponse::Queued { ahead } => Some(Input::Queued { request, ahead }),
            PullResponse::Refused { reason, message } => {
                Some(Input::Refused { request, reason, message })
            }
            PullResponse::Verdict { part_is_good } => {
                Some(Input::Verdict { request, part_is_good })
            }
            PullResponse::ManifestFollows { .. } | PullResponse::RangesFollow { .. } => None,
        }
    }
}

/// A staged snapshot found at boot.
#[derive(Clone, Debug)]
pub struct StagedSnapshot {
    pub record: PullRecord,
    /// The encoded manifest; `None` if it is missing or corrupt.
    pub manifest: Option<Bytes>,
    /// All parts are published and verified.
    pub durable: bool,
}

#[derive(Clone, PartialEq, Debug)]
pub enum Output {
    /// Connect to a source. Answered by `Connected` or `Disconnected`.
    Connect { attempt: u64, source: SnapshotSource },
    /// Close a connection, or stop connecting; no response.
    Disconnect { attempt: u64 },
    /// Open a stream on a connection and send the request.
    Request { attempt: u64, request: u64, body: PullRequest },
    /// Stop reading a stream; no response.
    Abandon { request: u64 },
    /// Execute a disk operation. Answered by `Input::Disk`.
    Disk { ticket: u64, operation: DiskOperation },
    /// Retry an operation that found the disk full.
    RetryDisk { ticket: u64 },
    /// Cancel an operation that found the disk full; no response.
    DropDisk { ticket: u64 },
    /// Report to the node.
    Event(Event),
}

/// An operation on the staging area. Answered by `Done` unless noted otherwise. Writes are executed
/// in order; other operations may overtake each other unless they change the same snapshot.
#[derive(Clone, PartialEq, Debug)]
pub enum DiskOperation {
    /// Create or open the staging directory, with its manifest. Answered by `Opened`.
    Open {
        snapshot: SnapshotId,
        encoded: Bytes,
        manifest: Arc<Manifest>,
    },
    /// Find existing data of a part: staged, in the snapshot store or the live state, or staged for
    /// another snapshot. Answered by `Inspected`.
    Inspect {
        snapshot: SnapshotId,
        part: u32,
        block_bytes: u32,
        recorded: RecordedPart,
    },
    /// Call [`Search::run`]. Answered by `Searched`.
    Search {
        snapshot: SnapshotId,
        search: Box<Search>,
        sums: Bytes,
    },
    /// Check that this much disk space is free besides the reserve, and besides the space that the
    /// node needs to install the snapshot.
    CheckSpace {
        snapshot: SnapshotId,
        bytes: u64,
    },
    Write {
        snapshot: SnapshotId,
        part: u32,
        offset: u64,
        bytes: Bytes,
    },
    /// Sync parts, and only then replace the pull record.
    Persist {
        snapshot: SnapshotId,
        parts: Vec<u32>,
        record: Box<PullRecord>,
    },
    /// Read a whole part. Answered by `Checked`.
    Verify {
        snapshot: SnapshotId,
        part: u32,
    },
    /// Sync everything, write the pull record, and publish the parts.
    Finish {
        snapshot: SnapshotId,
        record: Box<PullRecord>,
    },
    /// Remove a staged snapshot.
    Remove {
        snapshot: SnapshotId,
    },
    /// Remove every staged snapshot that is not in `keep`.
    RemoveOthers {
        keep: Vec<SnapshotId>,
    },
    /// Save the result of the last pull.
    SaveStatus(Box<TransferStatus>),
}

/// What the pull record says about one part.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecordedPart {
    /// The digest was checked.
    pub verified: bool,
    /// All chunks are staged.
    pub complete: bool,
    /// The staged chunks, if only some are.
    pub chunks: Option<ChunkSet>,
    pub partial: Vec<PartialChunk>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum DiskResult {
    Done,
    /// The staging directory is open. `record` is the pull record that it contains, if any.
    Opened {
        record: Option<Box<PullRecord>>,
    },
    Inspected(Finding),
    /// The search after its round.
    Searched(Box<Search>),
    Checked(PartCheck),
    /// The disk is full. The operation waits for `RetryDisk`, which leads to another result, or for
    /// `DropDisk`.
    Full {
        reason: String,
    },
    /// The operation failed permanently.
    Failed {
        reason: String,
    },
}

/// Existing data of a part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finding {
    /// The whole part, with the right digest.
    Verified(Origin),
    /// Some chunks, each with the right CRC, and the beginnings of others. A search may find more.
    Staged {
        chunks: ChunkSet,
        prefixes: Vec<StagedPrefix>,
        reused: Reused,
        search: Option<Box<Search>>,
    },
}

impl Finding {
    /// Nothing exists of a part with this many chunks.
    pub fn nothing(chunks: u32) -> Finding {
        let chunks = ChunkSet::new(chunks);
        Finding::Staged { chunks, prefixes: Vec::new(), reused: Reused::default(), search: None }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// In the staging directory of this snapshot.
    Here,
    /// In a snapshot of this node's store.
    Store,
    /// In this node's state. A node that began with a snapshot shares table files with its source.
    Live,
    /// In the staging directory of another snapshot.
    OtherPartial,
}

/// The staged beginning of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StagedPrefix {
    pub chunk: u32,
    /// Usable bytes; fewer than the chunk has.
    pub bytes: u32,
    /// Bytes that were received, even if they were discarded later. Never less than `bytes`.
    pub delivered: u32,
    /// CRC32C of the usable bytes.
    pub crc32c: u32,
}

/// The result of reading a whole part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartCheck {
    pub digest: Digest,
    pub bad_chunks: Vec<u32>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum Event {
    /// The status of the pull, about once per second while there is progress.
    Progress(Box<TransferStatus>),
    /// All parts are verified and durable; also reported after a restart.
    Durable {
        id: SnapshotId,
        manifest: Arc<Manifest>,
    },
    Failed {
        id: SnapshotId,
        index: Index,
        kind: FailureKind,
        reason: String,
    },
    /// No source can serve the snapshot: the leader should offer another one. The staged data is
    /// kept.
    WantsNewOffer(Box<TransferStatus>),
}
