//! The compression function of MD5 (RFC 1321, section 3.4), for several independent messages at once.
//!
//! Each step of MD5 needs the result of the step before, so one message leaves most of a processor idle. Here each
//! message has a *lane* of a vector.
//!
//! The functions must be inlined: only then do they use the instructions that `dispatch!` has chosen.

use std::array;

use fearless_simd::prelude::*;
use fearless_simd::{Level, dispatch, u8x16, u32x4, u32x8};

pub(super) const LANES: usize = 8;
pub(super) const BLOCK_BYTES: usize = 64;

pub(super) type Block = [u8; BLOCK_BYTES];
/// The words A, B, C and D.
pub(super) type State = [u32; 4];
/// One word of each lane.
type Words<S> = u32x8<S>;

/// By round. They repeat after four steps.
const ROTATIONS: [[u32; 4]; 4] =
    [[7, 12, 17, 22], [5, 9, 14, 20], [4, 11, 16, 23], [6, 10, 15, 21]];
/// The table T of the RFC, by round.
const SINES: [[u32; 16]; 4] = [
    [
        0xd76aa478, 0xe8c7b756, 0x242070db, 0xc1bdceee, 0xf57c0faf, 0x4787c62a, 0xa8304613,
        0xfd469501, 0x698098d8, 0x8b44f7af, 0xffff5bb1, 0x895cd7be, 0x6b901122, 0xfd987193,
        0xa679438e, 0x49b40821,
    ],
    [
        0xf61e2562, 0xc040b340, 0x265e5a51, 0xe9b6c7aa, 0xd62f105d, 0x02441453, 0xd8a1e681,
        0xe7d3fbc8, 0x21e1cde6, 0xc33707d6, 0xf4d50d87, 0x455a14ed, 0xa9e3e905, 0xfcefa3f8,
        0x676f02d9, 0x8d2a4c8a,
    ],
    [
        0xfffa3942, 0x8771f681, 0x6d9d6122, 0xfde5380c, 0xa4beea44, 0x4bdecfa9, 0xf6bb4b60,
        0xbebfbc70, 0x289b7ec6, 0xeaa127fa, 0xd4ef3085, 0x04881d05, 0xd9d4d039, 0xe6db99e5,
        0x1fa27cf8, 0xc4ac5665,
    ],
    [
        0xf4292244, 0x432aff97, 0xab9423a7, 0xfc93a039, 0x655b59c3, 0x8f0ccc92, 0xffeff47d,
        0x85845dd1, 0x6fa87e4f, 0xfe2ce6e0, 0xa3014314, 0x4e0811a1, 0xf7537e82, 0xbd3af235,
        0x2ad7d2bb, 0xeb86d391,
    ],
];

/// Adds the blocks of each lane to its state. All lanes must have the same number of blocks.
pub(super) fn compress(states: &mut [State; LANES], blocks: [&[Block]; LANES]) {
    let level = Level::new();
    #[cfg(target_arch = "x86_64")]
    if let Some(simd) = level.as_avx2().filter(|_| is_x86_feature_detected!("avx512vl")) {
        // SAFETY: AVX-512VL was just detected, and `simd` proves the other features.
        #[allow(unsafe_code)]
        return unsafe { compress_with_avx512(simd, states, blocks) };
    }
    dispatch!(level, simd => compress_with(simd, states, blocks));
}

/// AVX-512 rotates, and combines three words, in one instruction each. `dispatch!` uses it only from Ice Lake on.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512vl")]
// The features of `Avx2`, without which its methods are not inlined.
#[target_feature(enable = "avx2,bmi1,bmi2,cmpxchg16b,f16c,fma,fxsr,lzcnt,movbe,popcnt,xsave")]
fn compress_with_avx512(
    simd: fearless_simd::Avx2,
    states: &mut [State; LANES],
    blocks: [&[Block]; LANES],
) {
    compress_with(simd, states, blocks);
}

