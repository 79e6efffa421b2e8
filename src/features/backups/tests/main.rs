//! Tests on a state or a cluster in memory.
#![allow(clippy::unwrap_used)]

mod healing;
mod packs;
mod unmount;

use bytes::Bytes;
use ratoon_backups::*;
use ratoon_jobs::host::Host;
use ratoon_model::proto::v1::job::State;
use ratoon_model::proto::v1::{self, BackupAction, SetBackupRequest};
use ratoon_model::storage::StateStorage;
use ratoon_raft::Input;
use ratoon_store::read;
use ratoon_testkit::memory::Machine;
use ratoon_testkit::volumes::{HOUR_MS, request};
use ratoon_testkit::*;
use ratoon_testkit::{Cluster, noise, shown_in};

#[test]
fn each_point_restores_the_records_and_files_of_its_time() {
    let cluster = Cluster::of(1).with_jobs();
    cluster.edit("a=1");
    cluster.write_file("f", &noise(1, 3_000));
    let first = cluster.back_up().unwrap();
    cluster.edit("a=2 f-");
    cluster.until(|| cluster.packs().is_empty());
    cluster.back_up().unwrap();
    assert_eq!(cluster.restored(Revision::Now).unwrap(), "a=2");
    assert_eq!(cluster.restored(Revision::Index(first)).unwrap(), "a=1 f=file(3000)");
    let (plan, db) = cluster.restore(Revision::Index(first)).unwrap();
    let content = cluster.read_file_from(&*db.view(), &plan.chunks(db.view()), "f");
    assert_eq!(content, Ok(noise(1, 3_000)));
    assert_refused(cluster.restored(Revision::Index(1)), Code::BackupNotFound);
}

#[test]
fn the_next_leader_continues_the_backups_and_stores_no_pack_again() {
    let mut cluster = Cluster::of(1).with_jobs();
    cluster.write_file("f", &noise(1, 50_000));
    cluster.back_up().unwrap();
    cluster.restart_jobs();
    cluster.edit("a=1");
    cluster.back_up().unwrap();
    assert_eq!(cluster.restored(Revision::Now).unwrap(), "a=1 f=file(50000)");
    cluster.volume().content().remove(store::RESERVE);
    let stored: usize = cluster.volume().content().values().map(Bytes::len).sum();
    assert!(stored < 75_000, "{stored}");
}

#[test]
fn a_schedule_follows_the_writes_and_an_idle_cluster_adds_no_points() {
    let cluster = Cluster::of(1).with_jobs();
    cluster.schedule(1_000, HOUR_MS);
    cluster.edit("a=1");
    assert!(cluster.until(|| cluster.restored(Revision::Now).unwrap() == "a=1") <= 2_000);
    cluster.machine.pass(30_000);
    let before = cluster.progress();
    cluster.machine.pass(120_000);
    assert_eq!(cluster.progress().manifest, before.manifest);
    assert!(cluster.progress().current_ms > before.current_ms, "it does not look late");
}

#[test]
fn an_idle_cluster_notices_that_its_store_is_gone_and_that_it_is_back() {
    let cluster = Cluster::of(1).with_jobs();
    cluster.schedule(1_000, HOUR_MS);
    cluster.machine.pass(30_000);
    let before = cluster.progress();
    let objects = std::mem::take(&mut *cluster.volume().content());
    assert!(cluster.until(|| cluster.progress().failure.is_some()) <= 60_000);
    assert_eq!(cluster.progress().current_ms, before.current_ms);
    *cluster.volume().content() = objects;
    cluster.until(|| cluster.progress().failure.is_none());
}

#[test]
fn a_volume_that_was_away_spoils_no_later_backup() {
    let cluster = Cluster::of(1).with_jobs();
    cluster.edit("a=1");
    cluster.schedule(1_000, HOUR_MS);
    let unmounted = std::mem::take(&mut *cluster.volume().content());
    cluster.edit("b=2");
    cluster.write_file("f", &noise(1, 600));
    cluster.until(|| cluster.progress().failure.is_some());
    assert_eq!(cluster.jobs("backup")[0].state(), State::Failing);
    *cluster.volume().content() = unmounted;
    cluster.edit("c=3");
    cluster.until(|| cluster.progress().failure.is_none());
    cluster.back_up().unwrap();
    assert_eq!(cluster.restored(Revision::Now).unwrap(), "a=1 b=2 c=3 f=file(600)");
    assert_eq!(cluster.progress().missing_object, "");
}

