//! Flow control: bounds the bytes of entries in flight to each follower, and keeps the leader from
//! sending them twice.
//!
//! raft-rs counts messages, not bytes, and takes every heartbeat response as permission for one
//! more append, or for resending the same append. Heartbeats overtake appends, so on a slow link it
//! would fill the transport's queue until that drops frames, and then waste the bandwidth on
//! duplicates. This module therefore does the accounting itself, and gives raft-rs a credit of
//! messages before each cycle.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use raft::{Progress, ProgressState};
use ratoon_model::limits::{APPEND_BYTES_MAX, APPENDS_IN_FLIGHT_MAX};
use ratoon_model::types::{Index, Instant, NodeId, Term};

use super::context::Context;

/// A probe may carry entries of at most the window's size divided by this, because raft-rs resends
/// the probe with every heartbeat.
const PROBES_PER_WINDOW: u64 = 1024;
/// The number of empty appends that may wait behind entries. Every heartbeat response, and so every
/// read, causes an empty append. Beyond this number they are sent only at an interval, which is
/// enough because heartbeats also carry the commit index.
const EMPTY_APPENDS_MAX: usize = APPENDS_IN_FLIGHT_MAX;
const EMPTY_APPEND_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct FlowControl {
    /// The window of each follower that is in raft-rs's state `Replicate`.
    windows: BTreeMap<NodeId, Window>,
}

/// The appends that a follower has not acknowledged, oldest first.
#[derive(Default)]
struct Window {
    appends: VecDeque<Append>,
    bytes: u64,
    /// The sum of `empty_behind` over all these appends.
    empty_appends: usize,
    last_empty_at: Instant,
}

#[derive(Clone, Copy)]
struct Append {
    last_index: Index,
    last_term: Term,
    bytes: u64,
    /// The number of empty appends between this append and the next.
    empty_behind: usize,
}

impl FlowControl {
    /// Counts a message that raft-rs has produced. Returns false if it must not be sent.
    pub fn admit(&mut self, cx: &mut Context, message: &mut Message) -> bool {
        let window_bytes = cx.config.append_window_bytes;
        let now = cx.now.instant;
        let (MessageType::MsgAppend, Some(progress)) =
            (message.get_msg_type(), cx.raw.raft.mut_prs().get_mut(message.to))
        else {
            return true;
        };

        let bytes = message.get_entries().iter().map(|entry| entry.data.len() as u64).sum();
        if progress.state != ProgressState::Replicate {
            // The response to an empty probe also tells where the follower's log ends.
            if bytes > window_bytes / PROBES_PER_WINDOW {
                message.clear_entries();
            }
            return true;
        }
        if message.index >= progress.next_idx {
            // This append follows another that was withheld.
            return false;
        }

        let window = self.windows.entry(NodeId(message.to)).or_default();
        let Some(last) = message.get_entries().last() else { return window.admit_empty(now) };
        if window.bytes >= window_bytes {
            // The credit counts appends, and an append with a single entry can be much larger than
            // expected.
            progress.next_idx = message.index.max(progress.matched) + 1;
            return false;
        }

        window.push(Append {
            last_index: last.index,
            last_term: Term(last.term),
            bytes,
            empty_behind: 0,
        });
        true
    }

    /// Passes a follower's response to an append or a heartbeat to raft-rs.
    pub fn handle_response(&self, cx: &mut Context, response: Message) {
        let from = NodeId(response.from);
        let kind = response.get_msg_type();
        let term = response.term;
        let accepted = if response.reject { None } else { Some(response.index) };
        cx.step(response);
        if !cx.leads() || term != cx.raw.raft.term {
            return;
        }
        if kind == MessageType::MsgHeartbeatResponse {
            self.ask_for_acknowledgement(cx, from);
        } else if let Some(index) = accepted {
            end_probing(cx, from, index);
        }
    }

