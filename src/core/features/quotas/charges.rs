//! What rows cost, and which namespace pays. Quotas, `du` and the lists of collections all use these functions.
//!
//! | row | costs | is charged to |
//! |---|---|---|
//! | a layer | its versions with their files (visible, staged or old), and its change log | its `owner` |
//! | metadata (`metadata.rs`) | its size | the `owner` of its collection |
//! | an upload (`files/state/uploads.rs`) | the size of its chunk | the namespace that has sent it |
//! | a chunk in its grace period | its size | the namespaces that have sent it |
//! | the replication of a push | its size, as metadata | the namespace of its scope |
//! | a lock | its size, as metadata | the namespace in its name |
//!
//! Sizes are measured before compression and deduplication. So they are the same on every node, and
//! reveal nothing about other namespaces.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{AddAssign, SubAssign};

use ratoon_model::kv::{Batch, Family, View};
use ratoon_model::types::{CollectionId, CollectionName, Index, Name};

use super::metadata;
use crate::features::files::UPLOADS_COLLECTION;
use crate::features::files::messages::ChunkRow;
use crate::store::error::StateError;
use crate::store::key::{self, Key};
use crate::store::overlay::Overlay;
use crate::store::sizes::{layers, version_bytes};
use crate::store::stored::{Charge, Incoming, Layer, Lock, Upload};
use crate::store::{catalog, rows};

/// The least that an uploaded chunk costs. It pays for its rows.
pub const UPLOAD_BYTES_MIN: u64 = 256;

/// What an entry has changed in a charge.
#[derive(Clone, Copy, Default)]
pub struct Change {
    pub growth: Charge,
    /// The part of the stored growth that is never refused.
    pub exempt_bytes: i128,
}

impl Charge {
    /// What counts against the limit of a quota.
    pub fn total(&self) -> i128 {
        self.stored_bytes + self.uploaded_bytes
    }

    /// The charge of a layer. The parts of an S3 upload count as uploaded, not as stored. Otherwise
    /// they would leave no room for their object.
    fn of_layer(layer: &Layer, owner: &CollectionName) -> Charge {
        let mut charge = Charge {
            stored_bytes: version_bytes(layer).into(),
            change_bytes: layer.changes.bytes.into(),
            ..Charge::default()
        };
        let file_bytes = i128::from(layer.stored.file_bytes);
        if owner.name.as_str() == UPLOADS_COLLECTION {
            charge.uploaded_bytes += file_bytes;
        } else {
            charge.stored_bytes += file_bytes;
        }
        charge
    }

    pub(super) fn of_upload(bytes: u64) -> Charge {
        Charge { uploaded_bytes: bytes.into(), ..Charge::default() }
    }

    fn of_metadata(metadata_bytes: i128) -> Charge {
        Charge { metadata_bytes, ..Charge::default() }
    }
}

impl AddAssign for Charge {
    fn add_assign(&mut self, other: Charge) {
        self.stored_bytes += other.stored_bytes;
        self.uploaded_bytes += other.uploaded_bytes;
        self.metadata_bytes += other.metadata_bytes;
        self.change_bytes += other.change_bytes;
        self.deleted_bytes += other.deleted_bytes;
    }
}

impl SubAssign for Charge {
    fn sub_assign(&mut self, other: Charge) {
        self.stored_bytes -= other.stored_bytes;
        self.uploaded_bytes -= other.uploaded_bytes;
        self.metadata_bytes -= other.metadata_bytes;
        self.change_bytes -= other.change_bytes;
        self.deleted_bytes -= other.deleted_bytes;
    }
}

/// The name under which a collection is charged: its last name, or the name under which a
/// replication receives it.
pub fn owner(view: &dyn View, id: CollectionId) -> Result<Option<CollectionName>, StateError> {
    if let Some(descriptor) = catalog::descriptor_at(view, id, Index::MAX)? {
        return catalog::name_in(&descriptor).map(Some);
    }
    let Some(Incoming { namespace, name }) = rows::find(view, &Key::Incoming(id))? else {
        return Ok(None);
    };
    CollectionName::parse(&namespace, &name)
        .map(Some)
        .map_err(|failure| StateError::corrupt(format!("an incoming collection: {failure}")))
}

