//! The one hasher of rows and records, by which replicas and clusters compare their content.

use crate::limits::KIB;
use crate::types::Digest;

/// Small pieces are buffered up to this size, because BLAKE3 is several times faster on long input.
const BUFFER_BYTES: usize = 32 * KIB;

/// A BLAKE3 hash of many small pieces. Equal hashes prove equal content, even if clients choose it.
#[derive(Default)]
pub struct Hasher {
    hasher: blake3::Hasher,
    buffer: Vec<u8>,
}

impl Hasher {
    /// Hashes a piece with its length, so that different lists of pieces have different hashes.
    pub fn frame(&mut self, piece: &[u8]) {
        self.add(&(piece.len() as u64).to_le_bytes());
        self.add(piece);
    }

    /// Hashes a piece of a fixed length.
    pub fn add(&mut self, piece: &[u8]) {
        if self.buffer.len() + piece.len() > BUFFER_BYTES {
            self.flush();
        }
        if piece.len() < BUFFER_BYTES {
            self.buffer.extend_from_slice(piece);
        } else {
            self.hasher.update(piece);
        }
    }

    /// The hash of all pieces so far.
    pub fn finish(&mut self) -> Digest {
        self.flush();
        Digest(*self.hasher.finalize().as_bytes())
    }

    fn flush(&mut self) {
        self.hasher.update(&self.buffer);
        self.buffer.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(pieces: &[&[u8]]) -> Digest {
        let mut hasher = Hasher::default();
        pieces.iter().for_each(|piece| hasher.frame(piece));
        hasher.finish()
    }

    #[test]
    fn the_buffer_does_not_change_the_hash_but_the_frames_do() {
        let content = Vec::from_iter((0..5 * BUFFER_BYTES).map(|number| (number % 251) as u8));
        let (small, large) = content.split_at(7);
        let mut hasher = Hasher::default();
        hasher.add(small);
        hasher.add(large);
        assert_eq!(hasher.finish(), Digest::of(&content));

        assert_ne!(framed(&[b"ab", b"c"]), framed(&[b"a", b"bc"]));
    }
}
