//! The *metadata* of a collection: the rows other than its versions of which its owner can add any
//! number.
//!
//! These are its descriptors (one for each creation, rename, truncation and restore), its tags, the
//! entries of its commit history, and its range deletions. The descriptor of a drop is free, and a
//! drop is never refused. Temporary tags are free, so that readers cannot use up the allowance.
//!
//! The replication that receives a push is metadata of its namespace, because the sender decides
//! what it stores.

use ratoon_model::kv::View;
use ratoon_model::types::{CollectionId, LockName};

use crate::features::mirrors::messages::Replication;
use crate::store::error::StateError;
use crate::store::key::Key;
use crate::store::stored::{Descriptor, Encoded, Layer};
use crate::store::{catalog, rows};

/// What a row of metadata costs in addition to its size. It pays for the rows that accompany it,
/// like a layer or a retention reference.
const ROW_OVERHEAD_BYTES: usize = 256;

/// The collection that a row is metadata of, and the cost of the row. None: there is no such row.
pub fn of_row(view: &dyn View, key: &Key) -> Result<Option<(CollectionId, i128)>, StateError> {
    let id = match key {
        Key::Descriptor { collection_id, .. }
        | Key::Tag { collection_id, .. }
        | Key::Log { collection_id, .. } => *collection_id,
        Key::Range { layer, .. } => match rows::find::<Layer>(view, &Key::Layer(*layer))? {
            Some(layer) => layer.collection_id,
            None => return Ok(None),
        },
        _ => return Ok(None),
    };
    let Some(value) = view.get(key.family(), &key.encode())? else { return Ok(None) };
    Ok(Some((id, cost(key, &value)?)))
}

/// The cost of all metadata of a collection.
pub fn of_collection(view: &dyn View, id: CollectionId) -> Result<i128, StateError> {
    let mut tables = vec![rows::descriptors(id).range, rows::tags(id).range, rows::log(id).range];
    for layer in catalog::layers_of(view, id)? {
        tables.push(rows::ranges(layer).range);
    }
    let mut bytes = 0;
    for table in tables {
        for row in table.rows(view) {
            let (key, value) = row?;
            bytes += cost(&Key::decode(table.family, &key)?, &value)?;
        }
    }
    Ok(bytes)
}

/// The cost of a replication's row. Only the row of a push costs anything, because only an
/// administrator can start a replication with a remote.
pub fn of_replication(row: Encoded) -> Result<i128, StateError> {
    let bytes = row.0.len() + ROW_OVERHEAD_BYTES;
    let replication: Replication = rows::decode_message(row)?;
    let is_push = replication.options.is_some_and(|options| options.remote.is_empty());
    Ok(if is_push { bytes as i128 } else { 0 })
}

/// The cost of a lock. Its name counts three times, because the two rows of its deadline repeat it.
pub fn of_lock(name: &LockName) -> i128 {
    (3 * Key::Lock(name.clone()).encode().len() + ROW_OVERHEAD_BYTES) as i128
}

fn cost(key: &Key, value: &[u8]) -> Result<i128, StateError> {
    let is_free = match key {
        Key::Descriptor { .. } => rows::decode::<Descriptor>(key, value)?.dropped,
        Key::Tag { name, .. } => name.is_temporary_tag(),
        _ => false,
    };
    if is_free {
        return Ok(0);
    }
    Ok((key.encode().len() + value.len() + ROW_OVERHEAD_BYTES) as i128)
}