    /// Lets raft-rs send as many appends as fit into each window. All messages that it has produced
    /// must have passed `admit`.
    pub fn grant_credit(&mut self, cx: &mut Context) {
        if !cx.leads() {
            return self.windows.clear();
        }
        let window_bytes = cx.config.append_window_bytes;
        let raft = &mut cx.raw.raft;
        self.windows.retain(|follower, window| match raft.prs().get(follower.0) {
            Some(progress) => window.follow(progress),
            None => false,
        });
        let last_index = raft.raft_log.last_index();
        let mut resumed = Vec::new();
        for (follower, progress) in raft.mut_prs().iter_mut() {
            let was_paused = progress.is_paused();
            let credit = match self.windows.get(&NodeId(*follower)) {
                Some(window) => window.credit(window_bytes),
                None => Window::default().credit(window_bytes),
            };
            progress.ins.reset();
            progress.ins.set_cap(credit);
            if was_paused && !progress.is_paused() && progress.next_idx <= last_index {
                resumed.push(*follower);
            }
        }
        // raft-rs keeps its followers in a hash map, whose order is not deterministic.
        resumed.sort_unstable();
        resumed.into_iter().for_each(|follower| raft.send_append(follower));
    }

    /// The size of the oldest append that a follower has not acknowledged; 0 if there is none.
    pub fn oldest_append_bytes(&self, follower: NodeId) -> u64 {
        let oldest = self.windows.get(&follower).and_then(|window| window.appends.front());
        oldest.map_or(0, |append| append.bytes)
    }

    /// Sends an empty append after the last append, which makes the follower acknowledge or reject
    /// all of them. Appends or their acknowledgements may be lost, and a full window would
    /// otherwise stay full.
    fn ask_for_acknowledgement(&self, cx: &mut Context, follower: NodeId) {
        let full = self
            .windows
            .get(&follower)
            .filter(|window| window.credit(cx.config.append_window_bytes) == 0);
        let Some(last) = full.and_then(|window| window.appends.back()) else { return };
        let raft = &mut cx.raw.raft;
        let mut append = Message::default();
        append.set_msg_type(MessageType::MsgAppend);
        append.from = raft.id;
        append.to = follower.0;
        append.term = raft.term;
        append.index = last.last_index;
        append.log_term = last.last_term.0;
        append.commit = raft.raft_log.committed;
        raft.msgs.push(append);
    }
}

/// Moves a follower from probing to replicating, if it has accepted an empty probe. raft-rs ends
/// probing only if a response raises the matched index, but the response to an empty probe may just
/// confirm that index.
fn end_probing(cx: &mut Context, follower: NodeId, accepted: Index) {
    let raft = &mut cx.raw.raft;
    let last_index = raft.raft_log.last_index();
    let Some(progress) = raft.mut_prs().get_mut(follower.0) else { return };
    let is_answer = progress.matched == accepted && progress.next_idx == accepted + 1;
    if progress.state == ProgressState::Probe && is_answer && accepted < last_index {
        progress.become_replicate();
        raft.send_append(follower.0);
    }
}

impl Window {
    fn push(&mut self, append: Append) {
        // raft-rs has gone back in the log, so the earlier appends were lost.
        if self.appends.back().is_some_and(|last| last.last_index >= append.last_index) {
            *self = Window::default();
        }
        self.appends.push_back(append);
        self.bytes += append.bytes;
    }

    fn admit_empty(&mut self, now: Instant) -> bool {
        let Some(last) = self.appends.back_mut() else { return true };
        let is_due = now >= self.last_empty_at + EMPTY_APPEND_INTERVAL;
        if self.empty_appends >= EMPTY_APPENDS_MAX && !is_due {
            return false;
        }
        last.empty_behind += 1;
        self.empty_appends += 1;
        self.last_empty_at = now;
        true
    }

    /// Removes the acknowledged appends. Returns false if raft-rs no longer waits for the remaining
    /// appends.
    fn follow(&mut self, progress: &Progress) -> bool {
        while let Some(first) =
            self.appends.front().filter(|first| first.last_index <= progress.matched)
        {
            self.bytes -= first.bytes;
            self.empty_appends -= first.empty_behind;
            self.appends.pop_front();
        }
        progress.state == ProgressState::Replicate
            && self.appends.back().is_none_or(|last| last.last_index < progress.next_idx)
    }

    /// How many more appends may be sent, if each of them is full.
    fn credit(&self, window_bytes: u64) -> usize {
        let fitting = window_bytes.saturating_sub(self.bytes).div_ceil(APPEND_BYTES_MAX);
        APPENDS_IN_FLIGHT_MAX.saturating_sub(self.appends.len()).min(fitting as usize)
    }
}
