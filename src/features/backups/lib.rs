//! Backups of a cluster in an object store, the *destination*. docs/internals/packs.md explains the design.
//!
//! A backup consists of snapshots, the log entries after them, and the content of files. It grows
//! in *rounds*, each of which adds a *point*: a log index to which the cluster can be restored. A
//! *session* is the period in which one leader writes to the destination.
//!
//! | to | see |
//! |---|---|
//! | decide when to write, inspect and prune | `job.rs` |
//! | write the next point, and publish it | `writer.rs`, `uploader.rs` |
//! | know which points can be restored, and which are kept | `timeline.rs` |
//! | know which packs to store | `packs.rs` |
//! | replace what the store has lost | `healing.rs` |
//! | find the objects of a destination | `store.rs` |
//! | know that a follower could continue | `probe.rs` |
//! | rebuild a state | `restore.rs` |

pub mod commands;
mod conditions;
mod healing;
pub mod hooks;
mod job;
pub mod messages;
pub mod packs;
mod probe;
mod restore;
mod retention;
mod state;
pub mod store;
pub mod tables;
pub mod timeline;
pub mod uploader;
pub mod writer;

use ratoon_model::types::{Code, Failure};
use ratoon_store::{RequestError, StateError};
use thiserror::Error;

pub use job::BackupJob;
pub use restore::{Restore, RestoredChunks, RestoredPacks};
pub use retention::LogRetention;
pub use state::*;
pub use store::{Manifests, ObjectSnapshotStore};
pub use timeline::{points_before_losses, restore_points};

/// Why a round of a backup has failed.
#[derive(Debug, Error, Clone, PartialEq)]
pub enum BackupError {
    /// Another session has written to the destination. Begin a new session, which continues after
    /// what the other session has written.
    #[error("another job has written to this destination")]
    Superseded,
    /// The named object was written, but the store no longer has it. This session's view of the
    /// store is wrong, so begin a new session.
    #[error("the store no longer has {0}")]
    Vanished(String),
    /// Any other failure. Retry the round.
    #[error(transparent)]
    Failed(#[from] Failure),
}

impl From<StateError> for BackupError {
    fn from(error: StateError) -> BackupError {
        BackupError::Failed(error.into())
    }
}

impl From<RequestError> for BackupError {
    fn from(error: RequestError) -> BackupError {
        BackupError::Failed(error.into())
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        match error {
            BackupError::Superseded => Failure::new(Code::ConditionFailed, error.to_string()),
            BackupError::Vanished(_) => Failure::new(Code::StoreFailed, error.to_string()).hint(
                "if it is a volume, check that it is mounted; backups continue when it is back",
            ),
            BackupError::Failed(failure) => failure,
        }
    }
}
