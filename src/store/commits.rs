//! Maps between indexes and commit times.
//!
//! Each row contains the last index that was committed in one millisecond of the monotonic clock.
//! The last row up to a time T contains the last index committed by T. The commit time of an index
//! is the time of the first row that contains this index or a higher index.
//!
//! The time of day can go back. Its difference to the monotonic clock is constant within an *era*.

use std::time::Duration;

use ratoon_model::kv::{Cursor, Family, View};
use ratoon_model::types::{
    ClusterTime, Code, CommitTime, Failure, Index, RunningTime, ShownTime, UnixTime,
};

use super::error::{RequestError, StateError};
use super::key;
use super::stored::{Applied, Commit, TimeRow};
use super::table::Writer;
use super::tables::{APPLIED, CLUSTER, TIMES};

/// The resolution of commit times.
const MILLISECOND: Duration = Duration::from_millis(1);

/// A commit, and the monotonic time at which its era began.
type InEra = (Commit, ClusterTime);

/// Records the commit time of the last entry.
pub fn put_time(writer: &mut impl Writer, applied: &Applied) {
    let CommitTime { monotonic, assumed, unix } = applied.time;
    let row = TimeRow {
        index: applied.index,
        ahead_ms: unix.as_millis().wrapping_sub(monotonic.as_millis()).cast_signed(),
        assumed_ahead_ms: assumed.as_millis().wrapping_sub(monotonic.as_millis()).cast_signed(),
        era_began: applied.clock.era_began,
    };
    TIMES.put(writer, &monotonic, &row);
}

fn commit_at(cursor: &dyn Cursor) -> Result<Option<InEra>, StateError> {
    let Some((key, value)) = cursor.entry() else {
        cursor.status()?;
        return Ok(None);
    };
    let monotonic = TIMES.decode_key(key).ok_or_else(|| key::invalid(Family::Times, key))?;
    let TimeRow { index, ahead_ms, assumed_ahead_ms, era_began } = TIMES.decode_value(value)?;
    let unix = UnixTime::from_millis(monotonic.as_millis().wrapping_add_signed(ahead_ms));
    let assumed =
        ClusterTime::from_millis(monotonic.as_millis().wrapping_add_signed(assumed_ahead_ms));
    let time = CommitTime { monotonic, assumed, unix };
    Ok(Some((Commit { index, time }, era_began)))
}

fn last_in_era(view: &dyn View, monotonic: ClusterTime) -> Result<Option<InEra>, StateError> {
    let mut cursor = view.cursor(Family::Times);
    cursor.seek_for_prev(&TIMES.encode_key(&monotonic));
    commit_at(cursor.as_ref())
}

/// The last entry committed by a monotonic time; None if that is no longer known.
pub fn last_commit(view: &dyn View, monotonic: ClusterTime) -> Result<Option<Commit>, StateError> {
    Ok(last_in_era(view, monotonic)?.map(|(commit, _)| commit))
}

/// Whether an index may have been committed at this monotonic time, which must not be 0. False only
/// if the index is known to have a different commit time.
pub fn may_have_committed(
    view: &dyn View,
    index: Index,
    monotonic: ClusterTime,
) -> Result<bool, StateError> {
    let before = last_commit(view, monotonic - MILLISECOND)?;
    // If that time is no longer stored, the index must at least not be newer than the oldest known
    // commit.
    let by = last_commit(view, monotonic)?.map_or_else(|| oldest_commit(view), Ok)?;
    Ok(before.is_none_or(|it| it.index < index) && by.index >= index)
}

