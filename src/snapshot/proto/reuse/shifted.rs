//! Finds blocks at any offset of a file.

use std::ops::Range;

use super::sums::{RollingCrc, Sum, strong};
use crate::Digest;

/// With this many bits for each block, about one window in 64 needs a lookup.
const FILTER_BITS_PER_BLOCK: usize = 64;

/// The blocks that are looked for. All have the same length.
pub(super) struct Table {
    part: Digest,
    block_bytes: usize,
    /// Each block with its offset in the part, sorted. The offset is `None` once it was found.
    blocks: Vec<(Sum, Option<u64>)>,
    /// A bit for each weak checksum, modulo its length.
    filter: Vec<u64>,
    rolling: RollingCrc,
    /// How many bytes may still be hashed in vain. Scanning earns them. Without this limit, a run of
    /// equal windows with the right CRC would cost a hash for every byte.
    credit: usize,
}

/// A window that has the content of a wanted block.
pub(super) struct Match {
    pub window: Range<usize>,
    /// Where the block is in the part.
    pub offset: u64,
}

impl Table {
    pub fn new(
        part: Digest,
        block_bytes: usize,
        blocks: impl Iterator<Item = (Sum, u64)>,
    ) -> Table {
        let mut blocks: Vec<_> = blocks.map(|(sum, offset)| (sum, Some(offset))).collect();
        blocks.sort_unstable();

        let words = (blocks.len() * FILTER_BITS_PER_BLOCK / 64).next_power_of_two();
        let mut filter = vec![0; words];
        for (Sum { weak, .. }, _) in &blocks {
            filter[(weak / 64) as usize % words] |= 1 << (weak % 64);
        }
        let rolling = RollingCrc::new(block_bytes);
        Table { part, block_bytes, blocks, filter, rolling, credit: 0 }
    }

    /// Looks at every window of `content`, which is at least one block long. Also returns where the
    /// first window begins that needs more content.
    pub fn scan(&mut self, content: &[u8]) -> (Vec<Match>, usize) {
        self.credit += 2 * content.len();
        let mut matches = Vec::new();
        let mut start = 0;
        while start + self.block_bytes <= content.len() {
            let Some((found, sum)) = self.next_match(content, start) else {
                return (matches, content.len() - self.block_bytes + 1);
            };
            start = found + self.block_bytes;

            // The part may have this block several times.
            let first = self.blocks.partition_point(|(other, _)| *other < sum);
            let equal = self.blocks[first..].iter_mut().take_while(|(other, _)| *other == sum);
            let offsets = equal.map_while(|(_, offset)| offset.take());
            matches.extend(offsets.map(|offset| Match { window: found..start, offset }));
        }
        (matches, start)
    }

    /// The first window from `start` on that is a block of the table, even one that was found before.
    fn next_match(&mut self, content: &[u8], mut start: usize) -> Option<(usize, Sum)> {
        let length = self.block_bytes;
        let mask = self.filter.len() - 1;
        let mut weak = crc32c::crc32c(&content[start..start + length]);
        loop {
            if self.filter[(weak / 64) as usize & mask] >> (weak % 64) & 1 == 1
                && let Some(sum) = self.confirm(weak, &content[start..start + length])
            {
                return Some((start, sum));
            }
            if start + length == content.len() {
                return None;
            }
            weak = self.rolling.roll(weak, content[start], content[start + length]);
            start += 1;
        }
    }

    fn confirm(&mut self, weak: u32, window: &[u8]) -> Option<Sum> {
        let credit_after_a_miss = self.credit.checked_sub(window.len())?;
        self.blocks.binary_search_by_key(&weak, |(sum, _)| sum.weak).ok()?;

        let sum = Sum { weak, strong: strong(&self.part, window) };
        if self.blocks.binary_search_by_key(&sum, |(sum, _)| *sum).is_err() {
            self.credit = credit_after_a_miss;
            return None;
        }
        Some(sum)
    }
}
