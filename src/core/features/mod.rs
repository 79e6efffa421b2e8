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
//! | `quotas` | quotas |
//! | `recovery` | the takeover of a cluster after quorum loss |
//! | `usage` | `du` |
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
pub mod usage;
pub mod watches;

use ratoon_model::proto::v1;
use ratoon_model::types::Command;

use self::access::commands::*;
use self::backups::commands::*;
use self::branches::commands::*;
use self::files::commands::*;
use self::integrity::commands::*;
use self::locks::commands::*;
use self::mirrors::commands::*;
use self::watches::commands::*;
use crate::commands::*;
use crate::host::Service;
use crate::store::Features;
use crate::store::commands::cluster::*;
use crate::store::commands::collections::*;
use crate::store::commands::gc::*;
use crate::store::commands::records::*;
use crate::store::commands::retention::*;
use crate::store::transaction::plan::{Plan, Planned};

include!(concat!(env!("OUT_DIR"), "/commands.rs"));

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

pub static SERVICES: &[&dyn Service] = &[
    &backups::hooks::Hooks,
    &files::hooks::Hooks,
    &integrity::hooks::Hooks,
    &mirrors::hooks::Hooks,
    &quotas::hooks::Hooks,
    &recovery::hooks::Hooks,
    &watches::hooks::Hooks,
];
