//! The pagination cursor that a client passes back to read the next page.
//!
//! It is neither secret nor signed, so each page validates its fields against the request.

use bytes::{Buf, Bytes};
use ratoon_model::limits::KEY_BYTES_MAX;
use ratoon_model::types::{Code, CollectionId, Failure};

const FORMAT: u8 = 1;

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

pub fn invalid(problem: &str) -> Failure {
    Failure::new(Code::CursorInvalid, format!("the cursor {problem}"))
}
