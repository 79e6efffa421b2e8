//! The protocol of `ratoon-snapshot` without I/O (sans-IO): the formats, and the [`Receiver`] and the
//! [`Sender`] as state machines. It is for applications that bring their own runtime, or simulate one.
//! All others need only the crate `ratoon-snapshot`.
//!
//! Inputs go in through `handle`, outputs come out of `poll_output`; time and seeds are arguments.
//! The receiver decides which data to request, which staged data to reuse, and when to persist or
//! give up. The source decides which receivers to serve first. Neither does I/O, reads a clock, or
//! depends on the content of a snapshot.

pub mod compression;
pub mod digest_file;
mod id;
mod instant;
pub mod limits;
pub mod manifest;
mod messages;
mod offer;
mod protobuf;
mod rate_limit;
pub mod receiver;
pub mod record;
pub mod reuse;
#[cfg(any(test, feature = "testing"))]
pub mod sample;
pub mod sender;
pub mod staging;
mod status;
mod timing;
pub mod wire;

pub use id::{ClusterId, Digest, Index, NodeId, ParseDigestError, SnapshotId, Term};
pub use instant::{Instant, UnixTime};
pub use messages::{
    ByteRange, ChunkHeader, ChunkSet, IncompletePart, Now, PartialChunk, PullCounters, PullRecord,
    PullRequest, PullResponse, RefusalReason,
};
pub use offer::{EmbeddedSnapshot, SnapshotOffer, SnapshotReference, SnapshotSource};
pub use rate_limit::{RateLimit, Throttle};
pub use receiver::Receiver;
pub use sender::Sender;
pub use status::{FailureKind, TransferState, TransferStatus};
pub use timing::RateMeter;
