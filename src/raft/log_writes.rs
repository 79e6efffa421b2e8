//! Tracks writes to the Raft log that are not durable yet, and the messages and entries that wait
//! for them.

use std::collections::VecDeque;
use std::time::Duration;

use raft::eraftpb::{Entry, Message, MessageType};
use ratoon_model::log::{HardState, LogStart, LogWrite};
use ratoon_model::proto::internal::v1::Position;
use ratoon_model::types::{Index, Instant, Term};

use super::Output;
use super::context::Context;
use super::disk_speed::DiskSpeed;
use super::lineage::position;
use super::wire::encode_entry;

/// New entries wait while this many writes are in progress.
const WRITES_AT_ONCE: usize = 1;

/// The writes to the Raft log that are in flight. Writes are numbered from 1.
pub(super) struct LogWrites {
    /// The current hard state of raft-rs. If only its commit index changes, the change is written
    /// together with the next write.
    hard_state: HardState,
    /// The commit index on disk, once all writes are durable.
    written_commit: Index,
    /// The last entry on disk, once all writes are durable.
    written_last: LogStart,
    /// The position of the log after the last durable write.
    pub position: Position,
    newest: u64,
    durable: u64,
    /// The newest write that changed term or vote.
    newest_vote: u64,
    /// Writes that are not durable yet, oldest first.
    writes: VecDeque<Write>,
    /// Messages to send once a write is durable.
    messages: VecDeque<(u64, Message)>,
    /// Committed entries to apply once a write is durable.
    entries: VecDeque<(u64, Output)>,
    pub speed: DiskSpeed,
    /// When the last write became durable.
    durable_at: Instant,
}

struct Write {
    number: u64,
    /// Number of the Ready whose changes this write contains; 0: none.
    ready: u64,
    /// Index of the last entry in this write, without entries that a later write replaces; 0: none.
    last: Index,
    /// The position of the log after this write.
    position: Position,
    requested_at: Instant,
    bytes: usize,
}

impl LogWrites {
    /// Starts without writes in flight. `written_commit` is the commit index on disk; the commit
    /// index in `hard_state` may be higher. The log ends with the entry `last`.
    pub fn new(hard_state: HardState, written_commit: Index, last: LogStart) -> Self {
        LogWrites {
            hard_state,
            written_commit,
            written_last: last,
            position: position(hard_state, last),
            newest: 0,
            durable: 0,
            newest_vote: 0,
            writes: VecDeque::new(),
            messages: VecDeque::new(),
            entries: VecDeque::new(),
            speed: DiskSpeed::default(),
            durable_at: Instant::ZERO,
        }
    }

    /// Whether new entries have to wait for a write in progress.
    pub fn is_busy(&self) -> bool {
        self.writes.len() >= WRITES_AT_ONCE
    }

    pub fn is_durable(&self) -> bool {
        self.durable == self.newest
    }

    pub fn is_hanging(&self, cx: &Context) -> bool {
        self.writes.front().is_some_and(|write| cx.is_hanging_since(write.requested_at))
    }

    /// Writes the changes in a Ready.
    pub fn write_ready(
        &mut self,
        cx: &mut Context,
        ready: u64,
        entries: &[Entry],
        hard_state: Option<HardState>,
    ) {
        let next = hard_state.unwrap_or(self.hard_state);
        let vote_changed = (next.term, next.vote) != (self.hard_state.term, self.hard_state.vote);
        self.hard_state = next;
        if !entries.is_empty() || vote_changed {
            self.write(cx, ready, entries);
        }
        if vote_changed {
            self.newest_vote = self.newest;
        }
    }

    fn write(&mut self, cx: &mut Context, ready: u64, entries: &[Entry]) {
        if let Some(first) = entries.first() {
            // From this index on, the new entries replace the entries of earlier writes.
            for write in &mut self.writes {
                write.last = write.last.min(first.index - 1);
            }
        }
        self.newest += 1;
        let number = self.newest;
        let requested_at = cx.now.instant;
        let last = entries.last().map_or(0, |entry| entry.index);
        let bytes = entries.iter().map(|entry| entry.data.len()).sum();
        if let Some(entry) = entries.last() {
            self.written_last = LogStart { index: entry.index, term: Term(entry.term) };
        }
        let position = position(self.hard_state, self.written_last);
        self.writes.push_back(Write { number, ready, last, position, requested_at, bytes });
        self.written_commit = self.hard_state.commit;
        let entries = entries.iter().map(encode_entry).collect();
        let write = LogWrite { entries, hard_state: Some(self.hard_state) };
        cx.outputs.push_back(Output::Persist { number, write });
    }

