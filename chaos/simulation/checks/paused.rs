//! Liveness: no peer is paused forever: once faults are over, a member that lacks committed entries
//! and pulls no snapshot gets entries or an offer within a bounded time.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use ratoon_model::types::{Index, NodeId, Term};

/// A leader's view of a live member.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    pub node: NodeId,
    /// The last index that the leader knows the peer to have.
    pub matched: Index,
    /// The peer is pulling, opening or installing a snapshot.
    pub is_pulling: bool,
}

#[derive(Default)]
pub struct Paused {
    term: Term,
    /// When each peer last made progress: its last index, and the time in ms.
    still: BTreeMap<NodeId, (Index, u64)>,
}

impl Paused {
    /// Records a leader's view of its peers; called regularly.
    pub fn observe(
        &mut self,
        now_ms: u64,
        term: Term,
        commit: Index,
        peers: &[Peer],
        patience_ms: u64,
    ) -> Result<()> {
        if self.term != term {
            self.term = term;
            self.still.clear();
        }
        for peer in peers {
            let (matched, since_ms) = self.still.entry(peer.node).or_insert((peer.matched, now_ms));
            if peer.is_pulling || peer.matched >= commit || peer.matched != *matched {
                *matched = peer.matched;
                *since_ms = now_ms;
            }
            let still_ms = now_ms - *since_ms;
            ensure!(
                still_ms <= patience_ms,
                "node {} is paused: for {still_ms} ms without faults, it has remained at index \
                 {matched} of {commit} and has not pulled a snapshot",
                peer.node
            );
        }
        Ok(())
    }
}
