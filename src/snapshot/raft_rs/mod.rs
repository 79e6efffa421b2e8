//! The adapter for [raft-rs](https://docs.rs/raft) 0.7, with either of its codecs. `examples/sqlite.rs` is
//! a whole node.
//!
//! `MsgSnapshot` carries only an offer. The follower's [`Gate`] parks the message, pulls the data,
//! prepares the new state, and only then steps the message. Until then raft-rs knows nothing of it, and
//! responds to heartbeats as usual. Nothing here blocks the thread of the node.
//!
//! ```text
//!  leader                              follower
//!    │ ── MsgSnapshot (an offer) ─────►  Gate::step parks it
//!    │ ◄─ requests ───────────────────   the pull, for as long as it takes
//!    │ ── MsgSnapshot, every second ──►  in case of a lost message or a restart
//!    │                                   your function prepares the state, on another thread
//!    │                                   Gate::poll steps it; Ready has a snapshot
//!    │ ◄─ MsgAppendResponse ──────────
//! ```
//!
//! A node changes in six places. This one has its state in memory, and its log on disk:
//!
//! ```no_run
//! # use std::io::{self, Read};
//! # use raft::prelude::*;
//! # use raft::storage::MemStorage;
//! use ratoon_snapshot::raft_rs::{self, Gate};
//! use ratoon_snapshot::{Snapshot, Transfers};
//!
//! fn load(_: &Transfers, snapshot: &Snapshot) -> io::Result<Vec<u8>> {
//!     let mut state = Vec::new();
//!     snapshot.open("state")?.read_to_end(&mut state)?;
//!     Ok(state)
//! }
//!
//! # fn node(transfers: Transfers, mut config: Config, log: MemStorage, logger: slog::Logger,
//! #     message: Message) -> Result<(), Box<dyn std::error::Error>> {
//! // 1. Start from the newest snapshot that the log continues.
//! let mut state = Vec::new();
//! if let Some(snapshot) = raft_rs::latest(&transfers, &log) {
//!     state = load(&transfers, &snapshot)?;
//!     config.applied = snapshot.index();
//! }
//!
//! // 2. Wrap your storage. `node.store()` still dereferences to it.
//! let mut gate = Gate::new(transfers, load);
//! let mut node = RawNode::new(&config, gate.storage(log), &logger)?;
//! loop {
//!     // 3. Step messages through the gate, and poll it. Its errors are not fatal.
//! #   let message = message.clone();
//!     if let Err(error) = gate.step(&mut node, message).and(gate.poll(&mut node)) {
//!         eprintln!("{error:?}");
//!     }
//!
//!     // 4. Save a snapshot when one is needed. The closure runs on another thread.
//!     if gate.wants_snapshot() {
//!         let state = state.clone();
//!         gate.save(raft_rs::applied(&node)?, |directory| std::fs::write(directory.join("state"), state));
//!     }
//!
//!     // 5. Swap the state, after the log has recorded the snapshot.
//!     let ready = node.ready();
//!     if !ready.snapshot().is_empty() {
//!         node.store().wl().apply_snapshot(ready.snapshot().clone())?;
//!         state = gate.take(ready.snapshot())?.expect("this cluster has no inline snapshots");
//!     }
//!     // ...the rest of Ready.
//!
//!     // 6. Compact no further than the gate allows.
//!     let limit = gate.compaction_limit(&node, node.raft.raft_log.applied.saturating_sub(10_000));
//!     node.store().wl().compact(limit)?;
//! }
//! # }
//! ```
//!
//! Do not call `report_snapshot` for an offer: the gate does.
//!
//! # A state on disk
//!
//! Call [`Gate::with_durable_state`]. Let your function [restore](Transfers::restore) the snapshot beside the
//! live state, so that step 5 only swaps two names, as in `examples/sqlite.rs`. A crash in step 5 can leave the state behind the start of
//! the log. Check that in step 1, and restore the [`latest`] snapshot then. With
//! [`RestoreMode::Move`](crate::RestoreMode::Move), the restored directory is the only copy: finish the
//! rename instead.
//!
//! # Codecs
//!
//! This crate enables neither `protobuf-codec` nor `prost-codec`. Your own dependency on `raft` chooses. For a
//! fork of raft-rs, use `[patch.crates-io]`.
//!
//! # Without async
//!
//! The gate and the `save` methods are ordinary functions. Only the transfers need a runtime, with
//! tokio's feature `rt-multi-thread`. Keep it alive as long as the node:
//!
//! ```no_run
//! # #[cfg(feature = "byte-stream")]
//! # fn start(id: u64, address: &str) -> std::io::Result<()> {
//! use ratoon_snapshot::transport::byte_stream::{serve_tcp, tcp};
//!
//! let runtime = tokio::runtime::Runtime::new()?;
//! let listener = runtime.block_on(tokio::net::TcpListener::bind(address))?;
//! let config = ratoon_snapshot::Config::new(id, address, "snapshots");
//! let transfers = runtime.block_on(ratoon_snapshot::Transfers::start(config, tcp()))?;
//! runtime.spawn(serve_tcp(listener, transfers.clone()));
//! # Ok(()) }
//! ```
//!
//! # Elections
//!
//! A follower finishes the snapshot that it has begun, from the old leader, and installs it under the new
//! one. It changes to the new leader's snapshot if that leader's log does not continue the old snapshot,
//! or if the old source is gone. Then it pulls only the blocks in which the two differ, besides those
//! that it still lacked. If they have little in common, it first waits
//! [`source_timeout`](crate::Config::source_timeout) for the old source.

