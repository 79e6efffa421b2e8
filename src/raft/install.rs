//! Installs a snapshot on its receiver, from MsgSnapshot to a new generation of the state.
//!
//! The core withholds a MsgSnapshot from raft-rs until the snapshot's data is pulled and prepared,
//! and a leader is known. From then until the end of the install, raft-rs gets no ticks and no
//! messages from other nodes: it would campaign with a log that no longer exists.

use raft::eraftpb::{Message, MessageType, Snapshot};
use raft::{Ready, StateRole};
use ratoon_model::log::{HardState, InstallPlan, LogStart};
use ratoon_model::manifest;
use ratoon_model::types::{Index, NodeId, SnapshotId};
use ratoon_snapshot_proto::{EmbeddedSnapshot, SnapshotOffer};

use super::context::Context;
use super::wire::{conf_state_from_raft, conf_state_to_raft};
use super::{Output, SnapshotMeta};

/// Installs one snapshot at a time.
#[derive(Default)]
pub(super) struct Install {
    current: Option<(SnapshotMeta, Step)>,
    /// The result of a snapshot, to be reported as soon as a leader is known.
    unreported: Option<(SnapshotId, Index, Result<(), String>)>,
    /// The index of the last offer that this node has needed.
    offered: Index,
}

enum Step {
    /// The snapshot is being hard-linked into a generation.
    Preparing,
    /// The generation is ready, and waits until raft-rs follows a leader.
    Prepared(u64),
    /// The node accepts no new work until everything in progress is durable and applied.
    Draining(u64),
    /// raft-rs has accepted the snapshot, and the install plan is being executed.
    Installing(u64, Box<Ready>),
}

impl Install {
    /// Whether Raft runs normally.
    pub fn is_idle(&self) -> bool {
        !matches!(self.current, Some((_, Step::Draining(_) | Step::Installing(..))))
    }

    /// Whether the next step is `install`.
    pub fn is_draining(&self) -> bool {
        matches!(self.current, Some((_, Step::Draining(_))))
    }

    pub fn is_busy(&self) -> bool {
        self.current.is_some()
    }

    /// Whether this node can catch up only by a snapshot.
    pub fn is_needed(&self, cx: &Context) -> bool {
        self.offered > cx.committed()
    }

    fn holds(&self, id: SnapshotId) -> bool {
        self.current.as_ref().is_some_and(|(meta, _)| meta.id == id)
    }

    /// Handles a MsgSnapshot.
    pub fn take_offer(
        &mut self,
        cx: &mut Context,
        message: Message,
        message_bytes: usize,
        embedded: Option<EmbeddedSnapshot>,
    ) {
        if message.term < cx.raw.raft.term {
            // raft-rs would also drop it without a response.
            return;
        }
        let from = NodeId(message.from);
        let metadata = message.get_snapshot().get_metadata();
        let index = metadata.index;
        let log = &cx.raw.raft.raft_log;
        let is_needed = index >= log.committed && !log.match_term(index, metadata.term);
        let conf_state = conf_state_from_raft(metadata.get_conf_state());
        if !is_needed || !conf_state.contains(cx.config.node) {
            // raft-rs responds that the log is past this snapshot, or refuses a snapshot without
            // this node.
            return cx.step(message);
        }
        self.offered = index;

        // raft-rs must hear from the leader, but not about the snapshot: a heartbeat does that.
        let mut heartbeat = Message::default();
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        heartbeat.from = message.from;
        heartbeat.to = message.to;
        heartbeat.term = message.term;
        cx.step(heartbeat);
        match manifest::decode_reference(&message.get_snapshot().data) {
            Ok(reference) => {
                let message_bytes = message_bytes as u64;
                let offer = SnapshotOffer { reference, index, message_bytes, embedded };
                cx.outputs.push_back(Output::FetchSnapshot { from, offer });
            }
            Err(error) => {
                slog::warn!(cx.logger, "refused an offered snapshot"; "peer" => from.0,
                    "index" => index, "error" => %error);
            }
        }
    }

    /// Reports the progress of a pull to the leader, unless the log has caught up.
    pub fn note_pulling(
        &mut self,
        cx: &mut Context,
        (id, index, source): (SnapshotId, Index, NodeId),
        wants_new_offer: bool,
    ) {
        if index <= cx.committed() && !self.holds(id) {
            // Do not report this progress: the leader may already know that the snapshot is
            // installed.
            return cx.outputs.push_back(Output::DiscardSnapshot { id });
        }
        if let Some(to) = cx.remote_leader() {
            let progress = Output::SendProgress { to, id, index, source, wants_new_offer };
            cx.outputs.push_back(progress);
        }
    }

    /// Prepares a pulled snapshot, which is complete and durable.
    pub fn prepare(&mut self, cx: &mut Context, meta: SnapshotMeta, is_installing_repair: bool) {
        if self.holds(meta.id) {
            return;
        }
        if meta.index <= cx.committed() || !meta.conf_state.contains(cx.config.node) {
            return self.discard(cx, meta.id, meta.index, "the log has caught up");
        }
        if self.is_busy() || is_installing_repair {
            return self.discard(cx, meta.id, meta.index, "another snapshot is being installed");
        }
        cx.outputs.push_back(Output::PrepareSnapshot { id: meta.id });
        self.current = Some((meta, Step::Preparing));
    }

