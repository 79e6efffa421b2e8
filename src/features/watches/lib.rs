//! Change feeds, and the named watches that retain changes for their readers.

pub mod commands;
mod conditions;
pub mod feed;
pub mod hooks;
pub mod slots;
pub mod tables;

pub use conditions::MIRROR_LAG_MAX;
pub use feed::{open_watch, start_watch, watch};
pub use slots::{list_remote_mirrors, list_slots, list_slots_of};
