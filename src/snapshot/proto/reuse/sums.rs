//! The checksums by which a receiver recognises a block, at any offset of any file.
//!
//! As in rsync, a block has a weak checksum that can be rolled over a file byte by byte, and a strong
//! one that confirms a match. The weak one is CRC32C, which hardware computes for whole blocks.

use crate::Digest;

/// The length of a block's checksums on the wire: its CRC32C, and 64 bits of its BLAKE3.
pub const SUM_BYTES: usize = 12;

/// The reflected polynomial of CRC32C.
const POLYNOMIAL: u32 = 0x82f6_3b78;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Sum {
    pub weak: u32,
    pub strong: u64,
}

impl Sum {
    pub fn decode(bytes: &[u8; SUM_BYTES]) -> Sum {
        let [a, b, c, d, strong @ ..] = *bytes;
        Sum { weak: u32::from_be_bytes([a, b, c, d]), strong: u64::from_be_bytes(strong) }
    }

    pub fn matches(self, part: &Digest, block: &[u8]) -> bool {
        crc32c::crc32c(block) == self.weak && strong(part, block) == self.strong
    }
}

/// The key is the digest of the part, so that an attacker who writes its content cannot choose collisions.
pub(super) fn strong(part: &Digest, block: &[u8]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *blake3::keyed_hash(&part.0, block).as_bytes();
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

/// The checksums of the blocks of `content`, which is from the part with this digest. The last block
/// may be shorter.
pub fn block_sums(part: &Digest, content: &[u8], block_bytes: u32) -> Vec<u8> {
    let mut sums = Vec::new();
    for block in content.chunks(block_bytes as usize) {
        sums.extend(crc32c::crc32c(block).to_be_bytes());
        sums.extend(strong(part, block).to_be_bytes());
    }
    sums
}

/// Moves the CRC32C of a window forward by one byte.
pub(super) struct RollingCrc {
    entering: [u32; 256],
    leaving: [u32; 256],
}

impl RollingCrc {
    pub fn new(window_bytes: usize) -> RollingCrc {
        let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * POLYNOMIAL);
        let entering = std::array::from_fn(|byte| (0..8).fold(byte as u32, shift));

        // What a byte adds to the CRC of the window that follows it. This is affine in the byte, so
        // nine of the slow computations give all 256.
        let effect = |byte: u8| crc32c::crc32c_combine(crc32c::crc32c(&[byte]), 0, window_bytes);
        let of_zero = effect(0);
        let of_bits: [u32; 8] = std::array::from_fn(|bit| effect(1 << bit) ^ of_zero);
        let leaving = std::array::from_fn(|byte| {
            let set_bits = (0..8).filter(|bit| byte >> bit & 1 == 1);
            set_bits.fold(of_zero, |effect, bit| effect ^ of_bits[bit])
        });
        RollingCrc { entering, leaving }
    }

    #[inline(always)]
    pub fn roll(&self, crc: u32, leaving: u8, entering: u8) -> u32 {
        let state = !crc;
        let longer = !(self.entering[(state as u8 ^ entering) as usize] ^ (state >> 8));
        longer ^ self.leaving[leaving as usize]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_rolled_crc_is_the_crc_of_its_window(
            content in prop::collection::vec(any::<u8>(), 80),
            window in 1..64_usize,
        ) {
            let rolling = RollingCrc::new(window);
            let mut crc = crc32c::crc32c(&content[..window]);
            for start in 1..=content.len() - window {
                crc = rolling.roll(crc, content[start - 1], content[start + window - 1]);
                prop_assert_eq!(crc, crc32c::crc32c(&content[start..start + window]));
            }
        }
    }
}
