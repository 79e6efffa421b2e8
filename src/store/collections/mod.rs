//! Commands on namespaces and collections.
//!
//! Dropping a collection frees its name immediately. Garbage collection removes its records later;
//! until then the collection can be restored. A new collection under the same name has another id
//! and another layer, and sees none of the old records. Deleting all records *truncates* a
//! collection: it gets a new layer.
//!
//! Decoding has already checked lengths and names in commands.

pub mod clones;
pub mod disposal;
pub mod estimate;
pub mod expire;
pub(crate) mod materialize;

use std::cmp::Reverse;
use std::time::Duration;

use ratoon_api::limits::EVENTS_MAX;
use ratoon_model::limits::{
    COLLECTIONS_MAX, HISTORY_MS_DEFAULT, NAMESPACE_COLLECTIONS_MAX, NAMESPACES_MAX, VALUE_BYTES_MAX,
};
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::log_entry::Kind;
use ratoon_model::types::{
    ClusterTime, Code, CollectionId, CollectionName, DeleteRange, Failure, LayerId, Name, Note,
    SettingsChange,
};

use super::error::{RequestError, StateError, decrement, limit_reached};
use super::history::log::count_all;
use super::key::Expiring;
use super::layers::put_entry;
use super::read::covers::RangeDeletion;
use super::stored::{
    AtIndex, Change, ChangeLog, CollectionEntry, CollectionEvent, Copies, Counts, Descriptor,
    Layer, LayerStored, Namespace, Origin, Placement, Settings, SourceNamespace,
};
use super::transaction::Transaction;
use super::transaction::audit::shown_range;
use super::visibility::{require_idle, times};
use super::{catalog, change_log, deadlines, deleted_ranges, protection, write};
use crate::history::log::{append_to_log, log_entry, shorten_undo};
use crate::tables::{COLLECTIONS, DESCRIPTORS, DROPPED, EVENTS, LAYERS, NAMESPACES};
use crate::transaction::hooks::{self, Event, Proposal};

pub use disposal::Disposal;

pub use materialize::next_step;

/// How long the content before a merge, a restore or a replacing import stays readable.
pub const UNDO_MS_DEFAULT: u64 = 30 * 24 * 3600 * 1000;

pub fn create_namespace(tx: &mut Transaction<'_>, name: &Name) -> Result<(), RequestError> {
    add_namespace(tx, name, None)
}

fn add_namespace(
    tx: &mut Transaction<'_>,
    name: &Name,
    source: Option<SourceNamespace>,
) -> Result<(), RequestError> {
    if NAMESPACES.get(tx, name)?.is_some() {
        let message = format!("namespace {name} exists already");
        return Err(Failure::new(Code::AlreadyExists, message).into());
    }
    if tx.state.counters.namespaces >= NAMESPACES_MAX as u64 {
        return Err(limit_reached("namespaces", NAMESPACES_MAX as u64).into());
    }
    let created_index = tx.index();
    let created_at = tx.time().unix;
    let row = Namespace { created_index, created_at, source, ..Namespace::default() };
    NAMESPACES.put(tx, name, &row);
    tx.state.counters.namespaces += 1;
    Ok(())
}

pub fn drop_namespace(tx: &mut Transaction<'_>, name: &Name) -> Result<(), RequestError> {
    let row = catalog::require_namespace(tx, name)?;
    if COLLECTIONS.with_prefix(name).first(tx)?.is_some() {
        let message = format!("namespace {name} has collections");
        return Err(Failure::new(Code::NamespaceNotEmpty, message).into());
    }
    hooks::check(tx, Proposal::CloseNamespace(name))?;

    NAMESPACES.delete(tx, name);
    deadlines::set_deadline(tx, Expiring::Namespace(name.clone()), None)?;
    decrement("namespaces", &mut tx.state.counters.namespaces)?;
    Ok(hooks::announce(tx, Event::NamespaceDropped(name, &row))?)
}

