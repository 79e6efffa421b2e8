//! Decides when a leader tells its followers that entries are committed.
//!
//! Every append contains the commit index. A *notice* is an append that contains nothing else. With
//! its responses, it doubles the messages of a round. So while each commit is soon followed by a
//! proposal, the notice waits for that proposal, and is piggybacked on it.

use std::time::Duration;

use ratoon_model::types::{Index, Instant};

/// The longest delay of a notice. A watch or a stale read at a follower sees the last write of a
/// series this much later.
pub(super) const DELAY: Duration = Duration::from_millis(3);

#[derive(Default)]
pub(super) struct CommitNotice {
    committed: Index,
    /// When the commit index last advanced.
    committed_at: Option<Instant>,
    is_deferred: bool,
    due_at: Option<Instant>,
}

impl CommitNotice {
    /// Whether raft-rs must leave the notice of the next commit to this type.
    pub fn is_deferred(&self) -> bool {
        self.is_deferred
    }

    pub fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    pub fn note_commit(&mut self, now: Instant, committed: Index) {
        if committed <= self.committed {
            return;
        }
        self.committed = committed;
        self.committed_at = Some(now);
        if self.is_deferred {
            self.due_at.get_or_insert(now + DELAY);
        }
    }

    /// Records a proposal, whose appends have carried the commit index, and decides whether to
    /// defer the next notice. A follower that has forwarded a command may be waiting until it has
    /// applied that command, so in that case nothing is deferred until the next proposal.
    pub fn note_proposal(&mut self, now: Instant, has_forwarded: bool) {
        let follows_commit = self.committed_at.is_some_and(|at| now < at + DELAY);
        self.is_deferred = follows_commit && !has_forwarded;
        self.due_at = None;
    }

    /// Whether the notice must be sent now.
    pub fn take_due(&mut self, now: Instant) -> bool {
        let is_due = self.due_at.take_if(|due_at| *due_at <= now).is_some();
        if is_due {
            self.is_deferred = false;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    /// After a commit at 100 ms, a proposal, and its commit at 200 ms.
    fn after_proposal(proposed_at: Instant, has_forwarded: bool) -> CommitNotice {
        let mut notice = CommitNotice::default();
        notice.note_commit(at(100), 1);
        notice.note_proposal(proposed_at, has_forwarded);
        notice.note_commit(at(200), 2);
        notice
    }

    #[test]
    fn the_notice_of_an_isolated_or_forwarded_write_is_not_deferred() {
        for notice in [after_proposal(at(100) + DELAY, false), after_proposal(at(101), true)] {
            assert_eq!((notice.is_deferred(), notice.due_at()), (false, None));
        }
    }

    #[test]
    fn the_next_proposal_replaces_the_notice() {
        let mut notice = after_proposal(at(101), false);
        notice.note_proposal(at(201), false);
        assert!(notice.is_deferred() && !notice.take_due(at(1_000)));
    }

    #[test]
    fn the_last_notice_of_a_series_is_sent_once_and_later_commits_do_not_postpone_it() {
        let mut notice = after_proposal(at(101), false);
        notice.note_commit(at(201), 3);
        let times = [at(199) + DELAY, at(200) + DELAY, at(1_000)];
        assert_eq!(times.map(|now| notice.take_due(now)), [false, true, false]);
        assert!(!notice.is_deferred());
    }
}
