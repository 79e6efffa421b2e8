//! The modification time of a key, which is monotonic while the key exists. Caches and `sync` tools
//! skip content that does not look newer than theirs.
//!
//! It is the latest of three times:
//!
//! 1. The publication of the row. So old content that a merge, a restore or a mirror writes is new.
//! 2. The *arrival* of its collection under its name, by a clone, a rename or a restore. Another collection
//!    may have had that name before.
//! 3. The time of the row that it has replaced, in case the clock was set back.
//!
//! The third time is kept for each key. One floor for the whole cluster would let a clock that was
//! once years ahead skew the times of all later keys.

use ratoon_model::kv::View;
use ratoon_model::types::{Index, LayerId};

use super::Published;
use crate::commits::last_commit;
use crate::error::StateError;
use crate::stored::{Arrival, Stamp, Visible};
use crate::tables::ARRIVALS;
use crate::transaction::Transaction;

/// The resolution of dates in HTTP.
const SECOND_MS: u64 = 1_000;
/// The period in which a modification time that is ahead of the clock gains at most one second. So
/// caches still see changes, and the clock catches up however often the key is written.
const SLEW_PERIOD_MS: u64 = 2 * SECOND_MS;

/// When a record with this published version arrived under its current name. 0: it was written
/// there.
pub fn arrival_unix_ms(view: &dyn View, layer: LayerId, version: Index) -> Result<u64, StateError> {
    match ARRIVALS.get(view, &layer)? {
        Some(arrival) if version <= arrival.index => Ok(arrival.unix_ms),
        _ => Ok(0),
    }
}

/// The stamp of a row that this entry stores.
pub fn stamp(
    tx: &Transaction<'_>,
    layer: LayerId,
    visible: Visible,
    replaced: Option<Published>,
) -> Result<Stamp, StateError> {
    let unix_ms = match replaced {
        Some(replaced) => time_after(tx, layer, replaced)?,
        None => tx.time().unix_ms,
    };
    Ok(Stamp { visible, unix_ms })
}

fn time_after(
    tx: &Transaction<'_>,
    layer: LayerId,
    replaced: Published,
) -> Result<u64, StateError> {
    let now = tx.time();
    let arrived_ms = arrival_unix_ms(tx, layer, replaced.index)?;
    let shown_ms = replaced.unix_ms.max(arrived_ms);
    if shown_ms <= now.unix_ms {
        return Ok(now.unix_ms);
    }
    let period_began_ms = now.monotonic_ms - now.monotonic_ms % SLEW_PERIOD_MS;
    let before_period = last_commit(tx, period_began_ms.saturating_sub(1))?;
    let is_first_in_period = before_period.is_some_and(|last| replaced.index <= last.index);
    Ok(if is_first_in_period { shown_ms.saturating_add(SECOND_MS) } else { shown_ms })
}

/// Records that the records of a layer appear under another name in this entry.
pub fn put_arrival(tx: &mut Transaction<'_>, layer: LayerId) -> Result<(), StateError> {
    let last_ms = ARRIVALS.get(tx, &layer)?.map_or(0, |last| last.unix_ms);
    let arrival = Arrival { index: tx.index(), unix_ms: tx.time().unix_ms.max(last_ms) };
    ARRIVALS.put(tx, &layer, &arrival);
    Ok(())
}
