//! Keeps the node a member: requests admission, announces its addresses, and detects its removal.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ratoon_model::codec;
use ratoon_model::types::{
    Code, Command, Failure, Instant, MembershipChange, Node, NodeId, Request, Role,
};
use ratoon_raft::{ClientRequest, Condition, RaftStatus};

use super::AddressBook;

/// Interval at which a node checks whether it must ask another node about its membership.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Pause after a response, in which the leader's first message or the new list of nodes should
/// arrive.
const ANSWERED_PAUSE: Duration = Duration::from_secs(2);
/// A node that has known no leader for this long asks the others where they are, and whether it was
/// removed.
const LEADERLESS_MAX: Duration = Duration::from_secs(5);

/// A question of this node to the cluster.
#[derive(Clone, PartialEq, Debug)]
pub enum Question {
    /// Sends the given node all addresses that this node knows, and asks for the addresses that the
    /// given node knows. The given node refuses if this node was removed.
    Addresses(NodeId),
    /// A request to become a learner or to change this node's addresses. It goes to the given node
    /// or, if that is `None`, to this node's own core.
    Request(Option<NodeId>, ClientRequest),
}

/// Decides when this node asks a question, and which node it asks.
pub struct MembershipWatch {
    node: NodeId,
    addresses: Arc<AddressBook>,
    led_at: Instant,
    attempts: usize,
    /// Whether the last question was a proposal of this node's addresses.
    has_proposed: bool,
    /// Whether the last question was about addresses.
    is_exchanging: bool,
}

impl MembershipWatch {
    pub fn new(node: NodeId, addresses: Arc<AddressBook>, now: Instant) -> Self {
        MembershipWatch {
            node,
            addresses,
            led_at: now,
            attempts: 0,
            has_proposed: false,
            is_exchanging: false,
        }
    }

    /// Returns the next question, if one is due. `nodes` are the nodes in the state.
    pub fn next(
        &mut self,
        now: Instant,
        raft_status: &RaftStatus,
        nodes: &[Node],
        condition: Condition,
    ) -> Option<Question> {
        self.is_exchanging = false;
        let has_proposed = std::mem::take(&mut self.has_proposed);
        if raft_status.leader.is_some() {
            self.led_at = now;
        }

        let others = self.addresses.others();
        let candidate = self.addresses.candidate();
        let own = match &candidate {
            // There is no node that could probe the candidate, or that could be misled by it.
            Some(candidate) if others.is_empty() => candidate.clone(),
            _ => self.addresses.published(),
        };
        let is_unlisted = nodes.iter().any(|node| node.id == self.node && node.addresses != own);
        // Proposals alternate with exchanges. The leader that this node knows may be gone, and a
        // learner hears of a new leader only after that leader has learned where the learner is.
        if is_unlisted && raft_status.leader.is_some() && !has_proposed {
            self.has_proposed = true;
            let command = Command::set_node_addresses(self.node, own);
            let request = codec::encode_request(&Request::from(command));
            return Some(Question::Request(None, ClientRequest::Propose(request)));
        }

        let is_enrolled = raft_status.role == Role::Enrolled;
        let has_moved = candidate.is_some() || is_unlisted;
        // The list of a frozen state is outdated, but its repair needs the current voters.
        let is_lost = now - self.led_at >= LEADERLESS_MAX || condition == Condition::Frozen;
        if !(is_enrolled || has_moved || is_lost) {
            return None;
        }

        // An outdated list may lack the leader, and have only nodes that have moved since.
        let listed = others.into_iter().map(|(node, _)| node);
        let leader = raft_status.leader.filter(|leader| *leader != self.node);
        let peers: BTreeSet<NodeId> = listed.chain(leader).collect();
        let count = peers.len().max(1);
        let round = self.attempts / count;
        let to = *peers.iter().nth(self.attempts % count)?;
        self.attempts += 1;
        // Every other round is about addresses: the leader may be a node that this node does not
        // know.
        if is_enrolled && round.is_multiple_of(2) {
            let change = MembershipChange::AddLearner(self.node);
            return Some(Question::Request(Some(to), ClientRequest::Membership(change, None)));
        }
        self.is_exchanging = true;
        Some(Question::Addresses(to))
    }

    /// Takes the answer to the last question, or `None` if there was no question. Returns the pause
    /// before the next check.
    ///
    /// # Errors
    ///
    /// The node must stop: it was removed from the cluster, or advertises an address that cannot
    /// work.
    pub fn answered(&mut self, answer: Option<Result<(), Failure>>) -> Result<Duration, Failure> {
        match answer {
            Some(Err(failure))
                if failure.code == Code::Unauthenticated
                    || (self.is_exchanging && failure.code == Code::MembershipRefused) =>
            {
                Err(failure)
            }
            Some(Ok(())) if !self.is_exchanging => Ok(ANSWERED_PAUSE),
            _ => Ok(CHECK_INTERVAL),
        }
    }
}

#[cfg(test)]
mod tests {
    use ratoon_model::types::{Addresses, ConfState, Term};

