//! Looks up namespaces, collections and layers, now and at earlier indexes.
//!
//! A collection has three identities: its name, its id, and the layer that it writes to.
//! Descriptors are stored by index, so that a read of an earlier index finds the name and the layer
//! of that time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use ratoon_model::kv::View;
use ratoon_model::limits::CLONES_PER_COMMAND_MAX;
use ratoon_model::types::{
    Code, CollectionId, CollectionName, Failure, Index, LayerId, Name, Scope, ShownTime,
};

use super::commits::time_of;
use super::error::{RequestError, StateError};
use super::key::RetainedBy;
use super::stored::{
    Applied, CollectionEntry, Commit, Descriptor, Incoming, Layer, Namespace, Placement,
};
use super::tables::{
    APPLIED, COLLECTIONS, DESCRIPTORS, INCOMING, LAYERS, NAMESPACES, RETENTIONS, TAGS,
};

pub fn require_namespace(view: &dyn View, name: &Name) -> Result<Namespace, RequestError> {
    NAMESPACES.get(view, name)?.ok_or_else(|| {
        Failure::new(Code::NamespaceNotFound, format!("there is no namespace {name}")).into()
    })
}

/// The namespace that one was cloned from; None if it is no clone, or its source was dropped.
pub fn source_of(view: &dyn View, clone: &Namespace) -> Result<Option<Name>, StateError> {
    let Some(source) = &clone.source else { return Ok(None) };
    let name = Name::parse("namespace", &source.name)
        .map_err(|failure| StateError::corrupt(format!("a namespace: {failure}")))?;
    let row = NAMESPACES.get(view, &name)?;
    Ok(row.filter(|row| row.created_index == source.created_index).map(|_| name))
}

pub fn collection(view: &dyn View, name: &CollectionName) -> Result<CollectionEntry, RequestError> {
    COLLECTIONS.get(view, name)?.ok_or_else(|| {
        Failure::new(Code::CollectionNotFound, format!("there is no collection {name}")).into()
    })
}

/// The collections of a scope, sorted by name: the one collection, or all collections of the
/// namespace.
pub fn collections_in(
    view: &dyn View,
    scope: &Scope,
) -> Result<Vec<(CollectionName, CollectionEntry)>, RequestError> {
    if let Some(name) = scope.collection() {
        return collection(view, &name).map(|entry| vec![(name, entry)]);
    }
    require_namespace(view, &scope.namespace)?;
    let all = COLLECTIONS.with_prefix(&scope.namespace).rows(view);
    let all: Vec<_> = all.take(CLONES_PER_COMMAND_MAX + 1).collect::<Result<_, _>>()?;
    if all.len() > CLONES_PER_COMMAND_MAX {
        let message = format!(
            "namespace {scope} has more than {CLONES_PER_COMMAND_MAX} collections, the limit of one command"
        );
        return Err(Failure::new(Code::LimitReached, message)
            .hint("name single collections")
            .into());
    }
    Ok(all)
}

/// Counts the collections of a namespace, but stops at `most`.
pub fn count_collections(
    view: &dyn View,
    namespace: &Name,
    most: usize,
) -> Result<usize, StateError> {
    let rows = COLLECTIONS.with_prefix(namespace).range.map(view, |_, _| Ok(1));
    rows.take(most).sum()
}

/// The id that distinguishes a scope from earlier scopes with the same name: the id of a
/// collection, or the index at which a namespace was created.
pub fn scope_id(view: &dyn View, scope: &Scope) -> Result<u64, RequestError> {
    Ok(match scope.collection() {
        Some(name) => collection(view, &name)?.collection_id.0,
        None => require_namespace(view, &scope.namespace)?.created_index,
    })
}

/// The current name and layer of a collection; None if it was dropped.
pub fn placement(view: &dyn View, id: CollectionId) -> Result<Option<Placement>, StateError> {
    let newest = descriptor_at(view, id, Index::MAX)?.filter(|newest| !newest.dropped);
    Ok(newest.map(|Descriptor { namespace, name, layer, .. }| Placement { namespace, name, layer }))
}

/// The first layer of a collection has the number of the collection.
pub fn first_layer(id: CollectionId) -> LayerId {
    LayerId(id.0)
}

pub fn layer(view: &dyn View, id: LayerId) -> Result<Layer, StateError> {
    LAYERS.get(view, &id)?.ok_or_else(|| StateError::corrupt(format!("layer {id} has no row")))
}

/// Whether a closed layer still has its last content. If a merge has dropped its collection, the
/// commit history retains that content beyond the usual history, so that the merge can be reverted.
pub fn is_restorable(view: &dyn View, id: LayerId, layer: &Layer) -> Result<bool, StateError> {
    match layer.closed_at {
        Some(closed) if layer.is_out_of_history() => {
            let key = (id, closed.saturating_sub(1), RetainedBy::Log(closed));
            Ok(RETENTIONS.get(view, &key)?.is_some())
        }
        _ => Ok(true),
    }
}

/// The last layer of a dropped collection. Fails if that no longer has its content.
pub fn require_restorable(
    view: &dyn View,
    id: CollectionId,
    name: &CollectionName,
) -> Result<LayerId, RequestError> {
    if let Some(Descriptor { dropped: true, layer: id, .. }) = descriptor_at(view, id, Index::MAX)?
        && let Some(layer) = LAYERS.get(view, &id)?
        && is_restorable(view, id, &layer)?
    {
        return Ok(id);
    }
    Err(not_restorable(name).into())
}

