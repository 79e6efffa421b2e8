//! Ranges of rows, by which replicas compare their states.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::kv::{Family, KvError, View};
use crate::proto::internal::v1::{RowRange, RowSum, SourceView};
use crate::types::{Index, SnapshotId};

/// The smallest key that is greater than `key`.
pub fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

pub fn go_on_if(condition: bool) -> ControlFlow<()> {
    if condition { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}

impl RowSum {
    /// Whether the read has reached the end of its range.
    pub fn is_whole(&self) -> bool {
        !self.is_unreadable && self.rest.is_empty()
    }
}

impl RowRange {
    pub fn whole(family: Family) -> RowRange {
        RowRange { family: family as u32, ..RowRange::default() }
    }

    pub fn column_family(&self) -> Family {
        Family::ALL[self.family as usize % Family::ALL.len()]
    }

    /// The whole range of the next column family; `None` after the last family.
    pub fn next_family(&self) -> Option<RowRange> {
        Family::ALL.get(self.family as usize + 1).copied().map(RowRange::whole)
    }

    pub fn ends_after(&self, key: &[u8]) -> bool {
        self.end.is_empty() || key < &self.end[..]
    }

    /// The remainder of this range after a part that ends at `end`. None if nothing remains.
    pub fn rest_after(&self, end: Bytes) -> Option<RowRange> {
        let has_remainder = !end.is_empty() && self.ends_after(&end);
        has_remainder.then(|| RowRange { start: end, ..self.clone() })
    }

    /// Passes the key and the value of each row to `on_row`, until `on_row` stops the scan. Returns
    /// whether the scan ran to the end.
    pub fn scan(
        &self,
        view: &dyn View,
        mut on_row: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<bool, KvError> {
        let mut cursor = if self.end.is_empty() {
            view.cursor(self.column_family())
        } else {
            view.cursor_before(self.column_family(), &self.end)
        };
        cursor.seek(&self.start);
        while let Some((key, value)) = cursor.entry().filter(|(key, _)| self.ends_after(key)) {
            if on_row(key, value).is_break() {
                return Ok(false);
            }
            // If no further key fits into the range, the cursor must not move on: corruption in the
            // next row would count against this range.
            if self.end.strip_suffix(&[0]) == Some(key) {
                return Ok(true);
            }
            cursor.next();
        }
        cursor.status().map(|()| true)
    }

    /// The parts between the cuts, in order. Ignores cuts that are not inside the range.
    pub fn split(&self, mut cuts: Vec<Bytes>) -> Vec<RowRange> {
        cuts.retain(|cut| self.start < cut && self.ends_after(cut));
        cuts.sort();
        cuts.dedup();
        let starts = [&self.start].into_iter().chain(&cuts).cloned();
        let ends = cuts.iter().chain([&self.end]).cloned();
        starts.zip(ends).map(|(start, end)| RowRange { family: self.family, start, end }).collect()
    }
}

impl SourceView {
    /// The index and the stale flag by which a `ScrubCall` names this view.
    pub fn key(self) -> (Index, bool) {
        if self.stale_name == 0 { (self.index, false) } else { (self.stale_name, true) }
    }

    pub fn snapshot_id(self) -> SnapshotId {
        ratoon_snapshot_proto::Digest::of(format!("key ranges at index {}", self.index).as_bytes())
    }
}
