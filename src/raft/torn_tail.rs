//! Keeps a node that has dropped the end of its log from electing a leader that lacks it.
//!
//! After a power loss, a corrupt last record looks like a write that was never acknowledged. A
//! refill would be safe, but needs a quorum of other nodes, and one power loss can tear the logs of
//! all. So the node stays a member, and only asks more of a candidate: its log must be as recent as
//! that of *every* voter. If the dropped entries were committed, one of these has them.
//!
//! The node learns where the other logs end from the requests for votes that all voters send while
//! there is no leader. The rule ends once the node has caught up with a leader.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};
use ratoon_model::types::{ConfState, Index};

use super::context::Context;

#[derive(Default)]
pub(super) struct TornTail {
    /// The term and the index of the last entry of each node that has campaigned.
    log_ends: BTreeMap<u64, (u64, Index)>,
}

impl TornTail {
    /// Whether the node may handle an incoming message.
    pub fn admits(&mut self, cx: &Context, members: &ConfState, message: &Message) -> bool {
        let candidate = match message.get_msg_type() {
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                self.log_ends.insert(message.from, (message.log_term, message.index));
                (message.log_term, message.index)
            }
            // This node campaigns, so that the others hear of its log. The same rule says if it may win.
            MessageType::MsgRequestPreVoteResponse if !message.reject => {
                let log = &cx.raw.raft.raft_log;
                (log.last_term(), log.last_index())
            }
            _ => return true,
        };
        let mut others = members.voters.iter().filter(|voter| **voter != cx.config.node.0);
        others.all(|voter| self.log_ends.get(voter).is_some_and(|end| *end <= candidate))
    }
}
