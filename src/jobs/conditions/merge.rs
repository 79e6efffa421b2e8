//! Combines the health conditions of all nodes into the list that a client sees.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::limits::{CHANNEL_DOWN_AFTER, HANDSHAKE_TIMEOUT};
use ratoon_model::proto::v1::{HealthCondition, NodeStatus, StatusResponse};
use ratoon_model::types::ConditionCode;

use super::{advice, node, node_name};

/// How long a node counts as starting. Within this time, the other nodes have connected to it.
const START_TIME: Duration = HANDSHAKE_TIMEOUT.saturating_add(CHANNEL_DOWN_AFTER);

/// Returns the health conditions of the whole cluster, the most severe first. Each appears once,
/// as the node that has seen it longest reports it. An undecided report counts only if there is no
/// other.
pub fn of_cluster(status: &StatusResponse) -> Vec<HealthCondition> {
    let reported = status.nodes.iter().flat_map(|node| &node.conditions);
    let reported =
        reported.filter(|condition| !is_about_starting_node(condition, &status.nodes)).cloned();
    let mut all: Vec<HealthCondition> = seen_by_caller(status).chain(reported).collect();

    // A node without a leader cannot know that it alone is cut off.
    if status.nodes.iter().any(|node| node.reachable && node.leader == node.id) {
        let code = ConditionCode::NoLeader.as_str();
        for condition in all.iter_mut().filter(|condition| condition.code == code) {
            advice::OTHERS_HAVE_LEADER.clone_into(&mut condition.advice);
        }
    }

    all.sort_by_key(|condition| (condition.advice != advice::UNDECIDED, condition.age_ms));
    let position = |condition: &HealthCondition| {
        (
            Reverse(condition.severity),
            ConditionCode::parse(&condition.code),
            // A newer node may report codes that this release does not know.
            condition.code.clone(),
            condition.subject.clone(),
        )
    };
    let oldest: BTreeMap<_, _> =
        all.into_iter().map(|condition| (position(&condition), condition)).collect();
    oldest.into_values().collect()
}

/// Returns the health conditions that the status request itself has revealed: unreachable nodes,
/// and nodes without a leader. These need no grace period, because the client has already run into
/// them.
fn seen_by_caller(status: &StatusResponse) -> impl Iterator<Item = HealthCondition> {
    let (reachable, silent): (Vec<_>, Vec<_>) =
        status.nodes.iter().partition(|node| node.reachable);
    let leaderless = reachable.iter().filter(|node| status.leader == 0 && node.leader == 0);
    let mut found: Vec<_> = leaderless.map(|leaderless| node::no_leader(leaderless)).collect();

    // The leader knows best why a node is silent.
    if let Some(witness) = reachable.iter().max_by_key(|node| node.id == status.leader) {
        for silent in silent {
            let evidence = match silent.matched_index {
                0 => String::new(),
                index => format!("; it has the log up to index {index}"),
            };
            found.push(node::unreachable(witness, silent.id, &evidence));
        }
    }
    found.into_iter().map(|finding| finding.condition(Duration::ZERO))
}

fn is_about_starting_node(condition: &HealthCondition, nodes: &[NodeStatus]) -> bool {
    let mut starting =
        nodes.iter().filter(|node| node.reachable && node.uptime_ms <= milliseconds(START_TIME));
    condition.code == ConditionCode::NodeUnreachable.as_str()
        && starting.any(|node| node_name(node.id) == condition.subject)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::Finding;

    fn node(id: u64, conditions: &[(ConditionCode, &str, u64)]) -> NodeStatus {
        let condition = |(code, subject, age): &(ConditionCode, &str, u64)| {
            Finding::new(*code, subject, String::new()).condition(Duration::from_millis(*age))
        };
        NodeStatus {
            id,
            reachable: true,
            leader: 1,
            uptime_ms: 60_000,
            conditions: conditions.iter().map(condition).collect(),
            ..Default::default()
        }
    }

    fn merged(nodes: Vec<NodeStatus>) -> Vec<String> {
        let all = of_cluster(&StatusResponse { leader: 1, nodes, ..Default::default() });
        all.iter()
            .map(|found| format!("{} {} {}", found.code, found.subject, found.age_ms))
            .collect()
    }

    #[test]
    fn what_several_nodes_report_appears_once_and_the_worst_comes_first() {
        let first =
            node(1, &[(ConditionCode::WatchLost, "a/s", 5), (ConditionCode::WatchLost, "a/t", 1)]);
        let second = node(
            2,
            &[(ConditionCode::WatchLost, "a/s", 9), (ConditionCode::DiskFull, "node 2", 1)],
        );
        assert_eq!(
            merged(vec![first, second]),
            ["disk_full node 2 1", "watch_lost a/s 9", "watch_lost a/t 1"]
        );
    }

    #[test]
    fn a_node_is_unreachable_as_soon_as_it_does_not_answer_and_until_it_does() {
        assert_eq!(
            merged(vec![node(1, &[]), NodeStatus { id: 2, ..Default::default() }]),
            ["node_unreachable node 2 0"]
        );
        let missing = || node(1, &[(ConditionCode::NodeUnreachable, "node 2", 7)]);
        assert!(merged(vec![missing(), NodeStatus { uptime_ms: 500, ..node(2, &[]) }]).is_empty());
        assert_eq!(
            merged(vec![missing(), node(2, &[])]),
            ["node_unreachable node 2 7"],
            "a partial partition"
        );
    }

    #[test]
    fn what_a_node_sees_now_counts_more_than_what_another_last_knew() {
        let mut former_leader = node(2, &[(ConditionCode::QuorumAtRisk, "", 9)]);
        former_leader.conditions[0].advice = advice::UNDECIDED.to_owned();
        let leader = node(1, &[(ConditionCode::QuorumAtRisk, "", 5)]);
        assert_eq!(merged(vec![leader, former_leader]), ["quorum_at_risk  5"]);
    }

    #[test]
    fn a_node_without_a_leader_is_not_told_to_recover_a_cluster_that_has_one() {
        let nodes = vec![node(1, &[]), node(2, &[(ConditionCode::NoLeader, "node 2", 9)])];
        let all = of_cluster(&StatusResponse { leader: 1, nodes, ..Default::default() });
        assert_eq!(all[0].advice, advice::OTHERS_HAVE_LEADER);
    }
}
