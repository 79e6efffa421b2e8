//! Membership changes, and the pins of snapshot receivers.
//!
//! Raft decides who is a member. The state stores the membership with the applied index, for
//! snapshots. The state machine cannot refuse a change, because Raft has adopted it already.

use bytes::Bytes;
use ratoon_model::types::{
    Code, ConfState, Failure, Index, MembershipChange, Node, NodeId, Pin, SnapshotId,
};

use super::apply::Execution;
use super::commands::{Effect, PlannedRequest};
use super::error::{RequestError, StateError};
use super::key::Key;
use super::stored::{self, AtIndex};

impl Execution<'_> {
    /// Stores Raft's new membership, and executes the command in the change's context. The session
    /// of such a request is ignored: Raft has made the change anyway, and the command is
    /// idempotent.
    pub fn change_membership(
        &mut self,
        context: &Bytes,
        conf_state: &ConfState,
    ) -> Result<Result<(), Failure>, StateError> {
        let before = self.take_conf_state(conf_state);
        if context.is_empty() {
            return Ok(Ok(()));
        }
        let request = match self.open(context)? {
            Ok(Some((request, _))) => request,
            Ok(None) => return Ok(Ok(())),
            Err(failure) => return Ok(Err(failure)),
        };
        let PlannedRequest { client, plan, .. } = request;
        let changed = match plan.effect {
            Effect::Membership(MembershipChange::AddLearner(node)) => {
                let has_packs = super::files::storage(&self.transaction)?.packs > 0;
                if has_packs && let Some(joining) = self.state.nodes.get(&node) {
                    self.put_node(Node { lacks_packs: true, ..joining.clone() });
                }
                self.note_uncompared(node)?;
                self.add_learner(node, &before)
            }
            Effect::Membership(MembershipChange::Promote(node)) => {
                match self.state.nodes.contains_key(&node) {
                    true => Ok(()),
                    false => Err(node_not_found(node)),
                }
            }
            Effect::Membership(MembershipChange::Remove(node)) => {
                self.remove_node_keys(node)?;
                self.remove_node(node)
            }
            _ => Err(Failure::new(
                Code::InvalidArgument,
                "a conf change contains a command that is not a membership change",
            )),
        };
        if let (Ok(()), Some(audit)) = (&changed, plan.rules.audit) {
            // The node that received the request has checked the permissions. Raft has made the
            // change anyway.
            self.client = client.and_then(|it| self.state.register.clients.get(&it.name).cloned());
            self.audit(audit)?;
        }
        Ok(changed)
    }

    fn take_conf_state(&mut self, conf_state: &ConfState) -> ConfState {
        let mut after = conf_state.clone();
        let ConfState { voters, learners, voters_outgoing, learners_next, auto_leave: _ } =
            &mut after;
        // Raft's lists are unordered; replicas must store equal rows.
        for list in [voters, learners, voters_outgoing, learners_next] {
            list.sort_unstable();
        }
        if after != self.state.conf_state {
            self.transaction.put(&Key::ConfState, &stored::ConfState::from(&after));
        }
        std::mem::replace(&mut self.state.conf_state, after)
    }

    /// Pins the Raft log for a new member, but only the entries after this one, because every
    /// snapshot that the member can receive includes this entry.
    fn add_learner(&mut self, node: NodeId, before: &ConfState) -> Result<(), Failure> {
        if !self.state.nodes.contains_key(&node) {
            return Err(node_not_found(node));
        }
        if !before.contains(node) {
            self.put_pin(Pin {
                receiver: node,
                index: self.index(),
                snapshot: None,
                renewed_ms: self.time().monotonic_ms,
            });
        }
        Ok(())
    }

    fn remove_node(&mut self, node: NodeId) -> Result<(), Failure> {
        let removed = self.state.nodes.remove(&node).ok_or_else(|| node_not_found(node))?;
        if removed.priority != 0 {
            self.transaction.delete(&Key::Priority(node));
        }
        self.nodes_changed = true;
        self.transaction.delete(&Key::Node(node));
        let index = self.index();
        self.transaction.put(&Key::RemovedNode(node), &AtIndex { index });
        self.release_pin(node);
        Ok(())
    }

    pub fn set_priority(&mut self, id: NodeId, priority: i32) -> Result<(), RequestError> {
        let node = self.state.nodes.get_mut(&id).ok_or_else(|| node_not_found(id))?;
        node.priority = priority;
        self.nodes_changed = true;
        match priority {
            0 => self.transaction.delete(&Key::Priority(id)),
            _ => self.transaction.put(&Key::Priority(id), &stored::Priority(priority)),
        }
        Ok(())
    }

    /// Sets or renews a pin. For the same snapshot it only moves forward, so that a delayed renewal
    /// has no effect. A renewal without a snapshot keeps the previous snapshot.
    pub fn set_pin(
        &mut self,
        receiver: NodeId,
        index: Index,
        snapshot: Option<(SnapshotId, NodeId)>,
    ) -> Result<(), RequestError> {
        if !self.state.nodes.contains_key(&receiver) {
            return Err(node_not_found(receiver).into());
        }
        if index > self.index() {
            let message =
                format!("a pin at {index} is ahead of the log, which is at {}", self.index());
            return Err(Failure::new(Code::InvalidArgument, message).into());
        }
        self.note_uncompared(receiver)?;
        let pinned = self.state.pins.get(&receiver);
        let (index, snapshot) = match pinned {
            None => (index, snapshot),
            Some(pin) => {
                let id = |snapshot: Option<(SnapshotId, NodeId)>| snapshot.map(|(id, _)| id);
                let another = snapshot.is_some() && id(snapshot) != id(pin.snapshot);
                let index = if another { index } else { index.max(pin.index) };
                (index, snapshot.or(pin.snapshot))
            }
        };
        self.put_pin(Pin { receiver, index, snapshot, renewed_ms: self.time().monotonic_ms });
        Ok(())
    }

    pub fn release_pin(&mut self, receiver: NodeId) {
        if self.state.pins.remove(&receiver).is_some() {
            self.transaction.delete(&Key::Pin(receiver));
            self.pins_changed = true;
        }
    }

    fn put_pin(&mut self, pin: Pin) {
        self.transaction.put(&Key::Pin(pin.receiver), &stored::Pin::from(&pin));
        self.state.pins.insert(pin.receiver, pin);
        self.pins_changed = true;
    }
}

pub fn node_not_found(node: NodeId) -> Failure {
    Failure::new(Code::NodeNotFound, format!("node {node} is not enrolled, or was removed"))
}
