//! Copy-on-write clones, and drops of collections that have clones.
//!
//! One log entry creates a clone, whatever its size. The clone gets an empty layer of its own, and
//! writes only to that one. Below it are the layers that the source reads. In each of these, the
//! clone sees the versions up to a maximum, and a retention reference protects them from garbage
//! collection. Layers without a visible version are omitted to limit the depth.

use std::collections::{BTreeMap, BTreeSet};

use ratoon_model::limits::{CLONE_DEPTH_MAX, CLONES_PER_COMMAND_MAX};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Capability, CloneCollection, Code, CollectionId, CollectionName, CommitTime, Dependants,
    Failure, Index, Name, Permission, RegisteredClient, Revision, Scope, SettingsChange,
};

use super::disposal::dispose_of;
use super::materialize::{materialize_all, want_copies};
use super::{
    Disposal, add_namespace, drop_one, new_id, new_layer, put_collection, require_capacity,
    require_free, require_room_in, updated_settings,
};
use crate::catalog::{self, name_in};
use crate::error::{RequestError, StateError};
use crate::expiries::ahead;
use crate::history::retention::{current_read_view, retain, revision_index};
use crate::key::RetainedBy;
use crate::read::hiding;
use crate::read::read_view::{ReadView, read_view_at, resolve, revision_collected};
use crate::stored::{
    CollectionEntry, Commit, Counts, Layer, LayerRef, Origin, Settings, SourceNamespace,
};
use crate::tables::{COLLECTIONS, DROPPED};
use crate::transaction::Transaction;
use crate::transaction::hooks::{self, Event, Proposal};
use crate::visibility::{Published, adoption, publications, require_idle, times};
use crate::{namesakes, protection};

/// Clones that the error message lists if a collection cannot be dropped because of them.
const DEPENDANTS_LISTED_MAX: usize = 20;

/// A collection at the revision of the clone.
struct Source {
    collection_id: CollectionId,
    name: CollectionName,
    read_view: ReadView,
    /// The number and size of its records; None if they are unknown.
    counts: Option<Counts>,
}

impl Source {
    fn origin(&self) -> Origin {
        let at = Commit { index: self.read_view.index, time: self.read_view.time };
        Origin { collection_id: self.collection_id, at }
    }
}

pub fn clone_collection(
    tx: &mut Transaction<'_>,
    clone: &CloneCollection,
) -> Result<v1::CreateCloneResponse, RequestError> {
    require_free(tx, &clone.target)?;
    require_room_in(tx, &clone.target.namespace)?;
    require_capacity(tx, 1)?;
    let collection_id = tx.collection(&clone.source)?.collection_id;
    let read_view = match &clone.revision {
        Revision::Now => present_read_view(tx, collection_id)?,
        revision => resolve(tx, &clone.source, &tx.earlier(revision)?)?.1,
    };
    let source = source(tx, collection_id, clone.source.clone(), read_view)?;
    let collection_id = make_clone(tx, &source, &clone.target, &clone.settings)?;
    hooks::check(tx, Proposal::KeepName(&Scope::from(&clone.target)))?;
    let created_at = tx.time().unix;
    Ok(v1::CreateCloneResponse {
        index: tx.index(),
        collection_id: collection_id.0,
        created_unix_ms: created_at.as_millis(),
        ..Default::default()
    })
}

