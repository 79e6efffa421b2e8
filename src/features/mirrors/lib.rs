//! The network side of *replication* between clusters, which copies a collection or a namespace
//! from one cluster to another.
//!
//! The data travels in *pages*: batches of changed records. In a *fetch* the receiver asks for them
//! once, and in a *mirror* continuously. In a *push* the source makes the calls.
//! `state/` decides what is requested, sent and applied, and
//! docs/internals/replication.md explains the protocol.
//!
//! | to | see |
//! |---|---|
//! | receive a fetch or a mirror, on the leader | `fetch.rs` |
//! | send a push, from any node or from a backup | `push.rs` |
//! | run a push on a node, once or for a mirror | `sender.rs` |
//! | answer a cluster that fetches | `serve.rs` |
//! | keep idle mirrors connected | `heartbeat/` |
//! | apply fetched or pushed pages | `receiver.rs` |
//! | reach a remote | `connection.rs`, and `direct.rs` within one process |

pub mod commands;
mod conditions;
mod connection;
mod direct;
mod fetch;
mod heartbeat;
pub mod hooks;
mod pacer;
mod pages;
mod push;
mod receiver;
pub mod reports;
mod sender;
mod serve;
pub mod state;
pub mod tables;

pub use connection::drop_remote_slot;
pub use direct::{Call, Direct, Wire};
pub use fetch::Fetch;
pub use heartbeat::{Heartbeat, PushRest};
pub use pages::{chunks_of_pages, pack};
pub use push::{Push, PushSource};
pub use receiver::{
    note_push_progress, note_refused_start, push_state, receive_pushed, replication_request,
};
pub use sender::{PushedMirror, SinglePush};
pub use serve::{prepare_pages, read_pages};
pub use state::*;

use std::time::Duration;

use ratoon_api::backoff::Backoff;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF: Backoff = Backoff::new(BACKOFF_MIN, Duration::from_secs(5));
