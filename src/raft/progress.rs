//! Whether the log is moving. A request times out only when it is not.

use std::time::Duration;

use ratoon_model::limits::REQUEST_BYTES_MAX;
use ratoon_model::types::{Instant, NodeId, Term};

use super::core::Core;

/// The core cannot see a part of an append arrive, so it waits as long as the append would take at
/// this rate: 64 kbit/s.
const BYTES_PER_MS_MIN: u64 = 8;
/// Changes of the leader alone keep a request waiting for at most this long.
const LEADER_CHANGES_WAIT_MAX: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Progress {
    position: Position,
    /// When the log last moved.
    moved_at: Instant,
    leader_changed_at: Instant,
    /// The size of the largest append that the next step may be waiting for.
    append_bytes: u64,
    /// The time that an election may take; zero while a leader is known.
    election_time: Duration,
    /// The last term whose leader has shown that it hears this node.
    heard_in: Term,
}

#[derive(Default)]
struct Position {
    leader: Option<(NodeId, Term)>,
    applied: u64,
    /// On a leader: the sum of the commit index, and of the committed indexes that the voters have.
    replicated: u64,
}

impl Progress {
    /// A heartbeat has a commit index only once its receiver has acknowledged an append.
    pub fn note_heartbeat(&mut self, term: Term, commit: u64) {
        if commit > 0 {
            self.heard_in = term;
        }
    }

    /// When the log should have moved again at the latest, for a request of this size that began
    /// to wait at `since`.
    pub fn expected_at(&self, since: Instant, bytes: u64) -> Instant {
        let sending_time = Duration::from_millis(bytes.max(self.append_bytes) / BYTES_PER_MS_MIN);
        self.settled_at(since) + sending_time
    }

    /// The same without the time for appends: when elections no longer explain the wait.
    pub fn settled_at(&self, since: Instant) -> Instant {
        let idle_since = since.max(self.moved_at);
        self.leader_changed_at.clamp(idle_since, idle_since + LEADER_CHANGES_WAIT_MAX)
            + self.election_time
    }
}

impl Core {
    /// Call it at each tick.
    pub(super) fn watch_progress(&mut self) {
        let cx = &self.cx;
        let committed = cx.committed();
        let leader = cx.leader().map(|leader| (leader, cx.term()));
        let mut position = Position { leader, applied: cx.applied(), replicated: 0 };
        let mut append_bytes = 0;

        if cx.leads() {
            position.replicated = committed;
            for voter in self.membership.conf_state.voters.iter().map(|voter| NodeId(*voter)) {
                // What a voter gets beyond the commit index proves nothing: the others may be stuck.
                position.replicated +=
                    cx.progress(voter).map_or(0, |peer| peer.matched.min(committed));
                if self.membership.is_reachable(cx, voter) {
                    append_bytes = append_bytes.max(self.flow.oldest_append_bytes(voter));
                }
            }
        } else if leader.is_some_and(|(_, term)| term == self.log_progress.heard_in)
            && !cx.raw.raft.commit_to_current_term()
            && !self.install.is_needed(cx)
        {
            // A new leader first brings a quorum up to date, with appends that only it can see. A
            // node that needs a snapshot must not wait for that, because its pull makes requests.
            append_bytes = REQUEST_BYTES_MAX as u64;
        }

        let progress = &mut self.log_progress;
        let before = &progress.position;
        let has_new_leader = position.leader != before.leader;
        if has_new_leader {
            progress.leader_changed_at = cx.now.instant;
        }
        if position.applied != before.applied
            || (position.replicated != before.replicated && !has_new_leader)
        {
            progress.moved_at = cx.now.instant;
        }
        progress.position = position;
        progress.append_bytes = append_bytes;
        progress.election_time =
            if leader.is_none() { 2 * cx.election_timeout() } else { Duration::ZERO };
    }
}
