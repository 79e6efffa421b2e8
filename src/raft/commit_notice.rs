//! Decides when a leader tells its followers that entries are committed.
//!
//! Every append contains the commit index. A *notice* is an append that contains nothing else. With
//! its responses, it doubles the messages of a round. So while each commit is soon followed by a
//! proposal, the notice waits for that proposal, and is piggybacked on it.

use ratoon_model::types::Index;

/// The longest delay of a notice. A watch or a stale read at a follower sees the last write of a
/// series this much later.
pub(super) const DELAY_MS: u64 = 3;

#[derive(Default)]
pub(super) struct CommitNotice {
    committed: Index,
    /// When the commit index last advanced.
    committed_ms: Option<u64>,
    is_deferred: bool,
    due_ms: Option<u64>,
}

impl CommitNotice {
    /// Whether raft-rs must leave the notice of the next commit to this type.
    pub fn is_deferred(&self) -> bool {
        self.is_deferred
    }

    pub fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    pub fn note_commit(&mut self, now_ms: u64, committed: Index) {
        if committed <= self.committed {
            return;
        }
        self.committed = committed;
        self.committed_ms = Some(now_ms);
        if self.is_deferred {
            self.due_ms.get_or_insert(now_ms + DELAY_MS);
        }
    }

    /// Records a proposal, whose appends have carried the commit index, and decides whether to
    /// defer the next notice. A follower that has forwarded a command may be waiting until it has
    /// applied that command, so in that case nothing is deferred until the next proposal.
    pub fn note_proposal(&mut self, now_ms: u64, has_forwarded: bool) {
        let follows_commit = self.committed_ms.is_some_and(|ms| now_ms < ms + DELAY_MS);
        self.is_deferred = follows_commit && !has_forwarded;
        self.due_ms = None;
    }

    /// Whether the notice must be sent now.
    pub fn take_due(&mut self, now_ms: u64) -> bool {
        let is_due = self.due_ms.take_if(|due_ms| *due_ms <= now_ms).is_some();
        if is_due {
            self.is_deferred = false;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a commit at 100 ms, a proposal, and its commit at 200 ms.
    fn after_proposal(proposed_ms: u64, has_forwarded: bool) -> CommitNotice {
        let mut notice = CommitNotice::default();
        notice.note_commit(100, 1);
        notice.note_proposal(proposed_ms, has_forwarded);
        notice.note_commit(200, 2);
        notice
    }

    #[test]
    fn the_notice_of_an_isolated_or_forwarded_write_is_not_deferred() {
        for notice in [after_proposal(100 + DELAY_MS, false), after_proposal(101, true)] {
            assert_eq!((notice.is_deferred(), notice.due_ms()), (false, None));
        }
    }

    #[test]
    fn the_next_proposal_replaces_the_notice() {
        let mut notice = after_proposal(101, false);
        notice.note_proposal(201, false);
        assert!(notice.is_deferred() && !notice.take_due(1_000));
    }

    #[test]
    fn the_last_notice_of_a_series_is_sent_once_and_later_commits_do_not_postpone_it() {
        let mut notice = after_proposal(101, false);
        notice.note_commit(201, 3);
        let times_ms = [199 + DELAY_MS, 200 + DELAY_MS, 1_000];
        assert_eq!(times_ms.map(|ms| notice.take_due(ms)), [false, true, false]);
        assert!(!notice.is_deferred());
    }
}