pub fn clone_namespace(
    tx: &mut Transaction<'_>,
    source: &Name,
    target: &Name,
    revision: &Revision,
) -> Result<v1::CreateCloneResponse, RequestError> {
    let created_index = catalog::require_namespace(tx, source)?.created_index;
    let index = revision_index(tx, &source.into(), revision)?;
    if !namesakes::client_reaches(tx, source, index)? {
        let message = format!("the namespace {source} did not exist at index {index}");
        let hint = format!("it was created at index {created_index}");
        return Err(Failure::new(Code::NamespaceNotFound, message).hint(hint).into());
    }
    let sources = sources(tx, source, index, *revision == Revision::Now)?;
    require_capacity(tx, sources.len() as u64)?;
    let origin = SourceNamespace { name: source.to_string(), created_index };
    add_namespace(tx, target, Some(origin))?;
    for source in &sources {
        let name = CollectionName { namespace: target.clone(), name: source.name.name.clone() };
        make_clone(tx, source, &name, &SettingsChange::default())?;
    }
    hooks::announce(tx, Event::NamespaceCloned { clone: target, source_index: index })?;
    let index = if sources.is_empty() { tx.index() } else { index };
    Ok(v1::CreateCloneResponse {
        index: tx.index(),
        collections: sources.len() as u64,
        source_index: index,
        ..Default::default()
    })
}

/// The collections that a namespace had at an index, including those dropped or moved away
/// since.
fn sources(
    tx: &Transaction<'_>,
    namespace: &Name,
    index: Index,
    is_now: bool,
) -> Result<Vec<Source>, RequestError> {
    let mut ids = BTreeSet::new();
    let within = if is_now { Some(namespace) } else { None };
    for row in COLLECTIONS.in_namespace(within).rows(tx) {
        ids.insert(row?.1.collection_id);
    }
    if !is_now {
        for row in DROPPED.scan().rows(tx) {
            let ((_, id), _) = row?;
            ids.insert(id);
        }
    }

    let mut sources = Vec::new();
    for id in ids {
        let Some(name) = name_at(tx, id, index, namespace)? else { continue };
        if sources.len() == CLONES_PER_COMMAND_MAX {
            let message = format!(
                "namespace {namespace} has more than {CLONES_PER_COMMAND_MAX} collections, the limit of one command"
            );
            return Err(Failure::new(Code::LimitReached, message)
                .hint("clone its collections one by one, all at the same index")
                .into());
        }

        let read_view = if index == tx.index() {
            present_read_view(tx, id)?
        } else {
            read_view_at(tx, &name, id, index)?
        };
        sources.push(source(tx, id, name, read_view)?);
    }
    Ok(sources)
}

/// A collection as of this entry. The time of a frozen layer stands still, and a clone with that
/// time would show the records that have expired since.
fn present_read_view(tx: &Transaction<'_>, id: CollectionId) -> Result<ReadView, StateError> {
    let mut read_view = current_read_view(tx, id)?;
    if read_view.index < tx.index() && tx.state.has(Capability::ExpiryByTimeOfDay) {
        let present = read_view.time.shifted(hiding::lead_at(tx, &read_view, tx.time())?);

        // The clone prolongs records by how far its source is behind. A step of either cluster's
        // time of day puts only one clock behind, and must prolong nothing.
        let now = tx.time();
        let behind = (now.monotonic - present.monotonic).min(now.assumed - present.assumed);
        let time = CommitTime {
            monotonic: now.monotonic - behind,
            assumed: now.assumed - behind,
            ..present
        };
        read_view.time = time.not_before(read_view.time);
    }
    Ok(read_view)
}

/// The name of a collection at an index, if it was in the namespace.
fn name_at(
    tx: &Transaction<'_>,
    id: CollectionId,
    index: Index,
    namespace: &Name,
) -> Result<Option<CollectionName>, RequestError> {
    let is_of_namespace = |name: &CollectionName| name.namespace == *namespace;
    match catalog::descriptor_at(tx, id, index)? {
        Some(descriptor) if !descriptor.dropped => {
            return Ok(Some(name_in(&descriptor)?).filter(is_of_namespace));
        }
        _ => {}
    }
    // The collection existed, but its descriptor at that index was removed with its layer.
    if let Some((oldest, first)) = catalog::oldest_descriptor(tx, id)?
        && first.created.index <= index
        && index < oldest
        && let Some(name) = Some(name_in(&first)?).filter(is_of_namespace)
    {
        let revision = format!("index {index}");
        return Err(revision_collected(tx, &name, id, &revision)?.into());
    }
    Ok(None)
}

