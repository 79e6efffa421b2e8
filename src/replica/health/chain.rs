//! The recent values of this node's *chain*, the running hash of all applied writes, and their
//! comparison with the *marks* (the chain values of peers) in Raft messages.

use std::collections::{BTreeMap, VecDeque};

use ratoon_model::proto::internal::v1::ChainMark;
use ratoon_model::types::{Index, NodeId};

/// The number of chain values that are kept. It covers the entries of a few seconds under full
/// load.
const VALUES_MAX: usize = 1 << 16;

#[derive(Default)]
pub struct Chain {
    /// The recent values of the chain, newest first.
    values: VecDeque<u64>,
    pub last: Index,
    /// The marks of nodes that were ahead of this node, kept until it reaches their index.
    waiting: BTreeMap<NodeId, ChainMark>,
    /// An index at which another node has a different value.
    pub mismatch: Option<Index>,
}

impl Chain {
    pub fn extend(&mut self, marks: &[ChainMark]) {
        for mark in marks {
            self.values.truncate(if mark.index == self.last + 1 { VALUES_MAX } else { 0 });
            self.values.push_front(mark.chain);
            self.last = mark.index;
        }
        for (node, mark) in std::mem::take(&mut self.waiting) {
            self.compare(node, mark);
        }
    }

    pub fn compare(&mut self, node: NodeId, mark: ChainMark) {
        if mark.index > self.last {
            // Keep the older mark: the newest mark of a leader would always be ahead of this node.
            self.waiting.entry(node).or_insert(mark);
        } else if self.back_from(mark.index).next().is_some_and(|own| own != mark.chain) {
            self.mismatch = Some(mark.index);
        }
    }

    pub fn mark(&self) -> Option<ChainMark> {
        self.values.front().map(|chain| ChainMark { index: self.last, chain: *chain })
    }

    /// Iterates over the chain's values, from `index` backwards.
    pub fn back_from(&self, index: Index) -> impl Iterator<Item = u64> {
        let newer = self.last.checked_sub(index).unwrap_or(u64::MAX);
        self.values.range(self.values.len().min(newer as usize)..).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_compared_only_at_their_own_index() {
        let mut own = Chain::default();
        let mark = |index, chain| ChainMark { index, chain };
        own.extend(&[mark(5, 50), mark(6, 60)]);
        for other in [mark(4, 1), mark(5, 50), mark(7, 1), mark(99, 1)] {
            own.compare(NodeId(2), other);
        }
        assert_eq!(own.mismatch, None);
        own.extend(&[mark(7, 70), mark(8, 80)]);
        assert_eq!(own.mismatch.take(), Some(7));
        // A snapshot skips entries.
        own.extend(&[mark(20, 200)]);
        own.compare(NodeId(2), mark(19, 190));
        assert_eq!(own.mismatch, None);
    }
}
