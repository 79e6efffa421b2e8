//! Recognizes a node that runs on an old copy of its disk.
//!
//! Such a node has forgotten votes and acknowledgements, but its files are consistent, so only a
//! node that has seen the later state can tell. A count of starts would not do, because a copy
//! catches up by restarting. Nor would the term, which a copy learns from any peer. So each start
//! has a random id, and a node keeps its *lineage*: its last starts, each with the *position* at
//! which it ended. Its peers remember the last start and position that they have seen, a *sighting*.
//!
//! ```text
//!                        snapshot
//! original  ──── a ─────────┬──── a ────┼──── b ────►     a peer has seen b, or the end of a
//! copy                      └──── c ────┼──── d ────►     neither is in this lineage
//! ```
//!
//! Every frame carries the sender's lineage, and its sighting of the receiver. The receiver ignores
//! a frame whose lineage lacks its own sighting of the sender. That may be a delayed frame, so only
//! the node itself concludes that it has gone back, from the sighting. It then takes the refill of
//! `refill.rs`. A node announces only what is durable, so a crash never looks like a rollback.

use std::collections::BTreeSet;
use std::time::Duration;

use ratoon_model::limits::{KNOWN_NODES_MAX, LINEAGE_STARTS_MAX};
use ratoon_model::log::{HardState, LogError, LogStart};
use ratoon_model::proto::internal::v1::{Lineage, LineageRecord, Position, Sighting};
use ratoon_model::storage::{Generations, LogStorage, Storage, StorageError};
use ratoon_model::types::{ConfState, Instant, NodeId};

use super::context::Context;
use super::{Halt, Output};

/// Followers exchange no Raft messages, so this often, a voter sends its lineage to all members, and
/// a learner to the voters.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// What the lineage of a frame says about its sender.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Sender {
    /// Nothing contradicts it.
    Current,
    /// It was seen further on in the same start. Either a later frame has overtaken this one, or
    /// the memory of its machine was restored, too.
    Overtaken,
    /// It is a copy, or a process that has ended.
    Superseded,
}

/// The lineage of this node, and its sightings of the others.
pub(super) struct Lineages {
    /// Without starts during a refill, when nobody relies on the past of this node.
    pub record: LineageRecord,
    /// The peers that have seen the current start, and so need no earlier ones.
    informed: BTreeSet<NodeId>,
    announce_at: Instant,
}

/// Adds the start `id` to the lineage on disk, and returns the record for `Boot::lineage`.
/// `position` is that of the log.
pub fn record_start(
    storage: &impl Storage,
    id: u64,
    position: Position,
) -> Result<LineageRecord, StorageError> {
    let directory = storage.directory();
    if directory.log_loss()?.is_some() {
        // The refill voids the past of this node, including what it may have seen of other copies.
        directory.save_lineage(&LineageRecord::default())?;
        return Ok(LineageRecord::default());
    }

    // The log, not the record, says how far the last start got.
    let mut earlier = directory.lineage()?;
    for start in &mut earlier.starts {
        if rank(start.position) > rank(Some(position)) {
            start.position = Some(position);
        }
    }
    let mut record = earlier.clone();
    add_start(&mut record.starts, id, position);

    match directory.save_lineage(&record) {
        Ok(()) => Ok(record),
        // A node must start on a full disk. It then continues its previous start, if there is one.
        Err(StorageError::DiskFull { .. }) if earlier.starts.is_empty() => Ok(record),
        Err(StorageError::DiskFull { .. }) => Ok(earlier),
        Err(error) => Err(error),
    }
}

/// The position of a log on disk.
pub fn log_position(log: &impl LogStorage) -> Result<Position, LogError> {
    let index = log.last_index();
    let term = log.term(index)?.unwrap_or_default();
    Ok(position(log.hard_state(), LogStart { index, term }))
}

/// The position of a log that ends with the entry `last`. A leader may replace entries of earlier
/// terms, so they do not count. This way, the position of a node never decreases.
pub(super) fn position(hard_state: HardState, last: LogStart) -> Position {
    let index = if last.term == hard_state.term { last.index } else { 0 };
    Position { term: hard_state.term.0, index, has_voted: hard_state.vote != 0 }
}

