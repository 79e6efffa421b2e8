//! The core of ratoon: the store, the replica and the jobs, put together with all features.
//!
//! The core decides what a node does, but performs no I/O: it receives inputs and returns outputs. The
//! server executes them with threads, files and sockets, the simulation with a list of events. The
//! core reads no clock, draws no random numbers and iterates in a fixed order, so that a run can be
//! reproduced from its seed.

pub mod admin;
mod commands;
pub mod features;
pub mod revocations;

pub use features::{FEATURES, SERVICES};
pub use ratoon_jobs::{self as jobs, conditions, host, ranges};
pub use ratoon_replica::{self as replica, health};
pub use ratoon_store as store;
