//! Advice for the conditions that have several causes. The advice of a code is for the case that
//! nothing is known about the cause.
//!
//! Removing or replacing a node and `ratoon cluster recover` destroy something, so they are never
//! advised while the evidence says that the missing nodes may be intact.

use ratoon_model::proto::v1::peer_channel::{Cause, Kind, State};
use ratoon_model::proto::v1::{NodeStatus, PeerChannel};
use ratoon_model::types::ConditionCode as Code;

use super::is_current;
use super::node::{connected_voters, raft_channel};

pub(super) const UNDECIDED: &str =
    "this cannot be checked at present; resolve the other conditions first";
pub(super) const OTHERS_HAVE_LEADER: &str =
    "the cluster has a leader; repair the network between it and this node";
pub(super) const NEVER_CONNECTED: &str =
    "start it, or repair its network; if it is no longer wanted: `ratoon node remove`";
pub(super) const UNCONFIRMED_ADDRESS: &str = "check its `advertise.*` settings, and the network to that address; the old address stays in use";
pub(super) const TORN_TAIL: &str = "start all voters: it votes once it has heard from each; if one is lost for \
    good, accept the risk by deleting raft/TORN in this node's data directory, and restart it";

/// For a channel that does not work. `None` if the peer may simply be down.
pub(super) fn channel(channel: &PeerChannel) -> Option<&'static str> {
    match (channel.cause(), channel.state()) {
        (Cause::WrongAddress, _) => Some(
            "the address is wrong: repair its DNS name, or restart that node with the right `advertise.*` settings and with `--peer`; see docs/operating/cluster.md",
        ),
        (Cause::Refused, _) => {
            Some("the node runs, but one of the two refuses the other; their logs say why")
        }
        (Cause::LargeDatagramsLost, _) | (Cause::Unknown, State::Blocked) => {
            Some(Code::ChannelBlocked.advice())
        }
        (Cause::Unknown, _) => None,
    }
}

/// For a peer that the node with this status cannot reach.
pub(super) fn unreachable(status: &NodeStatus, peer: u64) -> &'static str {
    let raft = raft_channel(status, peer);
    if raft.is_some_and(|raft| raft.state() == State::Up) {
        "it is connected, but does not respond; check its log, and the load of its machine"
    } else if let Some(advice) = raft.and_then(channel) {
        advice
    } else if status.leader == 0 || !is_current(status) {
        // It may be this node that is cut off.
        "start it, or repair the network between the two nodes"
    } else {
        Code::NodeUnreachable.advice()
    }
}

pub(super) fn no_leader(status: &NodeStatus) -> &'static str {
    let hides_voter = |to: &PeerChannel| {
        to.kind() == Kind::Raft && status.voters.contains(&to.peer) && channel(to).is_some()
    };
    if !status.voters.contains(&status.id) {
        "this node does not vote; check its network, and run `ratoon status` on a voter"
    } else if status.channels.iter().any(hides_voter) {
        "other voters may be running; repair the channels to them, as the other conditions advise"
    } else if 2 * connected_voters(status) > status.voters.len() {
        "a quorum is connected, and should elect one; if not, check the logs and disks of the voters"
    } else {
        Code::NoLeader.advice()
    }
}

pub(super) fn data_old(status: &NodeStatus) -> &'static str {
    if status.transfers.iter().any(|transfer| transfer.finished_unix_ms == 0) {
        "wait for its snapshot; its stale reads are this old"
    } else if status.leader == 0 {
        "it catches up once it has a leader; its stale reads are this old"
    } else {
        Code::DataOld.advice()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1, without a leader, and with both other voters behind such a channel.
    fn leaderless(state: State, cause: Cause) -> NodeStatus {
        let channel = |peer| PeerChannel {
            peer,
            kind: Kind::Raft.into(),
            state: state.into(),
            cause: cause.into(),
            ..Default::default()
        };
        let channels = vec![channel(2), channel(3)];
        NodeStatus { id: 1, voters: vec![1, 2, 3], channels, ..Default::default() }
    }

    #[test]
    fn only_a_voter_that_hears_nothing_of_a_quorum_is_told_of_recover() {
        let silence = leaderless(State::Unreachable, Cause::Unknown);
        assert!(no_leader(&silence).contains("recover"));

        let others = [
            NodeStatus { voters: Vec::new(), ..silence.clone() },
            NodeStatus { id: 4, ..silence },
            leaderless(State::Unreachable, Cause::WrongAddress),
            leaderless(State::Unreachable, Cause::Refused),
            leaderless(State::Unreachable, Cause::LargeDatagramsLost),
            leaderless(State::Blocked, Cause::Unknown),
            leaderless(State::Up, Cause::Unknown),
        ];
        for status in others {
            assert!(!no_leader(&status).contains("recover"), "{status:?}");
        }
    }

    #[test]
    fn only_a_working_cluster_is_told_to_replace_a_node_and_only_one_that_may_be_lost() {
        let advice = |state, cause| {
            let status = NodeStatus { leader: 1, data_age_ms: Some(0), ..leaderless(state, cause) };
            unreachable(&status, 2)
        };
        assert!(advice(State::Unreachable, Cause::Unknown).contains("replace"));
        assert!(advice(State::Unreachable, Cause::WrongAddress).contains("--peer"));
        assert!(advice(State::Blocked, Cause::WrongAddress).contains("--peer"));
        assert!(advice(State::Blocked, Cause::Unknown).contains("UDP"));
        assert!(!advice(State::Up, Cause::Unknown).contains("replace"));
        assert!(
            !unreachable(&leaderless(State::Unreachable, Cause::Unknown), 2).contains("replace")
        );
    }
}