fn rank(position: Option<Position>) -> (u64, u64, bool) {
    let Position { term, index, has_voted } = position.unwrap_or_default();
    (term, index, has_voted)
}

/// Ends the last start at `position`, and begins the start `id` there.
fn add_start(starts: &mut Vec<Sighting>, id: u64, position: Position) {
    let previous = starts.pop().unwrap_or_default();
    let position = Some(position);
    starts.push(Sighting { position, ..previous });
    starts.push(Sighting { start: id, position });
    starts.drain(..starts.len().saturating_sub(LINEAGE_STARTS_MAX));
}

/// Whether a node with these starts has been where it was `seen`. The first start also stands for
/// all that came before it.
fn includes(starts: &[Sighting], seen: &Sighting) -> bool {
    starts.iter().enumerate().any(|(nth, own)| {
        (nth == 0 || own.start == seen.start) && rank(seen.position) <= rank(own.position)
    })
}

impl Lineages {
    pub fn new(record: LineageRecord) -> Self {
        Lineages { record, informed: BTreeSet::new(), announce_at: Instant::ZERO }
    }

    /// Begins a new lineage, at the end of a refill. It need not be saved first: a node without a
    /// lineage begins one at its current position, too.
    pub fn begin(&mut self, id: u64, position: Position) {
        self.record.starts.clear();
        add_start(&mut self.record.starts, id, position);
    }

    /// Records that the log is durable up to `position`.
    pub fn note_durable(&mut self, position: Position) {
        if let Some(current) = self.record.starts.last_mut() {
            current.position = Some(position);
        }
    }

    /// The lineage for a frame to `peer`.
    pub fn for_peer(&self, peer: NodeId) -> Option<Lineage> {
        let starts = &self.record.starts;
        if starts.is_empty() {
            return None;
        }
        let first = if self.informed.contains(&peer) { starts.len().saturating_sub(2) } else { 0 };
        let receiver = self.record.peers.get(&peer.0).copied();
        Some(Lineage { starts: starts[first..].to_vec(), receiver })
    }

    /// Compares the lineage of a frame with what this node remembers. Fails if the sender proves
    /// that this node has gone back.
    pub fn judge(&mut self, from: NodeId, lineage: Option<Lineage>) -> Result<Sender, Halt> {
        // The sender has an earlier release, or one of the two nodes is being refilled.
        let Lineage { starts, receiver } = lineage.unwrap_or_default();
        let (Some(sender), Some(own)) = (starts.last(), self.record.starts.last()) else {
            return Ok(Sender::Current);
        };

        // Judge the sender first. A copy may have met copies of this node, and must not stop the
        // original with what it has seen of them.
        if let Some(seen) = self.record.peers.get(&from.0)
            && !includes(&starts, seen)
        {
            let is_same_start = seen.start == sender.start;
            return Ok(if is_same_start { Sender::Overtaken } else { Sender::Superseded });
        }
        if let Some(seen) = &receiver
            && !includes(&self.record.starts, seen)
        {
            return Err(Halt::RolledBack { seen_by: from });
        }

        if receiver.is_some_and(|seen| seen.start == own.start) {
            self.informed.insert(from);
        } else {
            self.informed.remove(&from);
        }
        self.record.peers.insert(from.0, *sender);
        Ok(Sender::Current)
    }

    pub fn tick(&mut self, cx: &mut Context, members: &ConfState) {
        if cx.now.instant < self.announce_at {
            return;
        }
        self.announce_at = cx.now.instant + ANNOUNCE_INTERVAL;
        let mut receivers = members.voters.clone();
        if members.voters.contains(&cx.config.node.0) {
            receivers.extend(&members.learners);
        }
        for to in receivers.into_iter().map(NodeId) {
            if to != cx.config.node
                && let Some(lineage) = self.for_peer(to)
            {
                cx.outputs.push_back(Output::SendLineage { to, lineage });
            }
        }

        // An old state may not list a member yet, so former members stay while there is room.
        if self.record.peers.len() > KNOWN_NODES_MAX {
            self.record.peers.retain(|peer, _| members.contains(NodeId(*peer)));
            self.informed.retain(|peer| members.contains(*peer));
        }
    }
}
