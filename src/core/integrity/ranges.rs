//! Reads, sums and splits ranges of stored rows.

use bytes::Bytes;
use twox_hash::{XxHash3_64, XxHash3_128};

use crate::kv::{Family, KvError, StoreFault, View};
use crate::proto::internal::v1::{RowRange, RowSum, StoredRow};
use crate::state::scrub::compared;

/// A range that differs is split into about this many parts.
pub(super) const PARTS: u64 = 8;
const CUTS_MAX: usize = 2 * PARTS as usize;

/// The next possible key.
pub(super) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

fn row_hash(key: &[u8], value: &[u8]) -> u128 {
    XxHash3_128::oneshot_with_seed(XxHash3_64::oneshot(key), value)
}

pub(super) fn hash_of(range: &RowRange, rows: &[StoredRow]) -> u128 {
    let hash = |StoredRow { key, value }: &StoredRow| {
        row_hash(key, &compared(range.column_family(), key, value))
    };
    rows.iter().map(hash).fold(0, u128::wrapping_add)
}

/// Reads all rows of a state, one range at a time.
pub(super) struct Sweep(Option<RowRange>);

impl Sweep {
    pub fn new() -> Sweep {
        Sweep(Some(RowRange::default()))
    }

    /// Returns what was left of the family, and the sum of its first rows.
    pub fn next(
        &mut self,
        view: &dyn View,
        bytes_max: u64,
    ) -> Result<Option<(RowRange, RowSum)>, KvError> {
        let Some(range) = self.0.take() else { return Ok(None) };
        let sum = range.sum(view, bytes_max)?;
        let next_family = Family::ALL.get(range.family as usize + 1).copied().map(RowRange::whole);
        self.0 = range.rest_after(sum.rest.clone()).or(next_family);
        Ok(Some((range, sum)))
    }
}

impl RowSum {
    /// The hash of a range is the sum of those of its rows, so that of a state does not depend on how it
    /// was divided.
    pub(super) fn number(&self) -> u128 {
        self.hash[..].try_into().map_or(0, u128::from_le_bytes)
    }

    pub(super) fn is_whole(&self) -> bool {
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

    pub(super) fn ends_after(&self, key: &[u8]) -> bool {
        self.end.is_empty() || key < &self.end[..]
    }

    /// What follows a part of this range that ends at `end`.
    pub(super) fn rest_after(&self, end: Bytes) -> Option<RowRange> {
        (!end.is_empty() && self.ends_after(&end)).then(|| RowRange { start: end, ..self.clone() })
    }

    /// Visits rows until they exceed `bytes_max`. Damage is a result, not an error.
    fn visit(
        &self,
        view: &dyn View,
        bytes_max: u64,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<RowSum, KvError> {
        let (family, mut sum, mut hash) = (self.column_family(), RowSum::default(), 0_u128);
        let (mut cursor, mut rest) = (view.cursor(family), Vec::new());
        cursor.seek(&self.start);
        let is_cut = loop {
            let Some((key, value)) = cursor.entry().filter(|it| self.ends_after(it.0)) else {
                match cursor.status() {
                    Err(error) if error.fault == StoreFault::Corrupt => sum.is_unreadable = true,
                    status => status?,
                }
                break sum.is_unreadable;
            };
            visit(key, value);
            let value = compared(family, key, value);
            hash = hash.wrapping_add(row_hash(key, &value));
            (sum.rows, sum.bytes) = (sum.rows + 1, sum.bytes + (key.len() + value.len()) as u64);
            key.clone_into(&mut rest);
            rest.push(0);
            // The row after the range may be damaged.
            if rest == self.end || sum.bytes > bytes_max {
                break rest != self.end;
            }
            cursor.next();
        };
        let rest = if is_cut { rest.into() } else { Bytes::new() };
        Ok(RowSum { hash: hash.to_le_bytes().to_vec().into(), rest, ..sum })
    }

    pub(super) fn sum(&self, view: &dyn View, bytes_max: u64) -> Result<RowSum, KvError> {
        self.visit(view, bytes_max, |_, _| {})
    }

    pub(super) fn rows(
        &self,
        view: &dyn View,
        bytes_max: u64,
    ) -> Result<(RowSum, Vec<StoredRow>), KvError> {
        let mut rows = Vec::new();
        let sum = self.visit(view, bytes_max, |key, value| {
            rows.push(StoredRow { key: key.to_vec().into(), value: value.to_vec().into() });
        })?;
        Ok((sum, rows))
    }

    /// Keys at which to divide the range. A single row is separated from the gaps around it.
    pub(super) fn cuts(
        &self,
        view: &dyn View,
        part_bytes: u64,
        bytes_max: u64,
    ) -> Result<Vec<Bytes>, KvError> {
        let (mut cuts, mut last, mut filled) = (Vec::new(), Vec::new(), 0);
        self.visit(view, bytes_max, |key, value| {
            let bytes = (key.len() + value.len()) as u64;
            if filled > 0 && filled + bytes > part_bytes && cuts.len() < CUTS_MAX {
                cuts.push(after(&last));
                filled = 0;
            }
            filled += bytes;
            key.clone_into(&mut last);
        })?;
        Ok(if cuts.is_empty() && filled > 0 { vec![after(&last), last.into()] } else { cuts })
    }

    /// Ignores cuts that are not inside the range.
    pub(super) fn split(&self, mut cuts: Vec<Bytes>) -> Vec<RowRange> {
        cuts.retain(|cut| self.start < cut && self.ends_after(cut));
        cuts.sort();
        cuts.dedup();
        let starts = [&self.start].into_iter().chain(&cuts).cloned();
        let bounds = starts.zip(cuts.iter().chain([&self.end]).cloned());
        bounds.map(|(start, end)| RowRange { family: self.family, start, end }).collect()
    }
}
