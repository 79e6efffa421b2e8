//! Compares and combines revisions: diffs, merges, restores, reverts and atomic imports.
//!
//! `compare/` works out what has to change, and `merge/` changes it atomically.

pub(crate) mod commands;
pub(crate) mod compare;
pub(super) mod hooks;
pub mod log;
pub(crate) mod merge;
pub mod tables;
#[cfg(test)]
mod tests;

pub use compare::branch::{Direction, source_of};
pub use compare::diff_pages::{Against, DiffOptions, diff};
pub use compare::restore::Restore;
pub use log::{audit, log};
pub use merge::{describe_merge, describe_merge_for, first_to_advance};
