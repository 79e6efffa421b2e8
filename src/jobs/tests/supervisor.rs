use std::sync::atomic::Ordering;

use ratoon_integrity::Cause;
use ratoon_model::kv::Family;
use ratoon_model::proto::v1::job::State;
use ratoon_model::proto::v1::{BackupAction, SetBackupRequest};
use ratoon_testkit::Cluster;
use ratoon_testkit::*;

fn names(cluster: &Cluster) -> String {
    let host = cluster.host();
    let jobs = host.jobs().board.status(host.local_time());
    jobs.into_iter().map(|job| job.name).collect::<Vec<_>>().join(" ")
}

fn set_backup(action: BackupAction) -> Command {
    let url = "file:///b".to_owned();
    let key = vec![1; 32].into();
    let set = SetBackupRequest { url, key, action: action.into(), ..Default::default() };
    Command::from(BackupCommand::Set(set))
}

const OF_EVERY_NODE: &str = "log-retention destinations packs stores health chain self-check own-files repair contacts markers ranges conditions";

#[test]
fn the_jobs_of_a_leader_begin_and_end_with_its_term() {
    let cluster = Cluster::of(1).with_jobs();
    cluster.run(set_backup(BackupAction::Unspecified)).unwrap();
    for is_leader in [true, false, true] {
        cluster.nodes[0].is_leader.store(is_leader, Ordering::Relaxed);
        cluster.machine.pass(300);
        let more = if is_leader { " backup scrub collector" } else { "" };
        assert_eq!(names(&cluster), format!("{OF_EVERY_NODE}{more}"));
    }
}

#[test]
fn an_entry_starts_and_ends_a_job_at_once_and_all_end_with_the_supervisor() {
    let mut cluster = Cluster::of(1).with_jobs();
    for (action, count) in [(BackupAction::Unspecified, 1), (BackupAction::Forget, 0)] {
        cluster.machine.pass(1_100);
        cluster.run(set_backup(action)).unwrap();
        cluster.machine.pass(1);
        assert_eq!(cluster.jobs("backup").len(), count);
    }
    cluster.stop_jobs();
    assert_eq!(names(&cluster), "");
}

#[test]
fn a_listing_that_fails_once_is_repeated_without_another_entry() {
    let cluster = Cluster::of(3);
    cluster.run(set_backup(BackupAction::Unspecified)).unwrap();
    let host = cluster.host();
    host.live().health().note_corruption(Cause::Outvoted, "planted");
    (1..3).for_each(|position| cluster.cut_off(position, true));
    let cluster = cluster.with_jobs();
    cluster.machine.pass(1_000);
    assert_eq!(cluster.jobs("backup"), []);
    assert_ne!(cluster.jobs("collector")[0].state(), State::Idle, "it shows what is wrong");
    host.live().health().reset();
    assert!(cluster.until(|| cluster.jobs("backup").len() == 1) <= 300);
}

#[test]
fn the_collector_deletes_the_rows_of_a_dropped_collection() {
    let cluster = Cluster::of(1).with_jobs();
    cluster.edit("a=1 b=2 a=3");
    let rows = || rows_of(&*cluster.view(), Family::Records).len();
    cluster.machine.pass(5_000);
    assert!(rows() >= 2);
    cluster.run(Command::drop_collection(collection("c"))).unwrap();
    cluster.until(|| rows() == 0);
}

#[test]
fn an_idle_cluster_commits_a_time_within_4_s_of_a_deadline() {
    let cluster = Cluster::of(1).with_jobs();
    let mut lags_ms = Vec::new();
    for ttl_ms in (100..5_000).step_by(300) {
        cluster.run(expiring("c", "a", ttl_ms)).unwrap();
        cluster.machine.pass(ttl_ms - 1);
        // The worst case: another entry has just advanced the time.
        cluster.edit("b-");
        assert_ne!(cluster.shown(), "", "no record expires early");
        cluster.machine.pass(1);
        lags_ms.push(cluster.until(|| cluster.shown().is_empty()));
    }
    let longest_ms = lags_ms.iter().max().unwrap();
    assert!((3_000..=4_000).contains(longest_ms), "{lags_ms:?}");
}
