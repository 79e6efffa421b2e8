//! Fault injection on real processes. Nothing here is part of the product.
//!
//! `faults` crashes a node at every failpoint. `storm` runs a cluster under random faults and
//! checks every client operation. `pair` does so for two clusters.
//! `power` is a file system that loses unsynced data.

pub mod command_line;
pub mod faults;
pub mod pair;
pub mod power;
pub mod storm;

/// The bytes do not compress.
fn random_bytes(seed: u64, length: usize) -> bytes::Bytes {
    let mut random = ratoon_history::random::Random::new(seed);
    let words = std::iter::repeat_with(|| random.next_u64().to_le_bytes());
    words.flatten().take(length).collect()
}
