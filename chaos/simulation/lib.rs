//! Deterministic simulation of whole clusters from a seed.
//!
//! One thread runs several nodes: the real core with its workers, on in-memory storage. Clock,
//! network, disk and faults derive from the seed, so every run can be repeated. `checks` has one
//! invariant per file.

pub mod campaign;
pub mod checks;
mod cluster;
pub mod corpus;
mod figures;
mod files;
mod model;
mod pair;
pub mod random;
mod run;
mod settings;
mod trace;

#[cfg(test)]
mod tests;

pub use figures::Figures;
pub use run::{Mode, Options, Report, STEPS_DEFAULT, minimise, run};
pub use trace::Listener;
