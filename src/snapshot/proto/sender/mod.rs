//! Serves snapshots: admits receivers, validates their requests, sends data on their streams, and
//! quarantines snapshots that it finds corrupt.
//!
//! Chunks are read ahead within one memory limit and sent in pieces. All streams take turns within
//! one rate limit. The environment reads the parts and writes the streams.

mod frame;
mod machine;
mod open_snapshots;
mod sessions;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::limits::{PULL_STALL_TIMEOUT, PULLS_SERVED_MAX, SENDER_BUFFER_BYTES_MAX};
use crate::manifest::Manifest;
use crate::{NodeId, PullRequest, PullResponse, RateLimit, SnapshotId};

pub use frame::FrameSpec;
pub use machine::Sender;

#[derive(Clone, Debug)]
pub struct SenderOptions {
    /// Receivers served concurrently.
    pub pulls_max: usize,
    /// The rate limit, shared by all receivers and with all other bulk data that the node sends.
    pub rate_limit: RateLimit,
    /// The limit for chunk bytes that are read but not sent yet, over all receivers. If nothing is
    /// buffered for a receiver, one chunk is read for it even above the limit.
    pub buffer_bytes_max: u64,
    /// A stream whose receiver takes no data for longer than this is reset.
    pub stall_timeout: Duration,
}

impl Default for SenderOptions {
    fn default() -> Self {
        SenderOptions {
            pulls_max: PULLS_SERVED_MAX,
            rate_limit: RateLimit::default(),
            buffer_bytes_max: SENDER_BUFFER_BYTES_MAX,
            stall_timeout: 2 * PULL_STALL_TIMEOUT,
        }
    }
}

/// The manifest of a stored snapshot, decoded and encoded.
#[derive(Debug)]
pub struct OpenSnapshot {
    pub manifest: Manifest,
    pub encoded: Bytes,
}

/// An input of the sender. The environment chooses the ids of connections and streams.
#[derive(Clone, Debug)]
pub enum Input {
    /// A receiver connected. An older connection of the same receiver is closed.
    Connected {
        connection: u64,
        receiver: NodeId,
    },
    /// A connection closed, and all its streams with it.
    Closed {
        connection: u64,
    },
    /// A request has arrived. It is `Err` if it breaks the protocol.
    Request {
        connection: u64,
        stream: u64,
        request: Result<PullRequest, String>,
    },
    /// The response to `Open`.
    Opened {
        snapshot: SnapshotId,
        result: Result<Arc<OpenSnapshot>, OpenFailure>,
    },
    /// The current frame was read, or a piece of it was sent, and `bytes` of it remain to be sent.
    PieceReady {
        stream: u64,
        bytes: u64,
    },
    FrameSent {
        stream: u64,
    },
    /// A frame could not be produced. `is_corrupt` is true if the bytes were read and do not match
    /// the manifest.
    FrameFailed {
        stream: u64,
        is_corrupt: bool,
        reason: String,
    },
    /// All data was received, or the receiver stopped reading.
    StreamClosed {
        stream: u64,
    },
    /// The response to `CheckPart`. `result` says whether the digest of the part matches, or is
    /// `Err` if the part could not be read.
    PartChecked {
        snapshot: SnapshotId,
        part: u32,
        result: Result<bool, String>,
    },
    /// The store has a new copy of a snapshot that was quarantined.
    Replaced {
        snapshot: SnapshotId,
    },
    /// Set the rate limit, bytes per second; 0: no limit.
    Limit(u64),
    /// Close all connections and accept no more.
    Shutdown,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OpenFailure {
    Unknown,
    Corrupt(String),
    Unreadable(String),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Open a stored snapshot; answered by `Opened`.
    Open {
        snapshot: SnapshotId,
    },
    /// Close a snapshot that is not being pulled any more.
    Release {
        snapshot: SnapshotId,
    },
    /// Send a response; more may follow on the stream.
    Respond {
        stream: u64,
        response: PullResponse,
    },
    SendManifest {
        stream: u64,
        snapshot: SnapshotId,
    },
    /// Read the bytes of a frame, and queue it as the next frame of the stream.
    /// Answered by `PieceReady` or `FrameFailed`.
    ReadFrame {
        stream: u64,
        snapshot: SnapshotId,
        frame: FrameSpec,
    },
    /// Send the next bytes of the current frame; its header precedes the first bytes. Answered by
    /// `PieceReady`, or by `FrameSent` at the end of the frame.
    SendPiece {
        stream: u64,
        bytes: u64,
    },
    /// End a stream after all queued data.
    Finish {
        stream: u64,
    },
    /// End a stream immediately.
    Reset {
        stream: u64,
    },
    /// Read a whole part and check its digest; answered by `PartChecked`.
    CheckPart {
        snapshot: SnapshotId,
        part: u32,
    },
    Close {
        connection: u64,
    },
    /// A stored snapshot is corrupt and no longer served.
    Quarantined {
        snapshot: SnapshotId,
        reason: String,
    },
}
