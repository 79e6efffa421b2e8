//! Tests on a state or a cluster in memory.
#![allow(clippy::unwrap_used)]

mod collector;
mod ranges;
mod steps;
mod supervisor;
mod tasks;