#[test]
fn restore_points_are_counted() {
    let cluster = Cluster::of(1).with_jobs();
    for edit in ["a=1", "a=2", "a=3"] {
        cluster.edit(edit);
        cluster.back_up().unwrap();
    }
    assert_eq!(cluster.progress().deleted_points, 0);
    cluster.serve(SetBackupRequest { keep_ms: Some(0), ..request(BackupAction::Prune) }).unwrap();
    let progress = cluster.progress();
    assert_eq!((progress.deleted_points, progress.points), (3, 1));
}

#[test]
fn pruning_leaves_exactly_what_the_remaining_points_need() {
    let cluster = Cluster::of(1).with_jobs();
    cluster.write_file("f", &noise(1, 600));
    let first = cluster.back_up().unwrap();
    cluster.edit("f- a=1");
    cluster.until(|| cluster.packs().is_empty());
    cluster.serve(request(BackupAction::Prune)).unwrap();
    assert_eq!(
        cluster.restored(Revision::Index(first)).unwrap(),
        "f=file(600)",
        "it has not expired"
    );
    cluster.serve(SetBackupRequest { keep_ms: Some(0), ..request(BackupAction::Prune) }).unwrap();
    assert_refused(cluster.restored(Revision::Index(first)), Code::BackupNotFound);
    let (plan, db) = cluster.restore(Revision::Now).unwrap();
    assert_eq!(shown_in(&*db.view(), "c").unwrap(), "a=1");
    let manifests_and_reserve = 3;
    let stored = cluster.volume().without_markers();
    assert_eq!(stored.len(), plan.objects().len() + manifests_and_reserve);
}

#[test]
#[ignore = "slow: make test-all"]
fn a_schedule_deletes_an_expired_object_no_sooner_than_an_hour_later() {
    let cluster = Cluster::of(1).with_jobs();
    cluster.edit("a=1");
    cluster.schedule(60_000, 600_000);
    let mut first = cluster.volume().without_markers();
    first.remove(store::RESERVE);
    let kept =
        || first.keys().filter(|name| cluster.volume().content().contains_key(*name)).count();
    for minute in (0..140).step_by(10) {
        assert!(minute > 60 || kept() == first.len(), "a restore that runs may need it");
        cluster.edit(&format!("a={minute}"));
        cluster.machine.pass(600_000);
    }
    assert_eq!(kept(), 0);
    assert_eq!(cluster.restored(Revision::Now).unwrap(), "a=130");
}

#[test]
fn the_backups_of_another_cluster_are_left_alone() {
    let mut cluster = Cluster::of(1).with_jobs();
    cluster.back_up().unwrap();
    cluster.stop_jobs();
    let before = cluster.volume().content().clone();
    assert_eq!(cluster.neighbour().with_jobs().back_up(), Err("wrong_cluster".to_owned()));
    assert_eq!(*cluster.volume().content(), before);
}

#[test]
fn every_node_keeps_the_log_that_the_next_backup_needs() {
    let cluster = Cluster::of(3).with_jobs();
    cluster.schedule(HOUR_MS, HOUR_MS);
    cluster.machine.pass(1_000);
    let reports = cluster.nodes[2].reports.lock();
    let kept = reports.iter().rev().find_map(|input| match input {
        Input::KeepLog { after } => Some(*after),
        _ => None,
    });
    assert_eq!(kept, Some(cluster.progress().logged_index));
}

