//! Snapshots on disk: the store of finished snapshots, and the staging area for snapshots being
//! pulled.
//!
//! A snapshot is a directory of immutable parts with a manifest, named by the manifest's digest. A
//! directory with its final name is complete, because everything in it was synced before the
//! rename. Damaged snapshots are quarantined and logged, never deleted. This module does not decide
//! when to build or pull, and does not use the network. All functions block: call them from threads
//! that may wait.
//!
//! A stored snapshot consists of hard links and shares its files with the live state, so a corrupt
//! block affects both. Every read for a receiver is therefore verified against the manifest's CRCs,
//! which were computed when the file was new.

mod build;
mod disk;
mod files;
#[cfg(test)]
mod fuzz;
mod inspect;
mod staging;
#[cfg(test)]
mod tests;

pub use build::{BuildOptions, build_manifest};
pub use disk::{DiskOptions, DiskSnapshotStore};
pub use files::{FreeBytes, link_parts};
pub use ratoon_core::snapshots::*;
pub use staging::{StagedPull, Staging, StagingOptions};
