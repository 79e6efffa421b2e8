//! A node with raft-rs.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft::prelude::{Config, Entry, Message};
use raft::storage::MemStorage;
use raft::{RawNode, StateRole, Storage};
use ratoon_snapshot::raft_rs::{self, Gate, GateError, SnapshotStorage};
use tokio::sync::mpsc;
use tokio::time::interval;

use crate::model::Write;
use crate::node::{Adapter, Fatal, Node};
use crate::world::{ENTRIES_KEPT, WRITE_EVERY};

const TICK: Duration = Duration::from_millis(250);

pub struct RaftRs {
    node: Arc<Node<RaftRs>>,
    gate: Gate<PathBuf>,
    raft: RawNode<SnapshotStorage<MemStorage>>,
}

impl Adapter for RaftRs {
    const NAME: &str = "raft_rs";
    /// Its clones share one log. That is safe, because only `run` writes to it.
    type Disk = MemStorage;
    type Peer = mpsc::UnboundedSender<Message>;

    async fn run(node: Arc<Node<RaftRs>>) -> Result<(), Fatal> {
        let (peer, mut messages) = mpsc::unbounded_channel();
        *node.peer.lock() = Some(peer);
        let mut this = RaftRs::start(node)?;

        let (mut ticks, mut writes) = (interval(TICK), interval(WRITE_EVERY));
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => drop(this.raft.tick()),
                _ = writes.tick() => this.write_and_compact()?,
                Some(message) = messages.recv() => this.gate.step(&mut this.raft, message)?,
            }
            match this.gate.poll(&mut this.raft) {
                Ok(()) | Err(GateError::Save(_) | GateError::Prepare(_)) => {}
                Err(error) => return Err(error.into()),
            }

            if this.gate.wants_snapshot() {
                this.gate.save(raft_rs::applied(&this.raft)?, this.node.checkpoint());
            }
            while this.raft.has_ready() {
                this.handle_ready()?;
            }
        }
    }
}

impl RaftRs {
    fn start(node: Arc<Node<RaftRs>>) -> Result<RaftRs, Fatal> {
        let log = node.disk.lock().clone();
        if !log.initial_state()?.initialized() {
            log.initialize_with_conf_state((node.world.ids(), []));
        }

        let preparing = node.clone();
        let mut gate =
            Gate::new(node.transfers.clone(), move |_, snapshot| preparing.prepare(snapshot));
        if node.world.settings.is_state_durable {
            gate = gate.with_durable_state();
        } else if let Some(snapshot) = raft_rs::latest(&node.transfers, &log) {
            node.load(snapshot.index(), &node.prepare(&snapshot)?)?;
            let commit = log.rl().hard_state().commit.max(snapshot.index());
            log.wl().mut_hard_state().commit = commit;
        }

        // A range of one leaves nothing to the random numbers of raft-rs, which have no seed.
        let election_tick = 6 + node.id as usize;
        let config = Config {
            applied: node.applied(),
            heartbeat_tick: 2,
            election_tick,
            max_election_tick: election_tick + 1,
            check_quorum: true,
            pre_vote: true,
            max_size_per_msg: u64::MAX,
            ..Config::new(node.id)
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        Ok(RaftRs { raft: RawNode::new(&config, gate.storage(log), &logger)?, gate, node })
    }

    fn write_and_compact(&mut self) -> Result<(), Fatal> {
        let is_leader = self.raft.raft.state == StateRole::Leader;
        if is_leader {
            self.raft.propose(Vec::new(), self.node.new_write().to_be_bytes().into())?;
        }

        let wanted = self.node.applied().saturating_sub(ENTRIES_KEPT);
        let limit = self.gate.compaction_limit(&self.raft, wanted);
        self.raft.store().wl().compact(limit)?;
        self.node.report(is_leader, self.raft.store().first_index()? - 1);
        Ok(())
    }

    fn handle_ready(&mut self) -> Result<(), Fatal> {
        let log = MemStorage::clone(self.raft.store());
        let mut ready = self.raft.ready();
        self.send(ready.take_messages());

        if !ready.snapshot().is_empty() {
            log.wl().apply_snapshot(ready.snapshot().clone())?;
            let prepared = self.gate.take(ready.snapshot())?.unwrap();
            self.node.install(ready.snapshot().get_metadata().index, &prepared)?;
        }
        log.wl().append(ready.entries())?;
        if let Some(hard_state) = ready.hs() {
            log.wl().set_hardstate(hard_state.clone());
        }
        self.apply(ready.take_committed_entries())?;
        self.send(ready.take_persisted_messages());

        let mut rest = self.raft.advance(ready);
        if let Some(commit) = rest.commit_index() {
            log.wl().mut_hard_state().commit = commit;
        }
        self.send(rest.take_messages());
        self.apply(rest.take_committed_entries())?;
        self.raft.advance_apply();
        Ok(())
    }

    fn apply(&self, entries: Vec<Entry>) -> Result<(), Fatal> {
        for entry in entries {
            let write = entry.data.first_chunk().copied().map(Write::from_be_bytes);
            self.node.apply(entry.index, write)?;
        }
        Ok(())
    }

    fn send(&self, messages: Vec<Message>) {
        for message in messages {
            self.node.send(message.to, |_, peer| async move { drop(peer.send(message)) });
        }
    }
}
