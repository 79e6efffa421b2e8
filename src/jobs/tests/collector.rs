use std::sync::atomic::Ordering;
use std::time::Duration;

use ratoon_jobs::collector::Collector;
use ratoon_jobs::host::{Job, JobStep};
use ratoon_jobs::pacer::StepReport;
use ratoon_model::types::Command;
use ratoon_testkit::{Cluster, put_to};

/// Whether the collector would yield to busy readers, after a step that follows this refusal.
fn yields_after(refused: Command) -> bool {
    let cluster = Cluster::of(1);
    let quota = Command::set_quota("default", 200);
    cluster.run(quota).unwrap();
    cluster.edit("a=1 a=2 a=3");
    cluster.machine.pass(10_000);
    cluster.run(refused).unwrap_err();
    let mut collector = Collector::new(cluster.host());
    assert!(matches!(cluster.machine.run(collector.step()), Ok(JobStep::Worked { .. })));
    let busy = StepReport {
        now: cluster.host().instant(),
        took: Duration::from_millis(10),
        deleted_rows: 1,
        written_versions: cluster.host().jobs().written_versions.load(Ordering::Relaxed),
        is_busy: true,
    };
    collector.pacer.pause(busy) > busy.took
}

#[test]
fn the_collector_stops_yielding_only_for_a_write_that_lacks_space() {
    assert!(yields_after(put_to("missing", "a", "1")));
    assert!(!yields_after(put_to("c", "a", "beyond the quota")));
}
