//! The list of *points* in a backup: which of them can be restored, and which are kept.
//!
//! A point is a log index, with what the backup has added since the previous point: log segments,
//! changes to the set of *packs* (objects with the content of files), and perhaps a snapshot. The
//! *base* of a point is the last snapshot from which an unbroken log leads to it. A *restore point*
//! has a base, and all its packs are stored. For example:
//!
//! | position | `has_snapshot` | `has_log` | `has_packs` | base | restore point |
//! |---|---|---|---|---|---|
//! | 0 | yes | no | no | 0 | no |
//! | 1 | no | yes | yes | 0 | yes |
//! | 2 | no | no | yes | none | no |
//! | 3 | yes | yes | yes | 3 | yes |
//!
//! A *position* is an index into the list, not a log index.
//!
//! *Thinning* removes unwanted points. Each point depends on the earlier ones, so a removed point
//! passes its log and its packs on to its successor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use ratoon_api::parse::milliseconds;
use ratoon_model::pack::PackId;
use ratoon_model::types::{ClusterTime, Index};

use super::messages::{BackupPoint, ObjectRef, PointContents};

/// Points become sparser with age. Of the points older than 10 minutes, one is kept for every 5
/// minutes; after 2 hours, one for every hour; after 2 days, one for every day.
pub(super) const PERIODS: [Duration; 3] =
    [Duration::from_mins(5), Duration::from_hours(1), Duration::from_hours(24)];

#[derive(Clone, Default, Debug)]
pub struct Point {
    /// The point's entry in the *manifest*, the object that lists all points. `summary.contents`
    /// refers to the stored copy of `contents`, and is None while that copy is out of date.
    pub summary: BackupPoint,
    pub contents: PointContents,
}

#[derive(Default, Debug)]
pub struct Timeline {
    /// The points, oldest first.
    pub points: Vec<Point>,
}

/// Returns the position of each point's base.
fn bases<'a>(points: impl Iterator<Item = &'a BackupPoint>) -> Vec<Option<usize>> {
    let mut base = None;
    let base_of = |(position, point): (usize, &BackupPoint)| {
        if point.has_snapshot {
            base = Some(position);
        } else if !point.has_log {
            base = None;
        }
        base
    };
    points.enumerate().map(base_of).collect()
}

/// The points that can be restored, with their positions.
pub fn restore_points(points: &[BackupPoint]) -> Vec<(usize, &BackupPoint)> {
    let bases = bases(points.iter());
    let all = points.iter().enumerate();
    all.filter(|(position, point)| point.has_packs && bases[*position].is_some()).collect()
}

/// The positions of the last restore points before each loss of packs that is not repaired yet, the
/// newest first. A lost pack may have been merged from older packs, which only these points have.
pub fn points_before_losses(points: &[BackupPoint]) -> Vec<usize> {
    let mut positions = Vec::new();
    for pair in restore_points(points).windows(2).rev() {
        let (position, point) = pair[0];
        let (_, next) = pair[1];
        if next.corrupt_packs == 0 {
            break;
        }
        if point.corrupt_packs < next.corrupt_packs {
            positions.push(position);
        }
    }
    positions
}

/// Whether a restore point is kept even though there is a `next` restore point. Points that an
/// operator has asked for are kept for all of `keep`.
fn is_wanted(point: &BackupPoint, next: &BackupPoint, now: ClusterTime, keep: Duration) -> bool {
    let age = now - ClusterTime::from_millis(point.monotonic_ms);
    let is_last_of_period =
        match PERIODS.into_iter().rfind(|period| age > 2 * *period).map(milliseconds) {
            Some(period_ms) => point.monotonic_ms / period_ms < next.monotonic_ms / period_ms,
            None => true,
        };
    age < keep && (point.is_manual || is_last_of_period)
}

impl Point {
    /// A point whose contents are lost.
    pub fn emptied(summary: BackupPoint) -> Point {
        let summary = BackupPoint {
            contents: None,
            has_log: false,
            has_snapshot: false,
            has_packs: false,
            ..summary
        };
        Point { summary, contents: PointContents::default() }
    }

    /// Removes this point's references to a lost object. See `Timeline::replace`.
    fn replace(&mut self, lost: &ObjectRef, pack: Option<&ObjectRef>) {
        let before = self.contents.clone();
        let PointContents { log, snapshot, added_packs, pack_lists, .. } = &mut self.contents;
        if log.contains(lost) {
            log.clear();
            self.summary.has_log = false;
        }
        // The other parts stay, so that the next snapshot need not store them again.
        snapshot.retain(|part| !part.pieces.contains(lost));
        self.summary.has_snapshot &= snapshot.len() == before.snapshot.len();
        for stored in added_packs.iter_mut().filter(|stored| stored.object.as_ref() == Some(lost)) {
            stored.object = pack.cloned();
        }
        added_packs.retain(|stored| stored.object.is_some());
        pack_lists.retain(|list| list != lost);
        if self.contents != before || self.summary.contents.as_ref() == Some(lost) {
            self.summary.contents = None;
        }
    }