mod gate;
mod storage;

use std::io;

use prost::Message as _;
use raft::eraftpb::{self, ConfState, SnapshotMetadata};
use raft::{RawNode, Storage};

use crate::{Offer, Snapshot, SnapshotInfo, Transfers};

pub use gate::{Gate, GateError};
pub use storage::SnapshotStorage;

/// The newest stored snapshot that this log continues, from which a node may start. Its index is committed,
/// so raise the commit index of your `HardState` to it if a crash may have left that lower.
pub fn latest(transfers: &Transfers, log: &impl Storage) -> Option<Snapshot> {
    let is_continued = |snapshot: &Snapshot| log.term(snapshot.index()) == Ok(snapshot.term());
    transfers.snapshots().into_iter().find(is_continued)
}

/// Describes the node's state for [`Gate::save`]. Use it if the state contains
/// exactly the entries that raft-rs knows to be applied. That is so between two `Ready`s, unless
/// you apply on another thread.
///
/// # Errors
///
/// The storage no longer has the term of the last applied entry.
pub fn applied<S: Storage>(node: &RawNode<S>) -> raft::Result<SnapshotInfo> {
    let index = node.raft.raft_log.applied;
    let term = node.raft.raft_log.term(index)?;
    let mut applied = SnapshotMetadata { index, term, ..Default::default() };
    applied.set_conf_state(node.raft.prs().conf().to_conf_state());
    Ok(info(&applied))
}

/// Like [`applied`], for any state. The metadata describes the last entry that it contains: its index,
/// its term, and the membership after it.
pub fn info(applied: &SnapshotMetadata) -> SnapshotInfo {
    let members = applied.get_conf_state();
    let members = Members {
        voters: members.voters.clone(),
        learners: members.learners.clone(),
        voters_outgoing: members.voters_outgoing.clone(),
        learners_next: members.learners_next.clone(),
        auto_leave: members.auto_leave,
    };
    SnapshotInfo::new(applied.index, applied.term).with_metadata(members.encode_to_vec())
}

/// The reverse of [`info`].
///
/// # Errors
///
/// The snapshot was saved with other metadata.
#[allow(clippy::needless_update, reason = "the fields depend on the codec")]
pub fn metadata(snapshot: &Snapshot) -> io::Result<SnapshotMetadata> {
    let Members { voters, learners, voters_outgoing, learners_next, auto_leave } =
        Members::decode(snapshot.metadata())?;
    let mut metadata =
        SnapshotMetadata { index: snapshot.index(), term: snapshot.term(), ..Default::default() };
    metadata.set_conf_state(ConfState {
        voters,
        learners,
        voters_outgoing,
        learners_next,
        auto_leave,
        ..Default::default()
    });
    Ok(metadata)
}

/// The membership, encoded with the same bytes as a `ConfState`.
#[derive(prost::Message)]
struct Members {
    #[prost(uint64, repeated, tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    learners: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    voters_outgoing: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    learners_next: Vec<u64>,
    #[prost(bool, tag = "5")]
    auto_leave: bool,
}

/// raft-rs ignores a snapshot whose membership lacks its receiver.
fn is_member(members: &ConfState, node: u64) -> bool {
    [&members.voters, &members.learners, &members.voters_outgoing]
        .iter()
        .any(|ids| ids.contains(&node))
}

#[allow(clippy::useless_conversion, reason = "the type of the data depends on the codec")]
fn raft_snapshot(metadata: SnapshotMetadata, offer: &Offer) -> eraftpb::Snapshot {
    let mut snapshot = eraftpb::Snapshot::default();
    snapshot.set_metadata(metadata);
    snapshot.set_data(offer.encode().into());
    snapshot
}
