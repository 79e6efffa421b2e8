//! Measures the disk space of this node, and reports it to the core.

use std::sync::Arc;
use std::time::Duration;

use ratoon_core::replica::DiskUse;
use ratoon_model::storage::StateStorage;
use ratoon_raft::Input;

use super::shared::Shared;

/// The interval between measurements. The leader assumes that a report is no older than a few
/// intervals.
const EVERY: Duration = Duration::from_millis(100);

pub(super) async fn measure(shared: Arc<Shared>) {
    loop {
        let measuring = shared.clone();
        let spare_bytes = tokio::task::spawn_blocking(move || spare_bytes(&measuring)).await;
        // Ignore a failed measurement: the next write to this disk will also fail, and report the
        // error.
        if let Ok(Some(spare_bytes)) = spare_bytes
            && !shared.inbox.put(Input::DiskSpace { spare_bytes }).await
        {
            return;
        }
        tokio::time::sleep(EVERY).await;
    }
}

fn spare_bytes(shared: &Shared) -> Option<u64> {
    let state = shared.live.current().and_then(|(_, db)| db.approximate_bytes().ok());
    let held = shared.databases.hold_reserve();
    let disk = DiskUse {
        free: shared.storage.data.free_bytes().ok()? + held,
        state: state.unwrap_or(0),
        unflushed: shared.databases.memtable_used_bytes(),
    };
    Some(disk.spare_bytes(shared.options.snapshots.disk_reserve_bytes))
}
