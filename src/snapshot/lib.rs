// The example of the README needs the default feature.
#![cfg_attr(feature = "byte-stream", doc = include_str!("README.md"))]
#![cfg_attr(not(feature = "byte-stream"), doc = "Out-of-band snapshots for Raft.")]
#![warn(missing_docs, missing_debug_implementations, clippy::missing_errors_doc)]
// Some helpers are used only by one feature.
#![cfg_attr(not(feature = "tokio"), allow(dead_code))]

#[cfg(feature = "tokio")]
mod config;
#[cfg(feature = "failpoints")]
pub mod failpoints;
#[cfg(not(feature = "failpoints"))]
mod failpoints;
mod id;
mod instant;
pub mod limits;
pub mod manifest;
#[cfg(feature = "object-store")]
pub mod objects;
mod offer;
#[cfg(feature = "openraft")]
pub mod openraft;
pub mod proto;
mod protobuf;
#[cfg(feature = "raft-rs")]
pub mod raft_rs;
#[cfg(feature = "tokio")]
pub mod runtime;
mod status;
pub mod store;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(feature = "tokio")]
mod transfers;
#[cfg(feature = "tokio")]
pub mod transport;

pub use id::{ClusterId, Digest, Index, NodeId, ParseDigestError, SnapshotId, Term};
pub use instant::{Instant, UnixTime};
pub use offer::{EmbeddedSnapshot, SnapshotOffer, SnapshotReference, SnapshotSource};
pub use status::{FailureKind, TransferState, TransferStatus};
pub use store::{DiskSnapshotStore, Snapshot, SnapshotStore, StoreError};
#[cfg(feature = "tokio")]
pub use {
    config::{Config, TransferMode},
    runtime::Limiter,
    transfers::{PullError, SnapshotInfo, Transfers},
};
