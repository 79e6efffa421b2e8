//! The *metadata* of a collection: the rows other than its versions of which its owner can add any
//! number.
//!
//! These are its descriptors (one for each creation, rename, truncation and restore), its tags, the
//! entries of its commit history, and its range deletions. The descriptor of a drop is free, and a
//! drop is never refused. Temporary tags are free, so that readers cannot use up the allowance.

use ratoon_model::kv::{Family, View};
use ratoon_model::types::CollectionId;
use ratoon_store::catalog;
use ratoon_store::error::StateError;
use ratoon_store::stored::Charge;
use ratoon_store::table::AnyTable;
use ratoon_store::tables::{DESCRIPTORS, LAYERS, LOG, RANGES, TAGS};

/// The collection that a row is metadata of, if it is.
pub fn collection_of(
    view: &dyn View,
    family: Family,
    key: &[u8],
) -> Result<Option<CollectionId>, StateError> {
    if RANGES.has_key(family, key) {
        let Some((layer, ..)) = RANGES.decode_key(key) else { return Ok(None) };
        return Ok(LAYERS.get(view, &layer)?.map(|layer| layer.collection_id));
    }
    let indexed = DESCRIPTORS.decode_key(key).or_else(|| LOG.decode_key(key));
    Ok(indexed.map(|(id, _)| id).or_else(|| Some(TAGS.decode_key(key)?.0)))
}

/// The cost of all metadata of a collection.
pub fn of_collection(view: &dyn View, id: CollectionId) -> Result<Charge, StateError> {
    let mut ranges = vec![DESCRIPTORS.of(&id).range, TAGS.of(&id).range, LOG.of(&id).range];
    for layer in catalog::layers_of(view, id)? {
        ranges.push(RANGES.of(&layer).range);
    }

    let mut charge = Charge::default();
    for range in ranges {
        for row in range.rows(view) {
            let (key, value) = row?;
            charge += cost(range.family, &key, &value)?;
        }
    }
    Ok(charge)
}

/// The cost of one row of metadata.
pub fn cost(family: Family, key: &[u8], value: &[u8]) -> Result<Charge, StateError> {
    let is_drop = DESCRIPTORS.has_key(family, key) && DESCRIPTORS.decode_value(value)?.dropped;
    let is_temporary = TAGS.has_key(family, key)
        && TAGS.decode_key(key).is_some_and(|(_, name)| name.is_temporary_tag());
    if is_drop || is_temporary {
        return Ok(Charge::default());
    }
    Ok(Charge::of_metadata(key.len() + value.len()))
}
