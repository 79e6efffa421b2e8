//! Lists the deadlines that pass in one span of a feed, in order. `store/expiries` explains their index.
//!
//! It merges all series of the layers that the collection reads. The results are only *candidates*: a version
//! may have been replaced before its deadline, or be invisible to a clone.
//!
//! Where the time of day is set back, or the time of a mirror goes back, it also lists the deadlines that
//! have no longer passed, because readers see these records again. If the commit times around such a
//! set-back are gone, nobody knows which records have returned. One index then lists all deadlines.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use ratoon_model::proto::internal::v1::SetBacks;
use ratoon_model::types::{ClusterTime, Code, CommitTime, Failure, Index, LayerId, RunningTime};
use ratoon_store::catalog;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::expiries::{self, ExpiryKey, ExpiryTable, LayerClock};
use ratoon_store::read::read_view::BEFORE_EXPIRY;

/// The maximum number of series that a page merges, beyond the first of each table. Clocks never
/// step so often, but a client that pushes records can choose their deadlines.
pub const EXTRA_SERIES_MAX: usize = 50_000;

/// The order of the expiries of one index. It names no layer and no table, so a cursor stays valid when a clone
/// is materialized, or a version is collected.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    deadline: ClusterTime,
    pub version: Index,
    pub key: Bytes,
}

pub struct Candidate {
    pub position: Position,
    /// The layers that have this version. One batch can write a key to a clone and its source, so
    /// the version alone does not identify the row.
    pub layers: Vec<LayerId>,
    /// Set if garbage collection has deleted the version: an index by which it had expired.
    pub expired_by: Option<Index>,
    /// Whether the time has gone back before the deadline, instead of passing it.
    pub is_revived: bool,
}

pub struct Candidates<'a> {
    clock: LayerClock<'a>,
    set_backs: SetBacks,
    /// A row of each series, with the shift of its layer.
    series: Vec<(ExpiryKey, RunningTime)>,
    last_index: Index,
    /// The rest of the stretch that is being read; see `LayerClock::end_of_stretch`.
    stretch: RangeInclusive<Index>,
    /// The time at the index before the stretch.
    time_before: CommitTime,
    /// The position among the steps of the time of day at the end of the stretch.
    last_ahead_ms: i64,
    /// The next row of each series, with the shift of its layer. During a materialization, a version and its
    /// copy have the same place.
    heads: BTreeMap<(Index, Position), Vec<(ExpiryKey, RunningTime)>>,
    /// Whether the time before the first index is no longer known. If so, candidates may have
    /// expired earlier, and are reported at a later index than their own.
    pub is_approximate: bool,
    /// The last index at which the time has gone back; 0 if there is none.
    pub set_back_index: Index,
    /// The index that lists all deadlines, because the time may have gone back unnoticed.
    recount_index: Option<Index>,
}

impl Position {
    /// The size of the encoded position without its key.
    pub const OVERHEAD_BYTES: usize = size_of::<u64>() + size_of::<Index>();

    pub fn encode(&self) -> Bytes {
        [&self.deadline.as_millis().to_be_bytes()[..], &self.version.to_be_bytes(), &self.key]
            .concat()
            .into()
    }

    pub fn decode(bytes: &Bytes) -> Option<Position> {
        let (deadline, rest) = bytes.split_first_chunk()?;
        let (version, key) = rest.split_first_chunk()?;
        Some(Position {
            deadline: ClusterTime::from_millis(u64::from_be_bytes(*deadline)),
            version: u64::from_be_bytes(*version),
            key: bytes.slice_ref(key),
        })
    }

    /// The key at which this position lies in a series; None if the whole series comes after the
    /// position.
    fn in_series(&self, series: &ExpiryKey, shift: RunningTime) -> Option<ExpiryKey> {
        let ms = self.deadline.as_millis().checked_sub(shift.ms)?;
        Some(ExpiryKey { ms, version: self.version, key: self.key.clone(), ..*series })
    }
}

impl<'a> Candidates<'a> {
    /// Opens the candidates for these indexes; None if there cannot be any. At the first index, the
    /// candidates before `start` are left out.
    pub fn open(
        clock: LayerClock<'a>,
        indexes: RangeInclusive<Index>,
        start: Option<Position>,
        series_left: &mut usize,
    ) -> Result<Option<Self>, RequestError> {
        let tables = tables_of(clock)?;
        if tables.is_empty() || indexes.is_empty() {
            return Ok(None);
        }
        let mut series = Vec::new();
        for (table, layer, shift) in tables {
            let rows = table.series(clock.view, layer, *series_left + 2)?;
            let extra = rows.len().saturating_sub(1);
            *series_left = series_left.checked_sub(extra).ok_or_else(too_many_series)?;
            series.extend(rows.into_iter().map(|row| (row, shift)));
        }
        let (first, last_index) = indexes.into_inner();
        let set_backs = clock.set_backs()?;
        let set_back_index = expiries::set_back_at(clock.view, clock.id)?.max(set_backs.last_index);
        let is_approximate = !clock.is_known_from(first - 1)?;

        // A reader that has passed the recount is behind no set-back, or knows all later times.
        // Both indexes only grow, so no reader passes it without getting it.
        let mut recount_index = None;
        if is_approximate && set_back_index >= first {
            let known = clock.first_known(first..=last_index)?.unwrap_or(Index::MAX);
            recount_index = Some(known.min(set_back_index));
        }

        let mut candidates = Candidates {
            clock,
            set_backs,
            series,
            last_index,
            stretch: first..=first,
            time_before: BEFORE_EXPIRY,
            last_ahead_ms: 0,
            heads: BTreeMap::new(),
            is_approximate,
            set_back_index,
            recount_index,
        };
        candidates.begin_stretch(first, start)?;
        candidates.skip_empty_stretches()?;
        Ok(Some(candidates))
    }

