//! Invariants, one per file. The checks only observe the nodes. They do not use the code under
//! test, except for codecs and for `replay`, `accounting` and `yielding`, which apply the log with the
//! real state machine.

pub mod accounting;
pub mod applied;
pub mod bounds;
pub mod clock;
pub mod committed;
pub mod compaction;
pub mod digests;
pub mod disk_space;
pub mod elections;
pub mod history;
pub mod leader_completeness;
pub mod log_matching;
pub mod message;
pub mod model;
pub mod offered;
pub mod paused;
pub mod pins;
pub mod promises;
pub mod replay;
pub mod resent;
pub mod snapshots;
pub mod transfers;
pub mod yielding;

#[cfg(test)]
mod tests;

use anyhow::{Result, ensure};
use bytes::Bytes;
use message::Message;
use ratoon_core::features::integrity::ContentDigest;
use ratoon_core::store::{Genesis, read};
use ratoon_history::{History, OperationId, Outcome, linearizable};
use ratoon_model::kv::View;
use ratoon_model::log::{HardState, InstallPlan, LogStart, LogWrite};
use ratoon_model::storage::memory::{MemoryLog, MemoryState};
use ratoon_model::types::{Committed, EncodedResponse, Index, NodeId, Pin, Role, SnapshotId, Term};
use ratoon_raft::{Boot, RaftStatus};

use crate::model::reference::Reference;

/// Replicas compute a digest at every multiple of this index.
pub const DIGEST_EVERY: Index = 16;

#[derive(Default)]
pub struct Checks {
    /// The check of the quota accounting; `None` until the cluster is founded.
    accounting: Option<accounting::Accounting>,
    elections: elections::Elections,
    log_matching: log_matching::LogMatching,
    committed: committed::CommittedLog,
    promises: promises::Promises,
    applied: applied::Applied,
    digests: digests::Digests,
    snapshots: snapshots::Snapshots,
    pub model: model::Model,
    pub pins: pins::Pins,
    /// Full disks that nodes know of.
    pub disk_space: disk_space::DiskSpace,
    clock: clock::Clock,
    /// Sources that were offered for each snapshot.
    pub offered: offered::Offered,
    /// Bytes that receivers got more than once.
    pub resent: resent::Resent,
    /// Peers without progress after all faults have ended.
    pub paused: paused::Paused,
    /// Operations of clients.
    pub history: History,
    /// A violation that was found where the check could not return an error.
    pending_violation: Option<String>,
}

impl Checks {
    /// Creates the checks for a cluster that begins with an inherited state, after a takeover. The
    /// model cannot follow that state, so the takeover's checks cover its records instead.
    pub fn after_take_over(epoch: Index) -> Checks {
        let mut checks = Checks::default();
        checks.committed.skipped = epoch - 1;
        checks
    }

    fn has_model(&self) -> bool {
        self.committed.skipped == 0
    }

    /// Records the state with which the cluster begins.
    pub fn founded(&mut self, state: &MemoryState) {
        match (accounting::Accounting::begin(state), yielding::Yielding::begin(state)) {
            (Ok(accounting), Ok(yielding)) => {
                self.accounting = Some(accounting);
                self.model.yielding = Some(yielding);
            }
            (Err(error), _) | (_, Err(error)) => {
                self.pending_violation = Some(format!("{error:#}"))
            }
        }
    }

    /// Checks what the entries since the last call have charged.
    pub fn follow_accounting(&mut self) -> Result<()> {
        match &mut self.accounting {
            Some(accounting) => accounting.follow(self.committed.entries()),
            None => Ok(()),
        }
    }

    /// Number of comparisons of stored and charged bytes so far.
    pub fn accounts_compared(&self) -> u64 {
        self.accounting.as_ref().map_or(0, |accounting| accounting.compared)
    }

    /// Called when a process is about to start from its disk.
    pub fn boot(&mut self, node: NodeId, hard_state: HardState, boot: &Boot) -> Result<()> {
        self.promises.boot(node, hard_state)?;
        self.committed.expect_next(node, boot.applied + 1);
        self.applied.boot(node, boot.applied)
    }

    pub fn loses_log(&mut self, node: NodeId) {
        self.promises.loses_log(node);
    }

