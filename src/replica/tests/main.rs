//! Tests on a state or a cluster in memory.
#![allow(clippy::unwrap_used)]

mod calls;
mod disk_use;
mod flushes;
mod offers;
mod seeds;
