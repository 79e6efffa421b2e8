//! Lets one survivor, or a backup, take the place of a cluster that has lost its majority.
//! docs/decisions/0028-a-take-over-is-a-rotation.md explains the design.
//!
//! | to | see |
//! |---|---|
//! | apply the whole log of a survivor | `replay.rs` |
//! | give the state to a new node, in a new *epoch* | `state/epochs.rs` |
//! | stop the nodes of the old epoch if they return | `notice.rs` |

mod notice;
mod replay;
#[cfg(test)]
mod tests;

pub use notice::{Announcer, accept_notice, authority_of, take_over};
pub use replay::{Survivor, replay_log};