pub fn create_collection(
    tx: &mut Transaction<'_>,
    name: &CollectionName,
    change: &SettingsChange,
) -> Result<v1::Collection, RequestError> {
    let settings = updated_settings(default_settings(), change);
    require_free(tx, name)?;
    protection::require_unprotected(tx, &name.namespace)?;
    require_capacity(tx, 1)?;
    require_room_in(tx, &name.namespace)?;
    let id = CollectionId(new_id(tx)?);
    let layer = new_layer(tx, id, settings);
    put_collection(tx, name, id, &layer, None)?;
    hooks::check(tx, Proposal::KeepName(&name.into()))?;
    Ok(v1::Collection {
        name: Some(name.into()),
        collection_id: id.0,
        created_index: tx.index(),
        created_unix_ms: tx.time().unix.as_millis(),
        ..Default::default()
    })
}

pub fn configure_collection(
    tx: &mut Transaction<'_>,
    name: &CollectionName,
    change: &SettingsChange,
) -> Result<(), RequestError> {
    let CollectionEntry { collection_id, layer, .. } = tx.collection(name)?;
    let mut row = tx.layer(layer)?;
    // A mirror takes all other settings from its source.
    let SettingsChange { history_ms, undo_ms, .. } = *change;
    if *change != (SettingsChange { history_ms, undo_ms, ..Default::default() }) {
        require_idle(name, &row)?;
    }
    put_event(tx, collection_id, catalog::placement(tx, collection_id)?)?;
    row.settings = updated_settings(row.settings, change);
    LAYERS.put(tx, &layer, &row);
    if let Some(undo_ms) = undo_ms {
        shorten_undo(tx, collection_id, Duration::from_millis(undo_ms))?;
    }
    let Some(history_ms) = history_ms else { return Ok(()) };
    // Truncated content is kept as long as the rest of the history.
    for older in catalog::layers_of(tx, collection_id)? {
        if older != layer
            && let Some(mut row) = LAYERS.get(tx, &older)?
        {
            row.settings.history_ms = history_ms;
            LAYERS.put(tx, &older, &row);
        }
    }
    Ok(())
}

pub fn rename_collection(
    tx: &mut Transaction<'_>,
    from: &CollectionName,
    to: &CollectionName,
) -> Result<(), RequestError> {
    let entry = tx.collection(from)?;
    require_free(tx, to)?;
    if to.namespace != from.namespace {
        require_room_in(tx, &to.namespace)?;
    }
    require_idle(from, &tx.layer(entry.layer)?)?;
    hooks::check(tx, Proposal::GiveUpName(from, entry.collection_id))?;
    move_collection(tx, from, to, &entry)?;
    hooks::check(tx, Proposal::KeepName(&to.into()))?;
    Ok(())
}

/// Renames a collection without the checks of a rename. The name `to` must be free.
pub fn move_collection(
    tx: &mut Transaction<'_>,
    from: &CollectionName,
    to: &CollectionName,
    entry: &CollectionEntry,
) -> Result<(), StateError> {
    hooks::announce(tx, Event::CollectionMoved { from, to: Some(to) })?;
    COLLECTIONS.delete(tx, from);
    mark_rearranged(tx, from)?;
    put_name(tx, to, entry)?;
    // A clone that takes the place of its source must not expire later.
    deadlines::set_deadline(tx, Expiring::Collection(entry.collection_id), None)
}

/// Gives a collection another name, after its old name was deleted.
pub fn put_name(
    tx: &mut Transaction<'_>,
    to: &CollectionName,
    entry: &CollectionEntry,
) -> Result<(), StateError> {
    let descriptor = Descriptor {
        namespace: to.namespace.to_string(),
        name: to.name.to_string(),
        ..tx.descriptor(entry.collection_id)?
    };
    COLLECTIONS.put(tx, to, entry);
    times::put_arrival(tx, entry.layer)?;
    mark_rearranged(tx, to)?;
    put_descriptor(tx, entry.collection_id, &descriptor)
}

