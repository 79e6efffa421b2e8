//! Finds replicas that differ, and repairs them. docs/integrity.md has the reasons.
//!
//! | to | see |
//! |---|---|
//! | know whether this node may serve | `crate::health` |
//! | notice an entry that was applied wrongly | `monitor.rs` |
//! | read and compare all stored rows | `scrub.rs` |
//! | decide which rows are right | `copies.rs`, `reconcile.rs` |
//! | build a new state, and switch to it | `repair.rs`, `boot.rs` |
//! | answer the calls of all this | `serve.rs`, `ranges.rs` |

mod boot;
mod copies;
mod monitor;
mod ranges;
mod reconcile;
mod repair;
mod scrub;
mod serve;

use std::sync::Arc;

use async_trait::async_trait;
use slog::Logger;

pub use boot::{OpenedState, open_state};
pub use copies::ask;
pub use monitor::monitor;
pub use repair::repair;
pub use scrub::{check_own, scrub};
pub use serve::answer;

pub use crate::proto::internal::v1::damage::Cause;
pub use crate::proto::internal::v1::scrub_call::Kind as CallKind;
pub use crate::proto::internal::v1::{Damage, ScrubAnswer, ScrubCall, Trust};

use crate::files::PackId;
use crate::kv::{KvError, View};
use crate::raft::Condition;
use crate::replica::Live;
use crate::storage::{StateStorage, Storage};
use crate::types::{Code, Command, CommitTime, Failure, Index, NodeId};

#[derive(Clone, Copy, Debug)]
pub struct ScrubOptions {
    /// From the end of one full cycle to the next; 0: only on request.
    pub every_ms: u64,
    pub bytes_per_second: u64,
    /// Rows are compared in ranges of this size. Must be equal on all nodes.
    pub range_bytes: u64,
}

/// What the work in this module needs of its node. Reads of the disk block.
#[async_trait]
pub trait Host: Send + Sync {
    type State: StateStorage + Send + Sync;

    fn id(&self) -> NodeId;
    fn options(&self) -> ScrubOptions;
    fn logger(&self) -> &Logger;
    fn live(&self) -> &Live<Self::State>;
    fn storage(&self) -> &impl Storage;
    /// All known nodes, including this one.
    fn nodes(&self) -> Vec<NodeId>;
    fn leads(&self) -> bool;
    /// An estimate of the commit time.
    fn now(&self) -> CommitTime;
    /// By the monotonic clock of this machine.
    fn elapsed_ms(&self) -> u64;
    async fn sleep(&self, ms: u64);
    /// The other node passes the call to `answer`.
    async fn call(&self, node: NodeId, call: ScrubCall) -> Result<ScrubAnswer, Failure>;
    /// Returns once the leader has applied the command.
    async fn propose(&self, command: Command) -> Result<Index, Failure>;
    /// Passes `Input::Health` to the raft core.
    fn report(&self, condition: Condition, is_doubted: bool);
    /// Verifies what the store reads only when it is opened, and forgets cached blocks.
    fn refresh(&self) -> Result<(), KvError>;
    /// See `Packs::verify`.
    async fn verify_pack(&self, id: PackId) -> Result<bool, Failure>;
    /// What can be read of a state that was too damaged to become live.
    fn remains(&self) -> Option<Arc<dyn View>>;
    /// The state without its damaged files. Any row may be missing or outdated.
    fn salvage(&self) -> Option<Arc<dyn View>>;
    /// Creates an empty state beside the live one. Fails if the disk has no space for a copy.
    fn begin_rebuild(&self) -> Result<Self::State, Failure>;
    /// Makes it the state of the next start: see `Generations::rebuilt_index`.
    fn finish_rebuild(&self, state: Self::State, index: Index) -> Result<(), Failure>;
    fn restart(&self);
}

/// The live state, damaged or not.
fn own_view(host: &impl Host) -> Result<Arc<dyn View>, Failure> {
    let view = host.live().current().map(|(_, db)| db.view_for_sweep());
    view.ok_or_else(|| Failure::new(Code::NotReady, "this node has no state"))
}

/// Like "node 2", or "nodes 1, 3".
fn listed(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let ids: Vec<_> = nodes.into_iter().map(|node| node.to_string()).collect();
    format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}
