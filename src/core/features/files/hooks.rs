//! Counts the references of versions to chunks, and keeps each S3 prefix in one place.

use super::prefixes;
use super::state::{self, chunks, packs, uploads};
use crate::store::hooks::{Event, Feature, Proposal};
use crate::store::transaction::Transaction;
use crate::store::{RequestError, StateError};
use ratoon_api::files::ChunkRef;
use ratoon_model::types::CollectionId;

pub struct Hooks;

impl Feature for Hooks {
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
