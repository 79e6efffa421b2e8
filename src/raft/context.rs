//! State that all parts of the core share: raft-rs, configuration, time, and the list of outputs.

use std::collections::VecDeque;
use std::time::Duration;

use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Progress, ProgressState, RawNode, StateRole};
use ratoon_model::codec;
use ratoon_model::limits::REQUEST_BYTES_MAX;
use ratoon_model::types::{
    ClusterTime, Code, Command, Failure, Index, Instant, NodeId, Now, Request, Term,
};
use slog::Logger;

use super::clock::StateClock;
use super::log_view::LogView;
use super::pacing::Pacing;
use super::{Answer, AttemptId, Condition, Config, Output, RequestId};

pub(super) struct Context {
    pub config: Config,
    pub logger: Logger,
    pub raw: RawNode<LogView>,
    pub now: Now,
    pub clock: StateClock,
    pub outputs: VecDeque<Output>,
    /// The state of the current term as leader; set only while this node leads.
    pub leadership: Option<Leadership>,
    pub condition: Condition,
    pub pacing: Pacing,
}

pub(super) struct Leadership {
    /// The empty entry that begins the term.
    pub first_index: Index,
    /// The last entry that may have changed the clock of the state in a way that this node does not
    /// know yet.
    pub clock_set_at: Index,
    /// The last entry that may have revoked permissions of a client.
    pub clients_changed_at: Index,
    /// Whether the clock of the state is known, so that entries get the right time.
    pub has_time: bool,
}

/// Disk I/O is considered hung if it takes longer than the minimum election timeout multiplied by
/// this factor.
const DISK_HANGS_AFTER: u32 = 10;

impl Context {
    /// Whether disk I/O that has been in flight since `start` is hung.
    pub fn is_hanging_since(&self, start: Instant) -> bool {
        self.now.instant >= start + DISK_HANGS_AFTER * self.election_timeout()
    }

    /// The shortest election timeout. The longest is twice as long.
    pub fn election_timeout(&self) -> Duration {
        self.config.election_ticks as u32 * self.config.tick
    }

    /// Extends a timeout that would end before this node can notice that its leader has died.
    pub fn outlasting_failover(&self, timeout: Duration) -> Duration {
        if self.leads() { timeout } else { timeout.max(3 * self.election_timeout()) }
    }

