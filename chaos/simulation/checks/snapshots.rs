//! A snapshot has the same content on the node that built it, on every node that pulled it, and in
//! a replay of the log up to its index.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use ratoon_core::features::integrity::ContentDigest;
use ratoon_model::types::{Index, NodeId, SnapshotId};

use super::replay::Replay;

#[derive(Default)]
pub struct Snapshots {
    built: BTreeMap<SnapshotId, ContentDigest>,
}

impl Snapshots {
    /// Called when a node built a snapshot whose metadata says `index`, with this content.
    pub fn built(&mut self, id: SnapshotId, index: Index, content: &ContentDigest) -> Result<()> {
        let holds = content.index;
        ensure!(
            holds == index,
            "snapshot {id} is labelled with index {index} and contains index {holds}"
        );
        self.built.insert(id, *content);
        Ok(())
    }

    /// Called when a node opened a snapshot that it pulled.
    pub fn opened(&self, node: NodeId, id: SnapshotId, content: &ContentDigest) -> Result<()> {
        let built = self.built.get(&id).context("an opened snapshot was never built")?;
        ensure!(
            built == content,
            "node {node} opened snapshot {id} and found {content:?} instead of {built:?}"
        );
        Ok(())
    }

    /// The indexes of all snapshots. The replay must compute the content at each of them.
    pub fn indexes(&self) -> BTreeSet<Index> {
        self.built.values().map(|content| content.index).collect()
    }

    /// Compares every snapshot with the replayed log.
    pub fn check_against(&self, replay: &Replay) -> Result<()> {
        for (id, content) in &self.built {
            let expected = replay.contents.get(&content.index);
            ensure!(
                expected == Some(content),
                "snapshot {id} contains {content:?}, but the log produces {expected:?}"
            );
        }
        Ok(())
    }
}