    /// Returns the contents for a change, and marks them as not stored.
    pub fn edit(&mut self) -> &mut PointContents {
        self.summary.contents = None;
        &mut self.contents
    }

    /// Takes over the changes of packs from the previous point. That point cannot be restored
    /// afterwards.
    fn inherit_packs(&mut self, previous: &mut Point) {
        previous.summary.has_packs = false;
        if previous.contents.added_packs.is_empty() && previous.contents.removed_packs.is_empty() {
            return;
        }
        let earlier = previous.edit();
        let own = self.edit();
        let mut removed: BTreeSet<Bytes> = own.removed_packs.drain(..).collect();
        // A pack that the previous point added and this one removed ends up in neither list.
        let surviving = earlier.added_packs.drain(..).filter(|pack| !removed.remove(&pack.id));
        own.added_packs.extend(surviving);
        // Most of these will be unchanged, and need not be stored again.
        own.pack_lists.append(&mut earlier.pack_lists);
        own.removed_packs.extend(earlier.removed_packs.drain(..).chain(removed));
    }

    /// Takes over the log from the previous point, unless that log has a gap or is not needed.
    fn inherit_log(&mut self, previous: Point) {
        let is_unbroken = self.summary.has_log && previous.summary.has_log;
        let is_needed = !self.summary.has_snapshot;
        self.summary.has_log = is_unbroken && is_needed;
        let log = [previous.contents.log, std::mem::take(&mut self.contents.log)].concat();
        self.edit().log = if self.summary.has_log { log } else { Vec::new() };
    }
}

impl Timeline {
    pub fn summaries(&self) -> Vec<BackupPoint> {
        self.points.iter().map(|point| point.summary.clone()).collect()
    }

    /// The points from the last snapshot on; none if the log has a gap after it.
    pub fn since_snapshot(&self) -> &[Point] {
        let base = bases(self.points.iter().map(|point| &point.summary)).pop().flatten();
        &self.points[base.unwrap_or(self.points.len())..]
    }

    /// The last point, if it can be restored.
    pub fn head(&self) -> Option<&BackupPoint> {
        let last = self.since_snapshot().last()?;
        Some(&last.summary).filter(|summary| summary.has_packs)
    }

    /// The stored packs of the last point, by their ids.
    pub fn packs(&self) -> BTreeMap<Bytes, ObjectRef> {
        let mut packs = BTreeMap::new();
        for Point { contents, .. } in &self.points {
            for id in &contents.removed_packs {
                packs.remove(id);
            }
            for pack in &contents.added_packs {
                packs.insert(pack.id.clone(), pack.object.clone().unwrap_or_default());
            }
        }
        packs
    }

    /// Returns the number of packs that the points have added. A pack that was removed and added
    /// again counts twice.
    pub fn pack_count(&self) -> usize {
        self.points.iter().map(|point| point.contents.added_packs.len()).sum()
    }

    /// All objects that the points refer to. Snapshots can share objects, so some appear twice.
    pub fn objects(&self) -> Vec<ObjectRef> {
        let mut objects = Vec::new();
        for Point { summary, contents } in &self.points {
            objects.extend(contents.snapshot.iter().flat_map(|part| part.pieces.clone()));
            objects.extend(contents.log.iter().cloned());
            objects.extend(summary.contents.iter().chain(&contents.pack_lists).cloned());
            objects.extend(contents.added_packs.iter().filter_map(|pack| pack.object.clone()));
        }
        objects
    }

    /// Like `objects`, but without duplicates, and sorted by name.
    pub fn distinct_objects(&self) -> Vec<ObjectRef> {
        let by_id: BTreeMap<_, _> =
            self.objects().into_iter().map(|object| (object.id(), object)).collect();
        by_id.into_values().collect()
    }

    /// The id of the pack that an object contains; `None` if the object is not a pack.
    pub fn pack_in(&self, object: &ObjectRef) -> Option<PackId> {
        let mut packs = self.points.iter().flat_map(|point| &point.contents.added_packs);
        PackId::from_bytes(&packs.find(|pack| pack.object.as_ref() == Some(object))?.id)
    }

