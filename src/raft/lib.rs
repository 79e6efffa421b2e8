//! The Raft core of a node: all decisions, no I/O.
//!
//! `Core` wraps raft-rs's RawNode. It takes `Input`s, returns `Output`s, and reads the log through
//! the `LogStore` trait. It does not interpret commands or transfer snapshots. raft-rs and its
//! protobuf types are used only in this crate.

// Generated protobuf types have no constructors.
#![allow(clippy::field_reassign_with_default)]

mod admission;
mod applying;
mod catch_up;
mod clock;
mod commit_notice;
mod compaction;
mod conf_changes;
mod config;
mod context;
mod core;
mod disk_space;
mod disk_speed;
mod flow_control;
mod install;
mod io;
mod leadership;
mod lineage;
mod log_view;
mod log_writes;
mod message_validation;
mod pacing;
mod priority;
mod progress;
mod proposals;
mod pulls;
mod reads;
mod ready;
mod refill;
mod repaired;
mod requests;
mod snapshot_build;
mod snapshot_progress;
mod torn_tail;
mod wire;

#[cfg(test)]
mod tests;

pub use self::core::Core;
pub use config::{Boot, Config, Halt};
pub use io::{
    Answer, AppliedReply, AttemptId, CheckedClient, ClientRequest, Condition, Executed, Input,
    InstalledState, Offer, Output, PeerReport, RaftStatus, RequestId, Route, SnapshotMeta,
};
pub use lineage::{log_position, record_start};
pub use refill::can_be_refilled;
pub use wire::{logged_entry, normal_entry, with_data};