    pub fn note_prepared(&mut self, id: SnapshotId, generation: u64) {
        let (meta, step) = self.current.as_mut().expect("a snapshot is being prepared");
        assert!(
            meta.id == id && matches!(step, Step::Preparing),
            "only one snapshot is prepared at a time"
        );
        *step = Step::Prepared(generation);
    }

    pub fn note_prepare_failed(&mut self, cx: &mut Context, id: SnapshotId, reason: &str) {
        let is_it = |(meta, step): &mut (SnapshotMeta, Step)| {
            meta.id == id && matches!(step, Step::Preparing)
        };
        if let Some((meta, _)) = self.current.take_if(is_it) {
            slog::error!(cx.logger, "a pulled snapshot cannot be used"; "error" => reason,
                "snapshot" => %id);
            self.discard(cx, id, meta.index, reason);
        }
    }

    fn discard(&mut self, cx: &mut Context, id: SnapshotId, index: Index, reason: &str) {
        slog::info!(cx.logger, "discarding a snapshot"; "snapshot" => %id, "because" => reason);
        cx.outputs.push_back(Output::DiscardSnapshot { id });
        self.report(cx, id, index, Err(reason.to_owned()));
    }

    /// Reports the result of a snapshot to the leader, which would otherwise wait until the lease
    /// expires. If no leader is known, for instance after a restart, the report is sent later.
    pub fn report(
        &mut self,
        cx: &mut Context,
        id: SnapshotId,
        index: Index,
        outcome: Result<(), String>,
    ) {
        let Some(to) = cx.remote_leader() else {
            self.unreported = Some((id, index, outcome));
            return;
        };
        let ok = outcome.is_ok();
        let reason = outcome.err().unwrap_or_default();
        cx.outputs.push_back(Output::SendReport { to, index, id, ok, reason });
    }

    /// Continues with a prepared snapshot if raft-rs can accept it now.
    pub fn poll(&mut self, cx: &mut Context) {
        if cx.remote_leader().is_some()
            && let Some((id, index, outcome)) = self.unreported.take()
        {
            self.report(cx, id, index, outcome);
        }
        let Some((meta, step)) = &mut self.current else { return };
        let Step::Prepared(generation) = *step else { return };
        if meta.index <= cx.committed() {
            let id = meta.id;
            let index = meta.index;
            self.current = None;
            self.discard(cx, id, index, "the log has caught up");
        } else if cx.raw.raft.state == StateRole::Follower && cx.raw.raft.leader_id != 0 {
            // raft-rs accepts a snapshot only as a follower of a known leader.
            *step = Step::Draining(generation);
        }
    }

    /// Passes the snapshot to raft-rs, now that all earlier work is durable and applied.
    pub fn install(&mut self, cx: &mut Context) {
        let Some((meta, Step::Draining(generation))) = self.current.take() else {
            unreachable!("called while draining");
        };

        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = meta.index;
        metadata.term = meta.term.0;
        metadata.set_conf_state(conf_state_to_raft(&meta.conf_state));

        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        message.from = cx.raw.raft.leader_id;
        message.to = cx.config.node.0;
        message.term = cx.raw.raft.term;
        message.set_snapshot(snapshot);

        cx.step(message);
        if cx.raw.snap().is_none_or(|snapshot| snapshot.get_metadata().index != meta.index) {
            // In the meantime the log caught up, or this node left the configuration.
            return self.discard(cx, meta.id, meta.index, "raft-rs refused it");
        }

        let ready = cx.raw.ready();
        assert_eq!(ready.snapshot().get_metadata().index, meta.index);
        assert!(ready.entries().is_empty() && ready.committed_entries().is_empty());

        slog::info!(cx.logger, "installing a snapshot"; "index" => meta.index,
            "snapshot" => %meta.id, "generation" => generation);
        let start = LogStart { index: meta.index, term: meta.term };
        let hard_state = hard_state_after(cx, &meta);
        let plan = InstallPlan { id: meta.id, start, hard_state, generation };
        cx.outputs.push_back(Output::Install(plan));
        self.current = Some((meta, Step::Installing(generation, Box::new(ready))));
    }

    /// The install plan was executed: raft-rs continues after the snapshot. Returns the new hard
    /// state and the first messages of raft-rs; None if no snapshot was being installed.
    pub fn finish(
        &mut self,
        cx: &mut Context,
        generation: u64,
    ) -> Option<(SnapshotMeta, HardState, Vec<Message>)> {
        let Some((meta, Step::Installing(expected, ready))) = self.current.take() else {
            return None;
        };
        assert_eq!(generation, expected, "another generation was installed");
        let mut ready = *ready;
        let mut messages = ready.take_messages();
        messages.extend(ready.take_persisted_messages());
        cx.raw.mut_store().reset(LogStart { index: meta.index, term: meta.term });
        let mut light = cx.raw.advance_append(ready);
        assert!(light.committed_entries().is_empty(), "entries after a snapshot");
        messages.extend(light.take_messages());
        cx.raw.advance_apply_to(meta.index);
        let hard_state = hard_state_after(cx, &meta);
        Some((meta, hard_state, messages))
    }
}

/// Returns the hard state after an install: term and vote stay as they are, and everything up to
/// the snapshot is committed.
fn hard_state_after(cx: &Context, snapshot: &SnapshotMeta) -> HardState {
    HardState { term: cx.term(), vote: cx.raw.raft.vote, commit: snapshot.index }
}
