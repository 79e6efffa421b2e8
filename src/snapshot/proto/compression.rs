//! Compresses the chunks of a snapshot when the network is the bottleneck, not the CPU.
//!
//! A compressed frame is a sequence of *blocks*, each of which is a zstd frame of its own. So a broken stream
//! loses at most one block:
//!
//! ```text
//! header │ length │ block 1 │ length │ block 2 │ ...
//! ```
//!
//! A length has 32 bits, big-endian. Each block has `BLOCK_BYTES` of content, except for the last.
//! A block whose length equals the length of its content is not compressed. The CRC in the header
//! covers the uncompressed content.

use bytes::{BufMut, Bytes};

use crate::Instant;
use crate::limits::KIB;
use crate::wire::WireError;

pub const BLOCK_BYTES: usize = 32 * KIB;
pub const BLOCK_LENGTH_BYTES: usize = 4;

const ZSTD_LEVEL: i32 = 1;
/// Compression must save at least 1/N of the bytes, where N is this constant.
const SAVED_SHARE_MIN: usize = 8;
const SAMPLE_BYTES: usize = 4 * KIB;

/// Compression takes at most 1/N of the elapsed time, where N is this constant. That suffices for
/// about 1 Gbit/s of content. On a faster link, the other chunks are sent uncompressed, so it costs
/// little there.
const TIME_SHARE: u64 = 4;
/// The CPU time credit that an idle source accumulates, so that a small snapshot is compressed on any link.
const CREDIT_US_MAX: i64 = 1_000_000;

/// The CPU time that a source may spend on compression, for all its receivers together.
#[derive(Debug)]
pub struct CompressionBudget {
    credit_us: i64,
    updated_at: Instant,
}

impl CompressionBudget {
    pub fn new(now: Instant) -> Self {
        CompressionBudget { credit_us: CREDIT_US_MAX, updated_at: now }
    }

    pub fn has_time(&mut self, now: Instant) -> bool {
        let elapsed_us = u64::try_from((now - self.updated_at).as_micros()).unwrap_or(u64::MAX);
        let earned_us = elapsed_us / TIME_SHARE;
        self.credit_us = self.credit_us.saturating_add_unsigned(earned_us).min(CREDIT_US_MAX);
        self.updated_at = self.updated_at.max(now);
        self.credit_us > 0
    }

    pub fn spend(&mut self, took_us: u64) {
        self.credit_us = self.credit_us.saturating_sub_unsigned(took_us);
    }
}

/// Compresses the content of a frame into blocks; `None` if a sample shows that compression does
/// not pay.
pub fn encode_blocks(content: &[u8]) -> Option<Bytes> {
    // The beginning of a file is often a header, which says little about the rest.
    if let Some(sample) = content[content.len() / 2..].get(..SAMPLE_BYTES) {
        compress(sample)?;
    }
    let mut encoded = Vec::new();
    for block in content.chunks(BLOCK_BYTES) {
        let compressed = compress(block);
        let stored = compressed.as_deref().unwrap_or(block);
        encoded.put_u32(stored.len() as u32);
        encoded.put_slice(stored);
    }
    (encoded.len() < content.len()).then(|| encoded.into())
}

/// Compresses one block; `None` if compression does not pay.
fn compress(content: &[u8]) -> Option<Vec<u8>> {
    let frame = zstd::bulk::compress(content, ZSTD_LEVEL).ok()?;
    (frame.len() < content.len() - content.len() / SAVED_SHARE_MIN).then_some(frame)
}

/// The length of the next block, which has `content_bytes` of content.
pub fn block_length(
    encoded: [u8; BLOCK_LENGTH_BYTES],
    content_bytes: usize,
) -> Result<usize, WireError> {
    let length = u32::from_be_bytes(encoded) as usize;
    if length == 0 || length > content_bytes {
        return Err(malformed_block("its length is out of bounds"));
    }
    Ok(length)
}

pub fn decode_block(block: Bytes, content_bytes: usize) -> Result<Bytes, WireError> {
    if block.len() == content_bytes {
        return Ok(block);
    }
    match zstd::bulk::decompress(&block, content_bytes) {
        Ok(content) if content.len() == content_bytes => Ok(content.into()),
        _ => Err(malformed_block("it is no zstd frame of its size")),
    }
}

fn malformed_block(problem: &str) -> WireError {
    WireError::Malformed { what: "block of a chunk", problem: problem.to_owned() }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::sample::Content;

    fn noise(bytes: usize) -> Vec<u8> {
        Content::random(1, &[bytes], 1).parts[0].to_vec()
    }

    fn decode(mut encoded: Bytes, size: usize) -> Result<Vec<u8>, WireError> {
        let mut content = Vec::new();
        while content.len() < size {
            let content_bytes = BLOCK_BYTES.min(size - content.len());
            let length = encoded.split_to(BLOCK_LENGTH_BYTES)[..].try_into().unwrap();
            let block = encoded.split_to(block_length(length, content_bytes)?);
            content.extend(decode_block(block, content_bytes)?);
        }
        Ok(content)
    }

    #[test]
    fn text_is_compressed_beside_noise_and_noise_alone_is_not() {
        let content = [noise(BLOCK_BYTES), b"id,name\n".repeat(20_000)].concat();
        let encoded = encode_blocks(&content).unwrap();
        assert!(encoded.len() < 2 * BLOCK_BYTES);
        assert!(decode(encoded, content.len()).unwrap() == content);
        assert_eq!(encode_blocks(&noise(3 * BLOCK_BYTES)), None);
    }

    #[test]
    fn a_block_cannot_claim_more_memory_than_its_content() {
        for length in [0, BLOCK_BYTES as u32 + 1, u32::MAX] {
            assert!(block_length(length.to_be_bytes(), BLOCK_BYTES).is_err());
        }
        let bomb = compress(&[0; 100 * BLOCK_BYTES]).unwrap();
        assert!(decode_block(bomb.into(), BLOCK_BYTES).is_err());
    }

    #[test]
    fn a_slow_link_gets_every_chunk_compressed_and_a_fast_one_a_share() {
        let compressed_chunks = |link_ms_per_chunk: u64| {
            let mut budget = CompressionBudget::new(Instant::ZERO);
            let mut count = 0;
            for chunk in 0..10_000 {
                if budget.has_time(Instant::from_millis(chunk * link_ms_per_chunk)) {
                    budget.spend(4_000);
                    count += 1;
                }
            }
            count
        };
        assert_eq!(compressed_chunks(20), 10_000);
        assert_eq!(compressed_chunks(1), 875);
    }
}
