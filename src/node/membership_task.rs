//! Sends the questions of `MembershipWatch`, by which a node joins, and learns of its removal.

use std::sync::Arc;

use ratoon_core::replica::{MembershipWatch, Question};
use ratoon_model::types::Code;
use ratoon_raft::Route;

use super::shared::Shared;
use super::{NodeError, addresses, calls};

/// Asks the cluster to admit this node and to store its addresses. Stops the node if it was
/// removed.
pub(super) async fn watch_membership(shared: Arc<Shared>) {
    let now = || shared.clock.now().instant;
    let mut watch = MembershipWatch::new(shared.id(), shared.addresses.clone(), now());
    let mut logged = None;
    loop {
        let raft_status = shared.published.borrow().raft_status.clone();
        let nodes = shared.nodes.borrow().clone();
        let condition = shared.live.health.condition();
        let answer = match watch.next(now(), &raft_status, &nodes, condition) {
            None => None,
            Some(Question::Addresses(node)) => Some(addresses::exchange(&shared, node).await),
            Some(Question::Request(Some(node), request)) => {
                Some(calls::send(&shared, node, &request).await.map(|_| ()))
            }
            Some(Question::Request(None, request)) => {
                Some(shared.submit(request, Route::AnyLeader).await.map(|_| ()))
            }
        };
        if let Some(Err(failure)) = &answer
            && logged.replace(failure.code) != Some(failure.code)
        {
            slog::info!(shared.logger, "the cluster does not answer this node yet";
                "error" => %failure);
        }
        match watch.answered(answer) {
            Ok(pause) => tokio::time::sleep(pause).await,
            Err(failure) if failure.code == Code::Unauthenticated => return shared.end_removed(),
            Err(failure) => return shared.fail(NodeError::AddressRefused(failure)),
        }
    }
}