#[inline(always)]
fn compress_with<S: Simd>(simd: S, states: &mut [State; LANES], blocks: [&[Block]; LANES]) {
    let mut state = array::from_fn(|word| Words::load_array(simd, states.map(|state| state[word])));
    for number in 0..blocks[0].len() {
        let before = state;
        let message = transposed(simd, &blocks, number);
        round::<S, 0>(&mut state, &message);
        round::<S, 1>(&mut state, &message);
        round::<S, 2>(&mut state, &message);
        round::<S, 3>(&mut state, &message);
        for (words, before) in state.iter_mut().zip(before) {
            *words += before;
        }
    }
    *states = array::from_fn(|lane| state.map(|words| words[lane]));
}

/// The 16 words of the block with this number, of all lanes.
#[inline(always)]
fn transposed<S: Simd>(simd: S, blocks: &[&[Block]; LANES], number: usize) -> [Words<S>; 16] {
    let mut message = [Words::splat(simd, 0); 16];
    for (quarter, words) in message.as_chunks_mut().0.iter_mut().enumerate() {
        // Each half of a vector is transposed by itself, because that needs the cheapest instructions.
        let mut rows = [Words::splat(simd, 0); 4];
        for (lane, row) in rows.iter_mut().enumerate() {
            let low = load(simd, &blocks[lane][number], quarter);
            *row = low.combine(load(simd, &blocks[lane + 4][number], quarter));
        }
        let (a, b) = interleave_halves(rows[0], rows[2]);
        let (c, d) = interleave_halves(rows[1], rows[3]);
        let (first, second) = interleave_halves(a, c);
        let (third, fourth) = interleave_halves(b, d);
        *words = [first, second, third, fourth];
    }
    message
}

#[inline(always)]
fn load<S: Simd>(simd: S, block: &Block, quarter: usize) -> u32x4<S> {
    let words: u32x4<S> = u8x16::load_array_ref(simd, &block.as_chunks().0[quarter]).bitcast();
    if cfg!(target_endian = "big") { words.swap_bytes() } else { words }
}

#[inline(always)]
fn interleave_halves<S: Simd>(a: Words<S>, b: Words<S>) -> (Words<S>, Words<S>) {
    let (a_low, a_high) = a.split();
    let (b_low, b_high) = b.split();
    let low = a_low.interleave(b_low);
    let high = a_high.interleave(b_high);
    (low.0.combine(high.0), low.1.combine(high.1))
}

#[inline(always)]
fn round<S: Simd, const ROUND: usize>(state: &mut [Words<S>; 4], message: &[Words<S>; 16]) {
    let [first, second, third, fourth] = ROTATIONS[ROUND];
    for number in [0, 4, 8, 12] {
        step::<S, ROUND>(state, message, number, first);
        step::<S, ROUND>(state, message, number + 1, second);
        step::<S, ROUND>(state, message, number + 2, third);
        step::<S, ROUND>(state, message, number + 3, fourth);
    }
}

/// Additions of vectors wrap around.
#[inline(always)]
fn step<S: Simd, const ROUND: usize>(
    state: &mut [Words<S>; 4],
    message: &[Words<S>; 16],
    number: usize,
    rotation: u32,
) {
    let [a, b, c, d] = *state;
    let (mixed, word) = match ROUND {
        0 => ((b & c) | (!b & d), number),
        1 => ((b & d) | (c & !d), 5 * number + 1),
        2 => (b ^ c ^ d, 3 * number + 5),
        _ => (c ^ (b | !d), 7 * number),
    };
    let sum = a + message[word % 16] + SINES[ROUND][number] + mixed;
    *state = [d, b + ((sum << rotation) | (sum >> (32 - rotation))), b, c];
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_lane_computes_what_the_library_does(
            mut states: [State; LANES],
            blocks: [[Block; 3]; LANES],
        ) {
            let mut expected = states;
            for (state, blocks) in expected.iter_mut().zip(&blocks) {
                md5::block_api::compress(state, blocks);
            }
            let blocks = blocks.each_ref().map(|blocks| &blocks[..]);
            let mut dispatched = states;
            compress(&mut states, blocks);
            dispatch!(Level::new(), simd => compress_with(simd, &mut dispatched, blocks));
            prop_assert_eq!([states, dispatched], [expected; 2]);
        }
    }
}
