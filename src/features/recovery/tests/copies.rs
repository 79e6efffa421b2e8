//! A copy or an old state of a node's disk meets the original in their object stores.

use ratoon_jobs::host::Place;
use ratoon_jobs::host::markers::{Kind, Marker};
use ratoon_model::proto::internal::v1::Incarnation;
use ratoon_model::proto::v1::{BackupAction, SetBackupRequest};
use ratoon_testkit::memory::{MemoryObjects, Outage};
use ratoon_testkit::volumes::{HOUR_MS, request};

use super::*;

const STORE: &str = "s3://packs";
/// Long enough for every job to have deleted all that it would.
const CLEANING_MS: u64 = 400_000;

/// A running node with a file in a store, and scheduled backups.
fn production() -> Cluster {
    let cluster = Cluster::of(1).with_jobs();
    cluster.run(Command::set_file_store("default", STORE)).unwrap();
    cluster.write_file("old", &noise(1, 600));
    cluster.schedule(1_000, HOUR_MS);
    cluster.machine.pass(5_000);
    cluster
}

fn packs_store(cluster: &Cluster) -> std::sync::Arc<MemoryObjects> {
    let place = ratoon_files::Packs::new(cluster.host()).store_place(STORE);
    let Ok(Place::Store(url)) = place else { panic!("it is a store") };
    cluster.machine.store(&url)
}

fn stored_packs(cluster: &Cluster) -> usize {
    packs_store(cluster).content().keys().filter(|name| !name.contains('/')).count()
}

fn is_stopped(cluster: &Cluster) -> bool {
    cluster.health_conditions().iter().any(|condition| condition.code == "cluster_is_copy")
}

fn seen_copies(cluster: &Cluster) -> Vec<String> {
    let copies = cluster.health_conditions().into_iter().filter(|it| it.code == "copy_detected");
    copies.map(|condition| condition.subject).collect()
}

fn dismiss_copies(cluster: &Cluster) {
    for id in seen_copies(cluster) {
        cluster.run(v1::DismissCopyRequest { id, session: None }).unwrap();
    }
}

/// Checks that the original works, and that its files and its newest backup are whole.
fn assert_unharmed(original: &Cluster) {
    original.write_file("new", &noise(2, 600));
    original.machine.pass(CLEANING_MS);
    assert_eq!(original.read_file("old"), Ok(noise(1, 600)));
    assert_eq!(original.read_file("new"), Ok(noise(2, 600)));
    original.back_up().unwrap();
    assert_eq!(original.restored(Revision::Now).unwrap(), original.shown());
    assert!(!is_stopped(original));
}

#[test]
fn a_copy_that_starts_after_the_original_has_restarted_stops() {
    let mut original = production();
    let disk = original.copy();
    original = original.restarted();
    original.machine.pass(1_000);

    let copy = disk.with_jobs();
    copy.until(|| is_stopped(&copy));
    assert_refused(copy.run(put_to("c", "k", "test")), Code::ReadOnly);
    assert!(copy.upload(&noise(3, 600)).is_err());
    assert!(copy.back_up().is_err());
    assert_unharmed(&original);
    assert_eq!(seen_copies(&original).len(), 1);
}

#[test]
fn a_copy_of_an_idle_running_node_stops_before_it_has_deleted_or_backed_up_anything() {
    let original = production();
    let copy = original.copy().with_jobs();
    copy.edit("old- k=test");
    copy.until(|| is_stopped(&copy));
    assert_eq!(original.restored(Revision::Now).unwrap(), "old=file(600)");
    assert_unharmed(&original);

    // The original does not take the head of the copy for its own future.
    assert_unharmed(&original.restarted());
}

#[test]
fn an_upload_just_before_the_original_stops_is_safe_from_an_earlier_copy() {
    let mut original = production();
    let disk = original.copy();
    original.stop_jobs();
    original.write_file("last", &noise(4, 600));

    let copy = disk.with_jobs();
    copy.machine.pass(CLEANING_MS);
    assert!(is_stopped(&copy));
    assert_eq!(original.read_file("last"), Ok(noise(4, 600)));
}

#[test]
fn a_node_that_is_rolled_back_behind_its_backup_stops_until_it_takes_over() {
    let mut original = production();
    let snapshot = original.copy();
    original.edit("k=later");
    let later = original.back_up().unwrap();
    original.stop_jobs();

    // It stays stopped however far its index gets, and after a restart.
    let mut rolled_back = snapshot.with_jobs();
    rolled_back.until(|| is_stopped(&rolled_back));
    rolled_back = rolled_back.restarted();
    for _ in 0..100 {
        assert_refused(rolled_back.run(put_to("c", "k", "again")), Code::ReadOnly);
    }
    rolled_back.machine.pass(60_000);
    assert_eq!(original.restored(Revision::Now).unwrap(), "k=later old=file(600)");

    rolled_back.stop_jobs();
    let kept = Disk::of(&rolled_back, &[]).take_over(&rolled_back).with_jobs();
    assert_unharmed(&kept);
    assert_eq!(seen_copies(&kept), [""; 0]);
    assert_eq!(original.restored(Revision::Index(later)).unwrap(), "k=later old=file(600)");
}

