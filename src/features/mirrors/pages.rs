//! The wire format in which one cluster sends *pages*, batches of changed records, to another.
//!
//! All pages of one answer are encoded together, and compressed as one zstd frame with a checksum.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use ratoon_files::{ChunkRef, FILE_TYPE, chunks_of};
use ratoon_jobs::host::PackedPages;
use ratoon_model::limits::{KIB, REQUEST_BYTES_MAX};
use ratoon_model::proto::decode_bounded;
use ratoon_model::types::{Code, Failure, Instant};

use super::state::messages::{Page, Pages};

const ZSTD_LEVEL: i32 = 1;

pub fn pack(pages: &[Page]) -> Result<Bytes, Failure> {
    let pages = Pages { pages: pages.iter().map(|page| page.encode_to_vec().into()).collect() };
    compress(&pages.encode_to_vec())
}

pub(super) fn compress(bytes: &[u8]) -> Result<Bytes, Failure> {
    let packed = zstd::bulk::Compressor::new(ZSTD_LEVEL).and_then(|mut compressor| {
        compressor.include_checksum(true)?;
        compressor.compress(bytes)
    });
    packed.map(Bytes::from).map_err(|error| Failure::new(Code::Internal, error.to_string()))
}

pub(super) fn decompress(packed: &[u8], bytes_max: usize) -> std::io::Result<Vec<u8>> {
    // Without the size in the frame, the buffer would always be as large as the limit.
    let size = zstd::zstd_safe::get_frame_content_size(packed).ok().flatten();
    zstd::bulk::decompress(packed, size.unwrap_or(u64::MAX).min(bytes_max as u64) as usize)
}

/// An answer of another cluster after decompression. Each page is still an encoded protobuf
/// message.
pub(super) struct Arrived {
    pub pages: Vec<Bytes>,
    /// The compressed size.
    pub wire_bytes: u64,
    /// An upper bound of the time between the source's read of the pages and their arrival.
    pub transfer_time: Duration,
    /// The time of arrival.
    pub arrived_at: Instant,
}

impl Arrived {
    pub fn unpack(packed: PackedPages, now: Instant) -> Result<Arrived, Failure> {
        let corrupt = |error| {
            let message = format!("the pages of the other cluster are corrupt: {error}");
            Failure::new(Code::Unavailable, message).hint("send them again")
        };
        let bytes = decompress(&packed.bytes, REQUEST_BYTES_MAX).map_err(corrupt)?;
        Ok(Arrived {
            pages: decode_bounded::<Pages>("list of pages", bytes.into())?.pages,
            wire_bytes: packed.bytes.len() as u64,
            transfer_time: packed.age,
            arrived_at: now,
        })
    }

    /// The page, if the answer is so small that it may be an empty one.
    pub fn only_small_page(&self) -> Option<Page> {
        match &self.pages[..] {
            [page] if page.len() <= KIB => decode_bounded("page", page.clone()).ok(),
            _ => None,
        }
    }

    /// The root chunks of the files that the pages refer to. The receiver must copy their content
    /// before it applies the pages.
    pub fn roots(&self) -> Result<Vec<ChunkRef>, Failure> {
        let mut roots = Vec::new();
        for page in &self.pages {
            // Most pages have no files, and need not be decoded.
            if memchr::memmem::find(page, FILE_TYPE.as_bytes()).is_some() {
                roots.extend(chunks_of_pages(&[decode_bounded("page", page.clone())?])?);
            }
        }
        Ok(roots)
    }
}

/// The chunks that the records in these pages refer to. A page is a batch of records from another
/// cluster, and can only be applied once these chunks are stored here.
pub fn chunks_of_pages(pages: &[Page]) -> Result<Vec<ChunkRef>, Failure> {
    let mut chunks = Vec::new();
    for row in pages.iter().flat_map(|page| &page.rows) {
        if let Some(value) = &row.value {
            chunks.extend(chunks_of(&row.content_type, value)?);
        }
    }
    Ok(chunks)
}

#[cfg(test)]
mod tests {
    use ratoon_model::types::Retry;

    use super::*;

    fn unpack(bytes: impl Into<Bytes>) -> Result<Vec<Bytes>, Failure> {
        let packed = PackedPages { bytes: bytes.into(), age: Duration::ZERO };
        Arrived::unpack(packed, Instant::ZERO).map(|arrived| arrived.pages)
    }

    #[test]
    fn corrupt_pages_are_never_accepted_and_are_requested_again() {
        let page = Page { index: 7, ..Page::default() };
        let intact = pack(std::slice::from_ref(&page)).unwrap();
        let expected = vec![Bytes::from(page.encode_to_vec())];
        assert_eq!(unpack(intact.clone()), Ok(expected.clone()));
        for at in 0..intact.len() {
            let mut corrupt = intact.to_vec();
            corrupt[at] ^= 1;
            match unpack(corrupt) {
                Ok(pages) => assert_eq!(pages, expected, "byte {at}"),
                Err(failure) => assert_eq!(failure.retry, Retry::Later, "byte {at}"),
            }
        }
    }

    #[test]
    fn pages_that_expand_beyond_the_limit_are_refused() {
        let bomb = zstd::bulk::compress(&vec![0; REQUEST_BYTES_MAX + 1], ZSTD_LEVEL).unwrap();
        assert_eq!(unpack(bomb).unwrap_err().code, Code::Unavailable);
    }
}
