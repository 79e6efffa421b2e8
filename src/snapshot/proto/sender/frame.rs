//! Frames: pieces of a part, each with a CRC.

use bytes::Bytes;

use crate::manifest::Manifest;
use crate::proto::{ByteRange, ChunkHeader};

/// Cuts the frame for `range` out of its whole chunk, `content`. Err: the chunk does not match the
/// manifest.
pub fn cut_frame(
    manifest: &Manifest,
    range: ByteRange,
    content: &Bytes,
) -> Result<(ChunkHeader, Bytes), String> {
    let ByteRange { part, offset, bytes } = range;
    let chunk = manifest.chunk_at(offset);
    let (start, length) = manifest.chunk_bounds(part, chunk);
    assert_eq!(content.len(), length as usize, "a chunk is read whole");
    let mut crc32c = crc32c::crc32c(content);
    if crc32c != manifest.chunk_crc32c(part, chunk) {
        let name = &manifest.parts[part as usize].name;
        return Err(format!("chunk {chunk} of part {name} has the wrong checksum"));
    }
    let from = (offset - start) as usize;
    let content = content.slice(from..from + bytes as usize);
    if content.len() < length as usize {
        crc32c = crc32c::crc32c(&content);
    }
    Ok((ChunkHeader { part, offset, bytes: bytes as u32, crc32c, is_compressed: false }, content))
}