/// Records that the current names in its namespace no longer tell which collections it had at
/// an earlier revision.
fn mark_rearranged(tx: &mut Transaction<'_>, name: &CollectionName) -> Result<(), StateError> {
    if let Some(row) = NAMESPACES.get(tx, &name.namespace)? {
        NAMESPACES.put(tx, &name.namespace, &Namespace { rearranged_index: tx.index(), ..row });
    }
    Ok(())
}

/// Drops one collection, even if it has clones. Garbage collection removes its records later.
pub fn drop_one(
    tx: &mut Transaction<'_>,
    name: &CollectionName,
    entry: CollectionEntry,
) -> Result<(), StateError> {
    let CollectionEntry { collection_id, layer, .. } = entry;
    let descriptor = tx.descriptor(collection_id)?;
    let index = tx.index();
    COLLECTIONS.delete(tx, name);
    mark_rearranged(tx, name)?;
    put_descriptor(tx, collection_id, &Descriptor { dropped: true, ..descriptor })?;
    let dropped = (name.clone(), collection_id);
    DROPPED.put(tx, &dropped, &AtIndex { index });
    close_layer(tx, layer)?;
    hooks::announce(tx, Event::CollectionMoved { from: name, to: None })?;
    deadlines::set_deadline(tx, Expiring::Collection(collection_id), None)?;
    decrement("collections", &mut tx.state.counters.collections)
}

/// Gives a dropped collection a name again.
pub fn undrop(
    tx: &mut Transaction<'_>,
    id: CollectionId,
    name: &CollectionName,
) -> Result<(), RequestError> {
    require_free(tx, name)?;
    require_capacity(tx, 1)?;
    require_room_in(tx, &name.namespace)?;
    let layer_id = restorable_layer(tx, id, name)?;
    let layer = Layer { closed_at: None, ..tx.layer(layer_id)? };

    let dropped = tx.descriptor(id)?;
    let last_name = catalog::name_in(&dropped)?;
    DROPPED.delete(tx, &(last_name, id));
    times::put_arrival(tx, layer_id)?;
    mark_rearranged(tx, name)?;
    LAYERS.put(tx, &layer_id, &layer);
    put_entry(tx, name, layer_id, &layer);
    let descriptor = Descriptor { name: name.name.to_string(), dropped: false, ..dropped };
    put_descriptor(tx, id, &descriptor)?;
    tx.state.counters.collections += 1;
    hooks::check(tx, Proposal::KeepName(&name.into()))
}

/// The last layer of a dropped collection. Fails unless it still has its content, and no other
/// restore writes to it.
pub fn restorable_layer(
    tx: &Transaction<'_>,
    id: CollectionId,
    name: &CollectionName,
) -> Result<LayerId, RequestError> {
    let layer_id = catalog::require_restorable(tx, id, name)?;
    require_idle(name, &tx.layer(layer_id)?)?;
    Ok(layer_id)
}

/// Ends all writes to a layer. Once the layer's GC horizon has reached this entry's index, only
/// retention references keep the content of the layer.
pub fn close_layer(tx: &mut Transaction<'_>, id: LayerId) -> Result<(), StateError> {
    let mut layer = tx.layer(id)?;
    layer.closed_at = Some(tx.index());
    let stored = &mut layer.stored;
    stored.superseded = stored.versions.saturating_sub(stored.retained);
    LAYERS.put(tx, &id, &layer);
    Ok(())
}

