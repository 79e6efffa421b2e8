//! The time that decides what has expired for the readers of a layer. It is the commit time, except in a frozen
//! layer such as a mirror, where it moves only with each watermark.
//!
//! A mirror has the time of its source. If that clock is ahead, the time goes back when the mirror
//! is promoted, or gets another source.

use std::ops::RangeInclusive;

use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::SetBacks;
use ratoon_model::types::{Capability, CommitTime, Index, LayerId, RunningTime};

use crate::commits::{first_index_past, known_time_of, oldest_timed_index};
use crate::error::StateError;
use crate::read::read_view::{BEFORE_EXPIRY, ReadView};
use crate::read::{self, hiding};
use crate::stored::{Commit, Layer};
use crate::tables::WATERMARKS;
use crate::visibility::watermark_at;

/// The maximum number of watermarks that one call of `end_of_stretch` reads.
const STRETCH_WATERMARKS_MAX: usize = 1_000;

#[derive(Clone, Copy)]
pub struct LayerClock<'a> {
    pub view: &'a dyn View,
    pub id: LayerId,
    pub layer: &'a Layer,
}

impl LayerClock<'_> {
    /// Whether the time is known at this index, and at all later ones.
    pub fn is_known_from(&self, index: Index) -> Result<bool, StateError> {
        Ok(!self.may_lack_watermark(index) && index >= oldest_timed_index(self.view)?)
    }

    /// The first of these indexes from which on the time is known.
    pub fn first_known(&self, indexes: RangeInclusive<Index>) -> Result<Option<Index>, StateError> {
        first_that(indexes, |index| self.is_known_from(index))
    }

    /// The time that decided expiry at an index; None if it is no longer known.
    pub fn time_at(&self, index: Index) -> Result<Option<CommitTime>, StateError> {
        if self.may_lack_watermark(index) {
            return Ok(None);
        }
        match watermark_at(self.view, self.id, self.layer, index)? {
            Some(watermark) => Ok(Some(watermark.time)),
            None => known_time_of(self.view, index),
        }
    }

    /// What readers saw at an index if expiry is ignored. It needs no commit time. Below the GC
    /// horizon, versions may be missing.
    pub fn timeless_view(&self, index: Index) -> Result<ReadView, StateError> {
        let index = watermark_at(self.view, self.id, self.layer, index)?
            .map_or(index, |watermark| watermark.index);
        ReadView::of_earlier(self.view, self.id, self.layer, Commit { index, time: BEFORE_EXPIRY })
    }

    /// Whether a deadline is known to have passed at an index.
    pub fn has_passed(&self, deadline: RunningTime, index: Index) -> Result<bool, StateError> {
        Ok(self.first_past(deadline, index..=index)?.is_some())
    }

    /// The last index of a *stretch* that begins at `first`. Either the time does not go back within it, or it
    /// has only one index.
    pub fn end_of_stretch(&self, first: Index) -> Result<Index, StateError> {
        if self.layer.changes.first_watermark == 0 {
            return Ok(Index::MAX);
        }
        let mut previous = watermark_at(self.view, self.id, self.layer, first - 1)?
            .map_or(BEFORE_EXPIRY, |watermark| watermark.time);
        let watermarks = WATERMARKS.of(&self.id).starting_at(&first);
        for (count, row) in watermarks.rows(self.view).enumerate() {
            let (index, watermark) = row?;
            match watermark.time {
                Some(time)
                    if time.not_before(previous) == time && count < STRETCH_WATERMARKS_MAX =>
                {
                    previous = time
                }
                _ => return Ok(first.max(index - 1)),
            }
        }
        Ok(Index::MAX)
    }

    /// The first of these indexes, which lie in one stretch, at which a deadline is known to have passed.
    pub fn first_past(
        &self,
        deadline: RunningTime,
        indexes: RangeInclusive<Index>,
    ) -> Result<Option<Index>, StateError> {
        let by_commits = first_index_past(self.view, deadline)?;
        let has_passed = |index| -> Result<bool, StateError> {
            Ok(match watermark_at(self.view, self.id, self.layer, index)? {
                Some(watermark) => deadline.has_passed(watermark.time),
                None => {
                    !self.may_lack_watermark(index)
                        && by_commits.is_some_and(|first| first <= index)
                }
            })
        };
        first_that(indexes, has_passed)
    }

    /// The first of these indexes whose time is known to meet a condition, which all later ones meet, too.
    pub fn first_where(
        &self,
        indexes: RangeInclusive<Index>,
        is_met: impl Fn(CommitTime) -> bool,
    ) -> Result<Option<Index>, StateError> {
        first_that(indexes, |index| Ok(self.time_at(index)?.is_some_and(&is_met)))
    }

    /// The set-backs by which a watch derives its events. Level 4 does not record them, so a watch
    /// could not report the records that return, and ignores all steps.
    pub fn set_backs(&self) -> Result<SetBacks, StateError> {
        if !Capability::ExpiryByTimeOfDay.is_in(read::feature_level(self.view)?) {
            return Ok(SetBacks::UNKNOWN);
        }
        let layers = ReadView::of_layer(self.id, self.layer, Index::MAX, BEFORE_EXPIRY).layers;
        hiding::set_backs_of(self.view, &layers)
    }

    /// Whether the watermark that applied at this index may be gone, because watermarks below the
    /// GC horizon are trimmed.
    fn may_lack_watermark(&self, index: Index) -> bool {
        let first_watermark = self.layer.changes.first_watermark;
        index < first_watermark && first_watermark <= self.layer.gc_horizon.index
    }
}

/// A binary search for the first index from which on a condition holds.
fn first_that(
    indexes: RangeInclusive<Index>,
    holds: impl Fn(Index) -> Result<bool, StateError>,
) -> Result<Option<Index>, StateError> {
    let (mut low, mut high) = indexes.into_inner();
    if low > high || !holds(high)? {
        return Ok(None);
    }
    while low < high {
        let middle = low + (high - low) / 2;
        if holds(middle)? {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    Ok(Some(low))
}
