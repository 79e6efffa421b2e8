//! The core of ratoon. It makes all decisions, but performs no I/O.
//!
//! The core is sans-I/O: it receives inputs and returns outputs. The server executes them with
//! threads, files and sockets, the simulation with a list of events. The core reads no clock, draws
//! no random numbers and iterates in a fixed order, so that a run can be reproduced from its seed.

pub mod admin;
mod commands;
pub mod conditions;
pub mod features;
pub mod health;
pub mod host;
pub mod jobs;

pub mod memory;
pub mod ranges;
pub mod replica;
pub mod store;

pub use features::{FEATURES, SERVICES};
