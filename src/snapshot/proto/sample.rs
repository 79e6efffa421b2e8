//! Snapshots with known bytes, for tests of code that drives the state machines.

use bytes::Bytes;

use super::timing::Random;
use crate::limits::CHUNK_BYTES_MIN;
use crate::manifest::{Manifest, Part, encode_manifest};
use crate::{
    ChunkSet, ClusterId, Digest, IncompletePart, PartialChunk, PullCounters, PullRecord,
    SnapshotId, SnapshotReference, SnapshotSource, TransferState, UnixTime,
};

pub const CLUSTER: ClusterId = ClusterId([7; 16]);

#[derive(Clone, Debug)]
pub struct Content {
    pub id: SnapshotId,
    pub manifest: Manifest,
    pub encoded: Bytes,
    pub parts: Vec<Bytes>,
}

impl Content {
    /// A snapshot with parts of these lengths, filled with pseudo-random bytes.
    pub fn random(index: u64, lengths: &[usize], seed: u64) -> Self {
        let mut random = Random::new(seed);
        let parts: Vec<Bytes> = lengths.iter().map(|bytes| noise(&mut random, *bytes)).collect();
        let describe = |(number, bytes): (usize, &Bytes)| Part {
            mode: 0,
            name: format!("{:06}.sst", number + 10),
            bytes: bytes.len() as u64,
            digest: Digest::of(bytes),
            chunk_crc32c: bytes.chunks(CHUNK_BYTES_MIN as usize).map(crc32c::crc32c).collect(),
        };
        let manifest = Manifest {
            cluster: CLUSTER,
            index,
            term: 2,
            metadata: Bytes::from_static(b"\x0a\x01\x01\x12\x01\x09"),
            chunk_bytes: CHUNK_BYTES_MIN,
            parts: parts.iter().enumerate().map(describe).collect(),
            created_at: UnixTime::from_millis(1),
        };
        let (id, encoded) = encode_manifest(&manifest).expect("a valid manifest");
        Content { id, manifest, encoded, parts }
    }

    /// The reference that a leader offers.
    pub fn reference(&self, nodes: &[u64]) -> SnapshotReference {
        let source = |node: &u64| SnapshotSource { node: *node, address: format!("node-{node}:1") };
        SnapshotReference {
            id: self.id,
            cluster: CLUSTER,
            total_bytes: self.manifest.total_bytes(),
            parts: self.parts.len() as u32,
            manifest_bytes: self.encoded.len() as u64,
            sources: nodes.iter().map(source).collect(),
        }
    }

    /// The record of an interrupted pull of a snapshot with three parts. The first part has three
    /// chunks.
    pub fn record(&self) -> PullRecord {
        let mut chunks = ChunkSet::new(3);
        chunks.insert(1);
        PullRecord {
            reference: self.reference(&[1, 2]),
            index: 40,
            message_bytes: 100,
            counters: PullCounters {
                received: u64::from(CHUNK_BYTES_MIN) + 100,
                ..Default::default()
            },
            state: TransferState::Pulling,
            finished_at: UnixTime::ZERO,
            complete: ChunkSet::new(3),
            verified: ChunkSet::new(3),
            incomplete: vec![IncompletePart { part: 0, chunks }],
            partial: vec![PartialChunk { part: 0, chunk: 2, staged: 50, delivered: 60 }],
        }
    }
}

fn noise(random: &mut Random, bytes: usize) -> Bytes {
    let words = (0..bytes.div_ceil(8)).flat_map(|_| random.next().to_le_bytes());
    words.take(bytes).collect()
}
