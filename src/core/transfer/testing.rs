//! Snapshots with known bytes, for tests.

use bytes::Bytes;

use super::timing::Random;
use crate::codec::manifest::encode_manifest;
use crate::limits::CHUNK_BYTES_MIN;
use crate::manifest::{Manifest, Part};
use crate::types::{
    ChunkSet, ClusterId, ConfState, Digest, IncompletePart, NodeId, PartialChunk, PullCounters,
    PullRecord, SnapshotId, SnapshotReference, SnapshotSource, TransferState,
};

pub(super) const CLUSTER: ClusterId = ClusterId([7; 16]);

#[derive(Clone, Debug)]
pub(super) struct Content {
    pub(super) id: SnapshotId,
    pub(super) manifest: Manifest,
    pub(super) encoded: Bytes,
    pub(super) parts: Vec<Bytes>,
}

impl Content {
    /// A snapshot with parts of these lengths, filled with pseudo-random bytes.
    pub(super) fn random(index: u64, lengths: &[usize], seed: u64) -> Self {
        let mut random = Random::new(seed);
        let parts: Vec<Bytes> = lengths.iter().map(|bytes| noise(&mut random, *bytes)).collect();
        let describe = |(number, bytes): (usize, &Bytes)| Part {
            name: format!("{:06}.sst", number + 10),
            bytes: bytes.len() as u64,
            digest: Digest::of(bytes),
            chunk_crc32c: bytes.chunks(CHUNK_BYTES_MIN as usize).map(crc32c::crc32c).collect(),
        };
        let manifest = Manifest {
            cluster: CLUSTER,
            index,
            term: 2,
            conf_state: ConfState { voters: vec![1], learners: vec![9], ..Default::default() },
            chunk_bytes: CHUNK_BYTES_MIN,
            parts: parts.iter().enumerate().map(describe).collect(),
            created_unix_ms: 1,
        };
        let (id, encoded) = encode_manifest(&manifest).expect("a valid manifest");
        Content { id, manifest, encoded, parts }
    }

    pub(super) fn with_voters(mut self, voters: &[u64]) -> Self {
        self.manifest.conf_state = ConfState { voters: voters.to_vec(), ..Default::default() };
        (self.id, self.encoded) = encode_manifest(&self.manifest).expect("a valid manifest");
        self
    }

    /// The reference that a leader offers.
    pub(super) fn reference(&self, nodes: &[u64]) -> SnapshotReference {
        let source = |node: &u64| SnapshotSource {
            node: NodeId(*node),
            bulk_address: format!("node-{node}:1"),
        };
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
    pub(super) fn record(&self) -> PullRecord {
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
            finished_unix_ms: 0,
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
