//! Applies a conf change entry. See `cluster/membership.rs`.

use bytes::Bytes;
use ratoon_model::types::{Code, ConfState, Failure, MembershipChange};

use crate::cluster::keyring;
use crate::cluster::membership::{add_learner, node_not_found, remove_node, take_conf_state};
use crate::commands::PlannedRequest;
use crate::error::RequestError;
use crate::transaction::hooks::{self, Event};
use crate::transaction::plan::Effect;
use crate::transaction::{Transaction, audit};

/// Stores Raft's new membership, and executes the command in the change's context. The session
/// of such a request is ignored: Raft has made the change anyway, and the command is
/// idempotent.
pub fn change_membership(
    tx: &mut Transaction<'_>,
    context: &Bytes,
    conf_state: &ConfState,
) -> Result<(), RequestError> {
    let before = take_conf_state(tx, conf_state);
    if context.is_empty() {
        return Ok(());
    }
    let Some(PlannedRequest { client, plan, .. }) = super::open(tx, context)? else {
        return Ok(());
    };

    match plan.effect {
        Effect::Membership(MembershipChange::AddLearner(node)) => {
            hooks::announce(tx, Event::LearnerAdded(node))?;
            add_learner(tx, node, &before)?;
        }
        Effect::Membership(MembershipChange::Promote(node)) => {
            if !tx.state.nodes.contains_key(&node) {
                return Err(node_not_found(node).into());
            }
        }
        Effect::Membership(MembershipChange::Remove(node)) => {
            keyring::remove_node_keys(tx, node)?;
            remove_node(tx, node)?;
        }
        _ => {
            let message = "a conf change contains a command that is not a membership change";
            return Err(Failure::new(Code::InvalidArgument, message).into());
        }
    }

    if let Some(audit) = plan.rules.audit {
        // The node that received the request has checked the permissions. Raft has made the
        // change anyway.
        tx.client = client.and_then(|it| tx.state.register.clients.get(&it.name).cloned());
        audit::audit(tx, audit)?;
    }
    Ok(())
}