    /// The positions of the points that have the pack in this object.
    pub fn points_with_pack(&self, object: &ObjectRef) -> BTreeSet<usize> {
        let mut positions = BTreeSet::new();
        let mut present = None;
        for (position, Point { contents, .. }) in self.points.iter().enumerate() {
            let added =
                contents.added_packs.iter().find(|pack| pack.object.as_ref() == Some(object));
            let kept = present.filter(|id| !contents.removed_packs.contains(id));
            present = added.map(|pack| pack.id.clone()).or(kept);
            if present.is_some() {
                positions.insert(position);
            }
        }
        positions
    }

    /// Removes every reference to a lost object. If the object contained a pack, `pack` may name a
    /// replacement with the same pack. Points that needed a lost log segment or snapshot are no
    /// longer restore points afterwards.
    pub fn replace(&mut self, lost: &ObjectRef, pack: Option<ObjectRef>) {
        self.points.iter_mut().for_each(|point| point.replace(lost, pack.as_ref()));
    }

    /// Merges the points that are no longer wanted into their successors. The newest restore point stays
    /// whatever its age, and so do the `unfinished` points, whose snapshot or packs are being stored.
    pub fn thin(&mut self, now: ClusterTime, keep: Duration, unfinished: &[Index]) {
        let summaries = self.summaries();
        let wanted = wanted_positions(&summaries, now, keep, unfinished);
        let bases = bases(summaries.iter());
        let needed_bases: BTreeSet<_> =
            wanted.iter().filter_map(|position| bases[*position]).collect();
        let mut points = std::mem::take(&mut self.points).into_iter().enumerate().peekable();
        while let Some((position, mut point)) = points.next() {
            if !wanted.contains(&position)
                && let Some((_, next)) = points.peek_mut()
            {
                next.inherit_packs(&mut point);
                // An unwanted point stays if its snapshot is the base of a wanted point.
                if !needed_bases.contains(&position) {
                    next.inherit_log(point);
                    continue;
                }
            }
            self.points.push(point);
        }
    }

    /// Protects the last restore point from thinning until it expires. After a takeover, no later
    /// point has its writes.
    pub fn keep_last_restore_point(&mut self) {
        if let Some((position, _)) = restore_points(&self.summaries()).last() {
            self.points[*position].summary.is_manual = true;
        }
    }
}

