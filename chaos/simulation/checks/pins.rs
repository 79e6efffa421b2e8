//! Each receiver has at most one pin and is a known node. A pin is not released while its receiver
//! may need it, nor by a leader that has not applied its last renewal. Once faults are over, no pin
//! remains.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use ratoon_model::codec;
use ratoon_model::log::LogEntry;
use ratoon_model::types::{Command, Committed, Index, Node, NodeId, Payload, Pin, Term};

use super::disk_space::command_in;

/// The pins that the committed entries have set and not yet released.
#[derive(Default)]
pub struct Pins {
    /// The last `SetPin` of each receiver: the pinned index, the commit time, and the index of the entry.
    set: BTreeMap<NodeId, (Index, u64, Index)>,
    /// For each proposed `ReleasePin`, by index and term: the index that its leader had applied.
    releases: BTreeMap<(Index, Term), Index>,
    time_ms: u64,
}

impl Pins {
    /// Called when a leader that has applied the log up to `applied` writes an entry of its own
    /// term. Returns whether the entry renews a pin.
    pub fn leader_writes(&mut self, entry: &LogEntry, applied: Index) -> bool {
        match command_in(entry) {
            Some(Command::SetPin(pin)) => return self.set.contains_key(&NodeId(pin.receiver)),
            Some(Command::ReleasePin(_)) => self.note_release((entry.index, entry.term), applied),
            _ => {}
        }
        false
    }

    pub(super) fn note_release(&mut self, entry: (Index, Term), applied: Index) {
        self.releases.insert(entry, applied);
    }

    /// Checks the next committed entry. It may release a pin only if the pin was not renewed for
    /// `age_ms`, or if `is_excused` returns true: the receiver no longer needs the pin, or the log
    /// of a node is longer than pins permit.
    pub fn follow(
        &mut self,
        entry: &Committed,
        age_ms: u64,
        is_excused: impl FnOnce(NodeId, Index) -> bool,
    ) -> Result<()> {
        let Payload::Command(bytes) = &entry.payload else { return Ok(()) };
        let Ok((time, request)) = codec::decode_entry(bytes.clone()) else { return Ok(()) };
        self.time_ms = self.time_ms.max(time.as_millis());
        let Ok(request) = codec::decode_request(request) else { return Ok(()) };
        match request.command {
            Command::SetPin(pin) => {
                self.set.insert(NodeId(pin.receiver), (pin.index, self.time_ms, entry.index));
            }
            Command::ReleasePin(release) => {
                let receiver = NodeId(release.receiver);
                let Some((index, renewed, renewed_by)) = self.set.remove(&receiver) else {
                    return Ok(());
                };
                let applied = self.releases.remove(&(entry.index, entry.term));
                ensure!(
                    applied.is_none_or(|applied| applied >= renewed_by),
                    "the pin of node {receiver} is released by a leader that has not applied its renewal \
                     in entry {renewed_by}"
                );
                let idle_ms = self.time_ms - renewed;
                ensure!(
                    idle_ms >= age_ms || is_excused(receiver, index),
                    "the pin of node {receiver} at {index} is released {idle_ms} ms after its last \
                     renewal, but it is stale only after {age_ms} ms"
                );
            }
            _ => {}
        }
        Ok(())
    }
}

/// Checks the pins in a node's state, at any time.
pub fn check(node: NodeId, pins: &[Pin], nodes: &[Node]) -> Result<()> {
    let mut receivers = BTreeSet::new();
    for pin in pins {
        ensure!(
            receivers.insert(pin.receiver),
            "node {node} has two pins for receiver {}: {pins:?}",
            pin.receiver
        );
        ensure!(
            nodes.iter().any(|known| known.id == pin.receiver),
            "node {node} has a pin for {}, which is not an enrolled node",
            pin.receiver
        );
    }
    Ok(())
}

/// Checks that no pins remain after all nodes have converged.
pub fn check_released(node: NodeId, pins: &[Pin]) -> Result<()> {
    match pins.first() {
        Some(pin) => anyhow::bail!("node {node} has not released {pin:?}"),
        None => Ok(()),
    }
}
