//! A receiver requests a snapshot only from the sources that an offer of this snapshot names. An
//! offer of another snapshot does not count, even if both have the same index.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use ratoon_model::types::{NodeId, SnapshotId};
use ratoon_snapshot_proto::{PullRequest, SnapshotReference};

#[derive(Default)]
pub struct Offered {
    /// The offered sources by receiver and snapshot.
    sources: BTreeMap<(NodeId, SnapshotId), BTreeSet<NodeId>>,
}

impl Offered {
    /// Called when a node receives an offer of a snapshot.
    pub fn offers(&mut self, receiver: NodeId, reference: &SnapshotReference) {
        let known = self.sources.entry((receiver, reference.id)).or_default();
        known.extend(reference.sources.iter().map(|source| NodeId(source.node)));
    }

    /// Called when a node sends a request to a source.
    pub fn asks(&self, receiver: NodeId, source: NodeId, request: &PullRequest) -> Result<()> {
        let snapshot = request.snapshot();
        let known = self.sources.get(&(receiver, snapshot));
        ensure!(
            known.is_some_and(|known| known.contains(&source)),
            "node {receiver} requests snapshot {snapshot} from node {source}, which no offer names \
             as a source"
        );
        Ok(())
    }
}
