//! Tests that apply commands to a state in memory.
#![allow(clippy::unwrap_used)]

pub(crate) mod chunks;
mod claims;
mod prefixes;
mod sharing;