/// Returns the positions of the points that thinning keeps: the last point, the newest restore
/// point, the other wanted restore points, the points that a repair needs, and the unfinished
/// points.
fn wanted_positions(
    points: &[BackupPoint],
    now: ClusterTime,
    keep: Duration,
    unfinished: &[Index],
) -> BTreeSet<usize> {
    let restorable = restore_points(points);
    let mut wanted = BTreeSet::from_iter(points_before_losses(points));
    if let Some(last_position) = points.len().checked_sub(1) {
        wanted.insert(last_position);
    }
    for (number, (position, point)) in restorable.iter().enumerate() {
        let next = restorable.get(number + 1);
        if next.is_none_or(|(_, next)| is_wanted(point, next, now, keep)) {
            wanted.insert(*position);
        }
    }
    wanted.extend((0..points.len()).filter(|at| unfinished.contains(&points[*at].index)));
    wanted
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::messages::{StoredPack, StoredPart};

    const MINUTE_MS: u64 = 60_000;
    const FOR_EVER: Duration = Duration::MAX;

    fn object(job: u64, serial: u64) -> ObjectRef {
        ObjectRef { job, serial, ..ObjectRef::default() }
    }

    /// A point for each word: its minute, which is also its index, and letters. `s`: it has a snapshot;
    /// `m`: a person asked for it; `g`: the log has a gap before it; `p`: it lacks packs. Each point adds a
    /// pack, and removes the pack of the point before the previous one.
    fn timeline(words: &str) -> Timeline {
        let mut points: Vec<Point> = Vec::new();
        for word in words.split(' ') {
            let index: u64 = word.trim_end_matches(char::is_alphabetic).parse().unwrap();
            let summary = BackupPoint {
                index,
                monotonic_ms: index * MINUTE_MS,
                has_log: !points.is_empty() && !word.contains('g'),
                has_snapshot: word.contains('s'),
                has_packs: !word.contains('p'),
                is_manual: word.contains('m'),
                ..BackupPoint::default()
            };
            let id = |index: u64| Bytes::from(index.to_string());
            let part = StoredPart { pieces: vec![object(2, index)], ..StoredPart::default() };
            let old = points.iter().rev().nth(1);
            let contents = PointContents {
                log: Vec::from_iter(summary.has_log.then(|| object(1, index))),
                snapshot: Vec::from_iter(summary.has_snapshot.then_some(part)),
                removed_packs: Vec::from_iter(old.map(|old| id(old.summary.index))),
                added_packs: vec![StoredPack { id: id(index), object: Some(object(3, index)) }],
                pack_lists: Vec::new(),
            };
            points.push(Point { summary, contents });
        }
        Timeline { points }
    }

    fn restorable(timeline: &Timeline) -> Vec<Index> {
        restore_points(&timeline.summaries()).iter().map(|(_, point)| point.index).collect()
    }

    fn kept(words: &str, now_minute: u64, keep: Duration) -> Vec<Index> {
        let mut timeline = timeline(words);
        timeline.thin(ClusterTime::from_millis(now_minute * MINUTE_MS), keep, &[]);
        restorable(&timeline)
    }

    /// What a restore of each point reads: its snapshot, the log after that, and its packs.
    fn restores(timeline: &Timeline) -> BTreeMap<Index, [Vec<ObjectRef>; 3]> {
        let summaries = timeline.summaries();
        let restores = restore_points(&summaries).into_iter().map(|(position, point)| {
            let before = Timeline { points: timeline.points[..=position].to_vec() };
            let (base, later) = before.since_snapshot().split_first().unwrap();
            let log = later.iter().flat_map(|point| point.contents.log.clone()).collect();
            let packs = before.packs().into_values().collect();
            (point.index, [base.contents.snapshot[0].pieces.clone(), log, packs])
        });
        restores.collect()
    }

    #[test]
    fn a_point_needs_its_packs_and_an_unbroken_log_from_a_snapshot() {
        assert_eq!(restorable(&timeline("1 2s 3 4p 5 6g 7 8s")), [2, 3, 5, 8]);
        assert_eq!(timeline("1s 2").head().map(|point| point.index), Some(2));
        assert_eq!(timeline("1s 2p").head(), None);
        assert_eq!(timeline("1s 2g").head(), None);
    }

    #[test]
    fn older_points_are_thinned_to_the_last_of_longer_periods() {
        let minutes = "1s 2 4 5 9 11 12 61 62";
        assert_eq!(kept("1s 2 4 5 9", 10, FOR_EVER), [1, 2, 4, 5, 9]);
        assert_eq!(kept(minutes, 63, FOR_EVER), [4, 9, 12, 61, 62]);
        assert_eq!(kept(minutes, 200, FOR_EVER), [12, 62]);
        assert_eq!(kept(minutes, 5_000, FOR_EVER), [62]);
    }

    #[test]
    fn a_requested_point_stays_until_it_expires_and_the_newest_never_does() {
        assert_eq!(kept("1s 2m 3 4", 5_000, FOR_EVER), [2, 4]);
        assert_eq!(kept("1s 2m 3 4", 5_000, Duration::from_mins(100)), [4]);
        assert_eq!(kept("1s 2 3p 4g", 5_000, Duration::ZERO), [2]);
    }

    #[test]
    fn expired_points_give_up_their_objects_once_a_newer_snapshot_exists() {
        let mut timeline = timeline("1s 2 3s 4");
        timeline.thin(ClusterTime::from_millis(5 * MINUTE_MS), Duration::ZERO, &[]);
        let mut objects: Vec<_> = timeline.objects().iter().map(ObjectRef::id).collect();
        objects.sort_unstable();
        assert_eq!(objects, [(1, 4), (2, 3), (3, 3), (3, 4)]);
    }

    #[test]
    fn a_point_that_is_still_being_stored_stays() {
        let mut timeline = timeline("1s 2p 3p 4");
        timeline.thin(ClusterTime::from_millis(5 * MINUTE_MS), Duration::ZERO, &[2]);
        let indexes: Vec<_> = timeline.summaries().iter().map(|point| point.index).collect();
        assert_eq!(indexes, [1, 2, 4]);
    }

    proptest! {
        #[test]
        #[ignore = "slow: make test-all"]
        fn thinning_never_changes_what_a_remaining_point_restores(
            steps in proptest::collection::vec((1..200_u64, "s?m?(g|||)(p|||)"), 1..30),
            rounds in proptest::collection::vec((0..3_000_u64, 0..4_000_u64), 1..4),
        ) {
            let mut minute = 0;
            let words = steps.iter().map(|(minutes, letters)| {
                minute += minutes;
                format!("{minute}{letters}")
            });
            let mut timeline = timeline(&words.collect::<Vec<_>>().join(" "));
            let before = restores(&timeline);
            for (later, keep_minutes) in rounds {
                minute += later;
                timeline.thin(ClusterTime::from_millis(minute * MINUTE_MS), Duration::from_mins(keep_minutes), &[]);
                let after = restores(&timeline);
                prop_assert_eq!(after.keys().last(), before.keys().last());
                for (index, objects) in &after {
                    prop_assert_eq!(objects, &before[index]);
                }
            }
        }
    }
}
