//! Maps between indexes and commit times.
//!
//! Each row contains the last index that was committed in one millisecond of the monotonic clock.
//! The last row up to a time T contains the last index committed by T. The commit time of an index
//! is the time of the first row that contains this index or a higher index.
//!
//! The time of day can go back. Its difference to the monotonic clock is constant within an *era*.

use ratoon_model::kv::{Cursor, Family, View};
use ratoon_model::types::{Code, CommitTime, Failure, Index, RunningTime, ShownTime};

use super::error::{RequestError, StateError};
use super::key;
use super::stored::{Applied, Commit, TimeRow};
use super::table::Writer;
use super::tables::{APPLIED, CLUSTER, TIMES};

/// A commit, and the monotonic time at which its era began.
type InEra = (Commit, u64);

/// Records the commit time of the last entry.
pub fn put_time(writer: &mut impl Writer, applied: &Applied) {
    let CommitTime { monotonic_ms, assumed_ms, unix_ms } = applied.time;
    let row = TimeRow {
        index: applied.index,
        ahead_ms: unix_ms.wrapping_sub(monotonic_ms).cast_signed(),
        assumed_ahead_ms: assumed_ms.wrapping_sub(monotonic_ms).cast_signed(),
        era_began_ms: applied.clock.era_began_ms,
    };
    TIMES.put(writer, &monotonic_ms, &row);
}

fn commit_at(cursor: &dyn Cursor) -> Result<Option<InEra>, StateError> {
    let Some((key, value)) = cursor.entry() else {
        cursor.status()?;
        return Ok(None);
    };
    let monotonic_ms = TIMES.decode_key(key).ok_or_else(|| key::invalid(Family::Times, key))?;
    let TimeRow { index, ahead_ms, assumed_ahead_ms, era_began_ms } = TIMES.decode_value(value)?;
    let unix_ms = monotonic_ms.wrapping_add_signed(ahead_ms);
    let assumed_ms = monotonic_ms.wrapping_add_signed(assumed_ahead_ms);
    let time = CommitTime { monotonic_ms, assumed_ms, unix_ms };
    Ok(Some((Commit { index, time }, era_began_ms)))
}

fn last_in_era(view: &dyn View, monotonic_ms: u64) -> Result<Option<InEra>, StateError> {
    let mut cursor = view.cursor(Family::Times);
    cursor.seek_for_prev(&TIMES.encode_key(&monotonic_ms));
    commit_at(cursor.as_ref())
}

/// The last entry committed by a monotonic time; None if that is no longer known.
pub fn last_commit(view: &dyn View, monotonic_ms: u64) -> Result<Option<Commit>, StateError> {
    Ok(last_in_era(view, monotonic_ms)?.map(|(commit, _)| commit))
}

/// Whether an index may have been committed at this monotonic time, which must not be 0. False only
/// if the index is known to have a different commit time.
pub fn may_have_committed(
    view: &dyn View,
    index: Index,
    monotonic_ms: u64,
) -> Result<bool, StateError> {
    let before = last_commit(view, monotonic_ms - 1)?;
    // If that time is no longer stored, the index must at least not be newer than the oldest known
    // commit.
    let by = last_commit(view, monotonic_ms)?.map_or_else(|| oldest_commit(view), Ok)?;
    Ok(before.is_none_or(|it| it.index < index) && by.index >= index)
}

/// The last entry that is at least `age_ms` old; None if it is no longer known.
pub fn last_of_age(
    view: &dyn View,
    now: CommitTime,
    age_ms: u64,
) -> Result<Option<Commit>, StateError> {
    let by_monotonic = last_commit(view, now.monotonic_ms.saturating_sub(age_ms))?;
    let limit_ms = now.assumed_ms.saturating_sub(age_ms);
    let is_old = |commit: &Commit| commit.time.assumed_ms <= limit_ms;
    let Some(commit) = by_monotonic.filter(|commit| !is_old(commit)) else {
        return Ok(by_monotonic);
    };
    // A clock step was confirmed after this commit, so the commit is not yet old enough by the
    // assumed clock. Find an older commit by binary search: both clocks sort the rows in the same
    // way.
    let mut low = 0;
    let mut high = commit.time.monotonic_ms;
    let mut last = None;
    while low < high {
        let middle = low + (high - low) / 2;
        match last_commit(view, middle)? {
            Some(commit) if !is_old(&commit) => high = commit.time.monotonic_ms,
            found => {
                low = middle + 1;
                last = found;
            }
        }
    }
    Ok(last)
}

