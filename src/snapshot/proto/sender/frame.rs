//! Frames: pieces of a part, or the checksums of their blocks, each with a CRC.

use bytes::Bytes;

use crate::manifest::Manifest;
use crate::reuse::block_sums;
use crate::{ByteRange, ChunkHeader};

/// What a frame is made of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameSpec {
    /// The bytes to read. They lie within one chunk.
    pub range: ByteRange,
    /// If set, the frame has the checksums of blocks of this length, instead of the bytes.
    pub block_bytes: Option<u32>,
}

impl FrameSpec {
    /// Makes the frame of `content`, the bytes of the range. Fails if these are a whole chunk that
    /// does not match the manifest.
    ///
    /// Less than a chunk cannot be checked. If it is corrupt, the receiver finds that out, and asks
    /// for the whole chunk.
    pub fn frame(
        self,
        manifest: &Manifest,
        content: Bytes,
    ) -> Result<(ChunkHeader, Bytes), String> {
        let ByteRange { part, offset, bytes } = self.range;
        assert_eq!(content.len() as u64, bytes, "the whole range is read");
        let known = &manifest.parts[part as usize];
        let chunk = manifest.chunk_at(offset);

        let crc32c = crc32c::crc32c(&content);
        let is_whole = manifest.chunk_range(part, chunk) == (offset..offset + bytes);
        if is_whole && crc32c != manifest.chunk_crc32c(part, chunk) {
            return Err(format!("chunk {chunk} of part {} has the wrong checksum", known.name));
        }

        let header =
            ChunkHeader { part, offset, bytes: bytes as u32, crc32c, is_compressed: false };
        let Some(block_bytes) = self.block_bytes else { return Ok((header, content)) };
        let sums = block_sums(&known.digest, &content, block_bytes);
        let crc32c = crc32c::crc32c(&sums);
        Ok((ChunkHeader { bytes: sums.len() as u32, crc32c, ..header }, sums.into()))
    }
}
