//! What the tests of the store, the features and the simulation share: a replica and a cluster in
//! memory, with all features, and short constructors for commands.
#![allow(clippy::unwrap_used)]

pub mod charges;
mod cluster;
pub mod feeds;
mod locks;
pub mod memory;
mod merges;
mod replica;
pub mod replications;
pub mod volumes;

pub use cluster::*;
pub use locks::*;
pub use merges::*;
pub use replica::*;
