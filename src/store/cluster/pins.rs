//! The pins of snapshot receivers. A pin keeps the Raft log that its receiver will need after the
//! snapshot.

use ratoon_model::types::{Code, Failure, Index, NodeId, Pin, SnapshotId};

use super::membership::{node_not_found, put_pin};
use crate::error::RequestError;
use crate::tables::PINS;
use crate::transaction::Transaction;
use crate::transaction::hooks::{self, Event};

/// Sets or renews a pin. For the same snapshot it only moves forward, so that a delayed renewal
/// has no effect. A renewal without a snapshot keeps the previous snapshot.
pub fn set_pin(
    tx: &mut Transaction<'_>,
    receiver: NodeId,
    index: Index,
    snapshot: Option<(SnapshotId, NodeId)>,
) -> Result<(), RequestError> {
    if !tx.state.nodes.contains_key(&receiver) {
        return Err(node_not_found(receiver).into());
    }
    if index > tx.index() {
        let message = format!("a pin at {index} is ahead of the log, which is at {}", tx.index());
        return Err(Failure::new(Code::InvalidArgument, message).into());
    }
    hooks::announce(tx, Event::SnapshotPinned(receiver))?;
    let pinned = tx.state.pins.get(&receiver);
    let (index, snapshot) = match pinned {
        None => (index, snapshot),
        Some(pin) => {
            let id = |snapshot: Option<(SnapshotId, NodeId)>| snapshot.map(|(id, _)| id);
            let another = snapshot.is_some() && id(snapshot) != id(pin.snapshot);
            let index = if another { index } else { index.max(pin.index) };
            (index, snapshot.or(pin.snapshot))
        }
    };
    put_pin(tx, Pin { receiver, index, snapshot, renewed_at: tx.time().monotonic });
    Ok(())
}

pub fn release_pin(tx: &mut Transaction<'_>, receiver: NodeId) {
    if tx.state.pins.remove(&receiver).is_some() {
        PINS.delete(tx, &receiver);
        tx.pins_changed = true;
    }
}