fn source(
    tx: &Transaction<'_>,
    collection_id: CollectionId,
    name: CollectionName,
    read_view: ReadView,
) -> Result<Source, StateError> {
    // The counts of earlier revisions are not stored.
    let own = read_view.layers.first().map(|own| tx.layer(own.layer)).transpose()?;
    let counts = own
        .filter(|own| read_view.index == own.frozen.map_or(tx.index(), |it| it.watermark.index))
        .map(|own| own.published_counts());
    Ok(Source { collection_id, name, read_view, counts })
}

fn make_clone(
    tx: &mut Transaction<'_>,
    source: &Source,
    target: &CollectionName,
    change: &SettingsChange,
) -> Result<CollectionId, RequestError> {
    require_no_debt(tx, source, &target.namespace)?;
    let source_layer = tx.descriptor(source.collection_id)?.layer;
    let settings = updated_settings(tx.layer(source_layer)?.settings, change);
    create_over(tx, source, target, settings, Some(source.origin()))
}

/// Fails if a namespace is over its quota, and the clone would keep the versions of another one.
/// Nothing else bounds what it borrows; see `gc/loans.rs`.
fn require_no_debt(
    tx: &Transaction<'_>,
    source: &Source,
    namespace: &Name,
) -> Result<(), RequestError> {
    if source.name.namespace == *namespace || !tx.state.has(Capability::ClonesPayForHistory) {
        return Ok(());
    }
    hooks::check(tx, Proposal::Grow { namespace, bytes: 0 })
}

/// Adds a collection of another namespace to a namespace, which may have been dropped since the
/// read view. Unless it `is_clone`, the new collection does not record the original as its
/// source, and copies the records in the background.
pub fn adopt(
    tx: &mut Transaction<'_>,
    from: CollectionName,
    read_view: ReadView,
    target: &CollectionName,
    is_clone: bool,
) -> Result<CollectionId, RequestError> {
    require_free(tx, target)?;
    require_room_in(tx, &target.namespace)?;
    require_capacity(tx, 1)?;
    let Layer { collection_id, settings, .. } = tx.layer(read_view.top().layer())?;
    let source = source(tx, collection_id, from, read_view)?;
    let id = create_over(tx, &source, target, settings, is_clone.then(|| source.origin()))?;
    if !is_clone {
        let layer_id = catalog::first_layer(id);
        want_copies(tx, layer_id, true)?;
        let adoption = Published { index: tx.index(), unix_time: tx.time().unix };
        publications::put_adoption(tx, layer_id, adoption);
    }
    Ok(id)
}

/// Creates a collection whose layer lies over those of the source.
fn create_over(
    tx: &mut Transaction<'_>,
    source: &Source,
    target: &CollectionName,
    settings: Settings,
    origin: Option<Origin>,
) -> Result<CollectionId, RequestError> {
    let Source { read_view, .. } = source;
    ahead::require_no_revival(tx, &source.name, read_view)?;

    let since = tx.time().since(read_view.time);
    let mut below = Vec::with_capacity(read_view.layers.len());
    let mut counts = source.counts.unwrap_or(Counts { inexact: true, ..Counts::default() });
    for layer in &read_view.layers {
        let row = tx.layer(layer.layer)?;
        let stored = &row.stored;
        if stored.first_write == 0 || stored.first_write > layer.max_version {
            continue;
        }
        // Expired records are subtracted from the source's counts, but never from the clone's.
        counts.inexact |= stored.next_expiry.is_some() || stored.retained > 0 || row.pass.is_some();
        below.push(LayerRef { shift: layer.shift.after(since), ..*layer });
    }

    if below.len() > CLONE_DEPTH_MAX {
        let message = format!(
            "the clone would read through {} layers, the limit is {CLONE_DEPTH_MAX}",
            below.len()
        );
        return Err(Failure::new(Code::DepthExceeded, message).into());
    }

    let id = CollectionId(new_id(tx)?);
    let layer_id = catalog::first_layer(id);
    for layer in &below {
        retain(tx, layer.layer, layer.max_version, RetainedBy::Layer(layer_id), &source.name)?;
    }
    // The clone shows the versions of its source even if it omits the layer that has adopted them.
    if let Some(top) = read_view.layers.first()
        && below.first().is_some_and(|nearest| nearest.layer != top.layer)
        && let Some(adoption) = adoption(tx, top.layer)?
    {
        publications::put_adoption(tx, layer_id, adoption);
    }

    times::put_arrival(tx, layer_id)?;
    let layer = Layer { below, counts, ..new_layer(tx, id, settings) };
    put_collection(tx, target, id, &layer, origin)?;
    Ok(id)
}