pub fn uploads_by_namespace(view: &dyn View) -> Result<BTreeMap<Name, Charge>, StateError> {
    let mut charges = BTreeMap::<Name, Charge>::new();
    for row in rows::uploads().rows(view) {
        let (namespace, upload) = row?;
        *charges.entry(namespace).or_default() += Charge::of_upload(upload.bytes);
    }
    Ok(charges)
}

/// The charges of the wanted namespaces, including dropped ones. It reads the row of every layer.
pub fn count(
    view: &dyn View,
    is_wanted: impl Fn(&Name) -> bool,
) -> Result<BTreeMap<Name, Charge>, StateError> {
    let mut charges = uploads_by_namespace(view)?;
    for row in rows::replications(None).rows(view) {
        let (scope, replication) = row?;
        *charges.entry(scope.namespace).or_default() +=
            Charge::of_metadata(metadata::of_replication(replication)?);
    }
    for row in rows::locks().rows(view) {
        let (name, _) = row?;
        let charge = Charge::of_metadata(metadata::of_lock(&name));
        *charges.entry(name.collection.namespace).or_default() += charge;
    }
    let is_uploaded = false;
    for row in rows::unreferenced(is_uploaded).rows(view) {
        let ((_, digest), _) = row?;
        for (namespace, charge) in of_chunk(view, &Key::Chunk(digest))? {
            *charges.entry(namespace).or_default() += charge;
        }
    }
    charges.retain(|namespace, _| is_wanted(namespace));

    let mut collections = BTreeSet::new();
    for row in rows::layers().rows(view) {
        let (_, layer) = row?;
        collections.insert(layer.collection_id);
    }

    for id in collections {
        if let Some(owner) = owner(view, id)?
            && is_wanted(&owner.namespace)
        {
            let charge = of_collection(view, id, &owner)?;
            *charges.entry(owner.namespace).or_default() += charge;
        }
    }
    Ok(charges)
}

fn of_chunk(view: &dyn View, key: &Key) -> Result<Vec<(Name, Charge)>, StateError> {
    let Some(row) = rows::message::<ChunkRow>(view, key)? else { return Ok(Vec::new()) };
    let charge = Charge { deleted_bytes: chunk_bytes(&row).into(), ..Charge::default() };
    Ok(row.deleted_by().map(|namespace| (namespace, charge)).collect())
}

/// The cost of a chunk that no version pays for.
pub fn chunk_bytes(row: &ChunkRow) -> u64 {
    row.charged_bytes().max(UPLOAD_BYTES_MIN)
}

fn of_collection(
    view: &dyn View,
    id: CollectionId,
    owner: &CollectionName,
) -> Result<Charge, StateError> {
    let mut charge = Charge::of_metadata(metadata::of_collection(view, id)?);
    for layer in layers(view, id)? {
        charge += Charge::of_layer(&layer, owner);
    }
    Ok(charge)
}

/// By how much a transaction has changed the result of `count`. It reads only what the transaction has touched.
pub fn changes(
    after: &Overlay<'_>,
    exempt_bytes: &BTreeMap<CollectionId, u64>,
) -> Result<BTreeMap<Name, Change>, StateError> {
    let mut undo = after.undo_of(affects_charges)?;
    let keys = written_keys(&undo)?;
    let before = &Overlay::new(after, &mut undo);
    let mut touched = Touched::new(&keys, before, after)?;

    let mut changes = BTreeMap::<Name, Change>::new();
    for (namespace, charge) in touched.charges(before)? {
        changes.entry(namespace).or_default().growth -= charge;
    }
    for (namespace, charge) in touched.charges(after)? {
        changes.entry(namespace).or_default().growth += charge;
    }
    for (id, bytes) in exempt_bytes {
        if let Some(owner) = owner(after, *id)? {
            changes.entry(owner.namespace).or_default().exempt_bytes += i128::from(*bytes);
        }
    }
    Ok(changes)
}

fn affects_charges(family: Family, row: &[u8]) -> bool {
    use key::{CHUNK, DESCRIPTOR, INCOMING, LAYER, LOCK, LOG, REPLICATION, TAG, UPLOAD};
    match family {
        Family::Meta => {
            matches!(
                row,
                [
                    CHUNK | DESCRIPTOR | INCOMING | LAYER | REPLICATION | LOCK | LOG | TAG | UPLOAD,
                    ..
                ]
            )
        }
        Family::Ranges => true,
        // The row of a layer has the sums of its versions and changes.
        Family::Records | Family::Changes | Family::Times => false,
    }
}

