//! All replicas have the same content at the same index. So do snapshots, and states opened from a
//! snapshot.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use ratoon_core::features::integrity::ContentDigest;
use ratoon_model::types::{Index, NodeId};

#[derive(Default)]
pub struct Digests {
    /// The first known content at each index, with its node.
    known: BTreeMap<Index, (ContentDigest, NodeId)>,
    /// Number of comparisons with another replica.
    pub compared: u64,
}

impl Digests {
    /// Compares a replica's content with the content of an earlier replica at the same index.
    pub fn compare(&mut self, node: NodeId, digest: &ContentDigest) -> Result<()> {
        match self.known.get(&digest.index) {
            Some((known, other)) => {
                ensure!(
                    known == digest,
                    "at index {} it holds {digest:?}, but node {other} holds {known:?}",
                    digest.index
                );
                self.compared += 1;
            }
            None => {
                self.known.insert(digest.index, (*digest, node));
            }
        }
        Ok(())
    }

    /// The content at an index, with the first node that had it.
    pub fn at(&self, index: Index) -> Option<&(ContentDigest, NodeId)> {
        self.known.get(&index)
    }
}
