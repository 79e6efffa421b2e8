//! The *expiry index*: the versions with a TTL in each layer, in the order of their deadlines.
//!
//! Expiry is lazy, and needs no log entry: reads compare its deadline with the commit time. So the
//! change log knows nothing of an expiry, and a watch derives the event from this index instead
//! (`watches/feed/expiries.rs`). That needs no write at the deadline, and so it also works for the
//! records that a clone inherits, and in a mirror.
//!
//! ```text
//!   put              deadline         GC deletes the version      changes are trimmed
//!    |------------ table Stored ---------------|------ table Collected ------|
//! ```
//!
//! Only a version that has expired before it was replaced moves to the second table. There it counts as a
//! change of its layer, so slots keep it, within their limits.
//!
//! A deadline passes when two clocks have reached it (`clock.rs`), so deadlines have no total
//! order. But those with the same distance between the clocks pass in order. They form a *series*.
//! Only a step of the time of day begins a new one.

pub(crate) mod ahead;
mod layer_clock;
pub mod set_back;
pub(crate) mod upkeep;

use std::ops::Range;

use bytes::Bytes;
use ratoon_model::kv::{Family, View};
use ratoon_model::proto::internal::v1::SetBacks;
use ratoon_model::types::{CommitTime, Index, LayerId, RunningTime};

use super::error::StateError;
use super::key;
use super::stored::{AtIndex, LayerRef};
use super::table::{Table, Writer};
use super::tables::{COLLECTED_EXPIRIES, STORED_EXPIRIES};
use crate::table::KeyRange;
use crate::tables::{ExpiryFields, TRIMMED_EXPIRIES};

pub use layer_clock::LayerClock;
pub use set_back::{for_all_readers, set_back_at};
pub use upkeep::first_to_trim;

/// The maximum number of series that the planner and a thaw inspect in a layer, so that no layer
/// can stall them.
const PLANNED_SERIES_MAX: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ExpiryTable {
    /// The expiries of versions that are still stored. The value of a row is 0, or the index at
    /// which its version was replaced, if garbage collection has deleted the successor first.
    Stored,
    /// The expiries of versions that garbage collection has deleted. The value of each row is an
    /// index by which its version had expired.
    Collected,
}

/// The key of a row of the expiry index. The fields are encoded in this order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ExpiryKey {
    pub table: ExpiryTable,
    pub layer: LayerId,
    /// How far the assumed clock is ahead of the monotonic clock at the deadline. It identifies the
    /// series.
    pub ahead_ms: i64,
    /// The deadline by the monotonic clock.
    pub ms: u64,
    pub version: Index,
    pub key: Bytes,
}

impl ExpiryTable {
    fn range(self, layer: LayerId) -> KeyRange {
        self.rows().with_prefix(&layer).range
    }

    fn rows(self) -> &'static Table<ExpiryFields, AtIndex> {
        match self {
            ExpiryTable::Stored => &STORED_EXPIRIES,
            ExpiryTable::Collected => &COLLECTED_EXPIRIES,
        }
    }

    /// The first row of each series of a layer, up to a number of them.
    pub fn series(
        self,
        view: &dyn View,
        layer: LayerId,
        count_max: usize,
    ) -> Result<Vec<ExpiryKey>, StateError> {
        let mut range = self.range(layer);
        let mut series = Vec::new();
        while series.len() < count_max
            && let Some(first) = first_in(view, &range)?
        {
            range.start = first.series().end;
            series.push(first);
        }
        Ok(series)
    }
}

