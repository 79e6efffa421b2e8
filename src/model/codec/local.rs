//! Encoding of data that only this node reads: values in RocksDB and small local files.
//!
//! One version byte, then bincode (variable-length integers, little endian). Decoding refuses
//! unknown versions and trailing bytes. Its memory is limited: it refuses a length above the limit
//! before it allocates.

use bincode::{BorrowDecode, Encode, config};
use ratoon_snapshot_proto::record::decode_bounded;

use super::DecodeError;

pub fn encode<T: Encode>(version: u8, value: &T) -> Vec<u8> {
    // Most rows fit, so that their buffer need not grow.
    let mut bytes = Vec::with_capacity(128);
    bytes.push(version);
    bincode::encode_into_std_write(value, &mut bytes, config::standard())
        .expect("plain data always encodes, and writing to memory does not fail");
    bytes
}

pub fn decode<'a, T: BorrowDecode<'a, ()>>(
    what: &'static str,
    version: u8,
    bytes: &'a [u8],
) -> Result<T, DecodeError> {
    match bytes.split_first() {
        None => Err(DecodeError::malformed(what, "it is empty")),
        Some((found, _)) if *found != version => {
            Err(DecodeError::unknown(what, format!("of format {found}")))
        }
        Some((_, payload)) => {
            let (value, used) = decode_bounded(payload)
                .map_err(|error| DecodeError::malformed(what, error.to_string()))?;
            if used != payload.len() {
                return Err(DecodeError::malformed(
                    what,
                    format!("{} trailing bytes", payload.len() - used),
                ));
            }
            Ok(value)
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_value_round_trips_and_other_bytes_are_refused() {
        let bytes = encode(3, &(7_u64, "seven".to_owned()));
        assert_eq!(bytes, b"\x03\x07\x05seven");
        assert_eq!(decode::<(u64, &str)>("pair", 3, &bytes).unwrap(), (7, "seven"));
        let unknown = decode::<(u64, &str)>("pair", 4, &bytes);
        assert!(matches!(unknown, Err(DecodeError::Unknown { .. })));
        let mut long = bytes.clone();
        long.push(0);
        let trailing = decode::<(u64, &str)>("pair", 3, &long);
        assert!(matches!(trailing, Err(DecodeError::Malformed { .. })));
        for cut in 0..bytes.len() {
            assert!(decode::<(u64, &str)>("pair", 3, &bytes[..cut]).is_err());
        }
    }

    #[test]
    fn a_length_beyond_the_limit_is_refused_before_allocation() {
        let mut bytes = vec![1, 253];
        bytes.extend_from_slice(&(1_u64 << 62).to_le_bytes());
        let refused = decode::<Vec<u8>>("blob", 1, &bytes);
        assert!(matches!(refused, Err(DecodeError::Malformed { .. })));
    }

    #[test]
    fn a_few_corrupt_bytes_do_not_allocate_megabytes() {
        // The first claims 65,535 items, the second a million.
        for claimed in [[251, 0xff, 0xff, 0, 0], [252, 0, 0, 0x10, 0]] {
            let bytes = [&[1][..], &claimed].concat();
            let refused = ratoon_fuzz::bounded(&bytes, || decode::<Vec<u64>>("numbers", 1, &bytes));
            assert!(matches!(refused, Err(DecodeError::Malformed { .. })));
        }
    }

    #[test]
    fn long_payloads_are_decoded() {
        for length in [0_u64, 1, 4_000, 5_000, 60_000, 70_000, 900_000, 2_000_000] {
            let numbers: Vec<u64> = (0..length).map(|number| number % 250).collect();
            let bytes = encode(1, &numbers);
            assert_eq!(decode::<Vec<u64>>("numbers", 1, &bytes).unwrap(), numbers);
        }
    }
}
