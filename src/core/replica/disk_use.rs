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

#[cfg(test)]
mod tests {
    use ratoon_model::limits::GIB;
    use ratoon_model::storage::memory::MemoryState;

    use super::*;
    use crate::memory::Machine;

    #[test]
    fn a_pack_must_fit_into_the_spare_bytes() {
        let pieces = [Bytes::from("abc"), Bytes::from("de")];
        assert_eq!(admit_pack(NodeId(1), 5, &pieces), Ok(()));
        assert_eq!(admit_pack(NodeId(1), 4, &pieces).unwrap_err().code, Code::DiskFull);
    }

    #[test]
    fn a_rebuild_needs_more_spare_bytes_than_the_corrupt_state_has() {
        let db = Machine::default().found(1).db.clone();
        let bytes = db.approximate_bytes().unwrap();
        let empty = MemoryState::new();
        assert_eq!(admit_rebuild(bytes + 1, Some(&db), &empty), Ok(()));
        assert_eq!(admit_rebuild(bytes, Some(&db), &empty).unwrap_err().code, Code::DiskFull);
        assert_eq!(admit_rebuild(1, Some(&db), &db), Ok(()), "all is staged already");
    }

    #[test]
    fn the_reserve_grows_with_the_largest_compaction() {
        let gib = GIB as u64;
        let spare = |state| DiskUse { free: 3 * gib, state, unflushed: 5 }.spare_bytes(10);
        assert_eq!(spare(0), 3 * gib - 15);
        assert_eq!(spare(100), 3 * gib - 105);
        assert_eq!(spare(500 * gib), 2 * gib - 5);
        assert_eq!(DiskUse { free: 9, state: 0, unflushed: 0 }.spare_bytes(10), 0);
    }
}
