//! Values derived from the status messages of a cluster.

use super::NodeId;
use crate::v1::{self, FileStorage, PeerChannel, Scrub};

/// The event of a `v1::Repair` that has succeeded.
pub const REPAIR_COMPLETED: &str = "completed";

impl FileStorage {
    /// The number of packs that a node has yet to fetch.
    pub fn lacking(&self, node: NodeId) -> u64 {
        self.packs.saturating_sub(self.held_packs.get(&node.0).copied().unwrap_or(0))
    }
}

impl Scrub {
    /// Whether every node was compared, and a majority agreed on every row.
    pub fn is_conclusive(&self) -> bool {
        self.missed_nodes.is_empty() && self.disputed.is_empty()
    }

    pub fn outcome(&self) -> String {
        let corrupt = self.corrupt_nodes.iter().map(|node| format!("node {node} was corrupt"));
        let mut findings: Vec<_> = corrupt.collect();
        findings.extend(
            (self.corrupt_packs > 0)
                .then(|| format!("corrupt copies of packs: {}", self.corrupt_packs)),
        );
        findings.extend(
            self.missed_nodes.iter().map(|node| format!("node {node} was not fully compared")),
        );
        if self.unread_packs > 0 {
            findings
                .push(format!("packs that an object store did not deliver: {}", self.unread_packs));
        }
        findings.extend((!self.disputed.is_empty()).then(|| self.disputed.clone()));
        if findings.is_empty() { "no corruption".to_owned() } else { findings.join("; ") }
    }
}

impl v1::Replication {
    /// The bytes of records and files that have arrived, and the estimated total.
    pub fn copied_bytes(&self) -> (u64, u64) {
        let received = self.received.unwrap_or_default();
        let awaited = self.awaited.unwrap_or_default();
        let awaited_files =
            if awaited.is_files { awaited.bytes } else { awaited.waiting_file_bytes };
        let sum = |parts: &[u64]| parts.iter().copied().fold(0, u64::saturating_add);
        let unapplied =
            sum(&[awaited.arrived_bytes, awaited.waiting_page_bytes, awaited.waiting_file_bytes]);
        let arrived = sum(&[received.bytes, received.file_bytes, unapplied]);
        let all_files = self.source_file_bytes.max(sum(&[received.file_bytes, awaited_files]));
        (arrived, arrived.max(sum(&[self.source_bytes, all_files])))
    }
}

impl v1::Collection {
    /// The size of the collection's keys, values and files. If the node has not counted the files,
    /// the bytes charged against the quota serve as an estimate.
    pub fn estimated_bytes(&self) -> u64 {
        self.content_bytes.unwrap_or(self.bytes.max(self.charged_bytes()))
    }

    /// How long it keeps replaced and deleted records, in milliseconds.
    pub fn history_ms(&self) -> u64 {
        self.settings.as_ref().and_then(|settings| settings.history_ms).unwrap_or_default()
    }
}

impl PeerChannel {
    /// The sentence for logs, errors and the status.
    pub fn failure_text(&self) -> String {
        let PeerChannel { peer, address, problem, .. } = self;
        let kind = self.kind().name();
        format!("the {kind} channel to node {peer} at UDP {address} does not work: {problem}")
    }
}