#[test]
fn a_restored_cluster_leaves_the_stores_and_remotes_of_the_original_alone() {
    let mut cluster = Cluster::of(1).with_jobs();
    let source = cluster.neighbour();
    source.run(Command::create_collection(collection("m"))).unwrap();
    cluster.connect("source", &source);
    let scope = "default/m".to_owned();
    let remote = "source".to_owned();
    let mirror = v1::StartReplicationRequest {
        source: scope.clone(),
        scope,
        remote,
        mirror: true,
        ..Default::default()
    };
    cluster.run(mirror).unwrap();
    cluster.schedule(1_000, HOUR_MS);
    cluster.stop_jobs();
    cluster.machine.pass(10_000);
    let (_, db) = cluster.restore(Revision::Now).unwrap();
    Machine::refound(&db, 3).unwrap();
    let traces = || (read::applied(&*source.view()).unwrap(), cluster.volume().content().clone());
    let before = traces();
    source.run(put_to("m", "k", "new")).unwrap();
    let drill = cluster.resumed(cluster.machine.resume(db)).with_jobs();
    drill.machine.pass(60_000);
    assert_eq!(traces(), (before.0 + 1, before.1));
    assert!(drill.jobs("replication")[0].failure.as_ref().unwrap().message.contains("suspended"));
    drill.run(Command::resume_remote(name("source"))).unwrap();
    drill.until(|| shown_in(&*drill.view(), "m") == Ok("k=new".to_owned()));
    assert_eq!(drill.nodes[0].nodes().len(), 1);
}

/// A cluster with 90 packs. In these tests, a backup with more than 80 is large.
fn with_many_packs() -> Cluster {
    let cluster = Cluster::of(1).with_jobs();
    for seed in 0..90 {
        let key = format!("f{seed}");
        let write =
            Write::new(&collection("c"), key, cluster.upload(&noise(seed, 600)).unwrap().put());
        cluster.run(Command::write([write].into())).unwrap();
    }
    cluster
}

#[test]
fn a_request_waits_for_the_inspection_of_a_large_backup_only_if_that_is_due() {
    let cluster = with_many_packs();
    cluster.back_up().unwrap();
    let proved_unix_ms = cluster.progress().proved_unix_ms;
    assert!(proved_unix_ms > 0);
    cluster.write_file("new", &noise(99, 700));
    cluster.back_up().unwrap();
    assert_eq!(cluster.progress().proved_unix_ms, proved_unix_ms);
    assert!(cluster.restored(Revision::Now).unwrap().ends_with("f9=file(600) new=file(700)"));
    cluster.machine.suspend(HOUR_MS);
    cluster.back_up().unwrap();
    assert!(cluster.progress().proved_unix_ms > proved_unix_ms);
}

#[test]
fn a_schedule_proves_a_large_backup_and_stores_a_lost_list_of_packs_again() {
    let cluster = with_many_packs();
    // The inspection must not wait for the next scheduled round.
    cluster.schedule(HOUR_MS, 100 * HOUR_MS);
    cluster.until(|| cluster.progress().proved_unix_ms > 0);
    let store = ObjectSnapshotStore(cluster.volume());
    let manifest = cluster.machine.run(store.newest(0)).unwrap().unwrap();
    let (timeline, _) = cluster.machine.run(store.load(manifest.points)).unwrap();
    let list = timeline.points.iter().find_map(|point| point.contents.pack_lists.first()).unwrap();
    cluster.volume().content().remove(&store::data_name(list.id()));
    cluster.machine.suspend(HOUR_MS);
    cluster.machine.pass(60_000);
    assert_eq!((cluster.progress().lost_objects, &*cluster.progress().missing_object), (1, ""));
    assert_eq!(cluster.restored(Revision::Now).unwrap(), cluster.shown());
}

#[test]
#[ignore = "slow: make test-all"]
fn small_packs_are_merged_only_after_a_scheduled_backup_has_them() {
    let cluster = Cluster::of(1).with_jobs();
    cluster.schedule(HOUR_MS, 100 * HOUR_MS);
    for (key, seed) in
        ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"].into_iter().zip(0..)
    {
        cluster.write_file(key, &noise(seed, 64_000));
    }
    let packs = cluster.packs();
    cluster.machine.pass(60_000);
    assert_eq!(cluster.packs(), packs);
    cluster.back_up().unwrap();
    cluster.until(|| cluster.packs().len() < packs.len() / 2);
    cluster.back_up().unwrap();
    assert_eq!(cluster.restored(Revision::Now).unwrap(), cluster.shown());
}
