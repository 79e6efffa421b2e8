//! A pack is an index, followed by the bytes of its chunks. The index has a version byte, the number of
//! chunks, and the digest and size of each; numbers have 32 bits, big-endian.

use std::fmt;

use bytes::{BufMut, Bytes};

use ratoon_api::files::{Chunk, ChunkRef};

use crate::limits::{CHUNKS_PER_CALL_MAX, FILE_CHUNK_BYTES_MAX};
use crate::types::Digest;

const VERSION: u8 = 1;
const HEAD_BYTES: usize = 5;
const ENTRY_BYTES: usize = 36;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PackId {
    /// No entry can add the pack after this monotonic commit time. So any later state that lacks the pack,
    /// however stale, proves that it may be deleted.
    pub deadline_ms: u64,
    /// Of the index.
    pub digest: Digest,
}

impl PackId {
    pub fn to_bytes(self) -> Bytes {
        [&self.deadline_ms.to_be_bytes()[..], &self.digest.0].concat().into()
    }

    pub fn from_bytes(bytes: &[u8]) -> Option<PackId> {
        let (deadline_ms, digest) = bytes.split_first_chunk()?;
        Some(PackId {
            deadline_ms: u64::from_be_bytes(*deadline_ms),
            digest: Digest(digest.try_into().ok()?),
        })
    }

    pub fn from_name(name: &str) -> Option<PackId> {
        let (digest, deadline_ms) = name.split_once('-')?;
        let id = PackId { deadline_ms: deadline_ms.parse().ok()?, digest: digest.parse().ok()? };
        (id.to_string() == name).then_some(id)
    }
}

/// The name of the object.
impl fmt::Display for PackId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.digest, self.deadline_ms)
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct Pack {
    pub id: PackId,
    /// The index, and then each chunk.
    pub pieces: Vec<Bytes>,
}

impl Pack {
    pub fn new(deadline_ms: u64, chunks: Vec<Chunk>) -> Pack {
        let mut index = vec![VERSION];
        index.put_u32(chunks.len() as u32);
        for Chunk { reference, .. } in &chunks {
            index.put_slice(&reference.digest);
            index.put_u32(reference.size as u32);
        }
        let id = PackId { deadline_ms, digest: Digest::of(&index) };
        Pack {
            id,
            pieces: [index.into()]
                .into_iter()
                .chain(chunks.into_iter().map(|it| it.bytes))
                .collect(),
        }
    }

    /// None unless these are exactly the bytes of this pack.
    pub fn verify(id: PackId, bytes: &Bytes) -> Option<Pack> {
        let slice = |offset: u64, size: u64| {
            let end = offset + size;
            (end <= bytes.len() as u64).then(|| bytes.slice(offset as usize..end as usize))
        };
        let [_version, count @ ..] = bytes.first_chunk::<HEAD_BYTES>()?;
        let index = slice(0, index_bytes(u32::from_be_bytes(*count)))?;
        let chunks = parse_index(&index)?
            .into_iter()
            .map(|(offset, wanted)| wanted.verify(slice(offset, wanted.size)?));
        let pack = Pack::new(id.deadline_ms, chunks.collect::<Option<_>>()?);
        (pack.id == id && pack.size() == bytes.len()).then_some(pack)
    }

    /// With the index.
    pub fn size(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }
}

pub(crate) fn index_bytes(chunks: u32) -> u64 {
    HEAD_BYTES as u64 + u64::from(chunks) * ENTRY_BYTES as u64
}

/// The chunks of a pack, each with its offset. None: the index is malformed.
pub fn parse_index(index: &Bytes) -> Option<Vec<(u64, ChunkRef)>> {
    let ([VERSION, count @ ..], entries) = index.split_first_chunk::<HEAD_BYTES>()? else {
        return None;
    };
    let (count, mut end) = (u32::from_be_bytes(*count), index.len() as u64);
    if end != index_bytes(count) || count as usize > CHUNKS_PER_CALL_MAX {
        return None;
    }
    let chunks = entries.chunks(ENTRY_BYTES).map(|entry| {
        let (digest, size) = entry.split_last_chunk()?;
        let size = u64::from(u32::from_be_bytes(*size));
        end += size;
        let chunk = ChunkRef { digest: index.slice_ref(digest), size, level: 0 };
        (1..=FILE_CHUNK_BYTES_MAX as u64).contains(&size).then_some((end - size, chunk))
    });
    chunks.collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_bytes_of_a_pack_are_accepted() {
        let chunks = ["one", "another"].map(|text| Chunk::new(text.into(), false).unwrap());
        let pack = Pack::new(7, chunks.to_vec());
        let intact = pack.pieces.concat();
        let verify = |bytes: Vec<u8>| Pack::verify(pack.id, &bytes.into());
        assert_eq!(verify(intact.clone()).as_ref(), Some(&pack));
        assert_eq!(verify([&intact[..], &[0]].concat()), None);
        assert_eq!(verify(Pack::new(7, chunks[..1].to_vec()).pieces.concat()), None);
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 1;
            assert_eq!((verify(damaged), verify(intact[..at].to_vec())), (None, None), "byte {at}");
        }
    }
}
