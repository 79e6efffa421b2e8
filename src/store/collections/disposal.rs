//! Disposable clones: their TTL, and the *purge*, which drops them permanently.
//!
//! A dropped collection keeps its history, so that it can be restored. A purged one does not. The
//! entry of the purge also deletes its rows if they are few, so that garbage collection need not
//! keep up with a test suite.

use std::time::Duration;

use ratoon_model::limits::{CLONES_PER_COMMAND_MAX, RETENTIONS_PER_LAYER_MAX};
use ratoon_model::types::{
    Code, CollectionId, Dependants, Failure, LayerId, Name, Scope, UnixTime,
};

use super::clones::drop_with_dependants;
use super::drop_namespace;
use crate::deadlines::{self, deadline_of};
use crate::error::{RequestError, StateError};
use crate::history::log::log_drops;
use crate::key::{Expiring, RetainedBy};
use crate::read::merge_iterator::ScanBudget;
use crate::stored::CollectionEvent;
use crate::tables::{COLLECTIONS, EVENTS, LAYERS, RETENTIONS};
use crate::transaction::Transaction;
use crate::transaction::hooks::{self, Event};
use crate::{catalog, gc};

/// The age until which a clone without a TTL counts as disposable.
const YOUNG: Duration = Duration::from_hours(24);
/// The number of retention references from which a layer is *crowded*: its dropped clones are then
/// purged to make room for new clones.
const CROWDED_RETENTIONS: u64 = RETENTIONS_PER_LAYER_MAX / 2;
const EVICTED_CLONES_MAX: usize = 100;

/// What a drop leaves of a collection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Disposal {
    /// The collection can be restored as long as its history lasts.
    Keep,
    Purge,
}

/// A collection or a namespace that was made by a clone.
struct Cloned {
    owner: Expiring,
    created_at: UnixTime,
}

/// Drops a namespace with its collections. Their clones in other namespaces keep their records.
pub fn drop_namespace_recursively(
    tx: &mut Transaction<'_>,
    name: &Name,
    disposal: Disposal,
) -> Result<(), RequestError> {
    let listed = COLLECTIONS.with_prefix(name).rows(tx);
    let listed: Vec<_> = listed.take(CLONES_PER_COMMAND_MAX + 1).collect::<Result<_, _>>()?;
    if listed.len() > CLONES_PER_COMMAND_MAX {
        let message = format!("{name} has more than {CLONES_PER_COMMAND_MAX} collections");
        return Err(Failure::new(Code::LimitReached, message).hint("drop some first").into());
    }
    let mut dropped = Vec::new();
    for (collection, _) in listed {
        dropped.extend(drop_with_dependants(tx, &collection, Dependants::Detach)?);
    }
    dispose_of(tx, dropped, disposal)?;
    drop_namespace(tx, name)
}

/// Purges the collections that this entry has dropped. With `Disposal::Keep`, it logs their
/// drop, and makes room in the crowded layers that they read.
pub(super) fn dispose_of(
    tx: &mut Transaction<'_>,
    mut dropped: Vec<CollectionId>,
    disposal: Disposal,
) -> Result<(), RequestError> {
    for &id in &dropped {
        let name = catalog::name_in(&tx.descriptor(id)?)?;
        hooks::announce(tx, Event::NameEnded(&name))?;
    }

    let mut budget = ScanBudget::of_step(0);
    if disposal == Disposal::Keep {
        log_drops(tx, &dropped)?;
        return dropped.into_iter().try_for_each(|id| evict_siblings(tx, id, &mut budget));
    }
    // A clone has a higher id than its source, which it retains until it is gone.
    dropped.sort_unstable();
    for collection_id in dropped.into_iter().rev() {
        let key = (tx.index(), collection_id);
        let event = EVENTS.require(tx, &key)?;
        EVENTS.put(tx, &key, &CollectionEvent { is_purged: true, ..event });
        purge_dropped(tx, collection_id, &mut budget)?;
    }
    Ok(())
}

