//! What a node does in the background, as asynchronous functions that need no runtime.
//!
//! | to | see |
//! |---|---|
//! | know what a job can use, and write one | [`host`] |
//! | know when jobs start and stop | `supervisor.rs` |
//! | turn a problem into a health condition | [`conditions`] |
//! | catch up by key ranges | [`ranges`] |
//! | know when garbage is collected | `collector.rs`, `pacer.rs` |

pub mod collector;
mod condition_watch;
pub mod conditions;
pub mod host;
pub mod pacer;
pub mod ranges;
mod supervisor;

pub use supervisor::{kinds, supervise};
