//! Writes the row of a layer, of which the row of its collection caches some fields.

use ratoon_model::types::{CollectionName, LayerId};

use super::catalog;
use super::error::StateError;
use super::stored::{CollectionEntry, Layer};
use super::tables::{COLLECTIONS, LAYERS};
use super::transaction::Transaction;

/// Writes a layer's row, and the copy of some of its fields in the row of the live collection.
pub fn put_layer(tx: &mut Transaction<'_>, id: LayerId, layer: &Layer) -> Result<(), StateError> {
    LAYERS.put(tx, &id, layer);
    if layer.closed_at.is_none()
        && let Some(name) = catalog::current_name(tx, layer.collection_id)?
    {
        put_entry(tx, &name, id, layer);
    }
    Ok(())
}

pub fn put_entry(tx: &mut Transaction<'_>, name: &CollectionName, id: LayerId, layer: &Layer) {
    let entry = CollectionEntry {
        collection_id: layer.collection_id,
        layer: id,
        ranges: layer.stored.ranges > 0,
        below: layer.below.clone(),
        watermark: layer.frozen.map(|frozen| frozen.watermark),
        staged: layer.staging.map(|staging| staging.version),
    };
    COLLECTIONS.put(tx, name, &entry);
}