impl ExpiryKey {
    pub fn stored(layer: LayerId, key: &[u8], version: Index, deadline: RunningTime) -> ExpiryKey {
        ExpiryKey {
            table: ExpiryTable::Stored,
            layer,
            ahead_ms: deadline.assumed_ahead_ms,
            ms: deadline.ms,
            version,
            key: Bytes::copy_from_slice(key),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        self.table.rows().encode_key(&self.fields())
    }

    fn fields(&self) -> ExpiryFields {
        (self.layer, (self.ahead_ms.cast_unsigned(), self.ms), (self.version, self.key.clone()))
    }

    fn decode(row: &[u8]) -> Result<ExpiryKey, StateError> {
        let decoded = [ExpiryTable::Stored, ExpiryTable::Collected].into_iter().find_map(|table| {
            let (layer, (ahead_ms, ms), (version, key)) = table.rows().decode_key(row)?;
            Some(ExpiryKey { table, layer, ahead_ms: ahead_ms.cast_signed(), ms, version, key })
        });
        decoded.ok_or_else(|| key::invalid(Family::Meta, row))
    }

    pub(crate) fn put(&self, writer: &mut impl Writer, index: Index) {
        self.table.rows().put(writer, &self.fields(), &AtIndex { index });
    }

    pub(crate) fn delete(&self, writer: &mut impl Writer) {
        self.table.rows().delete(writer, &self.fields());
    }

    /// The deadline for a reader that sees the layer with this `LayerRef::shift`.
    pub fn deadline(&self, shift: RunningTime) -> RunningTime {
        RunningTime { ms: self.ms, assumed_ahead_ms: self.ahead_ms }.after(shift)
    }

    /// The lowest key of this series whose deadline has not passed at a time.
    pub fn bound_at(&self, time: CommitTime, shift: RunningTime) -> ExpiryKey {
        let by_monotonic = i128::from(time.monotonic.as_millis()) - i128::from(shift.ms);
        let by_assumed = i128::from(time.assumed.as_millis())
            - i128::from(shift.assumed_ms())
            - i128::from(self.ahead_ms);
        self.bound((by_monotonic.min(by_assumed) + 1).clamp(0, u64::MAX.into()) as u64)
    }

    /// The lowest key of this series with this deadline.
    pub fn bound(&self, ms: u64) -> ExpiryKey {
        ExpiryKey { ms, version: 0, key: Bytes::new(), ..*self }
    }

    /// The lowest key after this one.
    pub fn successor(&self) -> ExpiryKey {
        ExpiryKey { key: [&self.key[..], &[0]].concat().into(), ..*self }
    }

    /// The first row of this series from this key on.
    pub fn seek(&self, view: &dyn View) -> Result<Option<ExpiryKey>, StateError> {
        first_in(view, &KeyRange { start: self.encode(), ..self.series() })
    }

    /// The value of this row, whose meaning depends on its table. None: it is 0, or there is no row.
    pub fn value(&self, view: &dyn View) -> Result<Option<Index>, StateError> {
        let row = self.table.rows().get(view, &self.fields())?;
        Ok(row.map(|row| row.index).filter(|index| *index > 0))
    }

    /// The rows of this series.
    fn series(&self) -> KeyRange {
        self.table.rows().with_prefix(&(self.layer, self.ahead_ms.cast_unsigned())).range
    }
}

/// The index after which all expiries of a layer are still known.
pub fn trimmed_to(view: &dyn View, layer: LayerId) -> Result<Index, StateError> {
    Ok(TRIMMED_EXPIRIES.get(view, &layer)?.map_or(0, |row| row.index))
}

/// Whether clients see a version of a layer expire between two times.
pub fn expires_between(
    view: &dyn View,
    layer: &LayerRef,
    set_backs: &SetBacks,
    times: Range<CommitTime>,
) -> Result<bool, StateError> {
    for series in ExpiryTable::Stored.series(view, layer.layer, PLANNED_SERIES_MAX)? {
        let time_for = |time| set_backs.time_for(series.deadline(layer.shift), time);
        let next = series.bound_at(time_for(times.start), layer.shift).seek(view)?;
        if next.is_some_and(|row| row.deadline(layer.shift).has_passed(time_for(times.end))) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn first_in(view: &dyn View, range: &KeyRange) -> Result<Option<ExpiryKey>, StateError> {
    range.map(view, |row, _| ExpiryKey::decode(row)).next().transpose()
}
