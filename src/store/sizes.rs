//! What versions, layers and collections count as, before compression and deduplication. Quotas
//! limit these sizes, and `du` shows them.

use ratoon_model::kv::View;
use ratoon_model::types::{CollectionId, LayerId};

use super::catalog;
use super::error::StateError;
use super::stored::Layer;
use super::tables::{LAYERS, LOANS};

/// What a version costs in addition to its key and value. It pays for the rest of its row. Without
/// it, empty values with short keys would be almost free.
pub const VERSION_OVERHEAD_BYTES: u64 = 64;

/// The length of a content type that the overhead already pays for.
const INCLUDED_TYPE_BYTES: usize = 32;

/// The part of a layer's size that counts for its own namespace. See `gc/loans.rs`.
pub fn charged_bytes(view: &dyn View, id: LayerId, layer: &Layer) -> Result<u64, StateError> {
    Ok(layer_bytes(layer).saturating_sub(credit_bytes(view, id)?))
}

/// The part of a layer's size that is lent to other namespaces.
pub fn credit_bytes(view: &dyn View, id: LayerId) -> Result<u64, StateError> {
    Ok(LOANS.get(view, &id)?.map_or(0, |loans| loans.credit_bytes))
}

pub fn layer_bytes(layer: &Layer) -> u64 {
    version_bytes(layer).saturating_add(layer.stored.file_bytes)
}

pub fn version_bytes(layer: &Layer) -> u64 {
    with_overhead(layer.stored.bytes, layer.stored.versions).saturating_add(layer.type_bytes)
}

/// What a version costs for a content type of this length.
pub fn type_charge(type_bytes: usize) -> u64 {
    type_bytes.saturating_sub(INCLUDED_TYPE_BYTES) as u64
}

/// The cost of this many versions, whose keys and values have these bytes.
pub fn with_overhead(bytes: u64, versions: u64) -> u64 {
    bytes.saturating_add(versions.saturating_mul(VERSION_OVERHEAD_BYTES))
}

pub fn collection_bytes(view: &dyn View, id: CollectionId) -> Result<u64, StateError> {
    let mut bytes = 0_u64;
    for (id, layer) in layers(view, id)? {
        bytes = bytes.saturating_add(charged_bytes(view, id, &layer)?);
    }
    Ok(bytes)
}

pub fn layers(view: &dyn View, id: CollectionId) -> Result<Vec<(LayerId, Layer)>, StateError> {
    let mut ids = catalog::layers_of(view, id)?;
    // No descriptor names the layer of an incoming collection.
    ids.insert(catalog::first_layer(id));
    let mut layers = Vec::new();
    for id in ids {
        layers.extend(LAYERS.get(view, &id)?.map(|layer| (id, layer)));
    }
    Ok(layers)
}
