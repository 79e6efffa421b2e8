//! The frame around records that only this node reads, for example entries in the Raft log: a
//! version byte and a CRC32C.
//!
//! The CRC also covers the record's name (its key or file name), so a record stored under another
//! name is detected as corrupt. It protects against accidents, not against attackers.

use thiserror::Error;

/// Bytes before the payload: version, then CRC32C, little-endian.
pub const HEADER_BYTES: usize = 5;

/// The record differs from what was written. The node must halt, and must not use the record.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum FrameError {
    #[error("the record is cut off after {0} bytes")]
    Short(usize),
    /// Written by another release, or corrupt.
    #[error("the record has version {found}, this software reads version {expected}")]
    Version { found: u8, expected: u8 },
    #[error("the record's checksum is {found:08x}, its bytes give {computed:08x}")]
    Checksum { found: u32, computed: u32 },
    /// The checksum matches, but the payload is invalid.
    #[error("the record's content is malformed: {0}")]
    Malformed(String),
}

pub fn encode(version: u8, name: &[u8], payload: &[u8]) -> Vec<u8> {
    let mut framed = Vec::with_capacity(HEADER_BYTES + payload.len());
    framed.push(version);
    framed.extend_from_slice(&checksum(version, name, payload).to_le_bytes());
    framed.extend_from_slice(payload);
    framed
}

/// Returns the payload after checking version and checksum.
pub fn decode<'a>(version: u8, name: &[u8], framed: &'a [u8]) -> Result<&'a [u8], FrameError> {
    let Some((header, payload)) = framed.split_first_chunk::<HEADER_BYTES>() else {
        return Err(FrameError::Short(framed.len()));
    };
    let [found_version, crc @ ..] = *header;
    if found_version != version {
        return Err(FrameError::Version { found: found_version, expected: version });
    }
    let found = u32::from_le_bytes(crc);
    let computed = checksum(version, name, payload);
    if found != computed {
        return Err(FrameError::Checksum { found, computed });
    }
    Ok(payload)
}

/// Encodes a frame whose payload consists only of little-endian integers.
pub fn encode_integers<const N: usize>(version: u8, name: &[u8], integers: [u64; N]) -> Vec<u8> {
    let payload: Vec<u8> = integers.iter().flat_map(|integer| integer.to_le_bytes()).collect();
    encode(version, name, &payload)
}

pub fn decode_integers<const N: usize>(
    version: u8,
    name: &[u8],
    framed: &[u8],
) -> Result<[u64; N], FrameError> {
    let payload = decode(version, name, framed)?;
    let (words, rest) = payload.as_chunks::<8>();
    if words.len() != N || !rest.is_empty() {
        return Err(FrameError::Malformed(format!("{} bytes for {N} integers", payload.len())));
    }
    Ok(std::array::from_fn(|at| u64::from_le_bytes(words[at])))
}

fn checksum(version: u8, name: &[u8], payload: &[u8]) -> u32 {
    // Without the name's length, a byte could move from the name to the payload unnoticed.
    let crc = crc32c::crc32c(&[version]);
    let crc = crc32c::crc32c_append(crc, &(name.len() as u64).to_le_bytes());
    let crc = crc32c::crc32c_append(crc, name);
    crc32c::crc32c_append(crc, payload)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_frame_decodes_only_with_its_version_and_name(
            version: u8, name: Vec<u8>, other: Vec<u8>, payload: Vec<u8>
        ) {
            let framed = encode(version, &name, &payload);
            prop_assert_eq!(decode(version, &name, &framed), Ok(&payload[..]));
            prop_assert!(decode(version.wrapping_add(1), &name, &framed).is_err());
            prop_assert_eq!(name == other, decode(version, &other, &framed).is_ok());
        }

        #[test]
        fn a_frame_with_a_flipped_bit_is_refused(
            payload: Vec<u8>, at: prop::sample::Index, bit in 0..8u8
        ) {
            let mut framed = encode(1, b"a name", &payload);
            let at = at.index(framed.len());
            framed[at] ^= 1 << bit;
            prop_assert!(decode(1, b"a name", &framed).is_err());
        }
    }
}