    pub fn next_index(&self) -> Option<Index> {
        self.heads.first_key_value().map(|((index, _), _)| *index)
    }

    /// The next candidate, if it belongs to this index.
    pub fn pop_at(&mut self, index: Index) -> Result<Option<Candidate>, StateError> {
        let Some(head) = self.heads.first_entry().filter(|head| head.key().0 == index) else {
            return Ok(None);
        };
        let ((_, position), rows) = head.remove_entry();
        let mut deadlines = rows.iter().map(|(row, shift)| row.deadline(*shift));
        let is_revived = if self.recount_index == Some(index) {
            let time = self.clock.time_at(index)?.unwrap_or(BEFORE_EXPIRY);
            !deadlines.all(|deadline| self.has_passed(deadline, time))
        } else {
            deadlines.all(|deadline| self.has_passed(deadline, self.time_before))
        };
        self.stretch = index..=*self.stretch.end();
        for (row, shift) in &rows {
            self.add_head(&row.successor(), *shift)?;
        }
        self.skip_empty_stretches()?;
        let expired_by = match &rows[..] {
            [(row, _)] if row.table == ExpiryTable::Collected => row.value(self.clock.view)?,
            _ => None,
        };
        let layers = rows.iter().map(|(row, _)| row.layer).collect();
        Ok(Some(Candidate { position, layers, expired_by, is_revived }))
    }

    fn has_passed(&self, deadline: RunningTime, time: CommitTime) -> bool {
        deadline.has_passed(self.set_backs.time_for(deadline, time))
    }

    fn skip_empty_stretches(&mut self) -> Result<(), StateError> {
        while self.heads.is_empty() && *self.stretch.end() < self.last_index {
            self.begin_stretch(*self.stretch.end() + 1, None)?;
        }
        Ok(())
    }

    fn begin_stretch(&mut self, first: Index, start: Option<Position>) -> Result<(), StateError> {
        let mut last = self.clock.end_of_stretch(first)?.min(self.last_index);
        self.time_before = self.clock.time_at(first - 1)?.unwrap_or(BEFORE_EXPIRY);
        self.last_ahead_ms = self.clock.time_at(last)?.map_or(i64::MIN, CommitTime::ahead_ms);

        // A set-back is a stretch of its own.
        let passed = self.time_before.ahead_ms()..self.last_ahead_ms;
        let positions = self.set_backs.steps.iter().map(|step| step.at_ms);
        if let Some(at_ms) = positions.filter(|at_ms| passed.contains(at_ms)).min()
            && let Some(index) =
                self.clock.first_where(first..=last, |time| time.ahead_ms() > at_ms)?
        {
            last = first.max(index - 1);
        }
        // So is the recount.
        if let Some(index) = self.recount_index.filter(|index| (first..=last).contains(index)) {
            last = first.max(index - 1);
        }
        self.stretch = first..=last;

        let time = self.clock.time_at(first)?;
        for (series, shift) in self.series.clone() {
            // The rows between these two keys belong to the first index.
            let mut bounds = [self.time_before, time.unwrap_or(self.time_before)]
                .map(|time| self.set_backs.time_for(series.deadline(shift), time))
                .map(|time| series.bound_at(time, shift));
            bounds.sort();
            if self.recount_index == Some(first) {
                bounds = [0, u64::MAX].map(|ms| series.bound(ms));
            }
            let [mut from, later] = bounds;
            if let Some(unsent) = start.as_ref().and_then(|start| start.in_series(&series, shift)) {
                // A row before the position is still to come if it expires at a later index.
                from = unsent.clamp(from, later);
            }
            self.add_head(&from, shift)?;
        }
        Ok(())
    }

    fn add_head(&mut self, from: &ExpiryKey, shift: RunningTime) -> Result<(), StateError> {
        let Some(row) = from.seek(self.clock.view)? else { return Ok(()) };
        let deadline = row.deadline(shift);
        let is_recount = self.recount_index == Some(*self.stretch.start());
        let index = if is_recount || self.has_passed(deadline, self.time_before) {
            // The time has gone back, so the stretch has only this index.
            Some(*self.stretch.start())
        } else if deadline.assumed_ahead_ms < self.last_ahead_ms {
            // The time of day has stepped since the write.
            self.clock.first_where(self.stretch.clone(), |time| self.has_passed(deadline, time))?
        } else {
            self.clock.first_past(deadline, self.stretch.clone())?
        };
        if let Some(index) = index {
            let position = Position {
                deadline: ClusterTime::from_millis(deadline.ms),
                version: row.version,
                key: row.key.clone(),
            };
            self.heads.entry((index, position)).or_default().push((row, shift));
        }
        Ok(())
    }
}

/// The tables to merge, each with its layer and that layer's shift. A clone retains what it
/// inherits, so only its own versions can have been collected.
fn tables_of(
    clock: LayerClock<'_>,
) -> Result<Vec<(ExpiryTable, LayerId, RunningTime)>, StateError> {
    let mut tables = Vec::new();
    if clock.layer.stored.has_expiry {
        tables.push((ExpiryTable::Stored, clock.id, RunningTime::default()));
        tables.push((ExpiryTable::Collected, clock.id, RunningTime::default()));
    }
    for below in &clock.layer.below {
        if catalog::layer(clock.view, below.layer)?.stored.has_expiry {
            tables.push((ExpiryTable::Stored, below.layer, below.shift));
        }
    }
    Ok(tables)
}

fn too_many_series() -> Failure {
    let message =
        format!("the watched records expire by more than {EXTRA_SERIES_MAX} different clocks");
    Failure::new(Code::LimitReached, message)
        .hint("watch fewer collections, or write these records again")
}
