//! The features, on top of the store. Each has one folder with its commands, reads, jobs and tests.
//!
//! | feature | what users know it as |
//! |---|---|
//! | `access` | clients, their grants, access tokens and S3 keys |
//! | `backups` | backups, and restores from them |
//! | `branches` | diffs, merges, restores, reverts and atomic imports |
//! | `files` | files, their chunks, and the packs that store them |
//! | `integrity` | scrubs, digests and repairs |
//! | `locks` | locks with fencing tokens |
//! | `mirrors` | fetches, pushes and mirrors between clusters |
//! | `quotas` | quotas, and `du` |
//! | `recovery` | the takeover of a cluster after quorum loss |
//! | `watches` | change feeds and named watches |

pub mod access;
pub mod backups;
pub mod branches;
pub mod files;
pub mod integrity;
pub mod locks;
pub mod mirrors;
pub mod quotas;
pub mod recovery;
pub mod watches;

use crate::store::hooks::Feature;

/// The features that the store calls, in this order. See `store/hooks.rs` before you change it.
pub(crate) const ALL: &[&dyn Feature] = &[
    &access::hooks::Hooks,
    &branches::hooks::Hooks,
    &files::hooks::Hooks,
    &integrity::hooks::Hooks,
    &locks::hooks::Hooks,
    &mirrors::hooks::Hooks,
    &quotas::hooks::Hooks,
    &watches::hooks::Hooks,
];
