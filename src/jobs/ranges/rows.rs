//! Reads, hashes and packs the rows of a range, in the same way for sources and receivers.
//!
//! - The *digest* of a range is a BLAKE3 hash. It proves that two ranges are equal, even if clients
//!   choose their rows.
//! - The *fingerprint* of a row has 32 bits, and only finds the differences. After a collision, the
//!   whole range is fetched.
//! - The *bucket* of a row follows from its key without the version, so a change of a record
//!   touches only one bucket.
//!
//! Digests and fingerprints hash the values as `compared` returns them: without what may differ
//! between healthy nodes.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use ratoon_api::files::compression::{compress, decompress, is_compressible};
use ratoon_model::kv::{Family, KvError, VERSION_BYTES, View};
use ratoon_model::limits::{BULK_CONTENT_BYTES_MAX, BULK_FRAME_BYTES_MAX, KIB};
use ratoon_model::proto::internal::v1::{PackedRows, RangeSummary, RowRange, StoredRows};
use ratoon_store::sessions::compared;
use twox_hash::XxHash3_64;

/// A source ends a range after this many rows, however small they are.
pub const RANGE_ROWS_MAX: u64 = 8_192;
/// A receiver that has more rows in a range does not compare them, because their fingerprints would not fit a call.
pub const COMPARED_ROWS_MAX: usize = 4 * RANGE_ROWS_MAX as usize;
/// The number of rows per bucket. If 1% of the rows differ, this balances the cost of the sums of
/// all buckets against the cost of the fingerprints in the buckets that differ.
pub const BUCKET_ROWS: usize = 16;
pub const BUCKETS_MAX: usize = COMPARED_ROWS_MAX / BUCKET_ROWS + 1;
/// Rows are buffered up to this size before they are hashed, because BLAKE3 is several times faster
/// with large inputs than with single rows.
const HASHED_BYTES_MIN: usize = 32 * KIB;

const _: () = assert!(4 * COMPARED_ROWS_MAX + 16 * BUCKETS_MAX + 32 * KIB < BULK_FRAME_BYTES_MAX);

pub fn summarize(view: &dyn View, range: &RowRange) -> Result<RangeSummary, KvError> {
    let mut summarizer = Summarizer::default();
    range.scan(view, |key, value| {
        summarizer.add(range.column_family(), key, value);
        ControlFlow::Continue(())
    })?;
    Ok(summarizer.finish())
}

#[derive(Default)]
pub struct Summarizer {
    hasher: blake3::Hasher,
    unhashed: Vec<u8>,
    pub rows: u64,
    pub bytes: u64,
}

impl Summarizer {
    pub fn add(&mut self, family: Family, key: &[u8], value: &[u8]) {
        for field in [key, &compared(family, key, value)] {
            self.unhashed.extend((field.len() as u32).to_be_bytes());
            self.unhashed.extend(field);
            self.bytes += field.len() as u64;
        }
        self.rows += 1;
        if self.unhashed.len() >= HASHED_BYTES_MIN {
            self.hasher.update(&self.unhashed);
            self.unhashed.clear();
        }
    }

    pub fn finish(mut self) -> RangeSummary {
        let digest = self.hasher.update(&self.unhashed).finalize();
        RangeSummary {
            digest: digest.as_bytes().to_vec().into(),
            rows: self.rows,
            bytes: self.bytes,
        }
    }
}

#[derive(Clone, Copy)]
pub struct RowHashes {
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

pub fn pack(rows: &StoredRows) -> PackedRows {
    let encoded = Bytes::from(rows.encode_to_vec());
    let compressed = is_compressible(&encoded).then(|| compress(&encoded)).flatten();
    PackedRows {
        size: encoded.len() as u32,
        crc32c: crc32c::crc32c(&encoded),
        content: compressed.unwrap_or(encoded),
    }
}

/// Unpacks and verifies rows. Returns `None` if they were corrupted in transit.
pub fn unpack(PackedRows { size, crc32c, content }: PackedRows) -> Option<StoredRows> {
    let encoded = match size as usize {
        size if size == content.len() => content,
        size if size <= BULK_CONTENT_BYTES_MAX => decompress(&content, size)?,
        _ => return None,
    };
    (crc32c::crc32c(&encoded) == crc32c).then(|| StoredRows::decode(encoded).ok())?
}
