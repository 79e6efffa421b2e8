//! Reads, hashes and splits ranges of the rows in a node's database, so that nodes can compare
//! their data, and narrow a difference down to single rows. It never writes.
//!
//! - A *range* (`RowRange`) is the keys of one column family from `start` to before `end`. An empty
//!   `end` is the end of the family.
//! - A *sum* (`RowSum`) is the hash, number and size of the rows that one read has seen. If the read
//!   stopped early, `rest` is the key after its last row. Otherwise `rest` is empty.
//! - A *cut* is a key at which a range is divided into *parts*.
//!
//! Values are hashed as `compared` returns them: without what may differ between healthy nodes.

use bytes::Bytes;
use ratoon_model::kv::{KvError, StoreFault, View};
use ratoon_model::proto::internal::v1::{RowRange, RowSum, StoredRow};
use ratoon_model::row_range::after;
use ratoon_store::sessions::compared;
use twox_hash::{XxHash3_64, XxHash3_128};

/// A range that differs is split into about this many parts.
pub(super) const PARTS: u64 = 8;
const CUTS_MAX: usize = 2 * PARTS as usize;

/// Reads all rows of a state, one range at a time.
pub(super) struct Sweep {
    /// The unread rows of the current column family; `None` after the last family.
    unread: Option<RowRange>,
}

/// Why a read of a range has stopped.
#[derive(Clone, Copy, PartialEq)]
enum Stop {
    EndOfRange,
    SizeLimit,
    Corruption,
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
        let sum = sum_of(&range, view, bytes_max)?;
        self.unread = range.rest_after(sum.rest.clone()).or(range.next_family());
        Ok(Some((range, sum)))
    }
}

fn row_hash(key: &[u8], value: &[u8]) -> u128 {
    XxHash3_128::oneshot_with_seed(XxHash3_64::oneshot(key), value)
}

/// The hash that the sum of `range` has if the range contains exactly these rows.
pub(super) fn hash_of(range: &RowRange, rows: &[StoredRow]) -> u128 {
    let hash = |StoredRow { key, value }: &StoredRow| {
        row_hash(key, &compared(range.column_family(), key, value))
    };
    rows.iter().map(hash).fold(0, u128::wrapping_add)
}

/// Passes each row to `on_row`, until the rows exceed `bytes_max`, and returns their sum. A
/// corrupt block is not an error: it ends the read, and the sum reports it.
fn visit(
    range: &RowRange,
    view: &dyn View,
    bytes_max: u64,
    mut on_row: impl FnMut(&[u8], &[u8]),
) -> Result<RowSum, KvError> {
    let family = range.column_family();
    let mut rows = 0;
    let mut bytes = 0;
    let mut hash = 0_u128;
    let mut after_last_row = Vec::new();

    let mut cursor = view.cursor(family);
    cursor.seek(&range.start);
    let stop = loop {
        let row_in_range = cursor.entry().filter(|(key, _)| range.ends_after(key));
        let Some((key, value)) = row_in_range else {
            match cursor.status() {
                Ok(()) => break Stop::EndOfRange,
                Err(error) if error.fault == StoreFault::Corrupt => break Stop::Corruption,
                Err(error) => return Err(error),
            }
        };
        on_row(key, value);

        let value = compared(family, key, value);
        hash = hash.wrapping_add(row_hash(key, &value));
        rows += 1;
        bytes += (key.len() + value.len()) as u64;

        // This is `after(key)`, without an allocation for each row.
        key.clone_into(&mut after_last_row);
        after_last_row.push(0);
        // No further key fits into the range. The cursor must not move on, because corruption
        // in the next row would then count against this range.
        if after_last_row == range.end {
            break Stop::EndOfRange;
        }
        if bytes > bytes_max {
            break Stop::SizeLimit;
        }
        cursor.next();
    };

    let rest = match stop {
        Stop::EndOfRange => Bytes::new(),
        Stop::Corruption if rows == 0 => Bytes::new(),
        Stop::Corruption | Stop::SizeLimit => after_last_row.into(),
    };
    let hash = hash.to_le_bytes().to_vec().into();
    Ok(RowSum { hash, rows, bytes, rest, is_unreadable: stop == Stop::Corruption })
}

pub(super) fn sum_of(range: &RowRange, view: &dyn View, bytes_max: u64) -> Result<RowSum, KvError> {
    visit(range, view, bytes_max, |_, _| {})
}

pub(super) fn rows_of(
    range: &RowRange,
    view: &dyn View,
    bytes_max: u64,
) -> Result<(RowSum, Vec<StoredRow>), KvError> {
    let mut rows = Vec::new();
    let sum = visit(range, view, bytes_max, |key, value| {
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
    visit(range, view, bytes_max, |key, value| {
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
