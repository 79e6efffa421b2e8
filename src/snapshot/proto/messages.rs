//! The messages of a pull, and the record that survives a restart of the receiver.

use crate::{Index, Instant, SnapshotId, SnapshotReference, TransferState, UnixTime};

/// The current time. The caller reads it, and passes it to the state machines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Now {
    /// The monotonic clock, which never decreases. For timers.
    pub instant: Instant,
    /// The wall clock, which may jump. For reports.
    pub unix: UnixTime,
}

/// A byte range of one part.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ByteRange {
    /// Position of the part in the manifest.
    pub part: u32,
    pub offset: u64,
    /// The length of the range; at least 1.
    pub bytes: u64,
}

/// A request for data of a snapshot. Each has its own stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PullRequest {
    Manifest {
        snapshot: SnapshotId,
    },
    /// 1 to `RANGES_PER_REQUEST_MAX` ranges, sent in this order.
    Ranges {
        snapshot: SnapshotId,
        ranges: Vec<ByteRange>,
    },
    /// Like `Ranges`, but each frame has the [checksums](crate::reuse::block_sums) of its blocks in place
    /// of its bytes. A source that cannot send them refuses this as `Malformed`.
    Sums {
        snapshot: SnapshotId,
        block_bytes: u32,
        ranges: Vec<ByteRange>,
    },
    /// Two responses for one chunk did not match its CRC: the source should check its copy of the
    /// part.
    Suspect {
        snapshot: SnapshotId,
        part: u32,
        chunk: u32,
    },
}

impl PullRequest {
    pub fn snapshot(&self) -> SnapshotId {
        match self {
            PullRequest::Manifest { snapshot }
            | PullRequest::Ranges { snapshot, .. }
            | PullRequest::Sums { snapshot, .. }
            | PullRequest::Suspect { snapshot, .. } => *snapshot,
        }
    }
}

/// The response of a source, before any raw data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PullResponse {
    ManifestFollows {
        bytes: u64,
    },
    RangesFollow {
        frames: u32,
    },
    /// The source serves `ahead` other receivers first; another response follows.
    Queued {
        ahead: u32,
    },
    Refused {
        reason: RefusalReason,
        message: String,
    },
    Verdict {
        part_is_good: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RefusalReason {
    /// The source does not have the snapshot, or no longer has it.
    UnknownSnapshot,
    /// A part, offset or length is outside the snapshot.
    OutOfRange,
    Quarantined,
    Malformed,
    /// The source is shutting down. Another source may serve the request.
    ShuttingDown,
    ReadFailed,
}

/// The fixed header before the data of one chunk frame. The data extends from `offset` to the end
/// of its chunk or of the requested range, whichever comes first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkHeader {
    /// Position of the part in the manifest.
    pub part: u32,
    /// First byte within the part.
    pub offset: u64,
    /// Bytes of data that follow, before any compression; 1 to `CHUNK_BYTES_MAX`.
    pub bytes: u32,
    pub crc32c: u32,
    /// The data is in the blocks of [`compression`](super::compression).
    pub is_compressed: bool,
}

impl ChunkHeader {
    pub(crate) fn range(&self) -> ByteRange {
        ByteRange { part: self.part, offset: self.offset, bytes: u64::from(self.bytes) }
    }
}

/// A set of chunk (or part) positions in `0..len`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChunkSet {
    words: Vec<u64>,
    len: u32,
    count: u32,
}

impl ChunkSet {
    pub fn new(len: u32) -> Self {
        ChunkSet { words: vec![0; (len as usize).div_ceil(64)], len, count: 0 }
    }

    /// Creates the set from its bitmap, lowest bit first; None if that does not match `len`.
    pub fn from_words(len: u32, words: Vec<u64>) -> Option<Self> {
        if words.len() != (len as usize).div_ceil(64) {
            return None;
        }
        let tail = len % 64;
        if tail != 0 && words.last().is_some_and(|last| last >> tail != 0) {
            return None;
        }
        let count = words.iter().map(|word| word.count_ones()).sum();
        Some(ChunkSet { words, len, count })
    }

    /// The bitmap, lowest bit first; bits past `len` are 0.
    pub fn words(&self) -> &[u64] {
        &self.words
    }

