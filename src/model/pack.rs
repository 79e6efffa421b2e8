//! The format of packs, the immutable objects that hold the chunks of files. A pack is an index,
//! followed by the bytes of its chunks. The index has a version byte, the number of chunks, and an
//! entry for each. Numbers have 32 bits, big-endian.
//!
//! | version | entry | written |
//! |---|---|---|
//! | 1 | digest, size | if no chunk is compressed |
//! | 2 | digest, size, stored size | otherwise; a chunk that is stored in fewer bytes is a zstd frame |

use std::fmt;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};

use ratoon_api::files::compression::{compress, decompress, is_compressible};
use ratoon_api::files::{Chunk, ChunkRef};

use crate::limits::{CHUNKS_PER_CALL_MAX, FILE_CHUNK_BYTES_MAX};
use crate::types::{ClusterTime, Digest};

const HEAD_BYTES: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PackId {
    /// The monotonic commit time after which no log entry can add the pack. So any later state that
    /// lacks the pack, however stale, proves that the pack may be deleted.
    pub deadline: ClusterTime,
    /// The digest of the index.
    pub digest: Digest,
}

impl PackId {
    pub fn to_bytes(self) -> Bytes {
        [&self.deadline.as_millis().to_be_bytes()[..], &self.digest.0].concat().into()
    }

    pub fn from_bytes(bytes: &[u8]) -> Option<PackId> {
        let (deadline, digest) = bytes.split_first_chunk()?;
        Some(PackId {
            deadline: ClusterTime::from_millis(u64::from_be_bytes(*deadline)),
            digest: Digest(digest.try_into().ok()?),
        })
    }

    pub fn from_name(name: &str) -> Option<PackId> {
        let (digest, deadline) = name.split_once('-')?;
        let id = PackId {
            deadline: ClusterTime::from_millis(deadline.parse().ok()?),
            digest: digest.parse().ok()?,
        };
        (id.to_string() == name).then_some(id)
    }
}

/// Formats the id as the name of the pack's object.
impl fmt::Display for PackId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.digest, self.deadline.as_millis())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IndexVersion {
    Plain = 1,
    Compressed = 2,
}

impl IndexVersion {
    /// The index version of a pack in which compression has saved this many bytes.
    pub fn saving(bytes: u64) -> IndexVersion {
        if bytes == 0 { IndexVersion::Plain } else { IndexVersion::Compressed }
    }

    /// The version and the number of chunks, from the beginning of an index.
    fn read_head(mut bytes: &[u8]) -> Option<(IndexVersion, u32)> {
        let version = match bytes.try_get_u8().ok()? {
            1 => IndexVersion::Plain,
            2 => IndexVersion::Compressed,
            _ => return None,
        };
        Some((version, bytes.try_get_u32().ok()?))
    }

    pub fn index_bytes(self, chunks: u32) -> u64 {
        let entry_bytes = if self == IndexVersion::Plain { 36 } else { 40 };
        HEAD_BYTES as u64 + u64::from(chunks) * entry_bytes
    }
}

/// A chunk in the form that it has in a pack. It keeps that form when it moves to another pack.
#[derive(Clone, PartialEq, Debug)]
pub struct StoredChunk {
    pub reference: ChunkRef,
    /// The stored bytes. They are compressed if they are fewer than the chunk's size.
    bytes: Bytes,
}

impl StoredChunk {
    /// Converts a chunk to its stored form. The chunk is compressed if that saves enough space.
    pub fn new(chunk: Chunk) -> StoredChunk {
        let compressed = is_compressible(&chunk.bytes).then(|| compress(&chunk.bytes)).flatten();
        StoredChunk { reference: chunk.reference, bytes: compressed.unwrap_or(chunk.bytes) }
    }
}

/// Stores the chunk without compression.
impl From<Chunk> for StoredChunk {
    fn from(chunk: Chunk) -> StoredChunk {
        StoredChunk { reference: chunk.reference, bytes: chunk.bytes }
    }
}

