//! Finds the ends of chunks while the content arrives, with FastCDC (Xia et al., 2020).
//!
//! The ends are those of the crate `fastcdc`, and must stay so: stored files are compared by their chunks. That crate
//! can only search a buffer with the largest possible chunk, which does not fit into the processor's cache.

use std::sync::LazyLock;

use bytes::Bytes;
use fastcdc::v2020::{Normalization, get_gear_with_seed, select_masks};

/// What each byte adds to the rolling hash: as the first of a pair, and as the second.
static GEARS: LazyLock<[[u64; 256]; 2]> = LazyLock::new(|| {
    let (gear, shifted) = get_gear_with_seed(0);
    [shifted, gear].map(|table| table[..].try_into().expect("it has an entry for each byte"))
});

/// A loop over a fixed number of pairs is unrolled.
const UNROLLED_PAIRS: usize = 8;

/// Chunks have a quarter to four times their average size, which must be a multiple of 8.
#[derive(Default)]
pub(super) struct Chunker {
    /// The beginning of the next chunk.
    uncut: Vec<u8>,
    /// No chunk ends before this offset in `uncut`. It is even.
    searched: usize,
    hash: u64,
}

impl Chunker {
    /// Takes bytes from the beginning of `data` until a chunk ends. None: it has taken all.
    pub fn next_chunk(&mut self, data: &mut &[u8], average: usize) -> Option<Bytes> {
        while !data.is_empty() {
            // With so few bytes, at most one chunk can end.
            let (taken, rest) = data.split_at(data.len().min(average / 4));
            self.uncut.extend_from_slice(taken);
            *data = rest;
            if let Some(end) = self.find_end(average) {
                // A copy lets the buffer be used again.
                let chunk = Bytes::copy_from_slice(&self.uncut[..end]);
                self.uncut.drain(..end);
                self.searched = 0;
                self.hash = 0;
                return Some(chunk);
            }
        }
        None
    }

    /// The bytes after the last chunk.
    pub fn rest(&self) -> Bytes {
        Bytes::copy_from_slice(&self.uncut)
    }

    fn find_end(&mut self, average: usize) -> Option<usize> {
        let (strict_mask, relaxed_mask) = select_masks(average, Normalization::Level1);
        let bytes_max = 4 * average;
        self.searched = self.searched.max(average / 4);
        self.search(average, strict_mask).or_else(|| self.search(bytes_max, relaxed_mask)).or((self
            .uncut
            .len()
            >= bytes_max)
            .then_some(bytes_max))
    }

    /// The next offset before `limit` at which the hash has none of the bits of `mask`.
    fn search(&mut self, limit: usize, mask: u64) -> Option<usize> {
        let (pairs, _) = self.uncut.get(self.searched..limit.min(self.uncut.len()))?.as_chunks();
        let (runs, last_run) = pairs.as_chunks::<UNROLLED_PAIRS>();
        let [first_gear, second_gear] = &*GEARS;
        let (mut hash, mut searched) = (self.hash, self.searched);
        let mut search_run = |run: &[[u8; 2]]| {
            for (number, [first, second]) in run.iter().enumerate() {
                hash = (hash << 2).wrapping_add(first_gear[usize::from(*first)]);
                if hash & (mask << 1) == 0 {
                    return Some(searched + 2 * number);
                }
                hash = hash.wrapping_add(second_gear[usize::from(*second)]);
                if hash & mask == 0 {
                    return Some(searched + 2 * number + 1);
                }
            }
            searched += 2 * run.len();
            None
        };
        let end = runs.iter().find_map(|run| search_run(run)).or_else(|| search_run(last_run));
        (self.hash, self.searched) = (hash, searched);
        end
    }
}

#[cfg(test)]
mod tests {
    use fastcdc::v2020::FastCDC;
    use proptest::prelude::*;

    use super::*;
    use crate::files::tests::noise;
    use crate::limits::{FILE_CHUNK_BYTES, MIB};

    fn assert_cuts_like_the_library(content: &[u8], piece_bytes: usize, average: usize) {
        let (mut chunker, mut chunks) = (Chunker::default(), Vec::new());
        for mut piece in content.chunks(piece_bytes) {
            chunks.extend(std::iter::from_fn(|| chunker.next_chunk(&mut piece, average)));
        }
        chunks.extend(Some(chunker.rest()).filter(|rest| !rest.is_empty()));
        let expected = FastCDC::new(content, average / 4, average, 4 * average);
        let sizes = Vec::from_iter(chunks.iter().map(Bytes::len));
        assert_eq!(sizes, Vec::from_iter(expected.map(|chunk| chunk.length)));
        assert!(chunks.concat() == content);
    }

    proptest! {
        #[test]
        fn the_ends_do_not_depend_on_how_the_content_arrives(
            seed: usize, size in 0..9_000_usize, zeros in 0..3_000_usize, piece_bytes in 1..300_usize,
        ) {
            let content = [&noise(seed, size)[..], &vec![0; zeros]].concat().repeat(2);
            assert_cuts_like_the_library(&content, piece_bytes, 256);
        }
    }

    #[test]
    fn a_file_may_end_anywhere_around_the_end_of_a_chunk() {
        let content = noise(1, 3_000);
        (0..content.len()).for_each(|size| assert_cuts_like_the_library(&content[..size], 99, 256));
    }

    #[test]
    fn chunks_of_the_real_size_are_those_of_the_library() {
        let content = [&noise(1, 8 * MIB)[..], &vec![0; 3 * MIB]].concat();
        assert_cuts_like_the_library(&content, 400_001, FILE_CHUNK_BYTES);
    }
}
