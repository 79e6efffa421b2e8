//! Backups: snapshots, the log entries after them, and packs, in an object store. docs/packs.md explains
//! the design. Like `files`, this module does its IO through traits.

mod chain;
mod job;
mod restore;
mod store;
mod worker;

use std::sync::Arc;

use async_trait::async_trait;

use crate::manifest::Part;
use crate::objects::Objects;
use crate::proto::internal::v1::LoggedEntry;
use crate::snapshots::PartReader;
use crate::types::{Failure, Index};

pub use chain::restore_points;
pub use restore::{Restore, RestoredChunks};
pub use store::ObjectSnapshotStore;
pub use worker::BackupWorker;

/// A snapshot of this node, which stays readable.
pub struct OpenParts {
    pub index: Index,
    pub chunk_bytes: u64,
    pub parts: Vec<(Part, Arc<dyn PartReader>)>,
}

/// What the backups to one destination need of their node, besides `files::Host`.
#[async_trait]
pub trait BackupHost: Send + Sync {
    /// The destination, where objects are compressed and encrypted with this key.
    fn open(&self, url: &str, key: &[u8]) -> Result<Arc<dyn Objects>, Failure>;
    /// Whether clients keep this node busy: see `LoadMeter`.
    fn is_busy(&self) -> bool;
    /// The bytes written to the destination since the last call.
    fn take_written_bytes(&self) -> u64;
    /// The first applied entries after an index, up to `to`. None: the log no longer has them.
    fn entries(&self, after: Index, to: Index) -> Result<Option<Vec<LoggedEntry>>, Failure>;
    /// Of the present state.
    async fn snapshot(&self) -> Result<OpenParts, Failure>;
}