/// Where a chunk is in its pack.
#[derive(Clone, PartialEq, Debug)]
pub struct Extent {
    pub chunk: ChunkRef,
    pub offset: u64,
    /// The number of stored bytes.
    pub length: u64,
}

impl Extent {
    pub fn range(&self) -> Range<u64> {
        self.offset..self.offset + self.length
    }

    pub fn saved_bytes(&self) -> u64 {
        self.chunk.size - self.length
    }

    /// Cuts this extent out of `bytes`, which are the pack's content from the offset `start` on.
    /// Returns `None` if `bytes` is too short.
    pub fn slice(&self, bytes: &Bytes, start: u64) -> Option<Bytes> {
        let range = (self.offset - start) as usize..(self.range().end - start) as usize;
        (range.end <= bytes.len()).then(|| bytes.slice(range))
    }

    /// Decompresses the stored bytes if necessary, and verifies them. Returns `None` if they do not
    /// match this extent's chunk.
    pub fn unpack(&self, stored: Bytes) -> Option<Chunk> {
        match self.saved_bytes() {
            0 => self.chunk.verify(stored),
            _ => self.chunk.verify(decompress(&stored, self.chunk.size as usize)?),
        }
    }

    /// Like `unpack`, but keeps the stored form.
    pub fn verify(&self, stored: Bytes) -> Option<StoredChunk> {
        let reference = self.unpack(stored.clone())?.reference;
        Some(StoredChunk { reference, bytes: stored })
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct Pack {
    pub id: PackId,
    /// The index, and then each chunk.
    pub pieces: Vec<Bytes>,
}

impl Pack {
    /// A pack without compression.
    pub fn new(deadline: ClusterTime, chunks: Vec<Chunk>) -> Pack {
        Pack::of_stored(deadline, chunks.into_iter().map(StoredChunk::from).collect())
    }

    pub fn of_stored(deadline: ClusterTime, chunks: Vec<StoredChunk>) -> Pack {
        let saved = chunks.iter().map(|chunk| chunk.reference.size - chunk.bytes.len() as u64);
        let version = IndexVersion::saving(saved.sum());
        let mut index = vec![version as u8];
        index.put_u32(chunks.len() as u32);
        for StoredChunk { reference, bytes } in &chunks {
            index.put_slice(&reference.digest);
            index.put_u32(reference.size as u32);
            if version == IndexVersion::Compressed {
                index.put_u32(bytes.len() as u32);
            }
        }
        let id = PackId { deadline, digest: Digest::of(&index) };
        let contents = chunks.into_iter().map(|chunk| chunk.bytes);
        Pack { id, pieces: [index.into()].into_iter().chain(contents).collect() }
    }

    /// Parses and verifies a whole pack. Returns `None` unless the bytes are exactly the index and
    /// the content of the pack `id`.
    pub fn verify(id: PackId, bytes: &Bytes) -> Option<Pack> {
        let (version, count) = IndexVersion::read_head(bytes)?;
        let index = bytes.slice_ref(bytes.get(..version.index_bytes(count) as usize)?);
        let extents = parse_index(&index)?;
        let chunks = extents.iter().map(|extent| extent.verify(extent.slice(bytes, 0)?));
        let pack = Pack::of_stored(id.deadline, chunks.collect::<Option<_>>()?);
        (pack.id == id && pack.size() == bytes.len()).then_some(pack)
    }

    /// The size of the pack in bytes, including its index.
    pub fn size(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }
}

/// Returns where each chunk is in a pack, or `None` if the index is malformed.
pub fn parse_index(index: &Bytes) -> Option<Vec<Extent>> {
    let (version, count) = IndexVersion::read_head(index)?;
    let mut offset = index.len() as u64;
    if offset != version.index_bytes(count) || count as usize > CHUNKS_PER_CALL_MAX {
        return None;
    }
    let mut entries = index.slice(HEAD_BYTES..);
    let mut extents = Vec::new();
    while !entries.is_empty() {
        let digest = entries.split_to(size_of::<Digest>());
        let size = u64::from(entries.get_u32());
        let length = if version == IndexVersion::Plain { size } else { entries.get_u32().into() };
        if size > FILE_CHUNK_BYTES_MAX as u64 || !(1..=size).contains(&length) {
            return None;
        }
        extents.push(Extent { chunk: ChunkRef { digest, size, level: 0 }, offset, length });
        offset += length;
    }
    // Readers derive the version from the row of the pack, which has this sum.
    let saved_bytes = extents.iter().map(Extent::saved_bytes).sum();
    (IndexVersion::saving(saved_bytes) == version).then_some(extents)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_bytes_of_a_pack_are_accepted() {
        let chunks = ["one", "another"].map(|text| Chunk::new(text.into(), false).unwrap());
        let pack = Pack::new(ClusterTime::from_millis(7), chunks.to_vec());
        let intact = pack.pieces.concat();
        let verify = |bytes: Vec<u8>| Pack::verify(pack.id, &bytes.into());
        assert_eq!(verify(intact.clone()).as_ref(), Some(&pack));
        assert_eq!(verify([&intact[..], &[0]].concat()), None);
        assert_eq!(
            verify(Pack::new(ClusterTime::from_millis(7), chunks[..1].to_vec()).pieces.concat()),
            None
        );
        for at in 0..intact.len() {
            let mut corrupt = intact.clone();
            corrupt[at] ^= 1;
            assert_eq!((verify(corrupt), verify(intact[..at].to_vec())), (None, None), "byte {at}");
        }
    }

    fn stored() -> (Vec<Chunk>, Pack) {
        let contents = [Bytes::from("text ".repeat(100)), "short".into()];
        let chunks = contents.map(|content| Chunk::new(content, false).unwrap()).to_vec();
        let stored = chunks.iter().map(|chunk| StoredChunk::new(chunk.clone()));
        let pack = Pack::of_stored(ClusterTime::from_millis(7), stored.collect());
        (chunks, pack)
    }

    fn unpacked(pack: &Pack) -> Option<Vec<Chunk>> {
        let bytes = pack.pieces.concat().into();
        let extents = parse_index(&pack.pieces[0])?;
        extents.iter().map(|extent| extent.unpack(extent.slice(&bytes, 0)?)).collect()
    }

    #[test]
    fn a_compressed_pack_is_smaller_and_has_the_same_chunks() {
        let (chunks, compressed) = stored();
        let plain = Pack::new(ClusterTime::from_millis(7), chunks.clone());
        assert!(compressed.size() < plain.size() / 4);
        assert_eq!(unpacked(&compressed), Some(chunks));
    }

    #[test]
    fn no_corruption_of_a_compressed_pack_gives_other_content() {
        let (chunks, pack) = stored();
        let intact = pack.pieces.concat();
        assert_eq!(Pack::verify(pack.id, &intact.clone().into()).as_ref(), Some(&pack));
        for bit in 0..8 * intact.len() {
            let mut corrupt = intact.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            // A zstd frame has bits that the decoder ignores.
            if let Some(accepted) = Pack::verify(pack.id, &corrupt.into()) {
                assert_eq!(unpacked(&accepted).as_ref(), Some(&chunks), "bit {bit}");
            }
        }
    }

    #[test]
    fn an_index_of_version_2_must_save_bytes() {
        let index =
            |length: u8| [&[2, 0, 0, 0, 1][..], &[7; 32], &[0, 0, 0, 9, 0, 0, 0, length]].concat();
        let is_valid = |length| parse_index(&index(length).into()).is_some();
        assert_eq!([0, 8, 9, 10].map(is_valid), [false, true, false, false]);
    }
}
