//! The features, on top of the store. Each is a crate in `src/features`, with its tables, commands,
//! reads, jobs, conditions and tests. This is the one place where they are registered.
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
//! | `quotas` | quotas |
//! | `recovery` | the takeover of a cluster after quorum loss |
//! | `usage` | `du` |
//! | `watches` | change feeds and named watches |

pub use ratoon_access as access;
pub use ratoon_backups as backups;
pub use ratoon_branches as branches;
pub use ratoon_files as files;
pub use ratoon_integrity as integrity;
pub use ratoon_locks as locks;
pub use ratoon_mirrors as mirrors;
pub use ratoon_quotas as quotas;
pub use ratoon_recovery as recovery;
pub use ratoon_usage as usage;
pub use ratoon_watches as watches;

use ratoon_access::commands::*;
use ratoon_backups::commands::*;
use ratoon_branches::commands::*;
use ratoon_files::commands::*;
use ratoon_integrity::commands::*;
use ratoon_jobs::host::Service;
use ratoon_locks::commands::*;
use ratoon_mirrors::commands::*;
use ratoon_model::proto::v1;
use ratoon_model::types::Command;
use ratoon_store::Features;
use ratoon_store::commands::cluster::*;
use ratoon_store::commands::collections::*;
use ratoon_store::commands::gc::*;
use ratoon_store::commands::records::*;
use ratoon_store::commands::retention::*;
use ratoon_store::transaction::plan::{Plan, Planned};
use ratoon_watches::commands::*;

use crate::commands::*;

include!(concat!(env!("OUT_DIR"), "/commands.rs"));

/// The features that take part in commands and in garbage collection, in the order of their calls.
pub static FEATURES: &Features = &Features {
    all: &[
        &access::hooks::Hooks,
        &backups::hooks::Hooks,
        &branches::hooks::Hooks,
        &files::hooks::Hooks,
        &integrity::hooks::Hooks,
        &locks::hooks::Hooks,
        &mirrors::hooks::Hooks,
        &quotas::hooks::Hooks,
        &watches::hooks::Hooks,
    ],
    plan,
};

/// The features that have jobs, health rules or notes in memory.
pub static SERVICES: &[&dyn Service] = &[
    &backups::hooks::Hooks,
    &files::hooks::Hooks,
    &integrity::hooks::Hooks,
    &mirrors::hooks::Hooks,
    &quotas::hooks::Hooks,
    &recovery::hooks::Hooks,
    &watches::hooks::Hooks,
];
