//! Key ranges, hashes and times, which both clusters of a replication must compute in the same way.
//!
//! A *replication* copies collections from a *source* cluster to a *receiver*.
//!
//! # Wanted ranges
//!
//! The receiver keeps a work list of *wanted ranges*: keys that it does not know to be equal to the
//! source. For each, the source sends either the records, or only their *sum*, a checksum. The list
//! is sorted by kind, and processed in this order:
//!
//! | kind | the source sends | purpose |
//! |---|---|---|
//! | `Copy` | records | replace the range |
//! | `Refine` | sums of a few records each | narrow down a difference |
//! | `Compare` | sums | find differences |
//! | `Prove` | sums | check a first copy before readers see it |
//! | `Verify` | sums | check a mirror periodically |
//!
//! A range with an empty `end` has no upper bound.
//!
//! # Times
//!
//! Each cluster has its own clocks. So clusters exchange expiry times as *lineage time*: by the
//! clocks of the first cluster that accepted writes for the data. Every other cluster stores its
//! offset from them.
//!
//! A sum omits expired records, so both sides must use the same time. That is normally the
//! source's. But after an outage, the clock of the source can be behind the receiver's *watermark*,
//! the time at which readers see the copy. A record that expires between the two may exist on only
//! one side, and no reader sees it. So a sum whose difference counts as a defect uses the later of
//! both times.

use bytes::Bytes;
use ratoon_model::hasher::Hasher;
use ratoon_model::kv::View;
use ratoon_model::limits::{KIB, PAGE_BYTES_MAX};
use ratoon_model::types::{ClusterTime, CollectionId, CommitTime, LayerId, RunningTime, UnixTime};
use ratoon_store::error::StateError;
use ratoon_store::read::merge_iterator::{Keys, MergeIterator, Next, ScanBudget, VisibleRecord};
use ratoon_store::read::read_view::ReadView;

use super::messages::wanted_range::Kind;
use super::messages::{Clock, Member, Replication, WantedRange};

/// The bytes that a page must allow for each of its rows, because a small row takes as long to
/// apply as a row of this size.
const ROW_BYTES: usize = 256;

/// How much one sum of the kind `Refine` covers. A single differing record causes a copy of this size.
pub const REFINED_SIZE: ScanBudget = ScanBudget { rows: 12, bytes: 16 * KIB as u64 };

/// The rows and bytes that a page, one batch of the source's answer, may have.
pub fn page_size(page_bytes: u32) -> ScanBudget {
    let bytes = (page_bytes as usize).clamp(ROW_BYTES, PAGE_BYTES_MAX);
    ScanBudget { rows: bytes / ROW_BYTES, bytes: bytes as u64 }
}

/// A point in time, by the clocks of the first cluster. The protocol has one message, `Clock`, for
/// both times and offsets. Like `RunningTime`, it covers two clocks: `ms` is the monotonic clock,
/// and `assumed_ahead_ms` is how far the assumed clock is ahead of it.
pub type LineageTime = Clock;
/// The local time of a cluster minus the lineage time.
pub type ClockOffset = Clock;

impl ClockOffset {
    /// The offset of a cluster whose clocks show `local` at the time `lineage`.
    pub(super) fn between(local: RunningTime, lineage: LineageTime) -> ClockOffset {
        subtract(local, lineage)
    }

    pub(super) fn to_lineage(self, local: RunningTime) -> LineageTime {
        subtract(local, self)
    }

    pub(super) fn to_local(self, lineage: LineageTime) -> RunningTime {
        RunningTime {
            ms: lineage.ms.saturating_add(self.ms).max(0).cast_unsigned(),
            assumed_ahead_ms: lineage.assumed_ahead_ms.saturating_add(self.assumed_ahead_ms),
        }
    }

    /// Converts the time of a commit at the source to local clocks. Unix time needs no conversion.
    pub(super) fn commit_time(self, lineage: LineageTime, unix: UnixTime) -> CommitTime {
        let local = self.to_local(lineage);
        CommitTime {
            monotonic: ClusterTime::from_millis(local.ms),
            assumed: ClusterTime::from_millis(local.assumed_ms()),
            unix,
        }
    }
}

fn subtract(local: RunningTime, clock: Clock) -> Clock {
    Clock {
        ms: local.ms.cast_signed().saturating_sub(clock.ms),
        assumed_ahead_ms: local.assumed_ahead_ms.saturating_sub(clock.assumed_ahead_ms),
    }
}

/// How far `WantedRange::read` has got, and what that has cost.
#[derive(Default)]
pub struct RangeRead {
    /// The first unread key, if the budget ran out before the end of the range.
    pub rest: Option<Bytes>,
    /// The rows of records that were read.
    pub size: ScanBudget,
    /// `size`, plus the cost of loading the range deletions.
    pub work: ScanBudget,
}

impl WantedRange {
    /// All keys of a collection.
    pub(super) fn whole(kind: Kind, id: CollectionId) -> WantedRange {
        WantedRange { kind: kind.into(), collection_id: id.0, ..WantedRange::default() }
    }

    pub(super) fn collection_id(&self) -> CollectionId {
        CollectionId(self.collection_id)
    }

    /// Whether a difference in this range counts as a defect.
    pub(super) fn is_proof(&self) -> bool {
        matches!(self.kind(), Kind::Prove | Kind::Verify)
    }