#[test]
fn if_the_copy_starts_first_nothing_is_deleted_until_an_operator_decides() {
    let mut original = production();
    original.stop_jobs();
    let copy = original.copy().with_jobs();
    copy.machine.pass(1_000);
    let original = original.restarted();
    copy.until(|| is_stopped(&original) && !seen_copies(&copy).is_empty());

    copy.edit("old-");
    let prune = SetBackupRequest { keep_ms: Some(0), ..request(BackupAction::Prune) };
    assert_eq!(copy.serve(prune.clone()), Err("diverged".to_owned()));
    copy.machine.pass(CLEANING_MS);
    assert_eq!(copy.packs(), []);
    assert_eq!(original.read_file("old"), Ok(noise(1, 600)));

    dismiss_copies(&copy);
    copy.until(|| stored_packs(&copy) == 0 && seen_copies(&copy).is_empty());
    copy.serve(prune).unwrap();
}

#[test]
fn an_original_that_was_cut_off_from_its_backups_takes_them_back() {
    let mut original = production();
    let mut copy = original.copy();
    original.stop_jobs();
    copy.restart_jobs();
    copy.edit("k=test");
    copy.back_up().unwrap();
    assert_eq!(copy.restored(Revision::Now).unwrap(), "k=test old=file(600)");

    // The same process goes on.
    original.restart_jobs();
    original.edit("k=production");
    copy.until(|| is_stopped(&copy));
    assert_unharmed(&original);
    for point in original.restore_points() {
        assert!(!original.restored(Revision::Index(point)).unwrap().contains("test"));
    }
}

#[test]
fn a_machine_that_is_rolled_back_with_its_memory_stops_without_accusing_its_own_incarnation() {
    let cluster = production();
    let store = packs_store(&cluster);
    let markers = || {
        let names = Vec::from_iter(store.content().keys().cloned());
        Vec::from_iter(names.iter().filter_map(|name| Marker::parse(name.strip_prefix("epochs/")?)))
    };
    let Kind::Head(head) = markers()[0].kind else { panic!("there are only heads") };
    let future = Marker { epoch: 0, kind: Kind::Head(Incarnation { markers: 1_000, ..head }) };
    store.content().insert(format!("epochs/{future}"), "".into());

    cluster.until(|| is_stopped(&cluster));
    cluster.machine.pass(1_000);
    let copies = markers().into_iter().filter_map(|marker| match marker.kind {
        Kind::Copy(copy) => Some(copy.id == head.id),
        _ => None,
    });
    assert_eq!(Vec::from_iter(copies), [false]);
}

#[test]
fn restarts_and_outages_are_no_copies_and_leave_one_marker() {
    let mut cluster = production();
    for round in 0..5 {
        cluster.write_file("f", &noise(round + 10, 600));
        *packs_store(&cluster).outage.lock() = Some(Outage::Down);
        cluster = cluster.restarted();
        cluster.machine.pass(3_000);
        *packs_store(&cluster).outage.lock() = None;
        cluster.machine.pass(12_000);
    }
    assert_unharmed(&cluster);
    assert_eq!(seen_copies(&cluster), [""; 0]);
    cluster.machine.pass(10_000);
    for store in [packs_store(&cluster), cluster.volume()] {
        assert_eq!(store.content().keys().filter(|name| name.starts_with("epochs/")).count(), 1);
    }
}

#[test]
fn a_backup_that_was_moved_to_another_url_is_still_this_clusters() {
    let cluster = production();
    let url = "file:///moved".to_owned();
    *cluster.machine.store(&url).content() = cluster.volume().content().clone();
    cluster.run(Command::from(BackupCommand::Set(request(BackupAction::Forget)))).unwrap();
    let create = SetBackupRequest { url: url.clone(), ..request(BackupAction::Create) };
    let index = cluster.run(Command::from(BackupCommand::Set(create))).unwrap();
    cluster.until(|| {
        let backup = ratoon_backups::destination(&*cluster.view(), &url).unwrap().status.unwrap();
        backup.progress.is_some_and(|progress| progress.index >= index)
    });
    assert!(!is_stopped(&cluster));
}