pub fn drop_collection(
    tx: &mut Transaction<'_>,
    name: &CollectionName,
    dependants: Dependants,
    disposal: Disposal,
) -> Result<v1::DropCollectionResponse, RequestError> {
    let dropped = drop_with_dependants(tx, name, dependants)?;
    let count = dropped.len() as u64;
    dispose_of(tx, dropped, disposal)?;
    Ok(v1::DropCollectionResponse { index: tx.index(), dropped: count })
}

/// Drops a collection, and treats its clones as `dependants` says. Returns the ids of all
/// dropped collections.
pub fn drop_with_dependants(
    tx: &mut Transaction<'_>,
    name: &CollectionName,
    dependants: Dependants,
) -> Result<Vec<CollectionId>, RequestError> {
    let mut to_drop = vec![(name.clone(), tx.collection(name)?)];
    let mut seen = BTreeSet::from([to_drop[0].1.collection_id]);
    while let Some((name, entry)) = to_drop.pop() {
        let clones = match dependants {
            Dependants::Detach => BTreeMap::new(),
            Dependants::Refuse | Dependants::Cascade | Dependants::Materialize => {
                catalog::clones_of(tx, entry.collection_id)?
            }
        };
        match dependants {
            Dependants::Refuse if !clones.is_empty() => {
                return Err(has_dependants(&name, &clones, tx.client.as_deref()).into());
            }
            Dependants::Refuse | Dependants::Detach => {}
            Dependants::Materialize => materialize_all(tx, &clones)?,
            Dependants::Cascade => {
                protection::require_unprotected_clones(tx, clones.keys())?;
                to_drop.extend(
                    clones.into_iter().filter(|(_, clone)| seen.insert(clone.collection_id)),
                );
            }
        }

        // A clone may be in a namespace in which the client has fewer permissions.
        if let Some(client) = &tx.client {
            client.require_indirect(
                &name.namespace,
                Permission::Own,
                "the namespace of a clone",
            )?;
        }

        require_idle(&name, &tx.layer(entry.layer)?)?;
        hooks::check(tx, Proposal::GiveUpName(&name, entry.collection_id))?;
        drop_one(tx, &name, entry)?;
    }
    Ok(seen.into_iter().collect())
}

fn has_dependants(
    name: &CollectionName,
    clones: &BTreeMap<CollectionName, CollectionEntry>,
    client: Option<&RegisteredClient>,
) -> Failure {
    let may_read = |clone: &&CollectionName| {
        client.is_none_or(|it| it.has(&clone.namespace, Permission::Read))
    };
    let listed: Vec<String> = clones
        .keys()
        .filter(may_read)
        .take(DEPENDANTS_LISTED_MAX)
        .map(CollectionName::to_string)
        .collect();
    let more = match clones.len() - listed.len() {
        0 => String::new(),
        more if listed.is_empty() => format!("{more} in other namespaces"),
        more => format!(" and {more} more"),
    };
    Failure::new(
        Code::HasDependants,
        format!("{name} has clones that read its records: {}{more}", listed.join(", ")),
    )
}