    /// Number of possible positions.
    pub fn len(&self) -> u32 {
        self.len
    }

    /// Whether there are no possible positions.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Number of positions in the set.
    pub fn count(&self) -> u32 {
        self.count
    }

    pub fn is_full(&self) -> bool {
        self.count == self.len
    }

    /// Whether the set contains `position`; false if that is out of range.
    pub fn contains(&self, position: u32) -> bool {
        position < self.len && self.words[position as usize / 64] >> (position % 64) & 1 == 1
    }

    /// Adds `position`, and returns whether it is new.
    pub fn insert(&mut self, position: u32) -> bool {
        assert!(position < self.len, "chunk {position} outside a set of {}", self.len);
        let new = !self.contains(position);
        self.words[position as usize / 64] |= 1 << (position % 64);
        if new {
            self.count += 1;
        }
        new
    }

    /// Removes `position`, and returns whether it was in the set.
    pub fn remove(&mut self, position: u32) -> bool {
        let was_in = self.contains(position);
        if was_in {
            self.words[position as usize / 64] &= !(1 << (position % 64));
            self.count -= 1;
        }
        was_in
    }

    pub fn fill(&mut self) {
        (0..self.len).for_each(|position| {
            self.insert(position);
        });
    }
}

/// The received beginning of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartialChunk {
    /// Position of the part in the manifest.
    pub part: u32,
    /// Position of the chunk in the part.
    pub chunk: u32,
    /// Bytes that are staged and synced.
    pub staged: u32,
    /// Bytes that were received, even if they were discarded later. Never less than `staged`.
    pub delivered: u32,
}

/// A part with some staged chunks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IncompletePart {
    /// Position of the part in the manifest.
    pub part: u32,
    pub chunks: ChunkSet,
}

/// Counters of a pull since its first offer, over restarts and changes of snapshot. In bytes unless
/// noted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PullCounters {
    /// Payload received.
    pub received: u64,
    /// Received more than once for the same (snapshot, part, chunk).
    pub resent: u64,
    /// Received and then discarded because the pull changed to another snapshot or was cancelled.
    pub discarded: u64,
    /// Taken from local files.
    pub reused: u64,
    /// Already staged when the pull last resumed.
    pub resumed_from: u64,
    /// How often the pull resumed; not bytes.
    pub resumes: u64,
    /// Time of the first offer, Unix ms.
    pub started_at: UnixTime,
}

/// The state of a pull that survives a restart of its receiver. Lists only synced data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PullRecord {
    /// The offered snapshot.
    pub reference: SnapshotReference,
    /// The snapshot contains all entries up to this index.
    pub index: Index,
    /// Size of the MsgSnapshot.
    pub message_bytes: u64,
    pub counters: PullCounters,
    /// The state of the pull. It matters only if it is final or `Durable`; otherwise the staged
    /// data determines the state.
    pub state: TransferState,
    /// When the pull ended; 0: it is running.
    pub finished_at: UnixTime,
    /// Parts whose chunks are all staged.
    pub complete: ChunkSet,
    /// Complete parts whose digest was checked.
    pub verified: ChunkSet,
    /// Parts with some staged chunks, sorted.
    pub incomplete: Vec<IncompletePart>,
    /// Incomplete chunks, sorted.
    pub partial: Vec<PartialChunk>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_counts_its_positions() {
        let mut set = ChunkSet::new(70);
        assert!(set.insert(0) && set.insert(69) && !set.insert(69));
        assert_eq!(set.count(), 2);
        assert!(set.contains(69) && !set.contains(70) && !set.contains(5));
        assert!(set.remove(0) && !set.remove(0));
        set.fill();
        assert!(set.is_full());
        assert_eq!(ChunkSet::from_words(70, set.words().to_vec()), Some(set));
    }

    #[test]
    fn bits_past_the_end_are_refused() {
        assert_eq!(ChunkSet::from_words(3, vec![0b1000]), None);
        assert_eq!(ChunkSet::from_words(65, vec![1]), None);
        assert!(ChunkSet::from_words(0, vec![]).is_some_and(|set| set.is_full()));
    }
}
