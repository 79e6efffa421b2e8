//! Rows that say when records became visible. See `store/visibility`.

use bincode::{BorrowDecode, Encode};
use ratoon_api::files::{ChunkRef, FILE_TYPE, chunks_of};
pub use ratoon_model::codec::versions::{IncrementId, Stamp, ValueHead, VersionHead, Visible};
use ratoon_model::kv::{Cursor, Family, RowHead};
use ratoon_model::types::UnixTime;

use super::{Record, encode};
use crate::error::StateError;

/// A version of a record with its stamp, which says when it became visible. The stamp comes first,
/// so that a row ends with its value.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct StampedRecord<'a> {
    pub stamp: Stamp,
    pub record: Record<'a>,
}

/// A version whose value is the result of an increment. It has a format of its own, so that all
/// other versions keep their bytes.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct IncrementedRecord<'a> {
    pub increment: IncrementId,
    pub stamped: StampedRecord<'a>,
}

/// The rows that one large write has staged; layer and id are the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Publication {
    /// The lowest version under which one of the rows is stored.
    pub first_version: u64,
    /// The number of these rows that still exist.
    pub rows: u64,
    /// The entry that has published them, and its time. None: they are still staged.
    pub index: Option<u64>,
    pub unix_time: UnixTime,
}

/// The entry that has given a collection with records its name; the layer is the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Arrival {
    pub index: u64,
    pub unix_time: UnixTime,
}

/// Encodes a row of the family `Records`.
pub fn encode_record(record: Record<'_>, stamp: Stamp) -> Vec<u8> {
    encode_version(record, stamp, None)
}

/// Like `encode_record`, for a value that an increment may have computed.
pub fn encode_version(record: Record<'_>, stamp: Stamp, increment: Option<IncrementId>) -> Vec<u8> {
    let stamped = StampedRecord { stamp, record };
    match increment {
        Some(increment) => encode(&IncrementedRecord { increment, stamped }),
        None => encode(&stamped),
    }
}

pub fn decode_record(bytes: &[u8]) -> Result<Record<'_>, StateError> {
    Ok(decode_stamped(bytes)?.0)
}

pub fn decode_stamped(bytes: &[u8]) -> Result<(Record<'_>, Stamp), StateError> {
    let head = decode_head(RowHead::whole(&[], bytes))?;
    let Some(ValueHead { expires, content_type, length }) = head.value else {
        return Ok((Record::Tombstone, head.stamp));
    };
    let value = &bytes[bytes.len() - length..];
    Ok((Record::Value { expires, content_type, value }, head.stamp))
}

pub fn decode_head(row: RowHead<'_>) -> Result<VersionHead<'_>, StateError> {
    VersionHead::decode(row.bytes, row.row_bytes)
        .map_err(|error| StateError::row(Family::Records, error))
}

/// The value of the version at a cursor. Its content is read only on demand.
#[derive(Clone, Copy)]
pub struct StoredValue<'a> {
    pub head: ValueHead<'a>,
    pub cursor: &'a dyn Cursor,
}

impl<'a> StoredValue<'a> {
    pub fn bytes(self) -> Result<&'a [u8], StateError> {
        let (_, row) = self.cursor.require_entry()?;
        let start = row.len().checked_sub(self.head.length);
        Ok(&row
            [start.ok_or_else(|| StateError::corrupt("a record is shorter than its value"))?..])
    }

    /// The chunks that it references. Only the value of a file is read for that.
    pub fn references(self) -> Result<Vec<ChunkRef>, StateError> {
        if self.head.content_type != FILE_TYPE {
            return Ok(Vec::new());
        }
        chunks_of(FILE_TYPE, self.bytes()?).map_err(|failure| StateError::corrupt(failure.message))
    }
}

impl Record<'_> {
    /// The chunks that this version references.
    pub fn references(&self) -> Result<Vec<ChunkRef>, StateError> {
        let Record::Value { content_type, value, .. } = self else { return Ok(Vec::new()) };
        chunks_of(content_type, value).map_err(|failure| StateError::corrupt(failure.message))
    }
}
