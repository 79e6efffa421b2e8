//! Deterministic simulation of whole clusters from a seed.
//!
//! One thread runs one or two clusters: the real core with its workers and jobs, on in-memory
//! storage. Clock, network, disk and faults derive from the seed, so every run is reproducible.
//! `checks` has one invariant per file.

pub mod campaign;
pub mod checks;
mod cluster;
mod figures;
pub mod model;
mod responses;
mod run;
mod settings;
mod trace;
mod workloads;
mod world;

pub use figures::Figures;
pub use run::{Options, Report, STEPS_DEFAULT, minimise, run};
pub use trace::Listener;

pub use workloads::Features;