    /// Whether this node leads and the core has processed that change.
    pub fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader && self.leadership.is_some()
    }

    /// The leader; `None` if this node has not heard from it for an election timeout. raft-rs
    /// itself keeps a silent leader on a node that may not campaign, so a learner would never
    /// notice that it is cut off or was removed.
    pub fn leader(&self) -> Option<NodeId> {
        let raft = &self.raw.raft;
        let is_silent = raft.state == StateRole::Follower && self.is_election_due();
        (raft.leader_id != 0 && !is_silent).then_some(NodeId(raft.leader_id))
    }

    /// Whether the election timeout expires at the next tick.
    pub fn is_election_due(&self) -> bool {
        let raft = &self.raw.raft;
        raft.election_elapsed + 1 >= raft.randomized_election_timeout()
    }

    /// The leader, unless it is this node.
    pub fn remote_leader(&self) -> Option<NodeId> {
        self.leader().filter(|leader| *leader != self.config.node)
    }

    pub fn term(&self) -> Term {
        Term(self.raw.raft.term)
    }

    pub fn committed(&self) -> Index {
        self.raw.raft.raft_log.committed
    }

    pub fn applied(&self) -> Index {
        self.raw.raft.raft_log.applied
    }

    /// Whether this leader has applied everything that was committed before its term.
    pub fn has_applied_earlier_terms(&self) -> bool {
        self.leadership.as_ref().is_some_and(|term| self.applied() >= term.first_index)
    }

    /// Index before the first entry.
    pub fn log_start(&self) -> Index {
        self.raw.store().start().index
    }

    pub fn progress(&self, peer: NodeId) -> Option<&Progress> {
        self.raw.raft.prs().get(peer.0)
    }

    /// Whether raft-rs has sent `peer` a snapshot and waits for the result.
    pub fn awaits_snapshot(&self, peer: NodeId) -> bool {
        self.progress(peer).is_some_and(|progress| progress.state == ProgressState::Snapshot)
    }

    pub fn request_deadline(&self) -> Instant {
        self.now.instant + self.config.request_timeout
    }

    /// How long a request waits before it is refused: half of the timeout, so that the client can
    /// still try again.
    pub fn refusal_timeout(&self) -> Duration {
        self.config.request_timeout / 2
    }

    pub fn refusal_deadline(&self) -> Instant {
        self.now.instant + self.refusal_timeout()
    }

    pub fn answer(&mut self, request_id: RequestId, result: Result<Answer, Failure>) {
        self.outputs.push_back(Output::Answer { request_id, result });
    }

    pub fn has_time(&self) -> bool {
        self.leadership.as_ref().is_some_and(|term| term.has_time)
    }

    /// The commit time of an entry proposed now, by the monotonic clock of the state.
    pub fn commit_time(&self) -> ClusterTime {
        self.clock.cluster_time(self.now)
    }

    /// Appends an encoded request to the log and returns its index.
    pub fn propose(&mut self, request: &[u8]) -> Result<Index, Failure> {
        check_size(request)?;
        self.propose_all([(None, request)].into_iter())
    }

    /// Appends all of these encoded requests to the log, or none, and returns the last index. There
    /// must be at least one, and each must have passed `check_size`.
    pub fn propose_all<'a>(
        &mut self,
        mut requests: impl Iterator<Item = (Option<AttemptId>, &'a [u8])> + Clone,
    ) -> Result<Index, Failure> {
        let time = self.clock.stamp(self.now);
        let entries = requests.clone().map(|(attempt, request)| Entry {
            data: codec::encode_entry(time, request),
            context: attempt.map(AttemptId::encode).unwrap_or_default().into(),
            ..Entry::default()
        });
        let mut proposal = Message::default();
        proposal.set_msg_type(MessageType::MsgPropose);
        proposal.from = self.raw.raft.id;
        proposal.set_entries(entries.collect());
        let proposed = self.raw.raft.step(proposal);
        let last = self.proposed_index(proposed)?;
        if let Some(leadership) = &mut self.leadership
            && requests.any(|(_, request)| codec::changes_client(request))
        {
            leadership.clients_changed_at = last;
        }
        Ok(last)
    }

    /// Records that the entry with this index and term is committed. Normally a leader's messages
    /// say so, but a node that was down may have no leader: it may be waiting for the vote of a
    /// node that was removed meanwhile.
    pub fn note_committed(&mut self, index: Index, term: Term) {
        let raft = &mut self.raw.raft;
        let is_new = raft.state != StateRole::Leader && raft.raft_log.maybe_commit(index, term.0);
        if is_new && raft.state != StateRole::Follower {
            // The voters may change, so a new election begins.
            let term = raft.term;
            raft.become_follower(term, raft::INVALID_ID);
        }
    }

    /// Proposes a command of the core itself.
    pub fn propose_command(&mut self, command: Command) -> Result<Index, Failure> {
        self.propose(&codec::encode_request(&Request::from(command)))
    }

    /// The index of the last proposal to raft-rs, or why it was refused.
    pub fn proposed_index(&self, proposed: raft::Result<()>) -> Result<Index, Failure> {
        match proposed {
            Ok(()) => Ok(self.raw.raft.raft_log.last_index()),
            Err(raft::Error::ProposalDropped) if self.raw.raft.lead_transferee.is_some() => {
                Err(unavailable("leadership is being transferred"))
            }
            Err(raft::Error::ProposalDropped) => {
                Err(Failure::new(Code::Overloaded, "too many bytes wait to be committed")
                    .hint("slow down and try again"))
            }
            Err(error) => Err(Failure::new(Code::Internal, format!("raft: {error}"))),
        }
    }

    pub fn step(&mut self, message: Message) {
        let from = message.from;
        let kind = message.get_msg_type();
        if let Err(error) = self.raw.step(message) {
            slog::debug!(self.logger, "raft dropped a message"; "peer" => from, "kind" => ?kind,
                "error" => %error);
        }
    }

    /// Gives up leadership without a successor.
    pub fn step_down(&mut self) {
        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, 0);
    }
}

/// Refuses an encoded request that does not fit into an entry.
pub(super) fn check_size(request: &[u8]) -> Result<(), Failure> {
    if request.len() > REQUEST_BYTES_MAX {
        let message = format!("the command has {} bytes", request.len());
        return Err(Failure::new(Code::BatchTooLarge, message)
            .hint(format!("the limit is {REQUEST_BYTES_MAX}")));
    }
    Ok(())
}

/// The error for a request that was not executed.
pub(super) fn unavailable(message: &str) -> Failure {
    Failure::new(Code::Unavailable, message).hint("try again; see `ratoon status`")
}

/// The error for a request that may have been executed, or may still be.
pub(super) fn outcome_unknown(message: &str) -> Failure {
    Failure::new(Code::OutcomeUnknown, message)
        .hint("retry in the same session, or read back before you retry")
}
