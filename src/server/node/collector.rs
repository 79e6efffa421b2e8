//! Runs garbage collection and materialization while this node leads, and counts the deleted rows.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::calls::ask_core;
use super::inbox::Clock;
use super::shared::Shared;
use ratoon_core::raft::Input;
use ratoon_core::replica::{self, Task};
use ratoon_core::state::{StateError, Step, read};
use ratoon_core::storage::StateStorage;
use ratoon_core::types::{CollectCommand, Reply};

/// Interval of the check for deletions that are only in a memtable.
const FLUSH_EVERY: Duration = Duration::from_secs(20);

/// What this node has collected since it started.
#[derive(Default)]
pub(super) struct Collected {
    rows: AtomicU64,
    bytes: AtomicU64,
    passes: AtomicU64,
    superseded: AtomicU64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct CollectedFigures {
    pub rows: u64,
    /// Key and value bytes of the deleted rows.
    pub bytes: u64,
    /// Passes that ended while this node led.
    pub passes: u64,
    /// Estimated versions waiting to be collected; 0 on a node that does not lead.
    pub superseded: u64,
}

impl Collected {
    pub fn note_applied(&self, report: &Input) {
        let Input::Applied { replies, .. } = report else { return };
        for applied in replies {
            if let Ok(Reply::Purged { rows, bytes, .. }) = applied.reply {
                self.rows.fetch_add(rows, Ordering::Relaxed);
                self.bytes.fetch_add(bytes, Ordering::Relaxed);
            }
        }
    }

    pub fn figures(&self) -> CollectedFigures {
        CollectedFigures {
            rows: self.rows.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
            passes: self.passes.load(Ordering::Relaxed),
            superseded: self.superseded.load(Ordering::Relaxed),
        }
    }
}

/// Proposes one step after another.
pub(super) async fn collect(shared: Arc<Shared>, clock: Clock) {
    let mut collector = replica::Collector::default();
    let mut pause_ms = collector.pause_ms(None);
    let mut started = shared.started.subscribe();
    loop {
        let _or_due =
            tokio::time::timeout(Duration::from_millis(pause_ms), started.changed()).await;
        let (returned, step) = plan_step(&shared, clock, collector).await;
        collector = returned;
        let outcome = match step {
            Ok(None) => None,
            Ok(Some(step)) => {
                report_broken_copy(&shared, &step);
                let (began, request) = (Instant::now(), replica::Collector::request(step));
                let result = ask_core(&shared, request, true).await;
                if let Err(failure) = &result {
                    slog::debug!(shared.logger, "a step of garbage collection failed";
                        "error" => %failure);
                }
                Some((result, began.elapsed().as_millis() as u64))
            }
            // The state is damaged, and will be repaired, or it was just closed.
            Err(error) => {
                slog::warn!(shared.logger, "garbage collection cannot plan a step";
                    "error" => %error);
                None
            }
        };
        pause_ms = collector.pause_ms(outcome.as_ref().map(|(result, took)| (result, *took)));
        shared.collected.passes.store(collector.passes(), Ordering::Relaxed);
        shared.collected.superseded.store(collector.superseded(), Ordering::Relaxed);
    }
}

/// Plans the next step on the blocking pool, because planning reads as much as the step itself.
async fn plan_step(
    shared: &Arc<Shared>,
    clock: Clock,
    mut collector: replica::Collector,
) -> (replica::Collector, Result<Option<Step>, StateError>) {
    let Some((_, db)) = shared.live.current() else { return (collector, Ok(None)) };
    let now_ms = shared.commit_clock.now(clock.now()).monotonic_ms;
    let role = shared.published.borrow().raft_status.role;
    let planning = tokio::task::spawn_blocking(move || {
        let step = collector.next(role, &*db.view(), now_ms);
        (collector, step)
    });
    // If the planning task panicked, the next one starts from the beginning.
    planning.await.unwrap_or_else(|_| (replica::Collector::default(), Ok(None)))
}

fn report_broken_copy(shared: &Shared, step: &Step) {
    let Step::Collect(CollectCommand::EndCopy { layer, proved: false }) = step else { return };
    // If the name cannot be read, log the layer's number.
    let view = shared.live.current().map(|(_, db)| db.view());
    let name = view.and_then(|view| read::collection_of(&*view, *layer).ok().flatten());
    slog::error!(shared.logger, "a materialization is abandoned: a copy differs from its original";
        "collection" => name.map(|name| name.to_string()), "layer" => layer);
}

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
