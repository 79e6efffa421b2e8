//! Keeps the records that have expired in a mirror from reappearing when it becomes writable.
//!
//! A mirror expires records by the time of its watermark, which is the time of its source. A
//! writable layer uses the time of this cluster, which may be earlier. For example, the watermark
//! is at 12:05, a record has expired at 12:03, and this cluster's clock shows 12:00. Thawing now
//! would bring the record back for three minutes. So the layer stays frozen until the records with
//! a deadline between these two times have tombstones. Moving this cluster's clock instead would
//! expire the records and locks of other collections early. A clone of the mirror also uses the
//! time of this cluster, and is refused until that time has reached those deadlines.

use ratoon_model::kv::Family;
use ratoon_model::types::{Code, CollectionName, CommitTime, Failure, LayerId};

use super::{ExpiryKey, ExpiryTable, PLANNED_SERIES_MAX};
use crate::store::error::{RequestError, StateError};
use crate::store::read::ScanBudget;
use crate::store::read::lookup::Lookup;
use crate::store::read::read_view::ReadView;
use crate::store::stored::{Encoded, Layer};
use crate::store::table::KeyRange;
use crate::store::tables::EXPIRY_CURSORS;
use crate::store::transaction::Transaction;
use crate::store::write::{self, Values};

/// Whether a frozen layer needs `delete_expired_ahead` before it thaws.
pub fn has_expired_ahead(
    tx: &Transaction<'_>,
    id: LayerId,
    layer: &Layer,
) -> Result<bool, StateError> {
    let watermark = ReadView::published(id, layer, tx.index(), tx.time());
    Ok(layer.closed_at.is_none() && !expired_ahead(tx, tx.time(), &watermark, &[], 1)?.is_empty())
}

/// Fails if a clone of this view would show records that have expired in it.
pub fn require_no_revival(
    tx: &Transaction<'_>,
    name: &CollectionName,
    source: &ReadView,
) -> Result<(), RequestError> {
    if expired_ahead(tx, tx.time(), source, &[], 1)?.is_empty() {
        return Ok(());
    }
    let ahead_ms = source.time.since(tx.time()).ms;
    let message = format!(
        "records of the mirror {name} have expired by the clock of its source, which is {ahead_ms} ms \
         ahead; a clone would show them again"
    );
    let hint =
        "try again, or clone a revision that is older than that; check the clocks of both clusters";
    Err(Failure::new(Code::CollectionBusy, message).hint(hint).into())
}

/// Stages the next tombstones in a layer without other staged rows. Returns whether all
/// tombstones are staged now.
pub fn delete_expired_ahead(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    mut budget: ScanBudget,
) -> Result<bool, RequestError> {
    let cursor = EXPIRY_CURSORS.get(tx, &id)?;
    let from = cursor.as_ref().map_or(&[][..], |Encoded(from)| from);

    let watermark = ReadView::published(id, layer, tx.index(), tx.time());
    let mut lookup = Lookup::new(tx);
    let mut tombstones = Values::new();
    let mut next = None;

    // One more row than the budget shows where the next step begins. Nobody reads a closed layer.
    let count_max = if layer.closed_at.is_none() { budget.rows + 1 } else { 0 };
    for row in expired_ahead(tx, tx.time(), &watermark, from, count_max)? {
        if budget.is_spent() {
            next = Some(row.encode());
            break;
        }

        // The row of the expiry index may belong to a version that was replaced since.
        let found = lookup.find(&watermark, &row.key, |_, value| value.len())?;
        let bytes = row.key.len() + found.as_ref().map_or(0, |found| found.taken);
        budget = budget.minus(ScanBudget { rows: 1, bytes: bytes as u64 });
        if found.is_some_and(|found| found.is_expired) {
            tombstones.insert(row.key, None);
        }
    }
    drop(lookup);

    if !tombstones.is_empty() {
        write::write_values(tx, id, layer, &tombstones, u64::MAX)?;
    }

    let is_done = next.is_none();
    match next {
        Some(next) => EXPIRY_CURSORS.put(tx, &id, &Encoded(next)),
        None if cursor.is_some() => EXPIRY_CURSORS.delete(tx, &id),
        None => {}
    }
    Ok(is_done)
}

/// The rows of the expiry index that have passed at the watermark, but not at `now`, from an
/// encoded key on.
pub(super) fn expired_ahead(
    tx: &Transaction<'_>,
    now: CommitTime,
    watermark: &ReadView,
    from: &[u8],
    count_max: usize,
) -> Result<Vec<ExpiryKey>, StateError> {
    let is_ahead = now.not_before(watermark.time) != now;
    let mut rows = Vec::new();
    if !is_ahead {
        return Ok(rows);
    }
    // In this order, the encoded keys ascend.
    let mut parts = Vec::from_iter(&watermark.layers);
    parts.sort_by_key(|part| part.layer);
    let view = &tx.rows;
    for part in parts {
        for series in ExpiryTable::Stored.series(view, part.layer, PLANNED_SERIES_MAX)? {
            let start = series.bound_at(now, part.shift).encode().max(from.to_vec());
            let end = series.bound_at(watermark.time, part.shift).encode();
            if start >= end {
                continue;
            }
            let range = KeyRange { family: Family::Meta, start, end };
            for row in range.map(view, |row, _| ExpiryKey::decode(row)).take(count_max - rows.len())
            {
                rows.push(row?);
            }
        }
    }
    Ok(rows)
}
