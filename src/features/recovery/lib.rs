//! Disaster recovery: lets one survivor, or a backup, take over from a cluster that has lost its
//! quorum. docs/decisions/0028-a-take-over-is-a-rotation.md explains the design.
//!
//! | to | see |
//! |---|---|
//! | apply the whole log of a survivor | `replay.rs` |
//! | give the state to a new node, in a new *epoch* | `recovery/epochs.rs` |
//! | stop the nodes of the old epoch if they return | `notice.rs` |
//! | notice a second takeover, or a copy of the cluster | `store_watch.rs` |
//! | know what the lost writes may have changed | `recovery/lost_time.rs` |

mod conditions;
pub mod epochs;
pub mod hooks;
pub mod lost_time;
pub mod notice;
pub(crate) mod replay;
mod store_watch;

pub use notice::{Announcer, answer_announcement, take_over};
pub use replay::{Survivor, replay_log};
