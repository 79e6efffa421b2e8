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

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::kv::View;
use ratoon_model::types::{Index, LayerId, UnixTime};

use super::Published;
use crate::commits::last_commit;
use crate::error::StateError;
use crate::stored::{Arrival, Stamp, Visible};
use crate::tables::ARRIVALS;
use crate::transaction::Transaction;

/// The resolution of dates in HTTP.
const SECOND: Duration = Duration::from_secs(1);
/// The period in which a modification time that is ahead of the clock gains at most one second. So
/// caches still see changes, and the clock catches up however often the key is written.
const SLEW_PERIOD_MS: u64 = 2 * milliseconds(SECOND);

/// When a record with this published version arrived under its current name. 0: it was written
/// there.
pub fn arrival_time(
    view: &dyn View,
    layer: LayerId,
    version: Index,
) -> Result<UnixTime, StateError> {
    match ARRIVALS.get(view, &layer)? {
        Some(arrival) if version <= arrival.index => Ok(arrival.unix_time),
        _ => Ok(UnixTime::ZERO),
    }
}

/// The stamp of a row that this entry stores.
pub fn stamp(
    tx: &Transaction<'_>,
    layer: LayerId,
    visible: Visible,
    replaced: Option<Published>,
) -> Result<Stamp, StateError> {
    let unix_time = match replaced {
        Some(replaced) => time_after(tx, layer, replaced)?,
        None => tx.time().unix,
    };
    Ok(Stamp { visible, unix_time })
}

fn time_after(
    tx: &Transaction<'_>,
    layer: LayerId,
    replaced: Published,
) -> Result<UnixTime, StateError> {
    let now = tx.time();
    let arrived = arrival_time(tx, layer, replaced.index)?;
    let shown = replaced.unix_time.max(arrived);
    if shown <= now.unix {
        return Ok(now.unix);
    }
    let period_began =
        now.monotonic - Duration::from_millis(now.monotonic.as_millis() % SLEW_PERIOD_MS);
    let before_period = last_commit(tx, period_began - Duration::from_millis(1))?;
    let is_first_in_period = before_period.is_some_and(|last| replaced.index <= last.index);
    Ok(if is_first_in_period { shown + SECOND } else { shown })
}

/// Records that the records of a layer appear under another name in this entry.
pub fn put_arrival(tx: &mut Transaction<'_>, layer: LayerId) -> Result<(), StateError> {
    let last_arrival = ARRIVALS.get(tx, &layer)?.map_or(UnixTime::ZERO, |last| last.unix_time);
    let arrival = Arrival { index: tx.index(), unix_time: tx.time().unix.max(last_arrival) };
    ARRIVALS.put(tx, &layer, &arrival);
    Ok(())
}
