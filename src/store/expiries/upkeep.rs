//! Keeps the expiry index in sync with the versions of a layer.

use ratoon_model::kv::View;
use ratoon_model::limits::GARBAGE_STEP_ROWS_MAX;
use ratoon_model::types::{Index, LayerId};

use super::{ExpiryKey, ExpiryTable, set_back_at, trimmed_to};
use crate::change_log::change_bytes;
use crate::error::StateError;
use crate::stored::{AtIndex, Layer, Record};
use crate::tables::{COLLECTED_EXPIRIES, SOURCE_CLOCKS, TIME_SET_BACKS, TRIMMED_EXPIRIES};
use crate::transaction::Transaction;

/// The lowest index up to which `trim_expiries` would delete a row.
pub fn first_to_trim(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
) -> Result<Option<Index>, StateError> {
    if !layer.stored.has_expiry {
        return Ok(None);
    }
    Ok(collected(view, id).next().transpose()?.map(|(_, index)| index))
}

/// The methods that get a layer's row change it in memory, and the caller stores it.
/// Adds a version to the expiry index if it has an expiry. Call it for each version that is
/// stored.
pub fn index_expiry(
    tx: &mut Transaction<'_>,
    id: LayerId,
    key: &[u8],
    version: Index,
    record: &Record<'_>,
) {
    if let Record::Value { expires: Some(deadline), .. } = record {
        put_expiry(tx, ExpiryKey::stored(id, key, version, *deadline));
    }
}

/// Removes a version from the expiry index. Call it for a version that is deleted before any
/// reader has seen it.
pub fn unindex_expiry(
    tx: &mut Transaction<'_>,
    id: LayerId,
    key: &[u8],
    version: Index,
    record: &Record<'_>,
) {
    if let Record::Value { expires: Some(deadline), .. } = record {
        ExpiryKey::stored(id, key, version, *deadline).delete(tx);
    }
}

pub fn put_expiry(tx: &mut Transaction<'_>, row: ExpiryKey) {
    row.put(tx, 0);
}

/// Deletes the first collected expiries that happened up to an index. Returns the new
/// `trimmed_to`, unless there were none.
pub fn trim_expiries(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    to: Index,
) -> Result<Option<Index>, StateError> {
    let mut obsolete = Vec::new();
    let mut index = trimmed_to(tx, id)?;
    for row in collected(tx, id).take(GARBAGE_STEP_ROWS_MAX) {
        let (row, expired) = row?;
        if expired > to {
            break;
        }
        index = index.max(expired);
        obsolete.push(row);
    }
    if obsolete.is_empty() {
        return Ok(None);
    }
    for row in obsolete {
        layer.changes.bytes = layer.changes.bytes.saturating_sub(change_bytes(&row.key));
        row.delete(tx);
    }
    TRIMMED_EXPIRIES.put(tx, &id, &AtIndex { index });
    Ok(Some(index))
}

/// Deletes the bookkeeping rows of a layer's expiry index. Call it when the layer is removed;
/// both tables are empty by then.
pub fn remove_expiry_index(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &Layer,
) -> Result<(), StateError> {
    if layer.stored.has_expiry {
        TRIMMED_EXPIRIES.delete(tx, &id);
    }
    if set_back_at(tx, id)? > 0 {
        TIME_SET_BACKS.delete(tx, &id);
    }
    if SOURCE_CLOCKS.get(tx, &id)?.is_some() {
        SOURCE_CLOCKS.delete(tx, &id);
    }
    Ok(())
}

fn collected(
    view: &dyn View,
    id: LayerId,
) -> impl Iterator<Item = Result<(ExpiryKey, Index), StateError>> {
    ExpiryTable::Collected.range(id).map(view, |row, value| {
        let key = ExpiryKey::decode(row)?;
        let AtIndex { index } = COLLECTED_EXPIRIES.decode_value(value)?;
        Ok((key, index))
    })
}
