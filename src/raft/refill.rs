//! Recovers a node that may have lost Raft log entries or votes on which others rely.
//!
//! Such a node could elect a leader that lacks acknowledged writes, so it must not vote. But that is not enough: it
//! may also have forgotten a term, and would then help a deposed leader to commit. And the current leader still
//! counts its lost acknowledgements. So a *refill* has two steps:
//!
//! 1. The node is *silent*: it acknowledges nothing, and only asks for a read index. A leader that
//!    responds has heard from a quorum without this node, after the loss. Its term is therefore the
//!    current one.
//! 2. The node enters a later term. That voids all that it has promised, and the others elect a
//!    leader without it. It follows that leader like any node that lags, but *abstains* from
//!    elections.
//!
//! The refill is complete when the log has a committed entry from such a leader, and with it all
//! earlier entries. The other nodes need to know nothing of this. See
//! docs/decisions/0035-refill-a-lost-log.md.

use raft::eraftpb::{Message, MessageType};
use ratoon_model::types::{Node, Term};

use super::Output;
use super::context::Context;

/// The number of terms that the node skips in step 2. With five voters or more, a candidate outside
/// the leader's quorum may be some terms ahead, and have a vote that this node has forgotten. Each
/// of those terms needs the pre-votes of a quorum that then does not hear of the term.
const TERMS_SKIPPED: u64 = 1_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Refill {
    Silent,
    Abstaining {
        since: Term,
    },
    /// The log is complete.
    Done,
}

/// Whether the other nodes of a cluster can form a quorum without the node that has lost its log.
pub fn can_be_refilled(others: &[Node]) -> bool {
    others.iter().filter(|node| !node.learner).count() >= 2
}

impl Refill {
    /// Filters an incoming message according to the step of the refill. Returns the message if the
    /// node may handle it as usual.
    pub fn filter(self, cx: &mut Context, message: Message) -> Option<Message> {
        match (self, message.get_msg_type()) {
            (Refill::Done, _) => Some(message),
            (_, MessageType::MsgRequestPreVote | MessageType::MsgRequestVote) => None,
            (Refill::Abstaining { .. }, _) | (_, MessageType::MsgReadIndexResp) => Some(message),
            (Refill::Silent, MessageType::MsgHeartbeat) => {
                learn_leader(cx, message);
                None
            }
            (Refill::Silent, _) => None,
        }
    }

    /// Moves a silent node on to step 2. Call it when a leader has confirmed a read of this
    /// process.
    pub fn note_confirmed_leader(&mut self, cx: &mut Context) {
        if *self == Refill::Silent {
            let since = Term(cx.term().0 + TERMS_SKIPPED);
            cx.raw.raft.become_follower(since.0, raft::INVALID_ID);
            *self = Refill::Abstaining { since };
        }
    }

    /// Completes the refill if `term` began after the node started to abstain. Call it when the
    /// durable log has a committed entry of that term.
    pub fn note_committed(&mut self, cx: &mut Context, term: Term) {
        if matches!(*self, Refill::Abstaining { since } if term > since) {
            slog::info!(cx.logger, "a leader has refilled the Raft log"; "index" => cx.committed());
            cx.outputs.push_back(Output::Refilled);
            *self = Refill::Done;
        }
    }
}

fn learn_leader(cx: &mut Context, mut heartbeat: Message) {
    // The leader believes that the log has this entry.
    heartbeat.commit = 0;
    cx.step(heartbeat);
    cx.raw.raft.msgs.retain(|sent| sent.get_msg_type() != MessageType::MsgHeartbeatResponse);
}
