//! Tests that apply commands to a state in memory.
#![allow(clippy::unwrap_used)]

mod cursors;
mod feeds;
mod slots;
