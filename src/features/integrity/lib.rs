//! Finds replicas that differ, and repairs them. docs/internals/integrity.md explains the design.
//!
//! | to | see |
//! |---|---|
//! | know whether this node may serve | `ratoon_replica::health` |
//! | notice an entry that was applied wrongly | `monitor.rs` |
//! | notice that a file of the running node is gone | `own_files.rs` |
//! | read and compare all stored rows | `scrub.rs` |
//! | decide which rows are right | `copies.rs`, `reconcile.rs` |
//! | stage a new state | `repair.rs` |
//! | switch to it | `raft/repaired.rs` |
//! | start with a corrupt state | `boot.rs` |
//! | serve the calls of other nodes | `serve.rs`, `ranges.rs` |

mod boot;
pub mod commands;
mod conditions;
mod copies;
pub mod digest;
mod dispute;
pub mod hooks;
mod monitor;
mod own_files;
mod ranges;
mod reconcile;
mod repair;
mod scrub;
mod serve;
pub mod tables;

pub mod state;

use std::sync::Arc;

use ratoon_jobs::host::Host;
use ratoon_model::kv::View;
use ratoon_model::types::{Failure, NodeId};

pub use ratoon_model::proto::internal::v1::corruption::Cause;
pub use ratoon_model::proto::internal::v1::scrub_call::Kind as CallKind;
pub use ratoon_model::proto::internal::v1::{Corruption, ScrubAnswer, ScrubCall, Trust};

pub use boot::{OpenedState, open_state};
pub use copies::ask;
pub use digest::{ContentDigest, DigestRun, content_digest};
pub use dispute::end_dispute;
pub use monitor::{ChainVote, HealthReport};
pub use own_files::OwnFiles;
pub use repair::Repair;
pub use scrub::{Scrubber, SelfCheck};
pub use serve::answer;
pub use state::status as scrub_status;

/// A view of the live state, whether that is corrupt or not.
fn own_view(host: &Arc<dyn Host>) -> Result<Arc<dyn View>, Failure> {
    host.live().view_for_sweep()
}

/// Formats a list of nodes, like "node 2" or "nodes 1, 3".
fn listed(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let ids: Vec<_> = nodes.into_iter().map(|node| node.to_string()).collect();
    format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}
