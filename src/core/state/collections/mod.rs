//! Commands on namespaces and collections.
//!
//! Dropping a collection frees its name immediately. Garbage collection removes its records later;
//! until then the collection can be restored. A new collection under the same name has another id
//! and another layer, and sees none of the old records. Deleting all records *truncates* a
//! collection: it gets a new layer.
//!
//! Decoding has already checked lengths and names in commands.

mod clones;
mod disposal;
mod log;
mod materialize;
mod retention;

use ratoon_api::limits::EVENTS_MAX;
use ratoon_model::limits::{
    COLLECTIONS_MAX, HISTORY_MS_DEFAULT, NAMESPACE_COLLECTIONS_MAX, NAMESPACES_MAX,
    RANGE_BOUNDS_BYTES_MAX, RANGES_PER_LAYER_MAX, UNDO_MS_DEFAULT, VALUE_BYTES_MAX,
};
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::log_entry::Kind;
use ratoon_model::types::{
    Code, CollectionId, CollectionName, DeleteRange, Failure, LayerId, Name, Note, SettingsChange,
};

use super::apply::Execution;
use super::audit::shown_range;
use super::error::{RequestError, StateError};
use super::key::{Expiring, Key};
use super::read::range_deletions::RangeDeletion;
use super::stored::{
    AtIndex, Change, ChangeLog, CollectionEntry, CollectionEvent, Commit, Copies, Counts,
    Descriptor, Layer, LayerStored, Namespace, Origin, Placement, RangeEnd, Settings,
    SourceNamespace,
};
use super::visibility::require_idle;
use super::{catalog, rows};

pub use disposal::Disposal;
pub use log::count_all;
pub use materialize::next_step;

