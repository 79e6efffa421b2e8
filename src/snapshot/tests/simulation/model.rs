//! What the state must be at each index.
//!
//! The state is one file, and each write replaces a small part of it. A write counts as
//! acknowledged as soon as any node has applied it, which is the earliest that a client could hear
//! of it. From then on no node may apply anything else at that index, or have a state without it.

const WRITE_BYTES: usize = 512;

/// The id of a write, from which its place and content follow.
pub type Write = u64;

pub struct Model {
    pub initial: Vec<u8>,
    /// The committed entries, from index 1. Those that Raft makes for itself have no write.
    entries: Vec<Option<Write>>,
}

impl Model {
    pub fn new(state_bytes: usize) -> Model {
        Model { initial: noise(u64::MAX, state_bytes), entries: Vec::new() }
    }

    pub fn committed(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Checks an entry that a node applies. The first node to do so decides what it is.
    pub fn check_entry(&mut self, index: u64, write: Option<Write>) {
        if index == self.committed() + 1 {
            self.entries.push(write);
        }
        assert_eq!(self.entries[index as usize - 1], write, "the write at {index} was lost");
    }

    pub fn check_state(&self, index: u64, state: &[u8]) {
        let mut expected = self.initial.clone();
        for &write in self.entries[..index as usize].iter().flatten() {
            let (offset, content) = change(write, expected.len());
            expected[offset..][..content.len()].copy_from_slice(&content);
        }
        assert!(state == expected, "the state at {index} differs from the model");
    }
}

/// The offset and the content of a write.
pub fn change(write: Write, state_bytes: usize) -> (usize, Vec<u8>) {
    let content = noise(write, WRITE_BYTES);
    let place = u32::from_le_bytes(*content.first_chunk().unwrap());
    (place as usize % (state_bytes - WRITE_BYTES), content)
}

fn noise(key: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(&key.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}
