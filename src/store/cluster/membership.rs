//! Records the membership changes that Raft has committed.
//!
//! Raft decides who is a member. The state stores the membership with the applied index, for
//! snapshots. The state machine cannot refuse a change, because Raft has adopted it already.

use ratoon_model::types::{Code, ConfState, Failure, NodeId, Pin};

use super::pins::release_pin;
use crate::error::RequestError;
use crate::stored::{self, AtIndex};
use crate::tables::{CONF_STATE, NODES, PINS, PRIORITIES, REMOVED_NODES};
use crate::transaction::Transaction;

pub fn take_conf_state(tx: &mut Transaction<'_>, conf_state: &ConfState) -> ConfState {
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
pub fn add_learner(
    tx: &mut Transaction<'_>,
    node: NodeId,
    before: &ConfState,
) -> Result<(), Failure> {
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
                renewed_at: tx.time().monotonic,
            },
        );
    }
    Ok(())
}

pub fn remove_node(tx: &mut Transaction<'_>, node: NodeId) -> Result<(), Failure> {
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
