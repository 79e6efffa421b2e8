//! Snapshots by key ranges: a node gets only the rows that it lacks, from all members concurrently.
//!
//! The files of two replicas differ, but at one log index their rows are equal. So the receiver
//! commits an entry at which every member keeps a *view* of its state. It then turns a copy of its
//! own state, the *staged* state, into that view, range by range:
//!
//! ```text
//!   receiver                                               sources
//!      │ ── outline ──────────────────────────────────────► two of them   the ranges, with their digests
//!      │    its own digest is equal: done
//!      │ ── sums ─────────────────────────────────────────► any           4 bytes for each bucket of 16 rows
//!      │ ── rows: its fingerprints in the other buckets ──► the same      the rows that it lacks, and its surplus
//!      │    writes them, and compares the digest again
//! ```
//!
//! Only the digests decide, so any staged state is a valid starting point: an empty state, an old
//! state, or what a pull at another index has left. That is all it takes to resume after a kill, or
//! after the loss of all views.
//!
//! | to | see |
//! |---|---|
//! | know when ranges are used | `replica/transfer_choice.rs` |
//! | begin, resume and end a pull | `job.rs`, `views.rs` |
//! | begin with a backup instead | `from_backup.rs` |
//! | share the work among the sources | `pull.rs`, `plan.rs` |
//! | bring one range up to date | `fill.rs`, `difference.rs`, `rows.rs` |
//! | serve the calls | `serve.rs` |
//! | see how progress is reported | `progress.rs` |

pub mod difference;
mod fill;
mod from_backup;
mod job;
mod plan;
mod progress;
mod pull;
pub mod rows;
mod serve;
pub mod staged;
mod views;

pub use from_backup::{BackupPull, Download};
pub use job::RangePull;
pub use serve::answer;

use ratoon_model::kv::{KvError, StoreFault};
use ratoon_model::types::Failure;

/// Why an attempt has ended without the whole state.
enum Stop {
    /// A transient failure. The next attempt continues the pull.
    Retry(Failure),
    /// Ranges cannot work. The node pulls the files of a snapshot instead.
    GiveUp(Failure),
}

/// Converts a failure of the staged state.
impl From<KvError> for Stop {
    fn from(error: KvError) -> Stop {
        match error.fault {
            StoreFault::DiskFull => Stop::Retry(error.into()),
            _ => Stop::GiveUp(error.into()),
        }
    }
}
