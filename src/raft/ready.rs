//! raft-rs's Ready cycle: sends messages, persists changes, and applies committed entries.

use protobuf::Message as _;
use raft::StateRole;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, Message, MessageType};
use ratoon_model::limits::SNAPSHOT_REFERENCE_BYTES_MAX;
use ratoon_model::log::HardState;
use ratoon_model::types::{Committed, NodeId, Payload, Term};

use super::core::Core;
use super::wire::encode_message;
use super::{Halt, Output};

impl Core {
    pub(super) fn process_ready(&mut self) -> Result<(), Halt> {
        while self.has_ready() {
            // raft-rs returns committed entries with every Ready. While too many wait to be
            // applied, hide the rest.
            let may_apply = self.may_apply();
            let cx = &mut self.cx;
            cx.raw.mut_store().withhold_entries(!may_apply);
            let mut ready = cx.raw.ready();
            cx.raw.mut_store().withhold_entries(false);
            assert!(ready.snapshot().get_metadata().index == 0, "a snapshot outside an install");
            let number = ready.number();
            let read_states = ready.take_read_states();
            let entries = ready.take_entries();
            let hard_state = ready.hs().map(|hs| HardState {
                term: Term(hs.term),
                vote: hs.vote,
                commit: hs.commit,
            });
            let mut leader_messages = ready.take_messages();
            leader_messages.retain_mut(|message| self.flow.admit(cx, message));
            let messages = ready.take_persisted_messages();
            let committed = ready.take_committed_entries();

            cx.raw.mut_store().append(&entries);
            self.writes.write_ready(cx, number, &entries, hard_state);
            cx.raw.advance_append_async(ready);
            if self.writes.is_durable() {
                cx.raw.on_persist_ready(number);
            }
            for message in leader_messages {
                let message = self.writes.delay_leader_message(message);
                self.send(message);
            }
            for message in messages {
                let message = self.writes.delay_message(&self.cx, message);
                self.send(message);
            }
            self.reads.confirm(&mut self.cx, read_states);
            self.apply_committed(committed)?;
        }
        Ok(())
    }

    /// Whether a Ready would have content. Committed entries alone do not count while too many are
    /// being applied; the next report of applied entries triggers another check.
    pub(super) fn has_ready(&self) -> bool {
        let raft = &self.cx.raw.raft;
        self.cx.raw.has_ready()
            && (self.may_apply()
                || !raft.msgs.is_empty()
                || !raft.read_states.is_empty()
                || !raft.raft_log.unstable_entries().is_empty())
    }

    pub(super) fn send(&mut self, messages: impl IntoIterator<Item = Message>) {
        for message in messages {
            let to = NodeId(message.to);
            let kind = message.get_msg_type();
            let mut may_embed = None;
            if kind == MessageType::MsgSnapshot {
                let snapshot = message.get_snapshot();
                assert!(snapshot.data.len() <= SNAPSHOT_REFERENCE_BYTES_MAX);
                let index = snapshot.get_metadata().index;
                may_embed = self.progress.note_offered(&mut self.cx, to, index);
            }
            let urgent = !matches!(kind, MessageType::MsgAppend | MessageType::MsgSnapshot);
            let bytes = encode_message(&message);
            let output = Output::Send {
                to,
                urgent,
                bytes,
                may_embed,
                spare_disk_bytes: self.disk.spare_bytes,
                sync_latency: self.sync_latency(),
                needed_after: self.catch_up.announcement(&self.cx),
                clock_ahead_ms: self.clock_ahead_ms(),
                lineage: self.lineages.for_peer(to),
            };
            self.cx.outputs.push_back(output);
        }
    }

    /// Sends committed entries to the state machine, and passes their membership changes to
    /// raft-rs.
    fn apply_committed(&mut self, entries: Vec<Entry>) -> Result<(), Halt> {
        let Some(last) = entries.last().map(|entry| entry.index) else { return Ok(()) };
        assert_eq!(entries[0].index, self.applying.last + 1, "committed entries have no gaps");
        let bytes = entries.iter().map(|entry| entry.data.len() + 64).sum();
        self.proposals.note_committed(&mut self.cx, &entries);

        let mut last_change = None;
        let mut committed = Vec::with_capacity(entries.len());
        for entry in entries {
            let index = entry.index;
            let term = Term(entry.term);
            let payload = match entry.get_entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => Payload::Empty,
                EntryType::EntryNormal => Payload::Command(entry.data),
                EntryType::EntryConfChangeV2 => {
                    last_change = Some(index);
                    self.change_membership(&entry).map_err(|cause| Halt::Raft {
                        attempted: format!("applying the membership change at index {index}"),
                        cause,
                    })?
                }
                EntryType::EntryConfChange => {
                    return Err(Halt::Raft {
                        attempted: format!("applying index {index}"),
                        cause: "an entry type that ratoon never writes".into(),
                    });
                }
            };
            committed.push(Committed { index, term, payload });
        }

        self.applying.committed =
            committed.last().map_or(self.applying.committed, |last| (last.index, last.term));
        self.applying.note_applying(self.cx.now.instant, last, bytes);
        self.compaction.note_applying(last, bytes as u64, self.cx.config.flush_bytes);
        let output = Output::Apply { generation: self.applying.generation, entries: committed };
        self.writes.schedule_apply(&mut self.cx, output, last_change);
        Ok(())
    }

    fn change_membership(&mut self, entry: &Entry) -> Result<Payload, String> {
        let mut change = ConfChangeV2::default();
        change.merge_from_bytes(&entry.data).map_err(|error| error.to_string())?;
        let applied = self.cx.raw.apply_conf_change(&change).map_err(|error| error.to_string())?;
        self.membership.note_changed(entry.index, &applied);
        let raft = &mut self.cx.raw.raft;
        if raft.state == StateRole::Leader && !self.membership.is_voter(self.cx.config.node) {
            // A leader that is no longer a voter must step down: raft-rs would keep it as leader,
            // and panic at its next commit. First tell the others that this entry is committed.
            raft.bcast_append();
            self.cx.step_down();
        }
        let conf_state = self.membership.conf_state.clone();
        Ok(Payload::ConfChange { context: change.take_context(), conf_state })
    }
}
