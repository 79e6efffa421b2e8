//! Log matching: an entry's index and term determine its content and all previous entries.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use ratoon_model::log::{LogStart, LogStore, LogWrite};
use ratoon_model::storage::memory::MemoryLog;
use ratoon_model::types::{Digest, Index, NodeId, Term};

#[derive(Default)]
pub struct LogMatching {
    /// Content of every entry that was durable on any node, with the term of the previous entry.
    entries: BTreeMap<(Index, Term), (Digest, Term)>,
    mirrors: BTreeMap<NodeId, Mirror>,
    /// Entries that are written but not yet durable. They are compared only once they are durable,
    /// because a crash may lose them before another node sees them.
    unsynced: BTreeMap<NodeId, Vec<(u64, LogPosition)>>,
    /// Number of the last write of each node, until the write is durable. `unsynced` cannot replace
    /// this map, because it does not list writes that contain only the hard state.
    writing: BTreeMap<NodeId, u64>,
}

/// An entry: index, term, content, term of the previous entry.
type LogPosition = (Index, Term, Digest, Term);

/// Terms of a node's log, including writes that are not durable.
struct Mirror {
    start: Index,
    /// Terms of the entry at `start` and all later entries.
    terms: Vec<Term>,
}

impl Mirror {
    fn term(&self, index: Index) -> Option<Term> {
        self.terms.get(index.checked_sub(self.start)? as usize).copied()
    }

    fn last(&self) -> Index {
        self.start + self.terms.len() as u64 - 1
    }
}

impl LogMatching {
    /// Called when a node boots with this log.
    pub fn boot(&mut self, node: NodeId, log: &MemoryLog) -> Result<()> {
        let LogStart { index: start, term } = log.start();
        let entries = log.entries(start + 1, log.last_index() + 1, u64::MAX)?;
        let mut terms = vec![term];
        self.unsynced.remove(&node);
        self.writing.remove(&node);
        for entry in entries {
            let before = *terms.last().expect("it contains the start's term");
            self.match_entry((entry.index, entry.term, Digest::of(&entry.bytes), before))?;
            terms.push(entry.term);
        }
        self.mirrors.insert(node, Mirror { start, terms });
        Ok(())
    }

    /// Called when a node's writes are durable up to this number.
    pub fn synced(&mut self, node: NodeId, number: u64) -> Result<()> {
        self.writing.retain(|writer, last| *writer != node || *last > number);
        let unsynced = self.unsynced.entry(node).or_default();
        let positions: Vec<_> = unsynced.extract_if(.., |(write, _)| *write <= number).collect();
        positions.into_iter().try_for_each(|(_, position)| self.match_entry(position))
    }

    fn match_entry(&mut self, (index, term, content, before): LogPosition) -> Result<()> {
        let known = *self.entries.entry((index, term)).or_insert((content, before));
        ensure!(
            known == (content, before),
            "two entries at index {index} of term {term}: {known:?}, {:?}",
            (content, before)
        );
        Ok(())
    }

    /// Called when a node starts a write.
    pub fn persists(&mut self, node: NodeId, number: u64, write: &LogWrite) -> Result<()> {
        self.writing.insert(node, number);
        let Some(first) = write.entries.first() else { return Ok(()) };
        let mirror = self.mirrors.get_mut(&node).expect("the node has booted");
        ensure!(
            first.index > mirror.start && first.index <= mirror.last() + 1,
            "entries from {} do not continue a log from {} to {}",
            first.index,
            mirror.start,
            mirror.last()
        );
        mirror.terms.truncate((first.index - mirror.start) as usize);
        for entry in &write.entries {
            let before = *mirror.terms.last().expect("the start's term is never removed");
            ensure!(entry.term >= before, "the term decreases at entry {}", entry.index);
            let position = (entry.index, entry.term, Digest::of(&entry.bytes), before);
            self.unsynced.entry(node).or_default().push((number, position));
            mirror.terms.push(entry.term);
        }
        Ok(())
    }

    /// Called when a node replaces its log with a snapshot. All its earlier writes must be durable:
    /// other nodes may already know of them, and a crash could leave a mix of the old and the new
    /// log.
    pub fn installs(&mut self, node: NodeId, start: LogStart) -> Result<()> {
        let writing = self.writing.get(&node);
        ensure!(writing.is_none(), "it installs a snapshot while write {writing:?} is not durable");
        self.mirrors.insert(node, Mirror { start: start.index, terms: vec![start.term] });
        Ok(())
    }

    /// Whether a node has written entries up to `index` and `term` that are not yet durable.
    pub fn has_unsynced(&self, node: NodeId, index: Index, term: Term) -> bool {
        let start = self.mirrors.get(&node).map_or(0, |mirror| mirror.start);
        let unsynced = self.unsynced.get(&node).into_iter().flatten();
        let mut positions = unsynced.map(|(_, position)| position);
        positions.any(|(at, of, ..)| *at > start && *at <= index && *of <= term)
    }

    /// Term of an entry in a node's log.
    pub fn term(&self, node: NodeId, index: Index) -> Option<Term> {
        self.mirrors.get(&node)?.term(index)
    }

    /// The index before the first entry and the last index of a node's log; None: it never booted.
    pub fn span(&self, node: NodeId) -> Option<(Index, Index)> {
        self.mirrors.get(&node).map(|mirror| (mirror.start, mirror.last()))
    }
}
