//! Decodes what other clusters send, within limits.

use bytes::Bytes;
use prost::Message;
use ratoon_api::limits::BATCH_WRITES_MAX;

use super::fields::Fields;
use super::invalid;
use crate::types::Failure;

const PAGE_FIELDS_MAX: usize = 2 * BATCH_WRITES_MAX;

/// Decodes a message of another cluster. Only its outermost fields may be repeated.
pub fn decode_bounded<M: Message + Default>(what: &str, bytes: Bytes) -> Result<M, Failure> {
    let malformed = |problem: String| invalid(format!("the {what} is malformed: {problem}"));
    let mut fields = Fields::of(&bytes);
    for field in fields.by_ref().take(PAGE_FIELDS_MAX) {
        field.map_err(malformed)?;
    }
    if fields.next().is_some() {
        return Err(invalid(format!("the {what} has more than {PAGE_FIELDS_MAX} fields")));
    }
    M::decode(bytes).map_err(|error| malformed(error.to_string()))
}
