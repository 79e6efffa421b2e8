// The example of the README needs the default feature.
#![cfg_attr(feature = "byte-stream", doc = include_str!("README.md"))]
#![cfg_attr(not(feature = "byte-stream"), doc = "Out-of-band snapshots for Raft.")]
#![warn(missing_docs, missing_debug_implementations, clippy::missing_errors_doc)]

mod config;
mod offer;
#[cfg(any(feature = "openraft-0-9", feature = "openraft-0-10"))]
pub mod openraft;
mod progress;
#[cfg(feature = "raft-rs")]
pub mod raft_rs;
pub mod store;
#[cfg(feature = "testing")]
pub mod testing;
mod transfers;
pub mod transport;

pub use config::{Config, RestoreMode, TransferMode, node_id};
pub use offer::{Offer, OfferError};
pub use progress::{Phase, Progress};
#[doc(inline)]
pub use ratoon_snapshot_io::{
    runtime::Limiter,
    store::{Snapshot, StoreError},
};
#[doc(inline)]
pub use ratoon_snapshot_proto::{ClusterId, Digest as SnapshotId, FailureKind};
pub use transfers::{PullError, SnapshotInfo, Transfers};
