//! Decides which local collection receives each collection of a source cluster.
//!
//! A *replication* copies collections from the source, which lists them in its *catalog*. The local
//! collections that the replication writes to are its *members*. A member is *bound* if it stores
//! the id of a collection in the catalog; otherwise it stores the id 0.
//!
//! Whenever the catalog changes, each of its collections gets a member:
//!
//! | the replication has | result | the replication then requests (*wants*) |
//! |---|---|---|
//! | a member with this id | it stays bound | nothing |
//! | an unbound member with this name | it is bound | hashes, to find the differences |
//! | neither | a new member | all records, then hashes to check the copy |
//!
//! A new member is *hidden*: it has no local name until the replication *publishes*, which makes
//! all that it has received visible to readers.

use std::collections::BTreeMap;

use ratoon_model::limits::KIB;
use ratoon_model::types::{Capability, CollectionId, Name, Scope};
use ratoon_store::collections::{self, default_settings, updated_settings};
use ratoon_store::error::RequestError;
use ratoon_store::read::read_view::BEFORE_EXPIRY;
use ratoon_store::staging::frozen;
use ratoon_store::transaction::Transaction;
use ratoon_store::{catalog, layers};

use super::members::release_member;
use super::messages::wanted_range::Kind;
use super::messages::{Member, Page, Replication, SourceCollection, WantedRange};
use super::quota::register_incoming;
use super::ranges::want;
use super::senders::{FED_HISTORY_MS, is_beyond_grant};

/// The work charged for a new layer, so that a push cannot create collections faster than a client.
const NEW_LAYER_COST_BYTES: usize = 256 * KIB;

type Catalog = BTreeMap<CollectionId, SourceCollection>;

/// Finds a member for each collection of the source: by its id, else by its name, else a new one.
pub(super) fn bind_members(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
    page: &Page,
) -> Result<(), RequestError> {
    let is_failback = replication.is_beginning_failback();
    replication.catalog_hash = page.catalog_hash;
    let catalog = catalog_with_local_names(scope, page);
    replication.wanted.retain(|range| catalog.contains_key(&range.collection_id()));

    for (id, source) in replication.bind_by_id(catalog) {
        if let Some(same_name) = replication.find_unbound(&source.name) {
            *same_name = source;
            // In a failback, the change feeds of the two clusters name all keys that differ.
            if !is_failback {
                want(&mut replication.wanted, WantedRange::whole(Kind::Compare, id));
            }
        } else {
            if !source.begins_empty {
                want(&mut replication.wanted, WantedRange::whole(Kind::Copy, id));
                want(&mut replication.wanted, WantedRange::whole(Kind::Prove, id));
            }
            add_hidden_member(tx, scope, replication, source)?;
        }
    }

    // Readers have never seen a hidden member, so it can be removed before the next publication.
    let is_abandoned = |member: &mut Member| member.is_hidden && !member.has_source();
    for member in replication.members.extract_if(.., is_abandoned) {
        release_member(tx, &member)?;
    }
    Ok(())
}

/// Creates an empty, read-only layer for a collection of the source. It gets its name at the
/// next publication.
fn add_hidden_member(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
    source: SourceCollection,
) -> Result<(), RequestError> {
    tx.work_bytes.add(NEW_LAYER_COST_BYTES);
    let collection_id = CollectionId(collections::new_id(tx)?);
    let id = catalog::first_layer(collection_id);
    let mut settings = source.settings.clone().unwrap_or_default();
    if is_beyond_grant(tx, &scope.namespace) {
        // Otherwise a sender could make what it overwrites unreadable at once.
        let keeps = replication.is_archive() || tx.state.has(Capability::FedMirrorsKeepHistory);
        settings.history_ms = keeps.then_some(FED_HISTORY_MS);
        settings.undo_ms = None;
    }
    let mut layer =
        collections::new_layer(tx, collection_id, updated_settings(default_settings(), &settings));
    // The collection has no change feed before its first publication.
    layer.changes.trimmed_to = u64::MAX;
    frozen::set_watermark(tx, id, &mut layer, replication.freeze_reason(), BEFORE_EXPIRY)?;
    layers::put_layer(tx, id, &layer)?;
    let member = Member { layer: id.0, source: Some(source), is_hidden: true };
    register_incoming(tx, scope, &member)?;
    replication.members.push(member);
    Ok(())
}

impl Replication {
    /// Whether this former source is about to get the first catalog of the cluster that has taken over.
    fn is_beginning_failback(&self) -> bool {
        let has_own_writes_to_undo = self.tail.is_some();
        let has_catalog = self.catalog_hash != 0;
        has_own_writes_to_undo && !has_catalog
    }

    /// Updates each member from the collection with its id. A member whose collection is gone becomes
    /// unbound. Returns the collections that have no member.
    fn bind_by_id(&mut self, mut catalog: Catalog) -> Catalog {
        for member in &mut self.members {
            let source = member.source.get_or_insert_default();
            match catalog.remove(&CollectionId(source.collection_id)) {
                Some(current) => *source = current,
                None => source.collection_id = 0,
            }
        }
        catalog
    }

    fn find_unbound(&mut self, name: &str) -> Option<&mut SourceCollection> {
        let mut sources = self.members.iter_mut().flat_map(|member| &mut member.source);
        sources.find(|source| source.collection_id == 0 && source.name == name)
    }
}

/// The catalog of a page, with the names that its collections get here. A replication of a single
/// collection keeps its local name, whatever the source calls it.
fn catalog_with_local_names(scope: &Scope, page: &Page) -> Catalog {
    let mut catalog = BTreeMap::new();
    for source in &page.catalog {
        let name = scope.name.as_ref().map_or(source.name.clone(), Name::to_string);
        let id = CollectionId(source.collection_id);
        catalog.insert(id, SourceCollection { name, ..source.clone() });
    }
    catalog
}