    /// Notes that the next boot of a node does not continue the state that it has flushed.
    pub fn loses_state(&mut self, node: NodeId) {
        self.applied.forget(node);
    }

    /// Records the content of a node's log at boot.
    pub fn mirror_log(&mut self, node: NodeId, log: &MemoryLog) -> Result<()> {
        self.log_matching.boot(node, log)
    }

    /// Called when a node's log writes are durable up to this number.
    pub fn synced(&mut self, node: NodeId, number: u64) -> Result<()> {
        self.log_matching.synced(node, number)
    }

    pub fn crash(&mut self, node: NodeId) {
        self.elections.crash(node);
        self.disk_space.crash(node);
    }

    /// Called when a core sends a message.
    pub fn sends(&mut self, node: NodeId, to: NodeId, sent: &Message) -> Result<()> {
        let logs = &self.log_matching;
        self.promises.sends(node, to, sent, |index, term| logs.has_unsynced(node, index, term))
    }

    /// Called when a core starts a log write.
    pub fn persists(&mut self, node: NodeId, number: u64, write: &LogWrite) -> Result<()> {
        self.log_matching.persists(node, number, write)
    }

    /// Called when a core passes entries to the applier. Returns how many of them are new in the
    /// whole cluster.
    pub fn dispatches(&mut self, node: NodeId, entries: &[Committed]) -> Result<u64> {
        self.committed.dispatches(node, entries)
    }

    /// Checks that none of the last `count` committed entries releases a pin too early.
    /// `is_costly`: the log of some node is longer than pins permit.
    pub fn follow_pins(&mut self, count: u64, age_ms: u64, is_costly: bool) -> Result<()> {
        let committed = &self.committed;
        let logs = &self.log_matching;
        let entries = committed.entries();
        for entry in &entries[entries.len() - count as usize..] {
            self.pins.follow(entry, age_ms, |receiver, index| {
                let has_caught_up = logs.span(receiver).is_some_and(|(_, last)| last >= index);
                is_costly || has_caught_up || committed.is_removed(receiver)
            })?;
        }
        Ok(())
    }

    /// Checks the clock of the cluster after all committed entries. `unix_ms` is the true time.
    pub fn follow_clock(&mut self, unix_ms: u64) -> Result<()> {
        if !self.has_model() {
            return Ok(());
        }
        let model = self.model.follow(self.committed.entries())?;
        self.clock.follow(model.time(), unix_ms, model.next_id > 1)
    }

    /// Called when a core compacts its log.
    pub fn compacts(
        &mut self,
        node: NodeId,
        start: LogStart,
        persisted: Index,
        pins: &[Pin],
    ) -> Result<()> {
        compaction::check(node, start, persisted, pins)
    }

    /// Called when a core replaces its log with a snapshot.
    pub fn installs(
        &mut self,
        node: NodeId,
        plan: &InstallPlan,
        applied: Option<Index>,
    ) -> Result<()> {
        self.log_matching.installs(node, plan.start)?;
        self.committed.installs(node, plan.start.index, applied)
    }

    /// Called when a core asks for a repaired state to be brought up to this index.
    pub fn replaces_state(&mut self, node: NodeId, index: Index) -> Result<()> {
        self.committed.replaces_state(node, index)
    }

    /// Called when the role, term, leader or membership of a core changed. Returns the number of
    /// elections won.
    pub fn raft_status(&mut self, node: NodeId, raft_status: &RaftStatus) -> Result<u64> {
        if raft_status.role != Role::Leader {
            return Ok(0);
        }
        let is_new = self.elections.leads(node, raft_status.term)?;
        if is_new {
            let logs = &self.log_matching;
            let committed = &self.committed;
            leader_completeness::check(node, raft_status.term, logs, committed)?;
        }
        Ok(u64::from(is_new))
    }

    /// Checks the progress of a core after each round.
    pub fn progress(
        &mut self,
        node: NodeId,
        term: Term,
        commit: Index,
        applied: Index,
    ) -> Result<()> {
        ensure!(applied <= commit, "index {applied} is applied, but only {commit} is committed");
        self.applied.progress(node, applied)?;
        let entry_term = self.log_matching.term(node, commit);
        self.committed.note_commit(term, commit, entry_term);
        Ok(())
    }

