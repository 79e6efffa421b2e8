//! Keeps files of the data directory up to date.

use std::sync::Arc;
use std::time::Duration;

use ratoon_core::replica::timing::FLUSH_DELETIONS_EVERY;
use ratoon_core::replica::{SeedKeeper, Task};
use ratoon_model::storage::Generations;

use super::shared::Shared;

const SEEDS_CHECK_EVERY: Duration = Duration::from_secs(1);
const LINEAGE_PAUSE: Duration = Duration::from_secs(1);
const PACK_COUNTERS_EVERY: Duration = Duration::from_secs(1);

/// Flushes deletions that stay in memory because too little is written to trigger a flush.
pub(super) async fn flush_deletions(shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(FLUSH_DELETIONS_EVERY).await;
        let flushing = shared.clone();
        let flushed = tokio::task::spawn_blocking(move || flushing.run(&Task::FlushDeletions));
        if let Err(error) = flushed.await {
            slog::warn!(shared.logger, "deletions were not flushed"; "error" => %error);
        }
    }
}

/// Saves the seeds (the members that this node last knew of) whenever `SeedKeeper` says so.
pub(super) async fn keep_seeds(shared: Arc<Shared>) {
    let mut changes = shared.nodes.subscribe();
    let mut keeper = SeedKeeper::new(shared.id(), !shared.options.seeds.is_empty());
    loop {
        let nodes = changes.borrow_and_update().clone();
        if let Some(seeds) = keeper.due(&nodes, &*shared.live) {
            let data = shared.storage.data.clone();
            let saving = move || data.save_seeds(&seeds.nodes, &seeds.register).map(|()| seeds);
            // It is retried after a failure, such as a full disk.
            if let Ok(Ok(saved)) = tokio::task::spawn_blocking(saving).await {
                keeper.handle_saved(saved);
            }
        }
        let _or_due = tokio::time::timeout(SEEDS_CHECK_EVERY, changes.changed()).await;
    }
}

/// Saves what this node has seen of the others, whenever that changes. No write waits for it.
pub(super) async fn keep_lineage(shared: Arc<Shared>) {
    let mut changes = shared.lineage.subscribe();
    while changes.changed().await.is_ok() {
        let record = changes.borrow_and_update().clone();
        let data = shared.storage.data.clone();
        let saving = tokio::task::spawn_blocking(move || data.save_lineage(&record));
        // It is retried after a failure, such as a full disk.
        if !matches!(saving.await, Ok(Ok(()))) {
            changes.mark_changed();
        }
        tokio::time::sleep(LINEAGE_PAUSE).await;
    }
}

/// Saves the counters of a join while it fetches packs.
pub(super) async fn keep_pack_counters(shared: Arc<Shared>) {
    let mut saved = None;
    loop {
        tokio::time::sleep(PACK_COUNTERS_EVERY).await;
        let counters = shared.pack_notes().join.lock().counters();
        if counters != saved
            && let Some(counters) = counters
        {
            let records = shared.snapshots.records.clone();
            let saving = tokio::task::spawn_blocking(move || records.save_pack_counters(&counters));
            // It is retried after a failure, such as a full disk.
            if let Ok(Ok(())) = saving.await {
                saved = Some(counters);
            }
        }
    }
}
