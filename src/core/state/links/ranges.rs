//! What both ends of a link compute alike: wanted ranges, their sums, and the clocks of the lineage.

use bytes::Bytes;

use crate::codec::stored::{CommitTime, RunningTime};
use crate::kv::View;
use crate::limits::{KIB, PAGE_BYTES_MAX};
use crate::proto::internal::v1::wanted_range::Kind;
use crate::proto::internal::v1::{Clock, Link, Member, WantedRange};

use crate::state::error::StateError;
use crate::state::read::merge_iterator::{Keys, MergeIterator, Next, ScanBudget, VisibleRecord};
use crate::state::read::read_view::ReadView;

/// A page has at most one row for this many bytes, because small rows take as long to apply.
const ROW_BYTES: usize = 256;

/// The records of the smallest sums. One difference costs this much on the wire.
pub const REFINED_SIZE: ScanBudget = ScanBudget { rows: 12, bytes: 16 * KIB as u64 };

pub fn page_size(page_bytes: u32) -> ScanBudget {
    let bytes = (page_bytes as usize).clamp(ROW_BYTES, PAGE_BYTES_MAX);
    ScanBudget { rows: bytes / ROW_BYTES, bytes: bytes as u64 }
}

/// `self` is the offset of a cluster.
impl Clock {
    pub(super) fn to_lineage(self, local: RunningTime) -> Clock {
        Clock {
            ms: local.ms.cast_signed().saturating_sub(self.ms),
            assumed_ahead_ms: local.assumed_ahead_ms.saturating_sub(self.assumed_ahead_ms),
        }
    }

    pub(super) fn to_local(self, lineage: Clock) -> RunningTime {
        RunningTime {
            ms: lineage.ms.saturating_add(self.ms).max(0).cast_unsigned(),
            assumed_ahead_ms: lineage.assumed_ahead_ms.saturating_add(self.assumed_ahead_ms),
        }
    }

    pub(super) fn commit_time(self, lineage: Clock, unix_ms: u64) -> CommitTime {
        let local = self.to_local(lineage);
        CommitTime { monotonic_ms: local.ms, assumed_ms: local.assumed_ms(), unix_ms }
    }
}

#[derive(Default)]
pub struct RangeRead {
    /// The key at which the budget was spent.
    pub rest: Option<Bytes>,
    /// The rows of records that were read, and these together with the range deletions.
    pub size: ScanBudget,
    pub work: ScanBudget,
}

impl WantedRange {
    pub(super) fn whole(kind: Kind, collection_id: u64) -> WantedRange {
        WantedRange { kind: kind.into(), collection_id, ..WantedRange::default() }
    }

    /// Passes the records of the range to `take`.
    pub(super) fn read(
        &self,
        view: &dyn View,
        read_view: &ReadView,
        budget: ScanBudget,
        mut take: impl FnMut(VisibleRecord<'_>),
    ) -> Result<RangeRead, StateError> {
        let keys = Keys { start: self.start.clone(), end: self.end.clone(), ..Keys::default() };
        let mut records = MergeIterator::new(view, read_view, &keys, false, budget)?;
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

/// The hash of the records of a range. It omits versions, because each cluster has its own.
#[derive(Default)]
pub struct RangeSum {
    hasher: blake3::Hasher,
    /// BLAKE3 is several times faster on long inputs.
    pending: Vec<u8>,
}

impl RangeSum {
    pub fn add(&mut self, record: &VisibleRecord<'_>, offset: Clock) {
        let expires = record.expires.map(|local| offset.to_lineage(local)).unwrap_or_default();
        self.pending.extend(expires.ms.to_le_bytes());
        self.pending.extend(expires.assumed_ahead_ms.to_le_bytes());
        for part in [&record.key, record.content_type.as_bytes(), record.value] {
            self.pending.extend((part.len() as u32).to_le_bytes());
            self.pending.extend(part);
        }
        if self.pending.len() >= 64 * KIB {
            self.hasher.update(self.pending.drain(..).as_slice());
        }
    }

    pub fn finish(mut self) -> Bytes {
        Bytes::copy_from_slice(self.hasher.update(&self.pending).finalize().as_bytes())
    }
}

/// Adds a range after the others of its kind, unless one of them covers it.
pub fn want(wanted: &mut Vec<WantedRange>, range: WantedRange) {
    let whole = WantedRange::whole(range.kind(), range.collection_id);
    let copy = WantedRange::whole(Kind::Copy, range.collection_id);
    let covers = |known: &WantedRange| {
        *known == range || *known == whole || (*known == copy && range.kind() == Kind::Compare)
    };
    if wanted.iter().any(covers) {
        return;
    }
    if range == whole {
        wanted
            .retain(|known| known.kind != range.kind || known.collection_id != range.collection_id);
    }
    wanted.insert(wanted.partition_point(|known| known.kind <= range.kind), range);
}

/// Removes `sent` from the beginnings of the wanted ranges.
pub fn advance(wanted: &mut Vec<WantedRange>, sent: &WantedRange) {
    wanted.retain_mut(|range| {
        if !range.begins_with(sent) {
            return true;
        }
        range.start = sent.end.clone();
        !sent.end.is_empty() && (range.end.is_empty() || sent.end < range.end)
    });
}

impl Member {
    /// 0: the source has no such collection.
    pub(super) fn source_id(&self) -> u64 {
        self.source.as_ref().map_or(0, |source| source.collection_id)
    }
}

impl Link {
    pub(super) fn want_all(&mut self, kind: Kind) {
        for id in self.members.iter().map(Member::source_id).filter(|id| *id > 0) {
            want(&mut self.wanted, WantedRange::whole(kind, id));
        }
    }

    /// Whether there is work that comes before ranges of this kind.
    pub(super) fn wants_before(&self, kind: Kind) -> bool {
        self.tail.is_some() || self.wanted.first().is_some_and(|range| range.kind() < kind)
    }
}