pub fn delete_range(tx: &mut Transaction<'_>, range: &DeleteRange) -> Result<(), RequestError> {
    let layer_id = tx.collection(&range.collection)?.layer;
    let layer = tx.layer(layer_id)?;
    require_idle(&range.collection, &layer)?;
    write::require_writable(tx, &range.collection, &layer)?;

    let collection_id = layer.collection_id;
    let mut entry = log_entry(tx, Kind::Delete, Note::default());
    if range.start.is_empty() && range.end.is_empty() {
        count_all(&mut entry, &layer);
        truncate(tx, &range.collection, layer_id, layer)?;
    } else {
        entry.object = shown_range(&range.start, &range.end);
        add_range_deletion(tx, range, layer_id, layer)?;
    }
    // People delete to free space, so the log retains nothing beyond the history.
    append_to_log(tx, collection_id, entry, None)?;
    Ok(())
}

/// Empties a collection: it continues in a new layer. The old layer is kept as long as the
/// history.
fn truncate(
    tx: &mut Transaction<'_>,
    name: &CollectionName,
    old_id: LayerId,
    Layer { collection_id, settings, .. }: Layer,
) -> Result<(), StateError> {
    let descriptor = tx.descriptor(collection_id)?;
    let id = LayerId(new_id(tx)?);
    let new = new_layer(tx, collection_id, settings);
    close_layer(tx, old_id)?;
    LAYERS.put(tx, &id, &new);
    put_entry(tx, name, id, &new);
    put_descriptor(tx, collection_id, &Descriptor { layer: id, ..descriptor })
}

fn add_range_deletion(
    tx: &mut Transaction<'_>,
    range: &DeleteRange,
    layer: LayerId,
    mut row: Layer,
) -> Result<(), RequestError> {
    let index = tx.index();
    let end = Some(range.end.clone()).filter(|end| !end.is_empty());
    let deletion = RangeDeletion { start: range.start.clone(), end, index };
    deleted_ranges::add(tx, layer, &row, &deletion)?;

    let end = deletion.end.map(Vec::from);
    change_log::log_change(tx, layer, &mut row, &range.start, Change::DeleteRange { end });
    let stored = &mut row.stored;
    stored.ranges += 1;
    if stored.first_write == 0 {
        stored.first_write = index;
    }
    // The number of versions in the range is unknown. This estimate makes a pass likely.
    stored.superseded += 1 + stored.versions / 4;
    row.counts.inexact = true;
    LAYERS.put(tx, &layer, &row);
    put_entry(tx, &range.collection, layer, &row);
    Ok(())
}

/// Fails if the collection exists, or its namespace does not.
pub fn require_free(tx: &Transaction<'_>, name: &CollectionName) -> Result<(), RequestError> {
    catalog::require_namespace(tx, &name.namespace)?;
    if COLLECTIONS.get(tx, name)?.is_some() {
        let message = format!("collection {name} exists already");
        return Err(Failure::new(Code::AlreadyExists, message).into());
    }
    hooks::check(tx, Proposal::TakeName(name))
}

pub fn require_capacity(tx: &Transaction<'_>, more: u64) -> Result<(), Failure> {
    if tx.state.counters.collections + more > COLLECTIONS_MAX as u64 {
        return Err(limit_reached("collections", COLLECTIONS_MAX as u64));
    }
    Ok(())
}

/// Fails if one more collection would exceed the limit up to which a namespace supports clones,
/// tags, merges and mirrors.
pub fn require_room_in(tx: &Transaction<'_>, namespace: &Name) -> Result<(), RequestError> {
    let limit = NAMESPACE_COLLECTIONS_MAX;
    let may_be_full = tx.state.counters.collections >= limit as u64;
    if may_be_full && catalog::count_collections(tx, namespace, limit)? == limit {
        let message = format!("namespace {namespace} has its limit of {limit} collections");
        let hint = "drop some, use another namespace, or use prefixes of keys in one collection";
        return Err(Failure::new(Code::LimitReached, message).hint(hint).into());
    }
    Ok(())
}

/// Allocates the next id for a collection or a layer. A collection and its first layer have the
/// same id.
pub fn new_id(tx: &mut Transaction<'_>) -> Result<u64, StateError> {
    let id = tx.state.counters.next_layer;
    let next = id.checked_add(1);
    tx.state.counters.next_layer =
        next.ok_or_else(|| StateError::corrupt("the counter of layers overflows"))?;
    Ok(id)
}

