//! Lets an operator resolve a *dispute*: the replicas' data differs, and no majority agrees on what
//! is right, so no automatic repair is possible.
//!
//! The operator names one node to *trust*. Normally, all other nodes then replace their state with
//! a copy of that node's. If the trusted node is corrupt itself, it is repaired first, and keeps
//! its own rows wherever the others cannot decide.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use ratoon_model::proto::v1::{NodeStatus, StatusResponse};
use ratoon_model::types::{Code, Failure, Name, NodeId};

use super::{CallKind, Host, ScrubCall, Trust, ask};

/// Tells the nodes to trust the node `trusted`, and returns the nodes that have begun to replace
/// their state. `status` must cover all nodes.
pub async fn end_dispute(
    host: &Arc<dyn Host>,
    status: &StatusResponse,
    client: &Name,
    trusted: NodeId,
) -> Result<Vec<u64>, Failure> {
    let informed = nodes_to_inform(status, trusted)?;
    slog::warn!(host.logger(), "an operator trusts one node";
        "trusted" => trusted.0, "client" => %client);
    let trust = Trust { node: trusted.0, client: client.to_string() };
    let call = ScrubCall { kind: Some(CallKind::Trust(trust)), ..ScrubCall::default() };
    let calls: Vec<_> =
        informed.iter().map(|node| ask(host, NodeId(*node), &call, Duration::ZERO)).collect();
    join_all(calls).await.into_iter().try_for_each(|answer| answer.map(drop))?;
    Ok(informed)
}

/// The nodes that must learn of the decision. Fails unless there is a dispute, and the node can be
/// trusted.
fn nodes_to_inform(status: &StatusResponse, trusted: NodeId) -> Result<Vec<u64>, Failure> {
    let refuse = |message, hint| Err(Failure::new(Code::ConditionFailed, message).hint(hint));
    let Some(node) = status.nodes.iter().find(|node| node.id == trusted.0) else {
        return Err(Failure::new(Code::NodeNotFound, format!("no node {trusted} is enrolled")));
    };
    if !has_dispute(status) {
        let message = "there is no dispute to end".to_owned();
        return refuse(message, "`ratoon cluster scrub --now` compares the nodes");
    }
    // A quarantined node is known to have wrong data. A node without a data age has no state, or
    // has not responded.
    let integrity = node.integrity.as_ref().filter(|integrity| !integrity.quarantined);
    let (Some(integrity), Some(_)) = (integrity, node.data_age_ms) else {
        let message = format!("node {trusted} is quarantined, or unreachable");
        return refuse(message, "trust another node, or restore a backup");
    };
    // Each other node must replay its log on top of the trusted state, so no log may begin after
    // it.
    if status.nodes.iter().any(|other| other.first_index > node.applied_index + 1) {
        let message = format!("node {trusted} lacks acknowledged writes");
        return refuse(message, "trust a node that is up to date");
    }
    if !integrity.corruption.is_empty() {
        // The trusted node is corrupt, and its own repair needs the rows of the other nodes. So
        // they must not replace their rows yet.
        return Ok(vec![trusted.0]);
    }
    // A node that waits for its first snapshot has nothing to replace.
    let has_copy = |other: &&NodeStatus| other.id != trusted.0 && other.last_index > 0;
    Ok(status.nodes.iter().filter(has_copy).map(|other| other.id).collect())
}

fn has_dispute(status: &StatusResponse) -> bool {
    let mut findings = status.nodes.iter().filter_map(|node| node.integrity.as_ref());
    findings.any(|found| !found.alarm.is_empty() || !found.repair_failure.is_empty())
        || status.scrub.as_ref().is_some_and(|scrub| !scrub.alarm.is_empty())
}

#[cfg(test)]
mod tests {
    use ratoon_model::proto::v1::Integrity;

    use super::*;

    /// Three nodes at index 9, of which the third has raised an alarm.
    fn informed(change: impl FnOnce(&mut [NodeStatus])) -> Result<Vec<u64>, String> {
        let node = |id, alarm: &str| NodeStatus {
            id,
            applied_index: 9,
            last_index: 9,
            data_age_ms: Some(0),
            integrity: Some(Integrity { alarm: alarm.to_owned(), ..Integrity::default() }),
            ..NodeStatus::default()
        };
        let mut nodes = vec![node(1, ""), node(2, ""), node(3, "no majority agrees")];
        change(&mut nodes);
        let status = StatusResponse { nodes, ..StatusResponse::default() };
        nodes_to_inform(&status, NodeId(1)).map_err(|failure| failure.message)
    }

    fn integrity(node: &mut NodeStatus) -> &mut Integrity {
        node.integrity.as_mut().unwrap()
    }

    #[test]
    fn the_others_replace_their_state_unless_the_trusted_node_is_corrupt_itself() {
        assert_eq!(informed(|_| {}), Ok(vec![2, 3]));
        assert_eq!(informed(|nodes| nodes[1].last_index = 0), Ok(vec![3]));
        assert_eq!(informed(|nodes| integrity(&mut nodes[0]).corruption.push('x')), Ok(vec![1]));
    }

    #[test]
    fn trust_needs_a_dispute_and_a_node_that_serves_and_has_all_writes() {
        let refusal = |change: fn(&mut [NodeStatus])| informed(change).unwrap_err();
        assert!(refusal(|nodes| integrity(&mut nodes[2]).alarm.clear()).contains("no dispute"));
        assert!(
            refusal(|nodes| integrity(&mut nodes[0]).quarantined = true).contains("quarantined")
        );
        assert!(refusal(|nodes| nodes[0].data_age_ms = None).contains("unreachable"));
        assert!(refusal(|nodes| nodes[1].first_index = 11).contains("lacks acknowledged"));
        assert!(refusal(|nodes| nodes[0].id = 7).contains("no node 1"));
    }
}