    /// Writes the commit index, unless the commit index on disk is already `index` or higher. The
    /// log may only be compacted up to the commit index on disk.
    pub fn persist_commit(&mut self, cx: &mut Context, index: Index) {
        if self.written_commit < index {
            self.write(cx, 0, &[]);
        }
    }

    /// Adopts the hard state and the empty log that the install of a snapshot has written to disk.
    pub fn note_installed(&mut self, hard_state: HardState, start: LogStart) {
        self.written_last = start;
        self.position = position(hard_state, start);
        self.hard_state = hard_state;
        self.written_commit = hard_state.commit;
    }

    /// Records that the writes up to `number` are durable. Returns the messages that waited for
    /// them.
    pub fn note_durable(&mut self, cx: &mut Context, number: u64) -> Vec<Message> {
        assert!(number <= self.newest, "write {number} was never requested");
        self.durable = self.durable.max(number);
        self.measure(cx.now.instant, number);
        let mut ready = 0;
        while self.writes.front().is_some_and(|write| write.number <= number) {
            let write = self.writes.pop_front().expect("the queue has a first element");
            ready = ready.max(write.ready);
            self.position = write.position;
            cx.raw.mut_store().set_durable(write.last);
        }
        cx.raw.on_persist_ready(ready);
        cx.outputs.extend(take_ready(&mut self.entries, number));
        take_ready(&mut self.messages, number)
    }

    /// Records the latency of the writes up to `number`. They were one group, which began when the
    /// previous group had completed.
    fn measure(&mut self, now: Instant, number: u64) {
        let Some(first) = self.writes.front().filter(|first| first.number <= number) else {
            return;
        };
        let began_at = first.requested_at.max(std::mem::replace(&mut self.durable_at, now));
        let bytes = self
            .writes
            .iter()
            .take_while(|write| write.number <= number)
            .map(|write| write.bytes)
            .sum();
        self.speed.note_write(now, now - began_at, bytes);
    }

    /// How long writes have recently taken, or how long a hung write has taken so far.
    pub fn sync_latency(&self, cx: &Context) -> Option<Duration> {
        let hanging = self.writes.front().filter(|write| cx.is_hanging_since(write.requested_at));
        hanging.map(|write| cx.now.instant - write.requested_at).or(self.speed.sync_latency())
    }

    /// Delays a message until the writes that it vouches for are durable. Returns the message
    /// immediately if they already are.
    ///
    /// A response to a heartbeat vouches only for the term. If it waited for entries, a slow disk
    /// would cost the leader its quorum. Only a disk that hangs should do that.
    pub fn delay_message(&mut self, cx: &Context, message: Message) -> Option<Message> {
        use MessageType::{MsgHeartbeatResponse, MsgReadIndex};
        let is_about_term = matches!(message.get_msg_type(), MsgHeartbeatResponse | MsgReadIndex);
        let needs_entries = !is_about_term || self.is_hanging(cx);
        self.delay_until(if needs_entries { self.newest } else { self.newest_vote }, message)
    }

    /// Delays a leader's message until the leader's term and vote are durable. Returns the message
    /// immediately if they already are.
    ///
    /// They may not be durable yet if the node is the only voter: it then wins the election in the
    /// same Ready in which it votes for itself.
    pub fn delay_leader_message(&mut self, message: Message) -> Option<Message> {
        self.delay_until(self.newest_vote, message)
    }

    fn delay_until(&mut self, write: u64, message: Message) -> Option<Message> {
        if write <= self.durable {
            return Some(message);
        }
        self.messages.push_back((write, message));
        None
    }

    /// Sends committed entries to the state machine, in order. A membership change waits until its
    /// commit index is on disk.
    ///
    /// Without this delay, a cluster that shrinks from two voters to one could get stuck: if the
    /// remaining voter crashed and forgot the commit, it would wait for the vote of the removed
    /// node.
    pub fn schedule_apply(
        &mut self,
        cx: &mut Context,
        entries: Output,
        last_change: Option<Index>,
    ) {
        if let Some(index) = last_change {
            self.persist_commit(cx, index);
        }
        let write = match self.entries.back() {
            _ if last_change.is_some() && !self.is_durable() => self.newest,
            Some((write, _)) => *write,
            None => return cx.outputs.push_back(entries),
        };
        self.entries.push_back((write, entries));
    }
}

fn take_ready<T>(waiting: &mut VecDeque<(u64, T)>, number: u64) -> Vec<T> {
    let ready = waiting.iter().take_while(|(write, _)| *write <= number).count();
    waiting.drain(..ready).map(|(_, item)| item).collect()
}
