//! Measures this node's data directory, for `ratoon du`.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ratoon_model::limits::KIB;
use ratoon_model::proto::v1;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::Failure;
use walkdir::WalkDir;

use super::Handle;

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// How many unflushed bytes are tolerated, in addition to a twentieth of the state. Unflushed rows
/// are in no file, so no measured size includes them.
const UNFLUSHED_BYTES_MAX: u64 = 64 * KIB as u64;

impl Handle {
    /// Flushes the state if too much of it is only in memory. Call it before the rows of the state
    /// are measured. Blocks.
    pub fn flush_for_usage(&self) -> Result<(), Failure> {
        let Some((_, db)) = self.shared.live.current() else { return Ok(()) };
        if self.shared.databases.memtable_used_bytes()
            > db.approximate_bytes()? / 20 + UNFLUSHED_BYTES_MAX
        {
            db.flush()?;
        }
        Ok(())
    }

    /// Adds the parts of the data directory that the state does not know. Blocks.
    pub fn complete_usage(&self, usage: &mut v1::Usage) {
        let Some(node) = &mut usage.node else { return };
        node.node = self.shared.id().0;
        node.spare_disk_bytes = self.shared.published.borrow().spare_disk_bytes;
        measure_directory(self.shared.storage.data.path(), node);
        let namespaces = usage.namespaces.iter().flat_map(|namespace| namespace.used);
        let known = [
            node.metadata_bytes,
            node.unused_file_bytes,
            node.log_bytes,
            node.snapshot_bytes,
            node.cache_bytes,
            node.reserve_bytes,
        ];
        node.other_bytes = node
            .total_bytes
            .saturating_sub(namespaces.map(|used| used.own_bytes).chain(known).sum());
    }
}

fn measure_directory(data: &Path, node: &mut v1::NodeUsage) {
    let mut counted = BTreeSet::new();
    let mut measure = |name: &str| {
        // The node deletes files meanwhile.
        let files = WalkDir::new(data.join(name))
            .into_iter()
            .filter_map(|entry| entry.ok()?.metadata().ok());
        files
            .filter(|file| counted.insert(file.ino()))
            .map(|file| file.blocks() * BLOCK_BYTES)
            .sum::<u64>()
    };
    // Snapshots have hard links to the files of the state, which must be counted first.
    let state_bytes = measure("state");
    node.log_bytes = measure("raft");
    node.snapshot_bytes = measure("snapshots") + measure("incoming");
    node.cache_bytes = measure("cache");
    node.reserve_bytes = measure("RESERVE");
    node.total_bytes = state_bytes
        + node.log_bytes
        + node.snapshot_bytes
        + node.cache_bytes
        + node.reserve_bytes
        + measure("");
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_a_snapshot_shares_with_the_state_counts_once() {
        let data = tempfile::tempdir().unwrap();
        let mut node = v1::NodeUsage::default();
        for directory in ["state", "snapshots", "packs"] {
            std::fs::create_dir(data.path().join(directory)).unwrap();
            let content: Vec<u8> = std::iter::repeat_with(rand::random).take(1 << 20).collect();
            std::fs::write(data.path().join(directory).join("own"), content).unwrap();
        }
        std::fs::hard_link(data.path().join("state/own"), data.path().join("snapshots/shared"))
            .unwrap();
        measure_directory(data.path(), &mut node);
        assert_eq!((node.snapshot_bytes >> 20, node.total_bytes >> 20), (1, 3));
    }
}
