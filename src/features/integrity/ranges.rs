//! Walks and splits ranges of the rows in a node's database, so that nodes can narrow a difference
//! down to single rows. `ratoon_jobs::ranges::rows` reads and hashes them.
//!
//! A range (`RowRange`) is the keys of one column family from `start` to before `end`. An empty `end`
//! is the end of the family. A *cut* is a key at which a range is divided into *parts*.

use bytes::Bytes;
use ratoon_jobs::ranges::rows::{read, sum_of};
use ratoon_model::kv::{KvError, View};
use ratoon_model::proto::internal::v1::{RowRange, RowSum, StoredRow};
use ratoon_model::row_range::after;

/// A range that differs is split into about this many parts.
pub(super) const PARTS: u64 = 8;
const CUTS_MAX: usize = 2 * PARTS as usize;

/// Reads all rows of a state, one range at a time.
pub(super) struct Sweep {
    /// The unread rows of the current column family; `None` after the last family.
    unread: Option<RowRange>,
}

impl Sweep {
    pub fn new() -> Sweep {
        Sweep { unread: Some(RowRange::default()) }
    }

    /// Reads about `bytes_max` bytes. Returns the range that was unread before this call, and the sum
    /// of the rows that the call has read from its start.
    pub fn next(
        &mut self,
        view: &dyn View,
        bytes_max: u64,
    ) -> Result<Option<(RowRange, RowSum)>, KvError> {
        let Some(range) = self.unread.take() else { return Ok(None) };
        let sum = sum_of(view, &range, bytes_max)?;
        self.unread = range.rest_after(sum.rest.clone()).or(range.next_family());
        Ok(Some((range, sum)))
    }
}

pub(super) fn rows_of(
    range: &RowRange,
    view: &dyn View,
    bytes_max: u64,
) -> Result<(RowSum, Vec<StoredRow>), KvError> {
    let mut rows = Vec::new();
    let sum = read(view, range, bytes_max, |key, value| {
        rows.push(StoredRow { key: key.to_vec().into(), value: value.to_vec().into() });
    })?;
    Ok((sum, rows))
}

/// Keys that divide the range into parts of about `part_bytes`.
pub(super) fn cuts_of(
    range: &RowRange,
    view: &dyn View,
    part_bytes: u64,
    bytes_max: u64,
) -> Result<Vec<Bytes>, KvError> {
    let mut cuts = Vec::new();
    let mut last_key = Vec::new();
    let mut bytes_in_part = 0;
    read(view, range, bytes_max, |key, value| {
        let row_bytes = (key.len() + value.len()) as u64;
        let is_part_full = bytes_in_part > 0 && bytes_in_part + row_bytes > part_bytes;
        if is_part_full && cuts.len() < CUTS_MAX {
            cuts.push(after(&last_key));
            bytes_in_part = 0;
        }
        bytes_in_part += row_bytes;
        key.clone_into(&mut last_key);
    })?;
    let is_single_part = cuts.is_empty() && bytes_in_part > 0;
    if is_single_part {
        // Cut on both sides of the last row. That separates it from the gaps around it, in which
        // other nodes may have rows.
        return Ok(vec![after(&last_key), last_key.into()]);
    }
    Ok(cuts)
}
