//! Compares and combines revisions: diffs, merges, restores, reverts and atomic imports.
//!
//! `compare/` works out what has to change, and `merge/` changes it atomically.

pub mod commands;
pub mod compare;
pub mod hooks;
pub mod merge;
pub mod tables;

pub use compare::branch::{Direction, source_of};
pub use compare::diff_pages::{Against, DiffOptions, diff};
pub use compare::drops::require_faithful_restore;
pub use compare::restore::Restore;
pub use merge::{describe_merge, describe_merge_for, first_to_advance};
