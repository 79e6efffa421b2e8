//! Election safety: a term has at most one leader.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use ratoon_model::types::{NodeId, Term};

#[derive(Default)]
pub struct Elections {
    leaders: BTreeMap<Term, NodeId>,
    /// The term in which each node currently leads.
    leading: BTreeMap<NodeId, Term>,
}

impl Elections {
    /// Called when a node reports that it leads. Returns whether this is new.
    pub fn leads(&mut self, node: NodeId, term: Term) -> Result<bool> {
        let leader = *self.leaders.entry(term).or_insert(node);
        ensure!(leader == node, "term {term} has two leaders: {leader} and {node}");
        Ok(self.leading.insert(node, term) != Some(term))
    }

    /// Called when a node has crashed.
    pub fn crash(&mut self, node: NodeId) {
        self.leading.remove(&node);
    }
}
