//! Reads, hashes and packs the rows of a range, in the same way for pulls, scrubs and repairs.
//!
//! - The *sum* of a range (`RowSum`) is the digest, number and size of its rows. It proves that two
//!   ranges are equal. If a read stopped early, `rest` is the key after its last row.
//! - The *fingerprint* of a row has 32 bits, and only finds the differences. After a collision, the
//!   whole range is fetched.
//! - The *bucket* of a row follows from its key without the version, so a change of a record
//!   touches only one bucket.
//!
//! Digests and fingerprints hash the values as `compared` returns them: without what may differ
//! between healthy nodes.

use bytes::Bytes;
use prost::Message;
use ratoon_api::files::compression::{compress, decompress, is_compressible};
use ratoon_model::hasher::Hasher;
use ratoon_model::kv::{Family, KvError, StoreFault, VERSION_BYTES, View};
use ratoon_model::limits::{BULK_CONTENT_BYTES_MAX, BULK_FRAME_BYTES_MAX, KIB};
use ratoon_model::proto::internal::v1::{PackedRows, RowRange, RowSum, StoredRow, StoredRows};
use ratoon_model::row_range::go_on_if;
use ratoon_store::sessions::compared;
use twox_hash::XxHash3_64;

/// A source ends a range after this many rows, however small they are.
pub(super) const RANGE_ROWS_MAX: u64 = 8_192;
/// A receiver that has more rows in a range does not compare them, because their fingerprints would not fit a call.
pub const COMPARED_ROWS_MAX: usize = 4 * RANGE_ROWS_MAX as usize;
/// The number of rows per bucket. If 1% of the rows differ, this balances the cost of the sums of
/// all buckets against the cost of the fingerprints in the buckets that differ.
pub(super) const BUCKET_ROWS: usize = 16;
pub(super) const BUCKETS_MAX: usize = COMPARED_ROWS_MAX / BUCKET_ROWS + 1;

const _: () = assert!(4 * COMPARED_ROWS_MAX + 16 * BUCKETS_MAX + 32 * KIB < BULK_FRAME_BYTES_MAX);

/// Passes each row of a range to `on_row`, until the rows exceed `bytes_max`, and returns their sum.
/// A corrupt block is not an error: it ends the read, and the sum reports it.
pub fn read(
    view: &dyn View,
    range: &RowRange,
    bytes_max: u64,
    mut on_row: impl FnMut(&[u8], &[u8]),
) -> Result<RowSum, KvError> {
    let mut summarizer = Summarizer::default();
    let mut after_last_row = Vec::new();
    let scanned = range.scan(view, |key, value| {
        on_row(key, value);
        summarizer.add(range.column_family(), key, value);

        // This is `after(key)`, without an allocation for each row.
        key.clone_into(&mut after_last_row);
        after_last_row.push(0);
        go_on_if(summarizer.bytes <= bytes_max)
    });

    let sum = summarizer.finish();
    match scanned {
        Ok(has_ended) if has_ended || after_last_row == range.end => Ok(sum),
        Ok(_) => Ok(RowSum { rest: after_last_row.into(), ..sum }),
        Err(error) if error.fault == StoreFault::Corrupt => {
            Ok(RowSum { rest: after_last_row.into(), is_unreadable: true, ..sum })
        }
        Err(error) => Err(error),
    }
}

/// The sum of the rows of a range, or of about the first `bytes_max` bytes of it.
pub fn sum_of(view: &dyn View, range: &RowRange, bytes_max: u64) -> Result<RowSum, KvError> {
    read(view, range, bytes_max, |_, _| {})
}

/// The sum of a range that contains exactly these rows. They must be sorted.
pub fn sum_of_rows(family: Family, rows: &[StoredRow]) -> RowSum {
    let mut summarizer = Summarizer::default();
    rows.iter().for_each(|row| summarizer.add(family, &row.key, &row.value));
    summarizer.finish()
}

#[derive(Default)]
pub(super) struct Summarizer {
    hasher: Hasher,
    pub rows: u64,
    pub bytes: u64,
}

impl Summarizer {
    pub fn add(&mut self, family: Family, key: &[u8], value: &[u8]) {
        let value = compared(family, key, value);
        self.hasher.frame(key);
        self.hasher.frame(&value);
        self.rows += 1;
        self.bytes += (key.len() + value.len()) as u64;
    }

    pub fn finish(mut self) -> RowSum {
        let hash = Bytes::copy_from_slice(&self.hasher.finish().0);
        RowSum { hash, rows: self.rows, bytes: self.bytes, ..RowSum::default() }
    }
}

#[derive(Clone, Copy)]
pub(super) struct RowHashes {
    of_key: u64,
    pub fingerprint: u32,
}

impl RowHashes {
    /// Hashes one row. The seed is the index of the view, which a client cannot know when it
    /// writes.
    pub fn of(seed: u64, family: Family, key: &[u8], value: &[u8]) -> RowHashes {
        let version_bytes = if family == Family::Records { VERSION_BYTES } else { 0 };
        let unversioned = &key[..key.len().saturating_sub(version_bytes)];
        let row_seed = XxHash3_64::oneshot_with_seed(seed, key);
        RowHashes {
            of_key: XxHash3_64::oneshot_with_seed(seed, unversioned),
            fingerprint: XxHash3_64::oneshot_with_seed(row_seed, &compared(family, key, value))
                as u32,
        }
    }

    pub fn bucket(self, count: u32) -> u32 {
        (self.of_key % u64::from(count)) as u32
    }

    /// Adds the row's fingerprint to the sum of its bucket. `sums` has one element for each bucket.
    pub fn add_to(self, sums: &mut [u32]) {
        let sum = &mut sums[self.bucket(sums.len() as u32) as usize];
        *sum = sum.wrapping_add(self.fingerprint);
    }
}

pub(super) fn pack(rows: &StoredRows) -> PackedRows {
    let encoded = Bytes::from(rows.encode_to_vec());
    let compressed = is_compressible(&encoded).then(|| compress(&encoded)).flatten();
    PackedRows {
        size: encoded.len() as u32,
        crc32c: crc32c::crc32c(&encoded),
        content: compressed.unwrap_or(encoded),
    }
}

/// Unpacks and verifies rows. Returns `None` if they were corrupted in transit.
pub(super) fn unpack(PackedRows { size, crc32c, content }: PackedRows) -> Option<StoredRows> {
    let encoded = match size as usize {
        size if size == content.len() => content,
        size if size <= BULK_CONTENT_BYTES_MAX => decompress(&content, size)?,
        _ => return None,
    };
    (crc32c::crc32c(&encoded) == crc32c).then(|| StoredRows::decode(encoded).ok())?
}
