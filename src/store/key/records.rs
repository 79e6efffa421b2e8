//! The keys of rows that contain a user key: versions of records, deleted ranges, and the change log.
//!
//! A user key is escaped (00 becomes 00 FF) and terminated by 00 01, so that rows sort by (layer,
//! user key) whatever bytes a key contains. Without a terminator, the row of `a` would sort after
//! the row of `ab`, because inverted indexes begin with FF. The index is inverted so that the
//! newest version of a key comes first and one seek finds it.

use std::cmp::Reverse;

use bytes::Bytes;
use ratoon_model::kv::{Family, VERSION_BYTES};
use ratoon_model::types::{Index, LayerId};

use super::{Key, invalid};
use crate::error::StateError;

/// Ends an escaped user key.
const TERMINATOR: [u8; 2] = [0x00, 0x01];
/// Encodes a 00 of a user key.
const ESCAPED_ZERO: [u8; 2] = [0x00, 0xff];

/// The prefix of the rows of all user keys that begin with `prefix`.
pub fn keys_with_prefix(layer: LayerId, prefix: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(prefix.len() + 24);
    bytes.extend_from_slice(&layer.0.to_be_bytes());
    escape(prefix, &mut bytes);
    bytes
}

/// The prefix of the rows of all versions of one record.
pub fn versions_of(layer: LayerId, key: &[u8]) -> Vec<u8> {
    let mut bytes = keys_with_prefix(layer, key);
    bytes.extend_from_slice(&TERMINATOR);
    bytes
}

/// The row of one version.
pub fn record_row(layer: LayerId, key: &[u8], index: Index) -> Vec<u8> {
    let mut bytes = versions_of(layer, key);
    bytes.extend_from_slice(&(!index).to_be_bytes());
    bytes
}

/// Like `record_row`, but takes the result of `versions_of`.
pub fn version_row(versions: &[u8], index: Index) -> Vec<u8> {
    [versions, &(!index).to_be_bytes()].concat()
}

/// Splits a row of the records family into the prefix of its record and its version.
pub fn split_version(row: &[u8]) -> Result<(&[u8], Index), StateError> {
    row.split_last_chunk()
        .map(|(versions, index)| (versions, !u64::from_be_bytes(*index)))
        .ok_or_else(|| StateError::corrupt("family records has a row with too short a key"))
}

/// The user key and the version of a row of the records family.
pub fn record_key(row: &[u8]) -> Result<(Bytes, Index), StateError> {
    let (_, UserKey(key), Reverse(index)) =
        <(LayerId, _, _)>::decode(row).ok_or_else(|| invalid(Family::Records, row))?;
    Ok((key, index))
}

/// A user key as a field, which only a version may follow.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UserKey(pub Bytes);

impl Key for UserKey {
    fn write(&self, bytes: &mut Vec<u8>) {
        escape(&self.0, bytes);
        bytes.extend_from_slice(&TERMINATOR);
    }

    fn read(bytes: &mut &[u8]) -> Option<UserKey> {
        let escaped = bytes.split_off(..bytes.len().checked_sub(VERSION_BYTES)?)?;
        unescape(escaped.strip_suffix(&TERMINATOR)?).map(UserKey)
    }
}

fn escape(key: &[u8], bytes: &mut Vec<u8>) {
    let mut copied = 0;
    for zero in memchr::memchr_iter(0, key) {
        bytes.extend_from_slice(&key[copied..zero]);
        bytes.extend_from_slice(&ESCAPED_ZERO);
        copied = zero + 1;
    }
    bytes.extend_from_slice(&key[copied..]);
}

/// Reverses the escaping of a user key. None if it contains a 00 that is not escaped.
fn unescape(escaped: &[u8]) -> Option<Bytes> {
    if !escaped.contains(&0) {
        return Some(Bytes::copy_from_slice(escaped));
    }
    let mut key = Vec::with_capacity(escaped.len());
    let mut bytes = escaped.iter();
    while let Some(byte) = bytes.next() {
        key.push(*byte);
        if *byte == 0 && bytes.next() != Some(&ESCAPED_ZERO[1]) {
            return None;
        }
    }
    Some(key.into())
}

/// The key of a row of the change log.
pub fn change_row(layer: LayerId, index: Index, key: &[u8]) -> Vec<u8> {
    [&layer.0.to_be_bytes()[..], &index.to_be_bytes(), key].concat()
}

/// The layer, the version and the user key of a row of the change log.
pub fn split_change(row: &[u8]) -> Option<(LayerId, Index, &[u8])> {
    let (layer, rest) = row.split_first_chunk::<8>()?;
    let (index, key) = rest.split_first_chunk::<8>()?;
    Some((LayerId(u64::from_be_bytes(*layer)), u64::from_be_bytes(*index), key))
}