/// The last entry that is at least `age` old; None if it is no longer known.
pub fn last_of_age(
    view: &dyn View,
    now: CommitTime,
    age: Duration,
) -> Result<Option<Commit>, StateError> {
    let by_monotonic = last_commit(view, now.monotonic - age)?;
    let limit = now.assumed - age;
    let is_old = |commit: &Commit| commit.time.assumed <= limit;
    let Some(commit) = by_monotonic.filter(|commit| !is_old(commit)) else {
        return Ok(by_monotonic);
    };
    // A clock step was confirmed after this commit, so the commit is not yet old enough by the
    // assumed clock. Find an older commit by binary search: both clocks sort the rows in the same
    // way.
    let mut low = ClusterTime::ZERO;
    let mut high = commit.time.monotonic;
    let mut last = None;
    while low < high {
        let middle = low + (high - low) / 2;
        match last_commit(view, middle)? {
            Some(commit) if !is_old(&commit) => high = commit.time.monotonic,
            found => {
                low = middle + MILLISECOND;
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
    let mut low = ClusterTime::from_millis(deadline.ms);
    let mut high = ClusterTime::MAX;
    let mut probe = low;
    while low < high {
        cursor.seek(&TIMES.encode_key(&probe));
        match commit_at(cursor.as_ref())? {
            Some((commit, _)) if !deadline.has_passed(commit.time) => {
                low = commit.time.monotonic + MILLISECOND;
            }
            found => {
                first = found.or(first);
                high = probe;
            }
        }
        probe = low + (high - low) / 2;
    }
    let Some((first, _)) = first else { return Ok(None) };
    // A row has only the last index of its millisecond.
    let before = last_commit(view, first.time.monotonic - MILLISECOND)?;
    Ok(Some(before.map_or(first.index, |before| before.index + 1)))
}

/// The oldest commit time that is still stored.
pub fn oldest_commit(view: &dyn View) -> Result<Commit, StateError> {
    let mut cursor = view.cursor(Family::Times);
    cursor.seek(&TIMES.encode_key(&ClusterTime::ZERO));
    let oldest = commit_at(cursor.as_ref())?;
    Ok(oldest.ok_or_else(|| StateError::corrupt("no commit time is stored"))?.0)
}

/// The first index whose commit time is known. The oldest row contains only the last index of its
/// millisecond, so the commit times of all lower indexes are unknown.
pub fn oldest_timed_index(view: &dyn View) -> Result<Index, StateError> {
    let oldest = oldest_commit(view)?;
    let cluster = CLUSTER.read(view)?;
    let created = CommitTime::new(cluster.created_at);
    Ok(if oldest.time.monotonic <= created.monotonic { 0 } else { oldest.index })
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
    let mut low = ClusterTime::ZERO;
    let mut high = applied.time.monotonic;
    let mut cursor = view.cursor(Family::Times);
    let mut first_from = |time: ClusterTime| {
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
            low = found.time.monotonic + MILLISECOND;
        }
    }
    Ok(first_from(low)?.time)
}

/// The newest index whose time of day is not after `unix`, which must not be in the future; None
/// if it is no longer known.
pub fn index_at(view: &dyn View, unix: UnixTime) -> Result<Option<Index>, RequestError> {
    let now = APPLIED.read(view)?.time;
    if unix > now.unix {
        let time = ShownTime(unix.as_millis());
        let now = ShownTime(now.unix.as_millis());
        let message = format!("{time} is ahead of the cluster's time, {now}");
        return Err(Failure::new(Code::InvalidArgument, message)
            .hint("omit the time to read the current content")
            .into());
    }
    let mut newest = last_in_era(view, now.monotonic)?;
    while let Some((commit, era_began)) = newest {
        // The last commit of an era gives the era's offset between time of day and monotonic clock.
        let CommitTime { monotonic, unix: last_unix, .. } = commit.time;
        let back = last_unix - unix;
        if era_began <= monotonic && back <= monotonic - era_began {
            return Ok(last_commit(view, monotonic - back)?.map(|commit| commit.index));
        }
        match era_began.min(monotonic) {
            ClusterTime::ZERO => break,
            began => newest = last_in_era(view, began - MILLISECOND)?,
        }
    }
    Ok(None)
}