pub fn not_restorable(name: impl Display) -> Failure {
    Failure::new(Code::CollectionNotFound, format!("no dropped collection {name} can be restored")).hint(
        "a dropped collection is kept as long as its history; if its namespace was dropped, too, \
         only an administrator can restore it. After a purge, use `ratoon restore --from` a backup",
    )
}

pub fn newest_descriptor(view: &dyn View, id: CollectionId) -> Result<Descriptor, StateError> {
    descriptor_at(view, id, Index::MAX)?
        .ok_or_else(|| StateError::corrupt(format!("collection {id} has no descriptor")))
}

/// The descriptor that is valid at an index. If the collection was dropped, `dropped` is set in it.
pub fn descriptor_at(
    view: &dyn View,
    id: CollectionId,
    index: Index,
) -> Result<Option<Descriptor>, StateError> {
    let from = Reverse(index);
    let newest = DESCRIPTORS.of(&id).starting_at(&from).first(view)?;
    Ok(newest.map(|(_, descriptor)| descriptor))
}

/// The oldest descriptor that is still stored, and its index.
pub fn oldest_descriptor(
    view: &dyn View,
    id: CollectionId,
) -> Result<Option<(Index, Descriptor)>, StateError> {
    Ok(DESCRIPTORS.of(&id).last(view)?.map(|(Reverse(index), descriptor)| (index, descriptor)))
}

pub fn name_in(descriptor: &Descriptor) -> Result<CollectionName, StateError> {
    CollectionName::parse(&descriptor.namespace, &descriptor.name)
        .map_err(|failure| StateError::corrupt(format!("a descriptor: {failure}")))
}

/// The current name of a collection; None if it was dropped.
pub fn current_name(
    view: &dyn View,
    id: CollectionId,
) -> Result<Option<CollectionName>, StateError> {
    let newest = descriptor_at(view, id, Index::MAX)?.filter(|newest| !newest.dropped);
    newest.as_ref().map(name_in).transpose()
}

/// The layers that a collection has written to, according to the descriptors that are still stored.
pub fn layers_of(view: &dyn View, id: CollectionId) -> Result<BTreeSet<LayerId>, StateError> {
    DESCRIPTORS.of(&id).rows(view).map(|row| Ok(row?.1.layer)).collect()
}

/// The clones that read through a layer of the collection `id`.
pub fn clones_of(
    view: &dyn View,
    id: CollectionId,
) -> Result<BTreeMap<CollectionName, CollectionEntry>, StateError> {
    let mut clones = BTreeMap::new();
    for source in layers_of(view, id)? {
        for reference in RETENTIONS.of(&source).rows(view) {
            let ((_, RetainedBy::Layer(clone)), _) = reference? else { continue };
            let clone = layer(view, clone)?;
            if clone.closed_at.is_none()
                && clone.collection_id != id
                && let Some(name) = current_name(view, clone.collection_id)?
                && let Some(entry) = COLLECTIONS.get(view, &name)?
            {
                clones.insert(name, entry);
            }
        }
    }
    Ok(clones)
}

/// The first index from which a collection is readable without gaps, across all its layers.
pub fn gc_horizon(view: &dyn View, id: CollectionId) -> Result<Commit, StateError> {
    let Applied { index, time, .. } = APPLIED.read(view)?;
    let mut horizon = Commit { index, time };
    let mut until = Index::MAX;
    for row in DESCRIPTORS.of(&id).rows(view) {
        let (Reverse(since), descriptor) = row?;
        if !descriptor.dropped {
            let of_layer = layer(view, descriptor.layer)?.gc_horizon;
            if of_layer.index.max(since) >= until {
                break;
            }
            horizon = if of_layer.index >= since {
                of_layer
            } else {
                Commit { index: since, time: time_of(view, since)? }
            };
        }
        until = since;
    }
    Ok(horizon)
}

/// The refusal of a read below the GC horizon.
pub fn below_gc_horizon(name: &CollectionName, revision: impl Display, horizon: Commit) -> Failure {
    let Commit { index, time } = horizon;
    Failure::new(
        Code::BelowGcHorizon,
        format!("{name} at {revision} is no longer readable: its history reaches back to index {index} ({})", ShownTime(time.unix.as_millis())),
    )
    .hint("read at that index or later; to keep older content readable, create a tag or set a longer history")
}

/// Whether a collection has a tag on the revision `since`, or on a later one. A reader's temporary
/// tag does not count, because it must not prevent anything.
pub fn is_tagged(view: &dyn View, id: CollectionId, since: Index) -> Result<bool, StateError> {
    for row in TAGS.of(&id).rows(view) {
        let (name, tag) = row?;
        if tag.at.index >= since && !name.is_temporary_tag() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The name under which a collection is charged: its last name, or the name under which a
/// replication receives it.
pub fn owner(view: &dyn View, id: CollectionId) -> Result<Option<CollectionName>, StateError> {
    if let Some(descriptor) = descriptor_at(view, id, Index::MAX)? {
        return name_in(&descriptor).map(Some);
    }
    let Some(Incoming { namespace, name }) = INCOMING.get(view, &id)? else {
        return Ok(None);
    };
    CollectionName::parse(&namespace, &name)
        .map(Some)
        .map_err(|failure| StateError::corrupt(format!("an incoming collection: {failure}")))
}
