//! Shuts a node down gracefully.
//!
//! A shutdown hands the leadership over, stops the Raft, log and apply threads in that order,
//! because each feeds the later threads, and flushes the state. Safety never depends on a graceful
//! shutdown, which only spares the cluster an election, and the next start a replay.

use ratoon_core::admin;
use ratoon_core::replica::flush;
use ratoon_core::store::StateError;
use ratoon_model::kv::StoreFault;
use ratoon_model::storage::{Generations, StorageError};

use super::handle::Handle;
use super::shared::{Published, Shared};
use super::{Node, NodeError, own_files};

impl Node {
    /// Completes when the node cannot continue.
    pub async fn failed(&mut self) -> NodeError {
        self.failures.recv().await.unwrap_or(NodeError::Thread("node", "ended".into()))
    }

    /// Rewrites the lost files of the data directory, if there are any. The node cannot continue
    /// afterwards.
    pub async fn save_lost_files(&self) -> Result<(), NodeError> {
        let shared = self.handle.shared.clone();
        let saved = tokio::task::spawn_blocking(move || own_files::save_all(&shared)).await;
        Ok(saved.map_err(|error| NodeError::Thread("stop", error.to_string()))??)
    }

    /// Begins a planned stop, while the node still serves: it fails its probes, hands the leadership
    /// over, and gives load balancers the time to send their requests elsewhere.
    pub async fn announce_stop(&self) {
        let shared = &self.handle.shared;
        shared.is_stopping.store(true, std::sync::atomic::Ordering::Relaxed);

        let period = shared.probes.lock().notice_period(shared.clock.now());
        if !period.is_zero() {
            slog::info!(shared.logger, "serving until load balancers have noticed the stop";
                "seconds" => period.as_secs());
        }
        tokio::join!(hand_over_leadership(&self.handle), tokio::time::sleep(period));
    }

    /// Shuts the node down gracefully: transfers leadership, drains the queues, flushes the state.
    pub async fn stop(mut self) -> Result<(), NodeError> {
        let shared = self.handle.shared.clone();
        hand_over_leadership(&self.handle).await;
        self.stop.cancel();
        shared.databases.stop_waiting();
        shared.inbox.stop();
        // Raft, log and apply stop in this order, because each thread sends jobs to the threads
        // after it.
        if let Some(raft) = self.raft.take() {
            raft.await.map_err(|error| NodeError::Thread("raft", error.to_string()))?;
        }
        let threads = std::mem::take(&mut self.threads);
        let joined = tokio::task::spawn_blocking(move || {
            for (name, thread) in threads {
                if thread.join().is_err() {
                    return Err(NodeError::Thread(name, "it panicked".into()));
                }
            }
            Ok(())
        });
        joined.await.map_err(|e| NodeError::Thread("stop", e.to_string()))??;
        unless_the_disk_is_full(&shared, self.save_lost_files().await)?;
        if let Ok(error) = self.failures.try_recv()
            && !matches!(error, NodeError::MustRestart)
        {
            // A thread failed during the shutdown.
            unless_the_disk_is_full(&shared, Err(error))?;
        }
        shared.pending.abandon();
        shared.peers.shutdown().await;
        shared.bulk.close().await;

        let flushing = shared.clone();
        let flushed = tokio::task::spawn_blocking(move || flush(&flushing.live));
        let flushed = flushed.await.map_err(|e| NodeError::Thread("stop", e.to_string()))?;
        unless_the_disk_is_full(&shared, flushed.map(|_| ()).map_err(NodeError::from))?;

        if shared.live.health.is_checked() {
            // Without the mark, the next start only reads more.
            let _marked = shared.storage.data.mark_clean();
        }
        // If this fails, the node forgets only the last second of what it has seen of the others.
        let _saved = shared.storage.data.save_lineage(&shared.lineage.borrow().clone());
        let events = shared.jobs.conditions.events().stop(shared.id(), shared.clock.now().unix);
        // Without the saved events, the next start only reports a crash.
        let _saved = events.map(|events| shared.storage.data.save_events(events));
        slog::info!(shared.logger, "stopped");
        Ok(())
    }
}

/// Ignores an error from a full disk during the shutdown. A node that waited for disk space can
/// stop at any time: the next start replays its log.
fn unless_the_disk_is_full(
    shared: &Shared,
    result: Result<(), NodeError>,
) -> Result<(), NodeError> {
    let is_full = match &result {
        Err(NodeError::Storage(StorageError::DiskFull { .. })) => true,
        Err(NodeError::Kv(error) | NodeError::State(StateError::Store(error))) => {
            error.fault == StoreFault::DiskFull
        }
        _ => false,
    };
    if !is_full {
        return result;
    }
    slog::warn!(shared.logger, "stopping although the disk is full");
    Ok(())
}

async fn hand_over_leadership(handle: &Handle) {
    let Published { raft_status, matched, .. } = handle.shared.published.borrow().clone();
    if let Some(to) = admin::successor(handle.shared.id(), &raft_status, &matched) {
        admin::hand_over(&handle.host(), to).await;
    }
}
