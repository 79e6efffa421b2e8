//! Encodes the keyring, and decodes it within limits.

use prost::Message;
use ratoon_api::limits::KIB;

use super::DecodeError;
use super::fields::count_nested;
use crate::limits::{CROSS_CERTIFICATES_MAX, NODES_MAX};
use crate::types::Keyring;

const CROSS_CERTIFICATES_FIELD: u32 = 4;
const NODES_FIELD: u32 = 7;
const KEYRING_BYTES_MAX: usize = 64 * KIB;

pub fn encode_keyring(keyring: &Keyring) -> Vec<u8> {
    keyring.encode_to_vec()
}

pub fn decode_keyring(bytes: &[u8]) -> Result<Keyring, DecodeError> {
    if bytes.len() > KEYRING_BYTES_MAX {
        return Err(DecodeError::malformed("keyring", format!("it has {} bytes", bytes.len())));
    }
    let lists = [(CROSS_CERTIFICATES_FIELD, CROSS_CERTIFICATES_MAX), (NODES_FIELD, NODES_MAX)];
    decode_with_lists("keyring", bytes, &lists)
}

/// Decodes a message, and limits the length of its lists. `lists` has the number of each repeated
/// field, and its maximum length.
pub fn decode_with_lists<M: Message + Default>(
    what: &'static str,
    bytes: &[u8],
    lists: &[(u32, usize)],
) -> Result<M, DecodeError> {
    let malformed = |problem: String| DecodeError::malformed(what, problem);
    for (field, items_max) in lists {
        if count_nested(bytes, &[], *field, *items_max).map_err(malformed)? > *items_max {
            return Err(malformed(format!("a list has more than {items_max} items")));
        }
    }
    M::decode(bytes).map_err(|error| malformed(error.to_string()))
}