    use super::*;

    const OWN: NodeId = NodeId(1);

    fn at(host: &str) -> Addresses {
        Addresses { raft: format!("{host}:1"), ..Addresses::default() }
    }

    /// Node 1 has moved and knows the leader 2.
    fn moved() -> (MembershipWatch, RaftStatus, Vec<Node>) {
        let node = |id| Node {
            id: NodeId(id),
            addresses: at("old"),
            learner: false,
            lacks_packs: false,
            priority: 0,
        };
        let nodes: Vec<Node> = (1..=3).map(node).collect();
        let book = AddressBook::new(OWN, at("new"), &nodes);
        let status = RaftStatus {
            role: Role::Learner,
            term: Term(1),
            leader: Some(NodeId(2)),
            conf_state: ConfState::default(),
            elections: 1,
        };
        (MembershipWatch::new(OWN, Arc::new(book), Instant::ZERO), status, nodes)
    }

    /// Tells the node that another node has reached it at its new addresses.
    fn confirm(watch: &MembershipWatch) {
        watch.addresses.merge(watch.addresses.all_with_candidate());
    }

    #[test]
    fn new_addresses_are_replicated_only_after_another_node_has_reached_them() {
        for role in [Role::Learner, Role::Leader] {
            let (mut watch, status, nodes) = moved();
            let status = RaftStatus { role, ..status };
            let silence = Err(Failure::new(Code::Unavailable, "no route"));
            for answer in [silence.clone(), silence, Ok(()), Ok(())] {
                let question = watch.next(Instant::ZERO, &status, &nodes, Condition::Intact);
                assert!(matches!(question, Some(Question::Addresses(_))), "{question:?}");
                assert_eq!(watch.answered(Some(answer)), Ok(CHECK_INTERVAL));
            }

            confirm(&watch);
            let question = watch.next(Instant::ZERO, &status, &nodes, Condition::Intact);
            assert!(matches!(question, Some(Question::Request(None, _))), "{question:?}");
            assert_eq!(watch.answered(Some(Ok(()))), Ok(ANSWERED_PAUSE));
        }
    }

    #[test]
    fn a_node_whose_addresses_are_refused_stops() {
        let (mut watch, status, nodes) = moved();
        watch.next(Instant::ZERO, &status, &nodes, Condition::Intact);
        let refused = Failure::new(Code::MembershipRefused, "a loopback address");
        assert_eq!(watch.answered(Some(Err(refused.clone()))), Err(refused));
    }

    #[test]
    fn the_only_node_of_a_cluster_replicates_its_addresses_at_once() {
        let (_, status, nodes) = moved();
        let status = RaftStatus { role: Role::Leader, leader: Some(OWN), ..status };
        let book = AddressBook::new(OWN, at("new"), &nodes[..1]);
        let mut watch = MembershipWatch::new(OWN, Arc::new(book), Instant::ZERO);
        let question = watch.next(Instant::ZERO, &status, &nodes[..1], Condition::Intact);
        assert!(matches!(question, Some(Question::Request(None, _))), "{question:?}");
    }

    #[test]
    fn a_node_without_state_asks_every_node_to_admit_it_and_for_addresses() {
        let (mut watch, mut status, _) = moved();
        status.role = Role::Enrolled;
        let asked: Vec<Question> = (0..4)
            .filter_map(|_| watch.next(Instant::ZERO, &status, &[], Condition::Intact))
            .collect();
        let admits = |question: &Question, to| match question {
            Question::Request(node, ClientRequest::Membership(..)) => *node == Some(NodeId(to)),
            _ => false,
        };
        assert!(admits(&asked[0], 2) && admits(&asked[1], 3), "{asked:?}");
        assert_eq!(asked[2..], [2, 3].map(|to| Question::Addresses(NodeId(to))));
    }

    #[test]
    fn a_node_with_a_frozen_state_also_asks_a_leader_that_its_list_lacks() {
        let (mut watch, mut status, nodes) = moved();
        status.leader = Some(NodeId(4));
        let asked = [(); 3].map(|()| watch.next(Instant::ZERO, &status, &nodes, Condition::Frozen));
        assert_eq!(asked, [2, 3, 4].map(|to| Some(Question::Addresses(NodeId(to)))));
    }

    #[test]
    fn a_learner_tells_every_node_where_it_is_while_the_leader_it_knows_is_gone() {
        let (mut watch, status, nodes) = moved();
        confirm(&watch);
        let mut receivers = Vec::new();
        for _ in 0..8 {
            let answer = match watch.next(Instant::ZERO, &status, &nodes, Condition::Intact) {
                Some(Question::Addresses(to)) => {
                    receivers.push(to);
                    Ok(())
                }
                _ => Err(Failure::new(Code::Unavailable, "the leader does not answer")),
            };
            watch.answered(Some(answer)).expect("it goes on");
        }
        assert!(receivers.contains(&NodeId(2)) && receivers.contains(&NodeId(3)), "{receivers:?}");
    }
}