/// The first index at which a deadline is known to have passed.
pub fn first_index_past(
    view: &dyn View,
    deadline: RunningTime,
) -> Result<Option<Index>, StateError> {
    let mut cursor = view.cursor(Family::Times);
    let mut first = None;
    // A binary search. Its first probe is right, unless a clock has stepped.
    let mut low = deadline.ms;
    let mut high = u64::MAX;
    let mut probe = low;
    while low < high {
        cursor.seek(&TIMES.encode_key(&probe));
        match commit_at(cursor.as_ref())? {
            Some((commit, _)) if !deadline.has_passed(commit.time) => {
                low = commit.time.monotonic_ms.saturating_add(1);
            }
            found => {
                first = found.or(first);
                high = probe;
            }
        }
        probe = low + high.saturating_sub(low) / 2;
    }
    let Some((first, _)) = first else { return Ok(None) };
    // A row has only the last index of its millisecond.
    let before = last_commit(view, first.time.monotonic_ms.saturating_sub(1))?;
    Ok(Some(before.map_or(first.index, |before| before.index + 1)))
}

/// The oldest commit time that is still stored.
pub fn oldest_commit(view: &dyn View) -> Result<Commit, StateError> {
    let mut cursor = view.cursor(Family::Times);
    cursor.seek(&TIMES.encode_key(&0));
    let oldest = commit_at(cursor.as_ref())?;
    Ok(oldest.ok_or_else(|| StateError::corrupt("no commit time is stored"))?.0)
}

/// The first index whose commit time is known. The oldest row contains only the last index of its
/// millisecond, so the commit times of all lower indexes are unknown.
pub fn oldest_timed_index(view: &dyn View) -> Result<Index, StateError> {
    let oldest = oldest_commit(view)?;
    let cluster = CLUSTER.read(view)?;
    Ok(if oldest.time.monotonic_ms <= cluster.created_unix_ms { 0 } else { oldest.index })
}

/// The commit time of an index, None if it is no longer known.
pub fn known_time_of(view: &dyn View, index: Index) -> Result<Option<CommitTime>, StateError> {
    if index < oldest_timed_index(view)? {
        return Ok(None);
    }
    time_of(view, index).map(Some)
}

/// The commit time of an index whose time is stored.
pub fn time_of(view: &dyn View, index: Index) -> Result<CommitTime, StateError> {
    let applied = APPLIED.read(view)?;
    if index == applied.index {
        return Ok(applied.time);
    }
    // Binary search: rows that are sorted by time are also sorted by index.
    let mut low = 0;
    let mut high = applied.time.monotonic_ms;
    let mut cursor = view.cursor(Family::Times);
    let mut first_from = |time: u64| {
        cursor.seek(&TIMES.encode_key(&time));
        let first = commit_at(cursor.as_ref())?.map(|(commit, _)| commit);
        first.ok_or_else(|| StateError::corrupt(format!("index {index} has no commit time")))
    };
    while low < high {
        let middle = low + (high - low) / 2;
        let found = first_from(middle)?;
        if found.index >= index {
            high = middle;
        } else {
            low = found.time.monotonic_ms + 1;
        }
    }
    Ok(first_from(low)?.time)
}

/// The newest index whose time of day is not after `unix_ms`, which must not be in the future; None
/// if it is no longer known.
pub fn index_at(view: &dyn View, unix_ms: u64) -> Result<Option<Index>, RequestError> {
    let now = APPLIED.read(view)?.time;
    if unix_ms > now.unix_ms {
        let time = ShownTime(unix_ms);
        let now = ShownTime(now.unix_ms);
        let message = format!("{time} is ahead of the cluster's time, {now}");
        return Err(Failure::new(Code::InvalidArgument, message)
            .hint("omit the time to read the current content")
            .into());
    }
    let mut newest = last_in_era(view, now.monotonic_ms)?;
    while let Some((commit, era_began_ms)) = newest {
        // The last commit of an era gives the era's offset between time of day and monotonic clock.
        let CommitTime { monotonic_ms, unix_ms: last_unix_ms, .. } = commit.time;
        let back_ms = last_unix_ms.saturating_sub(unix_ms);
        match monotonic_ms.checked_sub(back_ms).filter(|time| *time >= era_began_ms) {
            Some(time) => return Ok(last_commit(view, time)?.map(|commit| commit.index)),
            None => match era_began_ms.min(monotonic_ms).checked_sub(1) {
                Some(before) => newest = last_in_era(view, before)?,
                None => break,
            },
        }
    }
    Ok(None)
}
