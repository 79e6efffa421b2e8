//! Membership changes and leadership transfers. `raft` decides whether a change is safe; this
//! module decides whether its client may make it, and who leads after a shutdown.

use std::sync::Arc;
use std::time::Duration;

use ratoon_jobs::host::Host;
use ratoon_model::types::{
    Code, Consistency, Failure, Index, MembershipChange, NodeId, RegisteredClient, Role,
};
use ratoon_raft::{Answer, CheckedClient, ClientRequest, RaftStatus, Route};
use ratoon_store::read;
use slog::info;

use super::within;

/// The longest time that a shutdown waits for the next leader.
const HANDOVER_MAX: Duration = Duration::from_secs(2);

/// Returns the index at which the change was applied. The caller has checked the grants of `client`.
pub async fn change_membership(
    host: &Arc<dyn Host>,
    client: &RegisteredClient,
    change: MembershipChange,
) -> Result<Index, Failure> {
    // Raft adopts a membership change before the state machine could refuse it, so the newest
    // permissions are checked here. The leader refuses the change if an entry after `index`
    // modifies a client.
    let index = host.view(Consistency::Linearizable).await?.index;
    host.register().confirm(client, host.now())?;
    let checked = CheckedClient { name: client.name.clone(), index };
    let request = ClientRequest::Membership(change, Some(checked));
    match (host.request(request, Route::AnyLeader).await, change) {
        (Ok(Answer::Applied(index, _)), _) => Ok(index),
        (Ok(other), _) => Err(other.unexpected()),
        // Removal is idempotent.
        (Err(failure), MembershipChange::Remove(node)) if failure.code == Code::NodeNotFound => {
            let newest = host.view(Consistency::Linearizable).await?;
            read::removed_at(&*newest.view, node)?.ok_or(failure)
        }
        (Err(failure), _) => Err(failure),
    }
}

/// Like `change_membership`. Unless `force` is set, it refuses to remove a node whose packs (the
/// content of files) have too few copies on other nodes.
pub async fn remove_node(
    host: &Arc<dyn Host>,
    client: &RegisteredClient,
    node: NodeId,
    force: bool,
) -> Result<Index, Failure> {
    if !force {
        ratoon_files::require_removable(&*host.view(Consistency::Linearizable).await?.view, node)?;
    }
    change_membership(host, client, MembershipChange::Remove(node)).await
}

/// Transfers leadership to `to`. Returns the new leader once it has taken office.
pub async fn transfer_leader(host: &Arc<dyn Host>, to: NodeId) -> Result<NodeId, Failure> {
    match host.request(ClientRequest::TransferLeader(to), Route::AnyLeader).await? {
        Answer::Leader(leader) => Ok(leader),
        other => Err(other.unexpected()),
    }
}

/// Chooses the voter that should lead after `node` has stopped: the voter with the longest log.
/// Returns `None` if `node` does not lead, or is the only voter. For `matched`, see
/// `Core::matched_indexes`.
pub fn successor(node: NodeId, status: &RaftStatus, matched: &[(NodeId, Index)]) -> Option<NodeId> {
    if status.role != Role::Leader {
        return None;
    }
    let voters = &status.conf_state.voters;
    let others = matched.iter().filter(|(other, _)| *other != node && voters.contains(&other.0));
    others.max_by_key(|(_, index)| *index).map(|(other, _)| *other)
}

/// Transfers leadership to the `successor` before a shutdown, so that clients see no election
/// timeout. Returns whether the successor now leads. This node stops in either case.
pub async fn hand_over(host: &Arc<dyn Host>, to: NodeId) -> bool {
    let result = within(host, HANDOVER_MAX, transfer_leader(host, to)).await;
    let result = result.unwrap_or_else(|| Err(Failure::new(Code::Unavailable, "timed out")));
    if let Err(failure) = &result {
        info!(host.logger(), "leadership was not transferred"; "to" => to.0, "error" => %failure);
    }
    result.is_ok()
}
