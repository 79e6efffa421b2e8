//! Change feeds, and the named watches that retain changes for their readers.

pub(crate) mod commands;
mod conditions;
pub(crate) mod feed;
pub(super) mod hooks;
pub(crate) mod slots;
pub mod tables;
#[cfg(test)]
pub(crate) mod tests;

pub use conditions::MIRROR_LAG_MS_MAX;
pub use feed::{open_watch, start_watch, watch};
pub use slots::{list_remote_mirrors, list_slots, list_slots_of};
