//! Disk space accounting: how much the data of a node may still grow, and what it refuses to store.

use bytes::Bytes;
use ratoon_api::limits::GIB;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{Code, Failure, NodeId};

/// Disk space that the largest usual compaction of the state needs: the first level with data and
/// all files above it.
const COMPACTION_BYTES_MAX: u64 = GIB as u64;

/// Measured sizes, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskUse {
    /// Free space of the file system, and what the node holds of its reserve.
    pub free: u64,
    pub state: u64,
    /// Changes of the state that are only in memory.
    pub unflushed: u64,
}

impl DiskUse {
    /// Bytes that are free besides the reserve and the space that the node will need anyway: for
    /// what is not flushed yet, and for a compaction. Without a compaction, deletions free nothing.
    pub fn spare_bytes(&self, reserve: u64) -> u64 {
        let reserve = reserve.max(self.state.min(COMPACTION_BYTES_MAX));
        self.free.saturating_sub(reserve).saturating_sub(self.unflushed)
    }
}

/// Fails if a pack does not fit into the spare bytes of a node.
pub fn admit_pack(node: NodeId, spare_bytes: u64, pieces: &[Bytes]) -> Result<(), Failure> {
    let bytes: usize = pieces.iter().map(Bytes::len).sum();
    if spare_bytes < bytes as u64 {
        return Err(Failure::new(
            Code::DiskFull,
            format!("the disk of node {node} is almost full"),
        ));
    }
    Ok(())
}

/// Fails if a repair cannot build a second state beside the corrupt state, if there is one. An
/// earlier attempt may have staged a part of the new state.
pub fn admit_rebuild<S: StateStorage>(
    spare_bytes: u64,
    corrupt: Option<&S>,
    staged: &S,
) -> Result<(), Failure> {
    let needed = corrupt.map_or(Ok(0), |db| db.approximate_bytes())?;
    if spare_bytes.saturating_add(staged.approximate_bytes()?) <= needed {
        let message = format!("the disk has no space for a second state of {needed} bytes");
        return Err(Failure::new(Code::DiskFull, message));
    }
    Ok(())
}
