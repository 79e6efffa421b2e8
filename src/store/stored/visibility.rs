//! Rows that say when records became visible. See `store/visibility`.

use bincode::{BorrowDecode, Encode};
use ratoon_api::files::{ChunkRef, chunks_of};
use ratoon_model::kv::Family;
use ratoon_model::types::UnixTime;

use super::{Record, Row, decode, encode};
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

/// Identifies one increment. It stays with the value wherever a merge or a materialization copies
/// that, so a merge can tell the same increment from another one with an equal result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct IncrementId {
    pub index: u64,
    /// The position of the write in its batch, which may write to a clone and to its source.
    pub position: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Stamp {
    pub visible: Visible,
    /// The modification time. For a staged row, it is only a lower bound.
    pub unix_time: UnixTime,
}

/// The index at which a row becomes visible.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub enum Visible {
    /// The row is visible from the version under which it is stored.
    AtOnce,
    /// The row is visible from the index of its layer's `Publication` with this id. If there is no
    /// such publication, this means the same as `AtOnce`.
    With(u64),
    From(u64),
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
    let (record, stamp, _) = decode_version(bytes)?;
    Ok((record, stamp))
}

pub fn decode_version(
    bytes: &[u8],
) -> Result<(Record<'_>, Stamp, Option<IncrementId>), StateError> {
    let corrupt = |error| StateError::row(Family::Records, error);
    if bytes.first() == Some(&IncrementedRecord::FORMAT) {
        let IncrementedRecord { increment, stamped } = decode(bytes).map_err(corrupt)?;
        return Ok((stamped.record, stamped.stamp, Some(increment)));
    }
    let StampedRecord { stamp, record } = decode(bytes).map_err(corrupt)?;
    Ok((record, stamp, None))
}

impl Record<'_> {
    /// The chunks that this version references.
    pub fn references(&self) -> Result<Vec<ChunkRef>, StateError> {
        let Record::Value { content_type, value, .. } = self else { return Ok(Vec::new()) };
        chunks_of(content_type, value).map_err(|failure| StateError::corrupt(failure.message))
    }
}