    /// The time at which both sides compute the sum of this range. `source_time` and the result are by the
    /// local clocks.
    pub(super) fn sum_time(&self, source_time: CommitTime, offset: ClockOffset) -> CommitTime {
        match self.watermark_time {
            Some(watermark_time) if self.is_proof() => {
                source_time.not_before(offset.commit_time(watermark_time, source_time.unix))
            }
            _ => source_time,
        }
    }

    /// Passes the records of the range to `take`, until the budget runs out.
    pub(super) fn read(
        &self,
        view: &dyn View,
        read_view: &ReadView,
        budget: ScanBudget,
        mut take: impl FnMut(VisibleRecord<'_>),
    ) -> Result<RangeRead, StateError> {
        let keys = Keys { start: self.start.clone(), end: self.end.clone(), ..Keys::default() };
        let backward = false;
        let mut records = MergeIterator::new(view, read_view, &keys, backward, budget)?;
        let rest = loop {
            match records.next()? {
                Next::Record(record) => take(record),
                Next::Paused(key) => break Some(key),
                Next::End => break None,
            }
        };
        let work =
            ScanBudget { bytes: records.spent.bytes + records.setup_bytes(), ..records.spent };
        Ok(RangeRead { rest, size: records.spent, work })
    }

    /// Whether `sent` answers the beginning of this range.
    pub(super) fn begins_with(&self, sent: &WantedRange) -> bool {
        (self.kind, self.collection_id, &self.start) == (sent.kind, sent.collection_id, &sent.start)
    }
}

/// The checksum of the records of a range. It omits versions, because each cluster has its own.
#[derive(Default)]
pub struct RangeSum {
    pub(super) hasher: Hasher,
    /// See `ReceivePage`.
    pub(super) has_short_lengths: bool,
}

impl RangeSum {
    pub fn add(&mut self, record: &VisibleRecord<'_>, offset: ClockOffset) {
        let expires = record.expires.map(|local| offset.to_lineage(local)).unwrap_or_default();
        self.hasher.add(&expires.ms.to_le_bytes());
        self.hasher.add(&expires.assumed_ahead_ms.to_le_bytes());
        for part in [&record.key, record.content_type.as_bytes(), record.value] {
            let length = (part.len() as u64).to_le_bytes();
            self.hasher.add(if self.has_short_lengths { &length[..4] } else { &length });
            self.hasher.add(part);
        }
    }

    pub fn finish(mut self) -> Bytes {
        Bytes::copy_from_slice(&self.hasher.finish().0)
    }
}

/// Adds a range after the others of its kind, unless a wanted range makes it unnecessary.
pub fn want(wanted: &mut Vec<WantedRange>, range: WantedRange) {
    let whole_collection = WantedRange::whole(range.kind(), range.collection_id());
    let whole_copy = WantedRange::whole(Kind::Copy, range.collection_id());
    let is_covered = wanted.contains(&range) || wanted.contains(&whole_collection);
    let is_needless_comparison = range.kind() == Kind::Compare && wanted.contains(&whole_copy);
    if is_covered || is_needless_comparison {
        return;
    }
    if range == whole_collection {
        // The new range covers all others of its kind in this collection.
        wanted
            .retain(|known| known.kind != range.kind || known.collection_id != range.collection_id);
    }
    let position = wanted.partition_point(|known| known.kind <= range.kind);
    wanted.insert(position, range);
}

/// Removes the keys that the source has answered from the list. For example, after `sent` is
/// `a..f`, the wanted range `a..z` becomes `f..z`, and `a..c` is removed.
pub fn advance(wanted: &mut Vec<WantedRange>, sent: &WantedRange) {
    wanted.retain_mut(|range| {
        if !range.begins_with(sent) {
            return true;
        }
        range.start = sent.end.clone();
        let is_finished = sent.end.is_empty() || (!range.end.is_empty() && sent.end >= range.end);
        !is_finished
    });
}

impl Member {
    pub(super) fn layer(&self) -> LayerId {
        LayerId(self.layer)
    }

    /// The id of a hidden collection, which is still in its first layer.
    pub(super) fn incoming_id(&self) -> CollectionId {
        CollectionId(self.layer)
    }

    /// The id that this collection of the receiver has at the source, or 0 if the source lacks it.
    pub(super) fn source_id(&self) -> CollectionId {
        CollectionId(self.source.as_ref().map_or(0, |source| source.collection_id))
    }

    pub(super) fn has_source(&self) -> bool {
        self.source_id() != CollectionId(0)
    }
}

impl Replication {
    /// Adds a wanted range of this kind for every collection of the source.
    pub(super) fn want_all(&mut self, kind: Kind) {
        for id in self.members.iter().filter(|member| member.has_source()).map(Member::source_id) {
            want(&mut self.wanted, WantedRange::whole(kind, id));
        }
    }

    /// Whether there is work that comes before ranges of this kind. `tail` is set while this
    /// cluster, a former source, still has to undo writes of its own. That work comes before every
    /// kind.
    pub(super) fn wants_before(&self, kind: Kind) -> bool {
        self.tail.is_some() || self.wanted.first().is_some_and(|range| range.kind() < kind)
    }
}
