//! Tests that apply commands to a state in memory.
#![allow(clippy::unwrap_used)]

mod ancestry;
mod branches;
mod diffs;
mod drops;
mod increments;
mod loads;
mod merges;
mod rearrangements;
mod replacements;
mod restores;
mod reverts;
mod serial_order;