fn written_keys(batch: &Batch) -> Result<Vec<Key>, StateError> {
    let mut keys = Vec::new();
    for family in Family::ALL {
        let written = batch.family(family);
        for key in written.puts.keys().chain(written.deletions.keys()) {
            keys.push(Key::decode(family, key)?);
        }
    }
    Ok(keys)
}

/// The properties of an owner on which its charge depends: its namespace, and whether it holds the
/// parts of S3 uploads.
fn payer(owner: CollectionName) -> (Name, bool) {
    (owner.namespace, owner.name.as_str() == UPLOADS_COLLECTION)
}

/// The part of the state whose charge a transaction may have changed.
struct Touched<'a> {
    written: &'a [Key],
    /// The collections whose `payer` has changed. All their rows count, written or not.
    moved: BTreeSet<CollectionId>,
    /// A cache of the owners of the collections that are not in `moved`.
    owners: BTreeMap<CollectionId, Option<CollectionName>>,
}

impl<'a> Touched<'a> {
    fn new(written: &'a [Key], before: &dyn View, after: &dyn View) -> Result<Self, StateError> {
        let mut moved = BTreeSet::new();
        for key in written {
            if let Key::Descriptor { collection_id: id, .. } | Key::Incoming(id) = key
                && owner(before, *id)?.map(payer) != owner(after, *id)?.map(payer)
            {
                moved.insert(*id);
            }
        }
        Ok(Touched { written, moved, owners: BTreeMap::new() })
    }

    fn charges(&mut self, view: &dyn View) -> Result<Vec<(Name, Charge)>, StateError> {
        let mut charges = Vec::new();
        for id in &self.moved {
            if let Some(owner) = owner(view, *id)? {
                let charge = of_collection(view, *id, &owner)?;
                charges.push((owner.namespace, charge));
            }
        }
        for key in self.written {
            match key {
                Key::Chunk(_) => charges.extend(of_chunk(view, key)?),
                _ => charges.extend(self.charge_of_row(view, key)?),
            }
        }
        Ok(charges)
    }

    fn charge_of_row(
        &mut self,
        view: &dyn View,
        key: &Key,
    ) -> Result<Option<(Name, Charge)>, StateError> {
        match key {
            Key::Upload(namespace, _) => {
                let Some(Upload { bytes, .. }) = rows::find(view, key)? else { return Ok(None) };
                Ok(Some((namespace.clone(), Charge::of_upload(bytes))))
            }
            Key::Replication(scope) => {
                let Some(replication) = rows::find(view, key)? else { return Ok(None) };
                Ok(Some((
                    scope.namespace.clone(),
                    Charge::of_metadata(metadata::of_replication(replication)?),
                )))
            }
            Key::Lock(name) => {
                let Some(Lock { .. }) = rows::find(view, key)? else { return Ok(None) };
                let charge = Charge::of_metadata(metadata::of_lock(name));
                Ok(Some((name.collection.namespace.clone(), charge)))
            }
            Key::Layer(_) => {
                let Some(layer) = rows::find::<Layer>(view, key)? else { return Ok(None) };
                let owner = self.owner_unless_moved(view, layer.collection_id)?;
                Ok(owner.map(|owner| (owner.namespace.clone(), Charge::of_layer(&layer, owner))))
            }
            _ => {
                let Some((id, bytes)) = metadata::of_row(view, key)? else { return Ok(None) };
                let owner = self.owner_unless_moved(view, id)?;
                Ok(owner.map(|owner| (owner.namespace.clone(), Charge::of_metadata(bytes))))
            }
        }
    }

    fn owner_unless_moved(
        &mut self,
        view: &dyn View,
        id: CollectionId,
    ) -> Result<Option<&CollectionName>, StateError> {
        if self.moved.contains(&id) {
            return Ok(None);
        }
        let cached = match self.owners.entry(id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(owner(view, id)?),
        };
        Ok(cached.as_ref())
    }
}
