//! One node, without threads, queues or a clock.
//!
//! Each worker executes one job per call, and accesses the disk only through traits. The server
//! gives each worker a thread; the simulation calls the same workers from its list of events, with
//! disks that can fail at any operation.

mod address_book;
mod applier;
pub mod calls;
mod channels;
mod commit_clock;
mod dialler;
pub mod disk_use;
mod dispatcher;
mod duplicates;
pub mod flushes;
pub mod frames;
pub mod health;
mod join_progress;
mod live;
mod load;
mod log_writer;
mod membership_watch;
mod meta_cache;
pub mod offers;
mod readiness;
pub mod seeds;
mod state_view;
mod tasks;
pub mod timing;
mod transfer_choice;

use thiserror::Error;

pub use address_book::{AddressBook, Probe, refuse_loopback};
pub use applier::{Applier, ApplierOptions, ApplyJob, ApplyOutput};
pub use channels::{ChannelSample, Dialled, PeerChannels};
pub use commit_clock::CommitClock;
pub use dialler::Dialler;
pub use disk_use::{DiskUse, admit_pack, admit_rebuild};
pub use dispatcher::{Dispatcher, Runtime};
pub use duplicates::{Claim, ClaimVerdict, ProcessId, duplicate_refused, judge_claims};
pub use flushes::flush;
pub use join_progress::{PackProgress, SeenTransfers, add_awaited_packs};
pub use live::{Live, LiveState, Prepared, not_ready, shutting_down};
pub use load::{Collected, LoadMeter};
pub use log_writer::{LogJob, LogOutput, LogWriter};
pub use membership_watch::{MembershipWatch, Question};
pub use offers::{PrepareError, Snapshots};
pub use readiness::{Probes, Readiness, data_age};
pub use seeds::{SeedKeeper, Seeds};
pub use state_view::StateView;
pub use tasks::Task;
pub use transfer_choice::Choice;
pub use transfer_choice::{Method, RangeOptions, TransferChoice};

use ratoon_model::kv::KvError;
use ratoon_model::log::LogError;
use ratoon_model::storage::StorageError;
use ratoon_store::StateError;

/// An error after which the node must stop.
#[derive(Debug, Error)]
pub enum ReplicaError {
    /// An entry cannot be applied.
    #[error("the state machine failed: {0}")]
    State(#[from] StateError),
    /// The state database failed.
    #[error("the state database failed: {0}")]
    Kv(#[from] KvError),
    /// Entries that must exist cannot be read.
    #[error("the Raft log failed: {0}")]
    Log(#[from] LogError),
    /// The data directory or the Raft log failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Entries or an install for a generation that does not exist: a bug.
    #[error("no generation {0} was prepared")]
    NotPrepared(u64),
}