fn purge_dropped(
    tx: &mut Transaction<'_>,
    id: CollectionId,
    budget: &mut ScanBudget,
) -> Result<(), RequestError> {
    // Tags keep the earlier layers of a collection until its last layer is gone.
    for layer_id in catalog::layers_of(tx, id)?.into_iter().rev() {
        let Some(mut layer) = LAYERS.get(tx, &layer_id)? else { continue };
        if layer.is_being_removed() {
            continue;
        }
        // The horizon must not move during a pass, so the pass restarts.
        if layer.pass.take().is_some() {
            layer.stored.superseded = layer.stored.versions;
        }
        layer.settings.history_ms = 0;
        layer.gc_horizon = tx.commit();
        LAYERS.put(tx, &layer_id, &layer);
        gc::remove_if_small(tx, layer_id, &layer, budget)?;
    }
    Ok(())
}

/// Purges the oldest dropped clones of each crowded layer that a dropped collection reads.
/// Otherwise dropped clones would use up the source's limit of clones and tags.
fn evict_siblings(
    tx: &mut Transaction<'_>,
    id: CollectionId,
    budget: &mut ScanBudget,
) -> Result<(), RequestError> {
    // An earlier eviction of this entry may have removed it.
    let Some(first) = LAYERS.get(tx, &catalog::first_layer(id))? else { return Ok(()) };
    for below in first.below {
        let source = LAYERS.get(tx, &below.layer)?;
        if source.is_some_and(|source| source.retentions >= CROWDED_RETENTIONS) {
            for clone in oldest_dropped_clones(tx, below.layer)? {
                purge_dropped(tx, clone, budget)?;
            }
        }
    }
    Ok(())
}

fn oldest_dropped_clones(
    tx: &Transaction<'_>,
    source: LayerId,
) -> Result<Vec<CollectionId>, StateError> {
    let mut found = Vec::new();
    for row in RETENTIONS.of(&source).rows(tx) {
        let ((_, RetainedBy::Layer(clone)), _) = row? else { continue };
        let clone = tx.layer(clone)?;
        let is_restorable = clone.closed_at.is_some() && !clone.is_out_of_history();
        let is_being_restored = clone.staging.is_some();
        if is_restorable && !is_being_restored && tx.descriptor(clone.collection_id)?.dropped {
            found.push(clone.collection_id);
        }
        if found.len() == EVICTED_CLONES_MAX {
            break;
        }
    }
    Ok(found)
}

/// Sets the TTL of a clone. None: it never expires.
pub fn set_ttl(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    ttl: Option<Duration>,
) -> Result<(), RequestError> {
    let clone = as_clone(tx, scope)?.ok_or_else(|| {
        Failure::new(Code::InvalidArgument, format!("{scope} is not a clone"))
            .hint("only clones expire")
    })?;
    deadlines::set_deadline(tx, clone.owner, ttl)?;
    Ok(())
}

fn as_clone(tx: &Transaction<'_>, scope: &Scope) -> Result<Option<Cloned>, RequestError> {
    let Some(name) = scope.collection() else {
        let row = catalog::require_namespace(tx, &scope.namespace)?;
        let owner = Expiring::Namespace(scope.namespace.clone());
        return Ok(row.source.map(|_| Cloned { owner, created_at: row.created_at }));
    };
    let id = tx.collection(&name)?.collection_id;
    let descriptor = tx.descriptor(id)?;
    let created_at = descriptor.created.time.unix;
    Ok(descriptor.origin.map(|_| Cloned { owner: Expiring::Collection(id), created_at }))
}

/// Whether a scope, or its namespace, is a clone that is young or has a TTL.
pub fn is_disposable(tx: &Transaction<'_>, scope: &Scope) -> Result<bool, StateError> {
    for scope in [&Scope::from(&scope.namespace), scope] {
        let clone = match as_clone(tx, scope) {
            Ok(Some(clone)) => clone,
            Err(RequestError::State(error)) => return Err(error),
            // It is no clone, or does not exist.
            Ok(None) | Err(_) => continue,
        };
        let is_young = tx.time().unix < clone.created_at + YOUNG;
        if is_young || deadline_of(tx, &clone.owner)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
