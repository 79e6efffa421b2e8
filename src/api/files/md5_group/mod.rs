//! Computes the MD5 of concurrent uploads together. S3 needs it as the ETag of each object.
//!
//! MD5 is the slowest part of an upload, but vector instructions hash eight messages faster than two alone. So each
//! *member* of a group keeps its newest content as a *backlog*. When that gets too long, or the upload ends, the member
//! hashes it, and the backlogs of others with it. No upload ever waits for the content of another to arrive.
//!
//! While each member can have a processor of its own, it hashes alone, because that is faster for it.

mod lanes;

use std::array;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::lock::{Mutex as AsyncMutex, MutexGuard};
use parking_lot::Mutex;

use crate::limits::{KIB, MIB};
use lanes::{BLOCK_BYTES, LANES, State};

/// About one batch of an `Upload`. Both share their buffers, so this costs little memory.
const BACKLOG_BYTES_MAX: usize = 4 * MIB;
/// A member chooses its partners again after this many bytes.
const TURN_BYTES: usize = 256 * KIB;
/// RFC 1321, section 3.3.
const INITIAL_STATE: State = [0x67452301, 0xefcdab89, 0x98badcfe, 0x10325476];

/// The writers that compute their MD5 together. Clones are the same group.
#[derive(Clone)]
pub struct Md5Group {
    members: Arc<Mutex<Vec<Weak<Member>>>>,
    processors: usize,
}

struct Member {
    /// Only the holder of this lock takes blocks from the backlog.
    state: AsyncMutex<State>,
    /// Each piece has one or more whole blocks.
    backlog: Mutex<VecDeque<Bytes>>,
}

/// Computes the MD5 of one message. By default, it is alone in its group.
pub(super) struct Md5Hasher {
    group: Md5Group,
    member: Arc<Member>,
    /// The bytes after the last whole block.
    partial_block: Vec<u8>,
    size: u64,
}

/// A member that is being hashed.
struct Lane<'a> {
    member: &'a Member,
    state: MutexGuard<'a, State>,
}

impl Md5Group {
    /// An empty group, whose writers will share this many processors.
    pub fn new(processors: usize) -> Md5Group {
        Md5Group { members: Arc::default(), processors }
    }

    pub(super) fn hasher(&self) -> Md5Hasher {
        let member = Arc::new(Member { state: INITIAL_STATE.into(), backlog: Mutex::default() });
        self.members.lock().push(Arc::downgrade(&member));
        Md5Hasher { group: self.clone(), member, partial_block: Vec::new(), size: 0 }
    }

    fn backlog_bytes_max(&self) -> usize {
        if self.members.lock().len() > self.processors { BACKLOG_BYTES_MAX } else { 0 }
    }

    fn members(&self) -> Vec<Arc<Member>> {
        self.members.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

impl Md5Hasher {
    pub async fn update(&mut self, content: Bytes) {
        self.append(content);
        self.reduce_backlog(self.group.backlog_bytes_max()).await;
    }

    /// The 16 bytes of the digest.
    pub async fn finalize(mut self) -> Bytes {
        self.append(padding(self.size));
        self.reduce_backlog(0).await;
        // Another member may still be hashing the last blocks.
        let state = *self.member.state.lock().await;
        state.into_iter().flat_map(u32::to_le_bytes).collect()
    }

    fn append(&mut self, mut content: Bytes) {
        self.size += content.len() as u64;
        let missing = BLOCK_BYTES - self.partial_block.len();
        if content.len() >= missing {
            self.partial_block.extend_from_slice(&content.split_to(missing));
            let first = Bytes::from(std::mem::take(&mut self.partial_block));
            let further = content.split_to(content.len() / BLOCK_BYTES * BLOCK_BYTES);
            let pieces = [first, further].into_iter().filter(|piece| !piece.is_empty());
            self.member.backlog.lock().extend(pieces);
        }
        self.partial_block.extend_from_slice(&content);
    }

    async fn reduce_backlog(&self, bytes_max: usize) {
        while self.member.backlog_bytes() > bytes_max {
            let state = self.member.state.lock().await;
            // The previous holder of the lock may have done the work.
            if self.member.backlog_bytes() > bytes_max {
                let members = self.group.members();
                let mut lanes = vec![Lane { member: &self.member, state }];
                lanes.extend(members.iter().filter_map(|other| other.try_lane()).take(LANES - 1));
                hash_turn(lanes);
            }
        }
    }
}

impl Default for Md5Hasher {
    fn default() -> Self {
        Md5Group::new(1).hasher()
    }
}

impl Drop for Md5Hasher {
    fn drop(&mut self) {
        self.group.members.lock().retain(|member| member.as_ptr() != Arc::as_ptr(&self.member));
    }
}

impl Member {
    fn backlog_bytes(&self) -> usize {
        self.backlog.lock().iter().map(Bytes::len).sum()
    }

    fn first_piece_bytes(&self) -> usize {
        self.backlog.lock().front().map_or(0, Bytes::len)
    }

    /// None: it is being hashed, or has no backlog.
    fn try_lane(&self) -> Option<Lane<'_>> {
        let state = self.state.try_lock()?;
        (self.first_piece_bytes() > 0).then_some(Lane { member: self, state })
    }
}

impl Lane<'_> {
    /// Removes bytes of the first piece from the backlog.
    fn take(&self, bytes: usize) -> Bytes {
        let mut backlog = self.member.backlog.lock();
        let taken = backlog[0].split_to(bytes);
        backlog.pop_front_if(|piece| piece.is_empty());
        taken
    }
}

/// Hashes about `TURN_BYTES` of the first lane, and up to as much of each other one.
fn hash_turn(mut lanes: Vec<Lane<'_>>) {
    let mut hashed_bytes = 0;
    while hashed_bytes < TURN_BYTES && lanes[0].member.first_piece_bytes() > 0 {
        lanes.retain(|lane| lane.member.first_piece_bytes() > 0);
        let available = lanes.iter().map(|lane| lane.member.first_piece_bytes());
        let bytes = available.fold(TURN_BYTES, usize::min);
        hash(&mut lanes, bytes);
        hashed_bytes += bytes;
    }
}

/// Hashes this many bytes of each lane.
fn hash(lanes: &mut [Lane<'_>], bytes: usize) {
    let pieces: Vec<Bytes> = lanes.iter().map(|lane| lane.take(bytes)).collect();
    if let [only] = lanes {
        return md5::block_api::compress(&mut only.state, pieces[0].as_chunks().0);
    }
    // The unused lanes repeat others.
    let mut states = array::from_fn(|lane| *lanes[lane % lanes.len()].state);
    lanes::compress(&mut states, array::from_fn(|lane| pieces[lane % lanes.len()].as_chunks().0));
    for (lane, state) in lanes.iter_mut().zip(states) {
        *lane.state = state;
    }
}

/// What completes the last block of a message of this size: RFC 1321, sections 3.1 and 3.2.
fn padding(size: u64) -> Bytes {
    let bits = size.wrapping_mul(8).to_le_bytes();
    let unpadded = size + 1 + bits.len() as u64;
    let zeros = unpadded.next_multiple_of(BLOCK_BYTES as u64) - unpadded;
    [&[0x80], &[0; BLOCK_BYTES][..zeros as usize], &bits].concat().into()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