impl Execution<'_> {
    pub fn create_namespace(&mut self, name: &Name) -> Result<(), RequestError> {
        self.add_namespace(name, None)
    }

    fn add_namespace(
        &mut self,
        name: &Name,
        source: Option<SourceNamespace>,
    ) -> Result<(), RequestError> {
        let key = Key::Namespace(name.clone());
        if self.find::<Namespace>(&key)?.is_some() {
            let message = format!("namespace {name} exists already");
            return Err(Failure::new(Code::AlreadyExists, message).into());
        }
        if self.state.counters.namespaces >= NAMESPACES_MAX as u64 {
            return Err(limit_reached("namespaces", NAMESPACES_MAX as u64).into());
        }
        let created_index = self.index();
        let created_unix_ms = self.time().unix_ms;
        let row = Namespace { created_index, created_unix_ms, source, ..Namespace::default() };
        self.transaction.put(&key, &row);
        self.state.counters.namespaces += 1;
        Ok(())
    }

    pub fn drop_namespace(&mut self, name: &Name) -> Result<(), RequestError> {
        let row = catalog::require_namespace(&self.transaction, name)?;
        if rows::collections(Some(name)).first(&self.transaction)?.is_some() {
            let message = format!("namespace {name} has collections");
            return Err(Failure::new(Code::NamespaceNotEmpty, message).into());
        }
        self.unlink_namespace(name)?;
        self.forget_merges_of(name)?;
        self.set_file_store(name, "")?;
        self.remove_slots(|namespace, _| namespace == name)?;
        self.remove_locks_in(&name.into())?;
        self.transaction.delete(&Key::Namespace(name.clone()));
        self.set_deadline(Expiring::Namespace(name.clone()), None)?;
        decrement("namespaces", &mut self.state.counters.namespaces)?;
        self.dismiss_guests(name, &row)?;
        self.leave_family(name, &row)?;
        Ok(())
    }

    pub fn create_collection(
        &mut self,
        name: &CollectionName,
        change: &SettingsChange,
    ) -> Result<v1::Collection, RequestError> {
        let settings = updated_settings(default_settings(), change);
        self.require_free(name)?;
        self.require_unprotected(&name.namespace)?;
        self.require_capacity(1)?;
        self.require_room_in(&name.namespace)?;
        let id = self.new_id()?;
        let layer = self.new_layer(id, settings);
        self.put_collection(name, id, &layer, None)?;
        self.require_one_place(&name.into())?;
        Ok(v1::Collection {
            name: Some(name.into()),
            collection_id: id,
            created_index: self.index(),
            created_unix_ms: self.time().unix_ms,
            ..Default::default()
        })
    }

    pub fn configure_collection(
        &mut self,
        name: &CollectionName,
        change: &SettingsChange,
    ) -> Result<(), RequestError> {
        let CollectionEntry { collection_id, layer, .. } = self.collection(name)?;
        let mut row = self.layer(layer)?;
        // A mirror takes all other settings from its source.
        let SettingsChange { history_ms, undo_ms, .. } = *change;
        if *change != (SettingsChange { history_ms, undo_ms, ..Default::default() }) {
            require_idle(name, &row)?;
        }
        self.put_event(collection_id, catalog::placement(&self.transaction, collection_id)?)?;
        row.settings = updated_settings(row.settings, change);
        self.transaction.put(&Key::Layer(layer), &row);
        if let Some(undo_ms) = undo_ms {
            self.shorten_undo(collection_id, undo_ms)?;
        }
        let Some(history_ms) = history_ms else { return Ok(()) };
        // Truncated content is kept as long as the rest of the history.
        for older in catalog::layers_of(&self.transaction, collection_id)? {
            if older != layer
                && let Some(mut row) = self.find::<Layer>(&Key::Layer(older))?
            {
                row.settings.history_ms = history_ms;
                self.transaction.put(&Key::Layer(older), &row);
            }
        }
        Ok(())
    }

    pub fn rename_collection(
        &mut self,
        from: &CollectionName,
        to: &CollectionName,
    ) -> Result<(), RequestError> {
        let entry = self.collection(from)?;
        self.require_free(to)?;
        if to.namespace != from.namespace {
            self.require_room_in(&to.namespace)?;
        }
        require_idle(from, &self.layer(entry.layer)?)?;
        self.require_no_archive(from, entry.collection_id)?;
        self.move_collection(from, to, &entry)?;
        self.require_one_place(&to.into())?;
        Ok(())
    }

    /// Renames a collection without the checks of a rename. The name `to` must be free.
    pub fn move_collection(
        &mut self,
        from: &CollectionName,
        to: &CollectionName,
        entry: &CollectionEntry,
    ) -> Result<(), StateError> {
        self.move_replication(from, Some(to))?;
        self.transaction.delete(&Key::Collection(from.clone()));
        self.mark_rearranged(from)?;
        self.put_name(to, entry)?;
        // A clone that takes the place of its source must not expire later.
        self.set_deadline(Expiring::Collection(entry.collection_id), None)
    }

    /// Gives a collection another name, after its old name was deleted.
    pub fn put_name(
        &mut self,
        to: &CollectionName,
        entry: &CollectionEntry,
    ) -> Result<(), StateError> {
        let descriptor = Descriptor {
            namespace: to.namespace.to_string(),
            name: to.name.to_string(),
            ..self.descriptor(entry.collection_id)?
        };
        self.transaction.put(&Key::Collection(to.clone()), entry);
        self.put_arrival(entry.layer)?;
        self.mark_rearranged(to)?;
        self.put_descriptor(entry.collection_id, &descriptor)
    }

    /// Records that the current names in its namespace no longer tell which collections it had at
    /// an earlier revision.
    fn mark_rearranged(&mut self, name: &CollectionName) -> Result<(), StateError> {
        let key = Key::Namespace(name.namespace.clone());
        if let Some(row) = self.find::<Namespace>(&key)? {
            self.transaction.put(&key, &Namespace { rearranged_index: self.index(), ..row });
        }
        Ok(())
    }

    /// Drops one collection, even if it has clones. Garbage collection removes its records later.
    pub fn drop_one(
        &mut self,
        name: &CollectionName,
        entry: CollectionEntry,
    ) -> Result<(), StateError> {
        let CollectionEntry { collection_id, layer, .. } = entry;
        let descriptor = self.descriptor(collection_id)?;
        let index = self.index();
        self.transaction.delete(&Key::Collection(name.clone()));
        self.mark_rearranged(name)?;
        self.put_descriptor(collection_id, &Descriptor { dropped: true, ..descriptor })?;
        let dropped = Key::Dropped { name: name.clone(), collection_id };
        self.transaction.put(&dropped, &AtIndex { index });
        self.close_layer(layer)?;
        self.move_replication(name, None)?;
        self.set_deadline(Expiring::Collection(collection_id), None)?;
        decrement("collections", &mut self.state.counters.collections)
    }

    /// Gives a dropped collection a name again.
    pub fn undrop(&mut self, id: CollectionId, name: &CollectionName) -> Result<(), RequestError> {
        self.require_free(name)?;
        self.require_capacity(1)?;
        self.require_room_in(&name.namespace)?;
        let layer_id = self.restorable_layer(id, name)?;
        let layer = Layer { closed_at: None, ..self.layer(layer_id)? };

        let dropped = self.descriptor(id)?;
        let last_name = catalog::name_in(&dropped)?;
        self.transaction.delete(&Key::Dropped { name: last_name, collection_id: id });
        self.put_arrival(layer_id)?;
        self.mark_rearranged(name)?;
        self.transaction.put(&Key::Layer(layer_id), &layer);
        self.put_entry(name, layer_id, &layer);
        let descriptor = Descriptor { name: name.name.to_string(), dropped: false, ..dropped };
        self.put_descriptor(id, &descriptor)?;
        self.state.counters.collections += 1;
        self.require_one_place(&name.into())
    }

    /// The last layer of a dropped collection. Fails unless it still has its content, and no other
    /// restore writes to it.
    pub fn restorable_layer(
        &self,
        id: CollectionId,
        name: &CollectionName,
    ) -> Result<LayerId, RequestError> {
        let layer_id = catalog::require_restorable(&self.transaction, id, name)?;
        require_idle(name, &self.layer(layer_id)?)?;
        Ok(layer_id)
    }

    /// Ends all writes to a layer. Once the layer's GC horizon has reached this entry's index, only
    /// retention references keep the content of the layer.
    pub fn close_layer(&mut self, id: LayerId) -> Result<(), StateError> {
        let mut layer = self.layer(id)?;
        layer.closed_at = Some(self.index());
        let stored = &mut layer.stored;
        stored.superseded = stored.versions.saturating_sub(stored.retained);
        self.transaction.put(&Key::Layer(id), &layer);
        Ok(())
    }

    pub fn delete_range(&mut self, range: &DeleteRange) -> Result<(), RequestError> {
        let layer_id = self.collection(&range.collection)?.layer;
        let layer = self.layer(layer_id)?;
        require_idle(&range.collection, &layer)?;
        self.require_writable(&range.collection, &layer)?;

        let collection_id = layer.collection_id;
        let mut entry = self.log_entry(Kind::Delete, Note::default());
        if range.start.is_empty() && range.end.is_empty() {
            count_all(&mut entry, &layer);
            self.truncate(&range.collection, layer_id, layer)?;
        } else {
            entry.object = shown_range(&range.start, &range.end);
            self.add_range_deletion(range, layer_id, layer)?;
        }
        // People delete to free space, so the log retains nothing beyond the history.
        self.append_to_log(collection_id, entry, None)?;
        Ok(())
    }

    /// Empties a collection: it continues in a new layer. The old layer is kept as long as the
    /// history.
    fn truncate(
        &mut self,
        name: &CollectionName,
        old_id: LayerId,
        Layer { collection_id, settings, .. }: Layer,
    ) -> Result<(), StateError> {
        let descriptor = self.descriptor(collection_id)?;
        let id = self.new_id()?;
        let new = self.new_layer(collection_id, settings);
        self.close_layer(old_id)?;
        self.transaction.put(&Key::Layer(id), &new);
        self.put_entry(name, id, &new);
        self.put_descriptor(collection_id, &Descriptor { layer: id, ..descriptor })
    }

    fn add_range_deletion(
        &mut self,
        range: &DeleteRange,
        layer: LayerId,
        mut row: Layer,
    ) -> Result<(), RequestError> {
        self.require_room_for_range(layer, &row, range)?;
        let index = self.index();
        let end = (!range.end.is_empty()).then(|| range.end.to_vec());
        let key = Key::Range { layer, start: range.start.clone(), index };
        self.transaction.put(&key, &RangeEnd { key: end.clone() });
        self.log_change(layer, &mut row, &range.start, Change::DeleteRange { end });
        let stored = &mut row.stored;
        stored.ranges += 1;
        if stored.first_write == 0 {
            stored.first_write = index;
        }
        // The number of versions in the range is unknown. This estimate makes a pass likely.
        stored.superseded += 1 + stored.versions / 4;
        row.counts.inexact = true;
        self.transaction.put(&Key::Layer(layer), &row);
        self.put_entry(&range.collection, layer, &row);
        Ok(())
    }

    fn require_room_for_range(
        &self,
        id: LayerId,
        layer: &Layer,
        range: &DeleteRange,
    ) -> Result<(), RequestError> {
        let hint = "delete all records, or wait: garbage collection removes deleted ranges \
                    that are older than the history, unless a tag or a clone needs them; \
                    if the collection is itself a clone, materialize it first";
        if layer.stored.ranges >= RANGES_PER_LAYER_MAX {
            let what = "deleted ranges in one collection";
            return Err(limit_reached(what, RANGES_PER_LAYER_MAX).hint(hint).into());
        }
        let stored = RangeDeletion::all(&self.transaction, id)?;
        self.count_metadata(stored.iter().map(RangeDeletion::cost_bytes).sum());
        let stored_bytes: usize = stored.iter().map(RangeDeletion::bounds_bytes).sum();
        if stored_bytes + range.start.len() + range.end.len() > RANGE_BOUNDS_BYTES_MAX {
            let what = "bytes in the bounds of one collection's deleted ranges";
            return Err(limit_reached(what, RANGE_BOUNDS_BYTES_MAX as u64).hint(hint).into());
        }
        Ok(())
    }

    /// Fails if the collection exists, or its namespace does not.
    pub fn require_free(&self, name: &CollectionName) -> Result<(), RequestError> {
        catalog::require_namespace(&self.transaction, &name.namespace)?;
        if self.find::<CollectionEntry>(&Key::Collection(name.clone()))?.is_some() {
            let message = format!("collection {name} exists already");
            return Err(Failure::new(Code::AlreadyExists, message).into());
        }
        self.require_unreserved(name)
    }

    pub fn require_capacity(&self, more: u64) -> Result<(), Failure> {
        match self.state.counters.collections + more > COLLECTIONS_MAX as u64 {
            true => Err(limit_reached("collections", COLLECTIONS_MAX as u64)),
            false => Ok(()),
        }
    }

    /// Fails if one more collection would exceed the limit up to which a namespace supports clones,
    /// tags, merges and mirrors.
    pub fn require_room_in(&self, namespace: &Name) -> Result<(), RequestError> {
        let limit = NAMESPACE_COLLECTIONS_MAX;
        let may_be_full = self.state.counters.collections >= limit as u64;
        if may_be_full && catalog::count_collections(&self.transaction, namespace, limit)? == limit
        {
            let message = format!("namespace {namespace} has its limit of {limit} collections");
            let hint =
                "drop some, use another namespace, or use prefixes of keys in one collection";
            return Err(Failure::new(Code::LimitReached, message).hint(hint).into());
        }
        Ok(())
    }

    /// Allocates the next id for a collection or a layer. A collection and its first layer have the
    /// same id.
    pub fn new_id(&mut self) -> Result<u64, StateError> {
        let id = self.state.counters.next_layer;
        let next = id.checked_add(1);
        self.state.counters.next_layer =
            next.ok_or_else(|| StateError::corrupt("the counter of layers overflows"))?;
        Ok(id)
    }

    /// Creates a collection and its first layer.
    pub fn put_collection(
        &mut self,
        name: &CollectionName,
        id: CollectionId,
        layer: &Layer,
        origin: Option<Origin>,
    ) -> Result<(), StateError> {
        self.transaction.put(&Key::Layer(id), layer);
        self.put_entry(name, id, layer);
        let descriptor = Descriptor {
            namespace: name.namespace.to_string(),
            name: name.name.to_string(),
            layer: id,
            created: self.commit(),
            dropped: false,
            origin,
        };
        self.put_descriptor(id, &descriptor)?;
        self.state.counters.collections += 1;
        Ok(())
    }

    /// Writes a layer's row, and the copy of some of its fields in the row of the live collection.
    pub fn put_layer(&mut self, id: LayerId, layer: &Layer) -> Result<(), StateError> {
        self.transaction.put(&Key::Layer(id), layer);
        if layer.closed_at.is_none()
            && let Some(name) = catalog::current_name(&self.transaction, layer.collection_id)?
        {
            self.put_entry(&name, id, layer);
        }
        Ok(())
    }

    fn put_entry(&mut self, name: &CollectionName, id: LayerId, layer: &Layer) {
        let entry = CollectionEntry {
            collection_id: layer.collection_id,
            layer: id,
            ranges: layer.stored.ranges > 0,
            below: layer.below.clone(),
            watermark: layer.frozen.map(|frozen| frozen.watermark),
            staged: layer.staging.map(|staging| staging.version),
        };
        self.transaction.put(&Key::Collection(name.clone()), &entry);
    }

    fn put_descriptor(
        &mut self,
        collection_id: CollectionId,
        descriptor: &Descriptor,
    ) -> Result<(), StateError> {
        let index = self.index();
        let before = catalog::placement(&self.transaction, collection_id)?;
        self.transaction.put(&Key::Descriptor { collection_id, index }, descriptor);
        self.put_event(collection_id, before)
    }

    /// Records for change feeds that this entry has changed a collection as a whole.
    pub fn put_event(
        &mut self,
        collection_id: CollectionId,
        before: Option<Placement>,
    ) -> Result<(), StateError> {
        let key = Key::Event { index: self.index(), collection_id };
        let counters = &mut self.state.counters;
        if rows::find::<CollectionEvent>(&self.transaction, &key)?.is_none() {
            counters.events += 1;
        }
        let oldest = Key::Event { index: counters.events_trimmed_to, collection_id: 0 };
        if counters.events > EVENTS_MAX
            && let Some(((index, collection_id), _)) =
                rows::events().starting_at(&oldest).first(&self.transaction)?
        {
            self.transaction.delete(&Key::Event { index, collection_id });
            counters.events = EVENTS_MAX;
            counters.events_trimmed_to = index;
        }
        let after = catalog::placement(&self.transaction, collection_id)?;
        let layer = after.as_ref().map(|after| self.layer(after.layer)).transpose()?;
        let is_empty = layer.is_some_and(|layer| {
            layer.below.is_empty() && layer.stored.first_write == 0 && layer.changes.trimmed_to == 0
        });
        self.transaction.put(&key, &CollectionEvent { before, after, is_empty, is_purged: false });
        Ok(())
    }

    fn commit(&self) -> Commit {
        Commit { index: self.index(), time: self.time() }
    }

    pub fn collection(&self, name: &CollectionName) -> Result<CollectionEntry, RequestError> {
        catalog::collection(&self.transaction, name)
    }

    pub fn layer(&self, id: LayerId) -> Result<Layer, StateError> {
        catalog::layer(&self.transaction, id)
    }

    fn descriptor(&self, id: CollectionId) -> Result<Descriptor, StateError> {
        catalog::newest_descriptor(&self.transaction, id)
    }

    pub fn new_layer(&self, collection_id: CollectionId, settings: Settings) -> Layer {
        Layer {
            collection_id,
            below: Vec::new(),
            closed_at: None,
            settings,
            counts: Counts::default(),
            stored: LayerStored::default(),
            gc_horizon: self.commit(),
            passed_ms: 0,
            pass: None,
            copies: Copies::default(),
            retentions: 0,
            changes: ChangeLog::default(),
            frozen: None,
            staging: None,
            type_bytes: 0,
        }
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

pub fn limit_reached(what: &str, limit: u64) -> Failure {
    Failure::new(Code::LimitReached, format!("the cluster has reached its limit of {limit} {what}"))
}

fn decrement(what: &str, counter: &mut u64) -> Result<(), StateError> {
    *counter = counter
        .checked_sub(1)
        .ok_or_else(|| StateError::corrupt(format!("fewer {what} are counted than exist")))?;
    Ok(())
}
