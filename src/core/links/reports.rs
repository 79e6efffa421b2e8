//! Reports the progress of a transfer while it runs.

use futures::channel::oneshot;
use futures::future::{Either, join, select};

use crate::files::{Meter, Progress};
use crate::host::Clock;

/// Interval of the entries that show the progress of a link while it waits for pages or files.
const PROGRESS_MS: u64 = 2_000;

/// Runs `work`, and reports its progress at intervals and at its end. Complete pages are not reported,
/// because the entry that applies them says more.
pub(super) async fn with_reports<T, Reporting: Future<Output = ()>>(
    clock: &dyn Clock,
    meter: &Meter,
    work: impl Future<Output = T>,
    report: impl Fn(Progress) -> Reporting,
) -> T {
    let (running, mut ended) = oneshot::channel::<()>();
    let working = async {
        let _running = running;
        work.await
    };
    let reporting = async {
        loop {
            let has_ended =
                matches!(select(&mut ended, clock.sleep(PROGRESS_MS)).await, Either::Left(_));
            if let Some(progress @ Progress { awaited, .. }) = meter.take_progress()
                && (awaited.is_files || awaited.arrived_bytes < awaited.bytes)
            {
                report(progress).await;
            }
            if has_ended {
                return;
            }
        }
    };
    join(working, reporting).await.0
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use crate::memory::Machine;
    use crate::proto::v1::Awaited;

    /// The times of the reports while one byte arrives in each of five seconds.
    fn reported_ms(awaited: Awaited) -> Vec<u64> {
        let (machine, meter, times) = (Machine::default(), Meter::default(), Mutex::new(vec![]));
        let host = machine.found(1).host();
        meter.begin(awaited);
        let work = async {
            for _ in 0..5 {
                host.sleep(1_000).await;
                meter.count(1);
            }
        };
        let report = |_| async { times.lock().push(host.elapsed_ms()) };
        machine.run(with_reports(&*host, &meter, work, report));
        times.into_inner()
    }

    #[test]
    fn files_are_reported_until_their_end_and_pages_only_while_they_are_incomplete() {
        assert_eq!(reported_ms(Awaited::files(5)), [2_000, 4_000, 5_000]);
        assert_eq!(reported_ms(Awaited::pages(5, 0)), [2_000, 4_000]);
    }
}