/// Creates a collection and its first layer.
pub fn put_collection(
    tx: &mut Transaction<'_>,
    name: &CollectionName,
    id: CollectionId,
    layer: &Layer,
    origin: Option<Origin>,
) -> Result<(), StateError> {
    let layer_id = catalog::first_layer(id);
    LAYERS.put(tx, &layer_id, layer);
    put_entry(tx, name, layer_id, layer);
    let descriptor = Descriptor {
        namespace: name.namespace.to_string(),
        name: name.name.to_string(),
        layer: layer_id,
        created: tx.commit(),
        dropped: false,
        origin,
    };
    put_descriptor(tx, id, &descriptor)?;
    tx.state.counters.collections += 1;
    Ok(())
}

fn put_descriptor(
    tx: &mut Transaction<'_>,
    collection_id: CollectionId,
    descriptor: &Descriptor,
) -> Result<(), StateError> {
    let index = tx.index();
    let before = catalog::placement(tx, collection_id)?;
    DESCRIPTORS.put(tx, &(collection_id, Reverse(index)), descriptor);
    put_event(tx, collection_id, before)
}

/// Records for change feeds that this entry has changed a collection as a whole.
pub fn put_event(
    tx: &mut Transaction<'_>,
    collection_id: CollectionId,
    before: Option<Placement>,
) -> Result<(), StateError> {
    let key = (tx.index(), collection_id);
    let counters = &mut tx.state.counters;
    if EVENTS.get(&tx.rows, &key)?.is_none() {
        counters.events += 1;
    }
    let oldest = (counters.events_trimmed_to, CollectionId(0));
    if counters.events > EVENTS_MAX
        && let Some(((index, collection_id), _)) =
            EVENTS.scan().starting_at(&oldest).first(&tx.rows)?
    {
        EVENTS.delete(&mut tx.rows, &(index, collection_id));
        counters.events = EVENTS_MAX;
        counters.events_trimmed_to = index;
    }
    let after = catalog::placement(tx, collection_id)?;
    let layer = after.as_ref().map(|after| tx.layer(after.layer)).transpose()?;
    let is_empty = layer.is_some_and(|layer| {
        layer.below.is_empty() && layer.stored.first_write == 0 && layer.changes.trimmed_to == 0
    });
    EVENTS.put(tx, &key, &CollectionEvent { before, after, is_empty, is_purged: false });
    Ok(())
}

pub fn new_layer(tx: &Transaction<'_>, collection_id: CollectionId, settings: Settings) -> Layer {
    Layer {
        collection_id,
        below: Vec::new(),
        closed_at: None,
        settings,
        counts: Counts::default(),
        stored: LayerStored::default(),
        gc_horizon: tx.commit(),
        passed_at: ClusterTime::ZERO,
        pass: None,
        copies: Copies::default(),
        retentions: 0,
        changes: ChangeLog::default(),
        frozen: None,
        staging: None,
        type_bytes: 0,
    }
}

pub fn default_settings() -> Settings {
    Settings {
        history_ms: HISTORY_MS_DEFAULT,
        undo_ms: UNDO_MS_DEFAULT,
        value_bytes_max: VALUE_BYTES_MAX as u64,
        schema_label: String::new(),
        content_type: String::new(),
    }
}

pub fn updated_settings(settings: Settings, change: &SettingsChange) -> Settings {
    Settings {
        history_ms: change.history_ms.unwrap_or(settings.history_ms),
        undo_ms: change.undo_ms.unwrap_or(settings.undo_ms),
        value_bytes_max: change.value_bytes_max.unwrap_or(settings.value_bytes_max),
        schema_label: change.schema_label.clone().unwrap_or(settings.schema_label),
        content_type: change.content_type.clone().unwrap_or(settings.content_type),
    }
}
