//! What rows cost, and which namespace pays. Quotas, `du` and `collection describe` all use these functions.
//!
//! | row | costs | is charged to |
//! |---|---|---|
//! | a layer | the keys, values and file sizes of its versions: visible, staged or old | its `owner` |
//! | an upload (`files/uploads.rs`) | the size of its chunk | the namespace that has sent it |
//!
//! Sizes are those before compression and deduplication. So they are the same on every node, and reveal
//! nothing about other namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{AddAssign, SubAssign};

use crate::codec::stored::{Charge, Incoming, Layer, Upload};
use crate::kv::{Family, View};
use crate::state::error::StateError;
use crate::state::files::UPLOADS_COLLECTION;
use crate::state::key::{self, Key};
use crate::state::transaction::Transaction;
use crate::state::{catalog, rows};
use crate::types::{CollectionId, CollectionName, Index, LayerId, Name};

/// The tags of all rows on which a charge depends.
const CHARGED_ROWS: [u8; 4] = [key::LAYER, key::DESCRIPTOR, key::INCOMING, key::UPLOAD];

/// What an entry has changed in a charge.
#[derive(Clone, Copy, Default)]
pub struct Change {
    pub growth: Charge,
    /// The part of the stored growth that is never refused.
    pub exempt_bytes: i128,
}

impl Charge {
    pub fn total(&self) -> i128 {
        self.stored_bytes + self.uploaded_bytes
    }

    /// The parts of an S3 upload count as uploaded. Otherwise they would leave no room for their object.
    fn of_layer(layer: &Layer, owner: &CollectionName) -> Charge {
        let bytes = i128::from(layer.stored.bytes);
        let file_bytes = i128::from(layer.stored.file_bytes);
        if owner.name.as_str() == UPLOADS_COLLECTION {
            Charge { stored_bytes: bytes, uploaded_bytes: file_bytes }
        } else {
            Charge { stored_bytes: bytes + file_bytes, uploaded_bytes: 0 }
        }
    }

    fn of_upload(upload: Upload) -> Charge {
        Charge { stored_bytes: 0, uploaded_bytes: upload.bytes.into() }
    }
}

impl AddAssign for Charge {
    fn add_assign(&mut self, other: Charge) {
        self.stored_bytes += other.stored_bytes;
        self.uploaded_bytes += other.uploaded_bytes;
    }
}

impl SubAssign for Charge {
    fn sub_assign(&mut self, other: Charge) {
        self.stored_bytes -= other.stored_bytes;
        self.uploaded_bytes -= other.uploaded_bytes;
    }
}

/// Both parts of a layer's charge.
pub fn layer_bytes(layer: &Layer) -> u64 {
    layer.stored.bytes.saturating_add(layer.stored.file_bytes)
}

pub fn collection_bytes(view: &dyn View, id: CollectionId) -> Result<u64, StateError> {
    let mut bytes = 0_u64;
    for layer in catalog::layers_of(view, id)? {
        if let Some(layer) = rows::find(view, &Key::Layer(layer))? {
            bytes = bytes.saturating_add(layer_bytes(&layer));
        }
    }
    Ok(bytes)
}

/// The name under which a collection is charged: its last one, or the one under which a link receives it.
/// Below feature level 3, a collection has none until its link has published it.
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
        *charges.entry(namespace).or_default() += Charge::of_upload(upload);
    }
    Ok(charges)
}

/// The charges of all namespaces, including dropped ones. It reads the row of every layer.
pub fn count(view: &dyn View) -> Result<BTreeMap<Name, Charge>, StateError> {
    let mut charges = uploads_by_namespace(view)?;
    for row in rows::layers().rows(view) {
        let (_, layer) = row?;
        if layer_bytes(&layer) > 0
            && let Some(owner) = owner(view, layer.collection_id)?
        {
            let charge = Charge::of_layer(&layer, &owner);
            *charges.entry(owner.namespace).or_default() += charge;
        }
    }
    Ok(charges)
}

/// By how much a transaction has changed the result of `count`. It reads only what the transaction has touched.
pub fn changes(
    after: &Transaction<'_>,
    exempt_bytes: &BTreeMap<LayerId, u64>,
) -> Result<BTreeMap<Name, Change>, StateError> {
    let mut undo = after.undo_of_meta(&CHARGED_ROWS)?;
    let written = undo.family(Family::Meta);
    let keys = written.puts.keys().chain(written.deletions.keys());
    let keys = keys.map(|key| Key::decode(Family::Meta, key)).collect::<Result<Vec<_>, _>>()?;
    let before = &Transaction::new(after, &mut undo);

    let mut changes = BTreeMap::<Name, Change>::new();
    let mut layers = BTreeSet::new();
    let mut moved = BTreeSet::new();
    for key in keys {
        match &key {
            Key::Layer(id) => {
                layers.insert(*id);
            }
            Key::Descriptor { collection_id: id, .. } | Key::Incoming(id)
                if owner(before, *id)? != owner(after, *id)? =>
            {
                moved.insert(*id);
            }
            Key::Upload(namespace, _) => {
                let growth = &mut changes.entry(namespace.clone()).or_default().growth;
                *growth -= rows::find(before, &key)?.map(Charge::of_upload).unwrap_or_default();
                *growth += rows::find(after, &key)?.map(Charge::of_upload).unwrap_or_default();
            }
            _ => {}
        }
    }
    for id in &moved {
        // The first layer has the id of its collection. No descriptor names that of an incoming one.
        layers.insert(*id);
        layers.extend(catalog::layers_of(after, *id)?);
    }

    let sizes = |layer: &Layer| (layer.stored.bytes, layer.stored.file_bytes);
    for layer_id in layers {
        let key = Key::Layer(layer_id);
        let old: Option<Layer> = rows::find(before, &key)?;
        let new: Option<Layer> = rows::find(after, &key)?;
        let Some(&Layer { collection_id: id, .. }) = new.as_ref().or(old.as_ref()) else {
            continue;
        };
        let has_moved = moved.contains(&id);
        if !has_moved && old.as_ref().map(sizes) == new.as_ref().map(sizes) {
            continue;
        }
        let new_owner = owner(after, id)?;
        let old_owner = if has_moved { owner(before, id)? } else { new_owner.clone() };
        if let Some((layer, owner)) = old.zip(old_owner) {
            let charge = Charge::of_layer(&layer, &owner);
            changes.entry(owner.namespace).or_default().growth -= charge;
        }
        if let Some((layer, owner)) = new.zip(new_owner) {
            let charge = Charge::of_layer(&layer, &owner);
            let change = changes.entry(owner.namespace).or_default();
            change.growth += charge;
            change.exempt_bytes += i128::from(exempt_bytes.get(&layer_id).copied().unwrap_or(0));
        }
    }
    Ok(changes)
}
