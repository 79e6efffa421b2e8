//! Reads that compare two revisions, and work out what a merge, a restore or a revert changes.

pub(crate) mod arrangement;
pub mod branch;
pub(super) mod diff;
mod diff_candidates;
pub mod diff_pages;
pub(super) mod drops;
mod fields;
pub(super) mod pairing;
pub(super) mod restore;
pub(super) mod reversal;
