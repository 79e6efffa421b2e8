//! The applied index never decreases while a process runs. After a crash, it is not below the
//! flushed index.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use ratoon_model::types::{Index, NodeId};

#[derive(Default)]
pub struct Applied {
    applied: BTreeMap<NodeId, Index>,
    flushed: BTreeMap<NodeId, Index>,
}

impl Applied {
    /// Called when a node starts with a state at this index.
    pub fn boot(&mut self, node: NodeId, applied: Index) -> Result<()> {
        let flushed = self.flushed.get(&node).copied().unwrap_or(0);
        ensure!(applied >= flushed, "the state is at {applied}, but {flushed} was flushed");
        self.applied.insert(node, applied);
        Ok(())
    }

    pub fn forget(&mut self, node: NodeId) {
        self.flushed.remove(&node);
    }

    /// Checks the current applied index of a node.
    pub fn progress(&mut self, node: NodeId, applied: Index) -> Result<()> {
        let before = self.applied.insert(node, applied).unwrap_or(0);
        ensure!(applied >= before, "the applied index decreases from {before} to {applied}");
        Ok(())
    }

    /// Called when a node learns that its state is durable up to this index.
    pub fn flushed(&mut self, node: NodeId, index: Index) {
        let flushed = self.flushed.entry(node).or_default();
        *flushed = (*flushed).max(index);
    }
}
