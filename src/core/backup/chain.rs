//! The points of a destination with their contents: which of them can be restored, and which are kept.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::proto::internal::v1::{BackupPoint, ObjectRef, PointContents};
use crate::types::Index;

const MINUTE_MS: u64 = 60_000;
/// Of the scheduled points that are older than twice such a period, the last of each period is kept.
pub(super) const PERIODS_MS: [u64; 3] = [5 * MINUTE_MS, 60 * MINUTE_MS, 24 * 60 * MINUTE_MS];

#[derive(Clone, Default)]
pub(super) struct Link {
    /// It names no object while its contents are not stored.
    pub point: BackupPoint,
    pub contents: PointContents,
}

#[derive(Default)]
pub(super) struct Chain(pub Vec<Link>);

/// For each point, the position of the snapshot from which the log leads to it.
fn bases<'a>(points: impl Iterator<Item = &'a BackupPoint>) -> Vec<Option<usize>> {
    let bases = points.enumerate().scan(None, |base, (at, point)| {
        *base = if point.has_snapshot { Some(at) } else { base.filter(|_| point.has_log) };
        Some(*base)
    });
    bases.collect()
}

/// The points that can be restored, with their positions.
pub fn restore_points(points: &[BackupPoint]) -> Vec<(usize, &BackupPoint)> {
    let bases = bases(points.iter());
    points
        .iter()
        .enumerate()
        .filter(|(at, point)| point.has_packs && bases[*at].is_some())
        .collect()
}

impl Link {
    pub fn edit(&mut self) -> &mut PointContents {
        self.point.contents = None;
        &mut self.contents
    }

    /// Takes over the changes of packs from the previous point, which cannot be restored afterwards.
    fn inherit_packs(&mut self, previous: &mut Link) {
        previous.point.has_packs = false;
        if previous.contents.added_packs.len() + previous.contents.removed_packs.len() > 0 {
            let (earlier, own) = (previous.edit(), self.edit());
            let mut removed: BTreeSet<Bytes> = own.removed_packs.drain(..).collect();
            own.added_packs
                .extend(earlier.added_packs.drain(..).filter(|pack| !removed.remove(&pack.id)));
            own.removed_packs.extend(earlier.removed_packs.drain(..).chain(removed));
        }
    }

    fn inherit_log(&mut self, previous: Link) {
        self.point.has_log &= previous.point.has_log && !self.point.has_snapshot;
        let log = [previous.contents.log, std::mem::take(&mut self.contents.log)].concat();
        self.edit().log = if self.point.has_log { log } else { Vec::new() };
    }
}

impl Chain {
    pub fn points(&self) -> Vec<BackupPoint> {
        self.0.iter().map(|link| link.point.clone()).collect()
    }

    /// The links from the last snapshot on; none if the log has a gap after it.
    pub fn since_snapshot(&self) -> &[Link] {
        let base = bases(self.0.iter().map(|link| &link.point)).pop().flatten();
        &self.0[base.unwrap_or(self.0.len())..]
    }

    /// The last point, if it can be restored.
    pub fn head(&self) -> Option<&BackupPoint> {
        self.since_snapshot().last().map(|link| &link.point).filter(|point| point.has_packs)
    }

    /// The stored packs of the last point.
    pub fn packs(&self) -> BTreeMap<Bytes, ObjectRef> {
        let mut packs = BTreeMap::new();
        for Link { contents, .. } in &self.0 {
            contents.removed_packs.iter().for_each(|id| drop(packs.remove(id)));
            packs.extend(
                contents
                    .added_packs
                    .iter()
                    .map(|it| (it.id.clone(), it.object.clone().unwrap_or_default())),
            );
        }
        packs
    }

    pub fn objects(&self) -> Vec<ObjectRef> {
        let all = self.0.iter().flat_map(|Link { point, contents }| {
            let pieces = contents.snapshot.iter().flat_map(|part| &part.pieces);
            pieces
                .chain(&contents.log)
                .chain(&point.contents)
                .chain(contents.added_packs.iter().flat_map(|it| &it.object))
        });
        all.cloned().collect()
    }

    /// Merges the points that are no longer wanted into their successors. The newest restore point stays
    /// whatever its age, and so do the `unfinished` points, whose snapshot or packs are being stored.
    pub fn thin(&mut self, now_ms: u64, keep_ms: u64, unfinished: [Option<Index>; 2]) {
        let points = self.points();
        let (restorable, bases) = (restore_points(&points), bases(points.iter()));
        let is_wanted = |point: &BackupPoint, next: &BackupPoint| {
            let age_ms = now_ms.saturating_sub(point.monotonic_ms);
            let period = PERIODS_MS.iter().rfind(|period| age_ms > 2 * **period);
            age_ms < keep_ms
                && (point.is_manual
                    || period.is_none_or(|it| point.monotonic_ms / it < next.monotonic_ms / it))
        };
        let wanted = restorable
            .windows(2)
            .filter(|pair| is_wanted(pair[0].1, pair[1].1))
            .map(|pair| pair[0].0);
        let wanted: BTreeSet<usize> = wanted
            .chain(restorable.last().map(|it| it.0))
            .chain((0..points.len()).filter(|at| unfinished.contains(&Some(points[*at].index))))
            .chain(points.len().checked_sub(1))
            .collect();
        let needed: BTreeSet<usize> = wanted.iter().filter_map(|at| bases[*at]).collect();
        let mut links = std::mem::take(&mut self.0).into_iter().enumerate().peekable();
        while let Some((at, mut link)) = links.next() {
            if let Some((_, next)) = links.peek_mut().filter(|_| !wanted.contains(&at)) {
                next.inherit_packs(&mut link);
                if !needed.contains(&at) {
                    next.inherit_log(link);
                    continue;
                }
            }
            self.0.push(link);
        }
    }
}
