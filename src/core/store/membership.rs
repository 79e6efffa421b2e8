//! Records the membership changes that Raft has committed.
//!
//! Raft decides who is a member. The state stores the membership with the applied index, for
//! snapshots. The state machine cannot refuse a change, because Raft has adopted it already.

use bytes::Bytes;
use ratoon_model::types::{Code, ConfState, Failure, MembershipChange, NodeId, Pin};

use super::commands::{Effect, PlannedRequest};
use super::error::{RequestError, StateError};
use super::pins::release_pin;
use super::stored::{self, AtIndex};
use super::tables::{CONF_STATE, NODES, PINS, PRIORITIES, REMOVED_NODES};
use super::transaction::Transaction;
use super::{apply, audit, keyring};
use crate::store::hooks::{self, Event};

/// Stores Raft's new membership, and executes the command in the change's context. The session
/// of such a request is ignored: Raft has made the change anyway, and the command is
/// idempotent.
pub fn change_membership(
    tx: &mut Transaction<'_>,
    context: &Bytes,
    conf_state: &ConfState,
) -> Result<Result<(), Failure>, StateError> {
    let before = take_conf_state(tx, conf_state);
    if context.is_empty() {
        return Ok(Ok(()));
    }

    let request = match apply::open(tx, context)? {
        Ok(Some((request, _))) => request,
        Ok(None) => return Ok(Ok(())),
        Err(failure) => return Ok(Err(failure)),
    };

    let PlannedRequest { client, plan, .. } = request;
    let changed = match plan.effect {
        Effect::Membership(MembershipChange::AddLearner(node)) => {
            hooks::announce(tx, Event::LearnerAdded(node))?;
            add_learner(tx, node, &before)
        }
        Effect::Membership(MembershipChange::Promote(node)) => {
            if tx.state.nodes.contains_key(&node) { Ok(()) } else { Err(node_not_found(node)) }
        }
        Effect::Membership(MembershipChange::Remove(node)) => {
            keyring::remove_node_keys(tx, node)?;
            remove_node(tx, node)
        }
        _ => Err(Failure::new(
            Code::InvalidArgument,
            "a conf change contains a command that is not a membership change",
        )),
    };

    if let (Ok(()), Some(audit)) = (&changed, plan.rules.audit) {
        // The node that received the request has checked the permissions. Raft has made the
        // change anyway.
        tx.client = client.and_then(|it| tx.state.register.clients.get(&it.name).cloned());
        audit::audit(tx, audit)?;
    }
    Ok(changed)
}

fn take_conf_state(tx: &mut Transaction<'_>, conf_state: &ConfState) -> ConfState {
    let mut after = conf_state.clone();
    let ConfState { voters, learners, voters_outgoing, learners_next, auto_leave: _ } = &mut after;
    // Raft's lists are unordered; replicas must store equal rows.
    for list in [voters, learners, voters_outgoing, learners_next] {
        list.sort_unstable();
    }
    if after != tx.state.conf_state {
        CONF_STATE.put(tx, &(), &stored::ConfState::from(&after));
    }
    std::mem::replace(&mut tx.state.conf_state, after)
}

/// Pins the Raft log for a new member, but only the entries after this one, because every
/// snapshot that the member can receive includes this entry.
fn add_learner(tx: &mut Transaction<'_>, node: NodeId, before: &ConfState) -> Result<(), Failure> {
    if !tx.state.nodes.contains_key(&node) {
        return Err(node_not_found(node));
    }
    if !before.contains(node) {
        put_pin(
            tx,
            Pin {
                receiver: node,
                index: tx.index(),
                snapshot: None,
                renewed_ms: tx.time().monotonic_ms,
            },
        );
    }
    Ok(())
}

fn remove_node(tx: &mut Transaction<'_>, node: NodeId) -> Result<(), Failure> {
    let removed = tx.state.nodes.remove(&node).ok_or_else(|| node_not_found(node))?;
    if removed.priority != 0 {
        PRIORITIES.delete(tx, &node);
    }
    tx.nodes_changed = true;
    NODES.delete(tx, &node);
    let index = tx.index();
    REMOVED_NODES.put(tx, &node, &AtIndex { index });
    release_pin(tx, node);
    Ok(())
}

pub fn set_priority(
    tx: &mut Transaction<'_>,
    id: NodeId,
    priority: i32,
) -> Result<(), RequestError> {
    let node = tx.state.nodes.get_mut(&id).ok_or_else(|| node_not_found(id))?;
    node.priority = priority;
    tx.nodes_changed = true;
    match priority {
        0 => PRIORITIES.delete(tx, &id),
        _ => PRIORITIES.put(tx, &id, &stored::Priority(priority)),
    }
    Ok(())
}

pub fn put_pin(tx: &mut Transaction<'_>, pin: Pin) {
    PINS.put(tx, &pin.receiver, &stored::Pin::from(&pin));
    tx.state.pins.insert(pin.receiver, pin);
    tx.pins_changed = true;
}

pub fn node_not_found(node: NodeId) -> Failure {
    Failure::new(Code::NodeNotFound, format!("node {node} is not enrolled, or was removed"))
}
