//! The memory and disk usage of a node is bounded: queues, pending requests, bytes in flight, and
//! stored data.

use anyhow::{Result, ensure};

/// A resource of a node that could grow without bound.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Resource {
    /// Queued inputs of the core.
    Inputs,
    /// Requests without an outcome.
    PendingRequests,
    /// Received bytes of snapshots that are not yet written to disk.
    UnwrittenBytes,
    /// Bytes of chunks that a source has read ahead of the network.
    BytesReadAhead,
    /// Snapshots in the staging area.
    StagedSnapshots,
    /// Bytes of staged snapshots.
    StagedBytes,
    /// Snapshots in the store.
    StoredSnapshots,
    /// Generations of the state on disk.
    Generations,
    LogBytes,
}

/// Usage of a resource, with its bound.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    pub resource: Resource,
    pub used: u64,
    pub bound: u64,
}

/// Compares a node's usage with its bounds.
pub fn check(usages: &[Usage]) -> Result<()> {
    for Usage { resource, used, bound } in usages {
        ensure!(used <= bound, "{resource:?} reaches {used}, the bound is {bound}");
    }
    Ok(())
}
