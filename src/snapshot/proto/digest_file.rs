//! Encoding of the cached digests of immutable files (`snapshots/digests`).
//!
//! It has the same framing as a pull record. If the cache does not decode, the node drops it and
//! computes all digests again.
#![allow(missing_docs, reason = "it only names the fields of a file")]

use bincode::{BorrowDecode, Encode};
use bytes::Bytes;

use crate::record::{RecordError, frame, unframe};

/// The checksums of one file, and the attributes that identify the file. This struct is the format
/// on disk: a change requires a new version byte.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct CachedSums {
    pub name: String,
    /// Generation of the state that the file belongs to.
    pub generation: u64,
    pub bytes: u64,
    /// The hard links to the file in checkpoints have the same inode.
    pub inode: u64,
    /// mtime, ns since the Unix epoch.
    pub changed_ns: i128,
    pub chunk_bytes: u32,
    /// BLAKE3 of the content.
    pub digest: [u8; 32],
    pub chunk_crc32c: Vec<u32>,
}

pub fn encode_digest_cache(entries: &Vec<CachedSums>) -> Bytes {
    frame(entries)
}

pub fn decode_digest_cache(bytes: &[u8]) -> Result<Vec<CachedSums>, RecordError> {
    unframe(bytes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sample() -> Vec<CachedSums> {
        vec![CachedSums {
            name: "000012.sst".to_owned(),
            generation: 1,
            bytes: 2,
            inode: 3,
            changed_ns: -4,
            chunk_bytes: 5,
            digest: [6; 32],
            chunk_crc32c: vec![7, 8],
        }]
    }

    #[test]
    fn version_1_stays_readable() {
        let bytes = encode_digest_cache(&sample());
        assert_eq!(decode_digest_cache(&bytes).unwrap(), sample());
        let golden = concat!(
            "0174b45de0010a3030303031322e73737401020307050606060606060606060606060606",
            "060606060606060606060606060606060606020708",
        );
        assert_eq!(data_encoding::HEXLOWER.encode(&bytes), golden);
    }

    proptest! {
        #[test]
        fn a_corrupt_cache_is_refused(at in any::<prop::sample::Index>(), bit in 0..8_u8) {
            let mut bytes = encode_digest_cache(&sample()).to_vec();
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            prop_assert!(decode_digest_cache(&bytes).is_err());
        }
    }
}
