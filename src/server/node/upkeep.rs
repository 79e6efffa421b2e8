//! Keeps files of the data directory up to date.

use std::sync::Arc;
use std::time::Duration;

use ratoon_core::replica::Task;

use super::shared::Shared;

/// Interval of the check for deletions that are only in a memtable.
const FLUSH_EVERY: Duration = Duration::from_secs(20);
const SEEDS_CHECK_EVERY: Duration = Duration::from_secs(1);

/// Flushes deletions that stay in memory because too little is written to trigger a flush.
pub(super) async fn flush_deletions(shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(FLUSH_EVERY).await;
        let flushing = shared.clone();
        let flushed = tokio::task::spawn_blocking(move || flushing.run(&Task::FlushDeletions));
        if let Err(error) = flushed.await {
            slog::warn!(shared.logger, "deletions were not flushed"; "error" => %error);
        }
    }
}

/// A node that cannot read its state must still find the others, and know their keys.
pub(super) async fn keep_seeds(shared: Arc<Shared>) {
    let (mut changes, mut saved) = (shared.nodes.subscribe(), None);
    loop {
        let (mut nodes, register) = (changes.borrow_and_update().clone(), shared.live.register());
        nodes.retain(|node| node.id != shared.id());
        let is_saved =
            saved.as_ref().is_some_and(|(old, keys)| *old == nodes && Arc::ptr_eq(keys, &register));
        let is_alone = nodes.is_empty() && saved.is_none() && shared.options.seeds.is_empty();
        if !is_saved && !is_alone && shared.live.health.mark().is_some() {
            let data = shared.storage.data.clone();
            let saving = move || data.save_seeds(&nodes, &register).map(|()| (nodes, register));
            // It is repeated after a failure, such as a full disk.
            if let Ok(Ok(written)) = tokio::task::spawn_blocking(saving).await {
                saved = Some(written);
            }
        }
        let _or_due = tokio::time::timeout(SEEDS_CHECK_EVERY, changes.changed()).await;
    }
}
