//! Liveness: every transfer terminates. Some time after the last fault, no node is pulling a
//! snapshot or has staged files, and no source has a slot in use.

use anyhow::{Result, ensure};
use ratoon_model::types::NodeId;
use ratoon_snapshot_proto::TransferStatus;

/// Checks that a node's pull has ended and that it has no staged files.
pub fn check_receiver(
    node: NodeId,
    status: Option<&TransferStatus>,
    is_staging_empty: bool,
) -> Result<()> {
    if let Some(status) = status {
        let state = status.state.name();
        let source = status.source;
        let why = &status.stall_reason;
        ensure!(
            status.state.is_final(),
            "the pull of node {node} from node {source} has not ended: {state} {why}"
        );
    }
    ensure!(is_staging_empty, "node {node} still has staged files");
    Ok(())
}

pub fn check_source(node: NodeId, slots_taken: usize) -> Result<()> {
    ensure!(slots_taken == 0, "node {node} has {slots_taken} slots in use without a receiver");
    Ok(())
}
