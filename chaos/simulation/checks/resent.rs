//! A source retransmits bytes only when necessary.
//!
//! Each disconnect or crash during a pull permits one chunk per stream to be sent again. Bytes that
//! the receiver's disk lost may also be sent again.
//!
//! The check itself counts the received bytes, also across restarts of the receiver. When a
//! receiver removes a staged snapshot, the count for that snapshot starts over.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use ratoon_model::types::{NodeId, SnapshotId};
use ratoon_snapshot_proto::reuse::Ranges;

/// Identifies a chunk: part, and chunk within the part.
pub type ChunkId = (u32, u32);

#[derive(Default)]
pub struct Resent {
    pulls: BTreeMap<(NodeId, SnapshotId), Pull>,
    /// Received bytes.
    pub delivered: u64,
    /// Bytes received more than once.
    pub repeated: u64,
    /// Maximum of `repeated` that the injected faults permit.
    pub allowed: u64,
}

#[derive(Default)]
struct Pull {
    delivered: BTreeMap<ChunkId, Delivered>,
    /// The parts into which blocks were copied, so that only the gaps between them are pulled.
    patched: BTreeSet<u32>,
    repeated: u64,
    allowed: u64,
}

/// Received bytes of a chunk, counted from its start.
#[derive(Default)]
struct Delivered {
    /// The bytes of all attempts.
    ever: Ranges,
    /// Where the last bytes ended.
    lately: u32,
    /// Some bytes arrived more than once.
    again: bool,
}

impl Resent {
    /// Called when a receiver gets bytes of a chunk. `start` is their offset in the chunk.
    pub fn arrives(
        &mut self,
        node: NodeId,
        id: SnapshotId,
        chunk: ChunkId,
        start: u32,
        bytes: u32,
    ) -> Result<()> {
        let pull = self.pulls.entry((node, id)).or_default();
        let before = pull.delivered.entry(chunk).or_default();
        let end = start + bytes;
        let ever: Ranges = before.ever.iter().chain(Some(start.into()..end.into())).collect();
        let repeated = u64::from(bytes) - (ever.bytes() - before.ever.bytes());
        *before = Delivered { ever, lately: end, again: before.again || repeated > 0 };
        pull.repeated += repeated;
        self.repeated += repeated;
        self.delivered += u64::from(bytes);
        ensure!(
            pull.repeated <= pull.allowed,
            "node {node} got {} bytes of snapshot {id} more than once, most recently in chunk \
             {chunk:?}; its faults permit only {}",
            pull.repeated,
            pull.allowed
        );
        Ok(())
    }

    /// Called when a pull was interrupted. The source may send again one incomplete chunk per
    /// stream, and all complete chunks in `missing`: their bytes were not written yet, or are
    /// corrupt.
    ///
    /// A corrupt chunk may even be sent twice. If the interruption comes while the chunk is being
    /// replaced, its file contains new bytes followed by old, corrupt bytes. The receiver may take
    /// all of them for a valid start of the chunk and fetch only the rest. Then the CRC does not
    /// match, and it fetches the whole chunk again.
    ///
    /// In a patched part, any number of chunks may be incomplete. What has arrived of them may be sent again.
    ///
    /// `length` returns the length of a chunk.
    pub fn cut(
        &mut self,
        node: NodeId,
        id: SnapshotId,
        (streams, missing): (usize, &BTreeSet<ChunkId>),
        length: impl Fn(ChunkId) -> u32,
    ) {
        let Some(pull) = self.pulls.get(&(node, id)) else { return };
        let mut begun = Vec::new();
        let mut bytes = 0;
        for (chunk, &Delivered { ref ever, lately, again }) in &pull.delivered {
            let length = length(*chunk);
            if pull.patched.contains(&chunk.0) && missing.contains(chunk) {
                bytes += 2 * ever.bytes();
            } else if lately < length {
                begun.push(lately + if u64::from(lately) < ever.bytes() { length } else { 0 });
            } else if missing.contains(chunk) {
                bytes += u64::from(lately + if again { length } else { 0 });
            }
        }
        begun.sort_unstable_by_key(|bytes| std::cmp::Reverse(*bytes));
        bytes += begun.into_iter().take(streams).map(u64::from).sum::<u64>();
        self.allow(node, id, bytes);
    }

    /// Called when a search has copied blocks into a part.
    pub fn patched(&mut self, node: NodeId, id: SnapshotId, part: u32) {
        self.pulls.entry((node, id)).or_default().patched.insert(part);
    }

    /// Permits this many more bytes to be sent again, because of a fault.
    pub fn allow(&mut self, node: NodeId, id: SnapshotId, bytes: u64) {
        self.pulls.entry((node, id)).or_default().allowed += bytes;
        self.allowed += bytes;
    }

    /// Called when a node removed the staged snapshots for which `is_gone` returns true.
    pub fn removed(&mut self, node: NodeId, is_gone: impl Fn(SnapshotId) -> bool) {
        self.pulls.retain(|(of, id), _| *of != node || !is_gone(*id));
    }
}
