//! Change feeds, and the named watches that retain changes for their readers.

pub(crate) mod commands;
pub(crate) mod feed;
pub(super) mod hooks;
pub(crate) mod slots;
#[cfg(test)]
pub(crate) mod tests;

pub use feed::{open_watch, start_watch, watch};
pub use slots::{list_remote_mirrors, list_slots};
