//! Reports the progress of a transfer between clusters while it runs, so that operators can tell a
//! slow transfer from a stalled one.
//!
//! A transfer carries either *pages* (batches of changed records) or the content of files.

use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{Either, join, select};
use ratoon_files::{Meter, Progress};
use ratoon_jobs::host::Clock;

/// Interval of the entries that show the progress of a replication while it waits for pages or
/// files.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Runs `work`, and passes the progress that `meter` has counted to `report`: at intervals, and
/// once more at the end.
pub async fn with_reports<T, Reporting: Future<Output = ()>>(
    clock: &dyn Clock,
    meter: &Meter,
    work: impl Future<Output = T>,
    report: impl Fn(Progress) -> Reporting,
) -> T {
    // Dropping the sender signals the end of the work.
    let (running, mut ended) = oneshot::channel::<()>();
    let working = async {
        let _running = running;
        work.await
    };
    let reporting = async {
        loop {
            let has_ended =
                matches!(select(&mut ended, clock.sleep(PROGRESS_INTERVAL)).await, Either::Left(_));
            if let Some(progress) = meter.take_progress().filter(is_worth_reporting) {
                report(progress).await;
            }
            if has_ended {
                return;
            }
        }
    };
    let (result, ()) = join(working, reporting).await;
    result
}

/// Whether this progress needs a report. Complete pages need none, because the log entry that
/// applies them updates the status.
fn is_worth_reporting(progress: &Progress) -> bool {
    let awaited = &progress.awaited;
    awaited.is_files || awaited.arrived_bytes < awaited.bytes
}
