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
use ratoon_model::proto::internal::v1::SetBacks;
use ratoon_model::types::{Capability, Code, CollectionName, CommitTime, Failure, LayerId};

use super::{ExpiryKey, ExpiryTable, PLANNED_SERIES_MAX};
use crate::clock;
use crate::error::{RequestError, StateError};
use crate::read::hiding;
use crate::read::read_view::ReadView;
use crate::stored::Layer;
use crate::table::KeyRange;
use crate::transaction::Transaction;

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
    let mut revived = expired_ahead(tx, tx.time(), source, &[], 1)?;
    if !revived.is_empty() && tx.state.has(Capability::ExpiryByTimeOfDay) {
        // After an outage of this cluster, the clone hides them by the time of day.
        let set_backs = hiding::with_sources(tx, clock::set_backs(tx)?, &source.layers)?;
        revived = rows_between(tx, (tx.time(), &set_backs), source, &[], 1)?;
    }
    if revived.is_empty() {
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

/// The rows of the expiry index that have passed at the watermark, but not at `now`, from an
/// encoded key on.
pub fn expired_ahead(
    tx: &Transaction<'_>,
    now: CommitTime,
    watermark: &ReadView,
    from: &[u8],
    count_max: usize,
) -> Result<Vec<ExpiryKey>, StateError> {
    rows_between(tx, (now, &SetBacks::UNKNOWN), watermark, from, count_max)
}

/// Like `expired_ahead`, without the rows that steps of the time of day hide at `now`.
fn rows_between(
    tx: &Transaction<'_>,
    (now, set_backs): (CommitTime, &SetBacks),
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
            let now = set_backs.time_for(series.deadline(part.shift), now);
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
