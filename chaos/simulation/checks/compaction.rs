//! Compaction keeps the entries that a node must replay after a crash, and the entries that a
//! receiver has pinned.

use anyhow::{Result, ensure};
use ratoon_model::log::LogStart;
use ratoon_model::types::{Index, NodeId, Pin};

/// Called when a node compacts its log up to `start`; its state is durable up to `persisted`.
pub fn check(node: NodeId, start: LogStart, persisted: Index, pins: &[Pin]) -> Result<()> {
    ensure!(
        start.index <= persisted,
        "it drops the log up to {}, but its state is only durable up to {persisted}",
        start.index
    );
    for pin in pins.iter().filter(|pin| pin.receiver != node) {
        ensure!(
            start.index <= pin.index,
            "it drops the log up to {}, but node {} has pinned the entries after {}",
            start.index,
            pin.receiver,
            pin.index
        );
    }
    Ok(())
}
