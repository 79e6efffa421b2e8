use std::time::Duration;

use parking_lot::Mutex;
use ratoon_files::Meter;
use ratoon_mirrors::reports::with_reports;
use ratoon_model::proto::v1::Awaited;
use ratoon_model::types::Instant;
use ratoon_testkit::memory::Machine;

/// The times of the reports while one byte arrives in each of five seconds.
fn reported_ms(awaited: Awaited) -> Vec<u64> {
    let machine = Machine::default();
    let meter = Meter::default();
    let times = Mutex::new(vec![]);
    let host = machine.found(1).host();
    meter.begin(awaited);
    let work = async {
        for _ in 0..5 {
            host.sleep(Duration::from_secs(1)).await;
            meter.count(1);
        }
    };
    let report = |_| async { times.lock().push(host.instant()) };
    machine.run(with_reports(&*host, &meter, work, report));
    times.into_inner().into_iter().map(Instant::as_millis).collect()
}

#[test]
fn files_are_reported_until_their_end_and_pages_only_while_they_are_incomplete() {
    assert_eq!(reported_ms(Awaited::files(5)), [2_000, 4_000, 5_000]);
    assert_eq!(reported_ms(Awaited::pages(5, 0)), [2_000, 4_000]);
}
