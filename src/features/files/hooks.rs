//! Counts the references of versions to chunks, keeps each S3 prefix in one place, marks a new
//! learner as lacking packs, and registers the jobs and health rules of packs.

use std::any::Any;

use ratoon_api::files::ChunkRef;
use ratoon_jobs::conditions::HealthRules;
use ratoon_jobs::host::{JobKind, Priority, Runs, Service};
use ratoon_model::types::CollectionId;
use ratoon_store::table::AnyTable;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{Event, Feature, Proposal};
use ratoon_store::{RequestError, StateError};

use super::state::{self, chunks, packs, uploads};
use super::{StoreProbes, Upkeep, prefixes};
use crate::PackNotes;

pub struct Hooks;

impl Feature for Hooks {
    fn tables(&self) -> &'static [&'static dyn AnyTable] {
        super::tables::ALL
    }

    fn check(&self, tx: &Transaction<'_>, proposal: Proposal<'_>) -> Result<(), RequestError> {
        match proposal {
            Proposal::Write(write) => prefixes::require_reachable(tx, write),
            Proposal::StoreValue { content_type, value } => {
                chunks::require_content(tx, content_type, value)
            }
            Proposal::KeepName(scope) => prefixes::require_one_place(tx, scope),
            _ => Ok(()),
        }
    }

    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        match event {
            Event::FileStored(collection, chunks) => {
                uploads::complete_uploads(tx, collection, chunks)
            }
            Event::NamespaceDropped(name, row) => {
                state::forget_file_store(tx, name)?;
                prefixes::leave_family(tx, name, row)
            }
            Event::LearnerAdded(node) => packs::note_lacking_packs(tx, node),
            Event::EpochBegun(epoch) => packs::reassign_packs(tx, epoch),
            _ => Ok(()),
        }
    }

    fn count_references(
        &self,
        tx: &mut Transaction<'_>,
        collection: CollectionId,
        chunks: &[ChunkRef],
        by: i64,
    ) -> Result<u64, StateError> {
        chunks::count_references(tx, Some(collection), chunks, by)
    }
}

const JOBS: &[JobKind] = &[
    JobKind::new(
        "packs",
        Priority::Normal,
        JobKind::LONG_STEP,
        Runs::OnEveryNode(|host| Box::new(Upkeep::new(host))),
    ),
    JobKind::new(
        "stores",
        Priority::Normal,
        JobKind::LONG_STEP,
        Runs::OnEveryNode(|host| Box::new(StoreProbes::new(host))),
    ),
];

impl Service for Hooks {
    fn jobs(&self) -> &'static [JobKind] {
        JOBS
    }

    fn new_notes(&self) -> Option<Box<dyn Any + Send + Sync>> {
        Some(Box::new(PackNotes::default()))
    }

    fn health_rules(&self) -> Option<&'static dyn HealthRules> {
        Some(&super::conditions::Rules)
    }
}
