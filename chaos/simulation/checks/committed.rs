//! State machine safety: all nodes apply the same entry at each index, without gaps.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use ratoon_model::codec;
use ratoon_model::proto::internal::v1::change_membership::Kind;
use ratoon_model::types::{Command, Committed, Index, NodeId, Payload, Term};

/// Index of the first entry: the initial state is at index 1.
pub const FIRST_INDEX: Index = 2;

#[derive(Default)]
pub struct CommittedLog {
    /// The indexes that a takeover has skipped before `FIRST_INDEX`.
    pub skipped: Index,
    /// The committed entries, starting at `FIRST_INDEX`.
    entries: Vec<Committed>,
    /// Next index that each node will apply.
    next: BTreeMap<NodeId, Index>,
    /// The highest commit index that a node knew in each term, with the term of that entry.
    commits: BTreeMap<Term, (Index, Term)>,
    /// Removed nodes, with the index of the entry.
    removed: BTreeMap<NodeId, Index>,
}

impl CommittedLog {
    /// Called when a node starts. The next entry that it applies must have this index.
    pub fn expect_next(&mut self, node: NodeId, index: Index) {
        self.next.insert(node, index);
    }

    /// Called when a node replaces its state with a snapshot. The old state must have applied every
    /// entry that was dispatched to it.
    pub fn installs(
        &mut self,
        node: NodeId,
        index: Index,
        applied: impl Into<Option<Index>>,
    ) -> Result<()> {
        let dispatched = self.next.get(&node).map_or(0, |next| next - 1);
        let applied = applied.into().unwrap_or(dispatched);
        ensure!(
            dispatched == applied,
            "it installs a snapshot with entries in flight: entry {dispatched} was dispatched, but \
             only {applied} is applied"
        );
        self.next.insert(node, index + 1);
        Ok(())
    }

    /// Called when a node replaces its state with a repaired one, which must not be older.
    pub fn replaces_state(&mut self, node: NodeId, index: Index) -> Result<()> {
        let dispatched = self.next.insert(node, index + 1).map_or(0, |next| next - 1);
        ensure!(dispatched <= index, "its repair goes back from entry {dispatched} to {index}");
        Ok(())
    }

    /// Called when a node passes entries to its applier. Returns how many of them no node had
    /// passed before.
    pub fn dispatches(&mut self, node: NodeId, entries: &[Committed]) -> Result<u64> {
        let next = self.next.get_mut(&node).expect("the node has booted");
        let mut new = 0;
        for entry in entries {
            ensure!(entry.index == *next, "it applies {} instead of {next}", entry.index);
            *next += 1;
            let position = (entry.index - self.skipped - FIRST_INDEX) as usize;
            match self.entries.get(position) {
                Some(known) => ensure!(
                    known == entry,
                    "two entries at index {}: {known:?}, {entry:?}",
                    entry.index
                ),
                None => {
                    ensure!(position == self.entries.len(), "index {} leaves a gap", entry.index);
                    self.removed.extend(removed_by(entry).map(|node| (node, entry.index)));
                    self.entries.push(entry.clone());
                    new += 1;
                }
            }
        }
        Ok(new)
    }

    /// Called when a node in `term` knows that the entry at `index`, of `entry_term`, is committed.
    pub fn note_commit(&mut self, term: Term, index: Index, entry_term: Option<Term>) {
        if index == 0 {
            return;
        }
        let Some(entry_term) = entry_term else { return };
        let known = self.commits.entry(term).or_insert((index, entry_term));
        *known = (*known).max((index, entry_term));
    }

    /// The last entry known to be committed in a term before `term`.
    pub fn before_term(&self, term: Term) -> Option<(Index, Term)> {
        self.commits.range(..term).map(|(_, entry)| *entry).max()
    }

    /// Whether a node was removed.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.removed.contains_key(&node)
    }

    /// The entry that removed a node.
    pub fn removed_at(&self, node: NodeId) -> Option<Index> {
        self.removed.get(&node).copied()
    }

    /// Index of the last committed entry, or of the initial state if there is none.
    pub fn last_index(&self) -> Index {
        self.skipped + FIRST_INDEX - 1 + self.entries.len() as u64
    }

    /// All committed entries, starting at `FIRST_INDEX`.
    pub fn entries(&self) -> &[Committed] {
        &self.entries
    }
}

/// Whether one of these entries removes a node.
pub fn removes(node: NodeId, entries: &[Committed]) -> bool {
    entries.iter().any(|entry| removed_by(entry) == Some(node))
}

fn removed_by(entry: &Committed) -> Option<NodeId> {
    let Payload::ConfChange { context, .. } = &entry.payload else { return None };
    let (_, request) = codec::decode_entry(context.clone()).ok()?;
    match codec::decode_request(request).ok()?.command {
        Command::ChangeMembership(change) if change.kind() == Kind::Remove => {
            Some(NodeId(change.node))
        }
        _ => None,
    }
}