    /// Called when a core learns that its state is durable up to this index.
    pub fn flushed(&mut self, node: NodeId, index: Index) {
        self.applied.flushed(node, index);
    }

    /// Checks the content that a replica has at an index.
    pub fn digest(&mut self, node: NodeId, digest: &ContentDigest) -> Result<()> {
        self.digests.compare(node, digest)
    }

    /// Called when a node built a snapshot whose metadata says `index`.
    pub fn built(
        &mut self,
        node: NodeId,
        id: SnapshotId,
        index: Index,
        content: &ContentDigest,
    ) -> Result<()> {
        self.snapshots.built(id, index, content)?;
        self.digests.compare(node, content)
    }

    /// Called when a node opened a snapshot that it pulled.
    pub fn opened(&mut self, node: NodeId, id: SnapshotId, content: &ContentDigest) -> Result<()> {
        self.snapshots.opened(node, id, content)?;
        self.digests.compare(node, content)
    }

    /// Called when a node stops permanently, because the cluster answered that it was removed.
    pub fn retires(&mut self, node: NodeId) {
        if !self.committed.is_removed(node) {
            self.pending_violation =
                Some(format!("node {node} was rejected as removed, but no entry removes it"));
        }
    }

    /// The committed entry with this index.
    pub fn entry(&self, index: Index) -> Option<&Committed> {
        let entries = self.committed.entries();
        entries.get(index.checked_sub(entries.first()?.index)? as usize)
    }

    /// The model's state after all committed entries.
    pub fn follow(&mut self) -> Result<&Reference> {
        self.model.follow(self.committed.entries())
    }

    /// Called when a caller received the response to a request that was executed at this index.
    pub fn acknowledged(&mut self, index: Index, request: Bytes, reply: EncodedResponse) {
        self.model.acknowledged(index, request, reply);
    }

    /// Checks the final state of a replica, if it has applied everything.
    pub fn ends(&mut self, view: &dyn View) -> Result<()> {
        if !self.has_model() {
            return Ok(());
        }
        self.model.follow(self.committed.entries())?;
        match read::applied(view)? == self.committed.last_index() {
            true => self.model.check_state(view),
            false => Ok(()),
        }
    }

    /// Called when a node sends snapshot data to `receiver`. `applied`: the index of its own state.
    pub fn serves(&self, source: NodeId, receiver: NodeId, applied: Index) -> Result<()> {
        let removed_at = self.committed.removed_at(receiver);
        ensure!(
            removed_at.is_none_or(|index| index > applied),
            "node {source} at index {applied} serves node {receiver}, which index {removed_at:?} \
             removed"
        );
        Ok(())
    }

    /// Whether an entry that removes a node was committed.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.committed.is_removed(node)
    }

    /// The last entry passed to an applier by any node.
    pub fn committed_last(&self) -> Index {
        self.committed.last_index()
    }

    /// Called when a client's operation completed.
    pub fn end_operation(&mut self, id: OperationId, at_us: u64, outcome: Outcome) -> Result<()> {
        if let Outcome::Broken(what) = &outcome {
            anyhow::bail!("{:?} was answered with {what}", self.history.effect(id));
        }
        self.history.end(id, at_us, outcome);
        Ok(())
    }

    /// Returns a violation that was found where the check could not return an error.
    pub fn take_violation(&mut self) -> Result<()> {
        match self.pending_violation.take() {
            Some(pending_violation) => Err(anyhow::anyhow!(pending_violation)),
            None => Ok(()),
        }
    }

    /// Number of digests compared so far.
    pub fn digests_compared(&self) -> u64 {
        self.digests.compared
    }

    /// Checks the whole run. Returns the number of histories that were too complex to decide.
    pub fn judge(&mut self, founded: &Genesis) -> Result<u64> {
        if let Some(accounting) = &mut self.accounting {
            accounting.finish(self.committed.entries())?;
        }
        if !self.has_model() {
            return Ok(0);
        }
        let entries = self.committed.entries();
        let indexes = self.snapshots.indexes();
        self.model.follow(entries)?;
        let replay = replay::Replay::run(founded, entries, &self.digests, &indexes, &self.model)?;
        self.snapshots.check_against(&replay)?;
        history::check(&self.history, &replay)?;
        linearizable::check(&self.history)
    }
}
