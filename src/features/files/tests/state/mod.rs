//! Tests that apply commands to a state in memory.

mod chunks;
mod claims;
mod prefixes;
mod sharing;
