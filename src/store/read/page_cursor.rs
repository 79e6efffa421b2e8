//! The pagination cursor that a client passes back to read the next page.
//!
//! It is neither secret nor signed, so each page validates its fields against the request.

use bytes::{Buf, Bytes};
use ratoon_model::limits::KEY_BYTES_MAX;
use ratoon_model::types::{Code, CollectionId, Failure, RunningTime};

const FORMAT: u8 = 1;
/// The format of a scan's cursor that has a lead before the cursor of `FORMAT`.
const FORMAT_WITH_LEAD: u8 = 2;
/// No lead is longer, and sums of such times cannot overflow.
const LEAD_MS_MAX: u64 = 1 << 53;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PageCursor {
    pub collection_id: CollectionId,
    /// The index or the layer where the next page continues.
    pub position: u64,
    /// The key where it continues, or the versions that a history must reach; may be empty.
    pub key: Bytes,
}

impl PageCursor {
    /// Encoded size without the key.
    pub const HEADER_BYTES: usize = 17;

    pub fn encode(&self) -> Bytes {
        let PageCursor { collection_id: CollectionId(id), position, key } = self;
        [&[FORMAT][..], &id.to_be_bytes(), &position.to_be_bytes(), key].concat().into()
    }

    /// Decodes a cursor. Fails if it belongs to another collection.
    pub fn decode(bytes: &Bytes, collection_id: CollectionId) -> Result<PageCursor, Failure> {
        let cursor = PageCursor::decode_any(bytes)?;
        if cursor.collection_id != collection_id {
            return Err(invalid("belongs to another collection, or to one that was dropped"));
        }
        Ok(cursor)
    }

    /// Like `decode`, but leaves the check of the collection to the caller.
    pub fn decode_any(bytes: &Bytes) -> Result<PageCursor, Failure> {
        let mut key = bytes.clone();
        if key.len() < Self::HEADER_BYTES || key.get_u8() != FORMAT {
            return Err(invalid("is malformed"));
        }
        let collection_id = key.get_u64();
        let position = key.get_u64();
        if position == 0 || key.len() > KEY_BYTES_MAX {
            return Err(invalid("is malformed"));
        }
        Ok(PageCursor { collection_id: CollectionId(collection_id), position, key })
    }
}

/// Adds how much later than the commit of its index a scan has begun; see `read/hiding.rs`.
pub(super) fn with_lead(lead: RunningTime, cursor: &[u8]) -> Bytes {
    let [ms, assumed_ms] = [lead.ms, lead.assumed_ms()].map(u64::to_be_bytes);
    [&[FORMAT_WITH_LEAD][..], &ms, &assumed_ms, cursor].concat().into()
}

/// The inverse of `with_lead`. Any other cursor has a lead of 0.
pub(super) fn split_lead(bytes: &Bytes) -> Result<(RunningTime, Bytes), Failure> {
    if bytes.first() != Some(&FORMAT_WITH_LEAD) {
        return Ok((RunningTime::default(), bytes.clone()));
    }
    let mut cursor = bytes.slice(1..);
    match (cursor.try_get_u64(), cursor.try_get_u64()) {
        (Ok(ms @ ..=LEAD_MS_MAX), Ok(assumed_ms @ ..=LEAD_MS_MAX)) => {
            Ok((RunningTime::new(ms, assumed_ms), cursor))
        }
        _ => Err(invalid("is malformed")),
    }
}

pub fn invalid(problem: &str) -> Failure {
    Failure::new(Code::CursorInvalid, format!("the cursor {problem}"))
}
