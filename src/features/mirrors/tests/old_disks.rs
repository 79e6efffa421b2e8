//! The source of a mirror is copied, or rolled back.

use ratoon_store::read;

use super::pushed_mirrors::{Site, archive, following};
use super::*;

/// Lets a source overtake the index and the time of its lost future, and forget their commit times.
fn run_past(source: &Cluster, index: Index) {
    while read::applied(&*source.view()).unwrap() < index + 50 {
        source.edit("other=1");
        source.machine.pass(2_000);
    }
    for _ in 0..3 {
        source.machine.suspend(2 * 3_600_000);
        source.edit("other=2");
        source.machine.pass(20_000);
    }
}

#[test]
fn a_mirror_does_not_follow_a_rolled_back_source_however_late_they_meet() {
    for restarts_after_the_copy in [false, true] {
        let (mut source, mut receiver) = pair();
        receiver.start_replication(mirror_of("source"));
        receiver.until_replication_is(ReplicationState::Following);
        source.machine.pass(5_000);
        let snapshot = source.copy();
        if restarts_after_the_copy {
            source = source.restarted();
            receiver.connect("source", &source);
            receiver.restart_jobs();
        }
        source.machine.pass(5_000);
        source.edit("a=2 b=3 c=4");
        receiver.until(|| receiver.shown() == "a=2 b=3 c=4");
        source.stop_jobs();
        receiver.stop_jobs();

        let rolled_back = snapshot.with_jobs();
        run_past(&rolled_back, read::applied(&*source.view()).unwrap());
        receiver.connect("source", &rolled_back);
        receiver.restart_jobs();
        receiver.until_replication_is(ReplicationState::Diverged);
        assert!(receiver.replication().failure.unwrap().message.contains("old state of its disks"));
        assert_eq!(receiver.shown(), "a=2 b=3 c=4");
    }
}

#[test]
fn a_mirror_follows_a_source_that_has_only_restarted_however_late_they_meet() {
    let (source, mut receiver) = pair();
    receiver.start_replication(mirror_of("source"));
    source.machine.pass(5_000);
    source.edit("a=2");
    receiver.until(|| receiver.shown() == "a=2 b=2");
    receiver.stop_jobs();

    let source = source.restarted();
    run_past(&source, 0);
    receiver.connect("source", &source);
    receiver.restart_jobs();
    receiver.until(|| receiver.shown() == source.shown());
}

#[test]
fn the_copy_of_a_site_pushes_nothing_and_does_not_stop_the_original() {
    for options in [archive(), mirror_of("")] {
        let (site, centre) = following(options);
        site.machine.pass(5_000);
        let mut copy = site.copy();
        site.edit("sale=1");
        centre.until(|| centre.shown() == "a=1 b=2 sale=1");

        for _ in 0..30 {
            copy.edit("test=1");
        }
        copy.restart_jobs();
        copy.until(|| copy.pushed().state() == ReplicationState::Diverged);
        site.edit("sale=2");
        centre.until(|| centre.shown() == "a=1 b=2 sale=2");
    }
}

#[test]
fn a_rolled_back_site_stays_stopped_however_little_it_has_lost() {
    let (mut site, centre) = following(mirror_of(""));
    site.machine.pass(5_000);
    let snapshot = site.copy();
    site.edit("sale=1");
    centre.until(|| centre.shown() == "a=1 b=2 sale=1");
    site.stop_jobs();

    // It passes the lost index before it records its incarnation.
    for _ in 0..5 {
        snapshot.edit("other=1");
    }
    let rolled_back = snapshot.with_jobs();
    centre.until_replication_is(ReplicationState::Degraded);
    run_past(&rolled_back, 0);

    let restarted = rolled_back.restarted();
    restarted.machine.pass(60_000);
    assert_eq!(restarted.pushed().state(), ReplicationState::Diverged);
    assert_eq!(centre.shown(), "a=1 b=2 sale=1");
}
