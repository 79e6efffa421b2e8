//! Every object of a small backup is lost in turn, in every way.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt;
use ratoon_backups::messages::ObjectRef;
use ratoon_backups::*;
use ratoon_core::FEATURES;
use ratoon_model::proto::v1::{BackupAction, SetBackupRequest};
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::Failure;
use ratoon_model::types::{BackupCommand, Command, Index, Release, Revision};
use ratoon_testkit::{Cluster, noise, shown_in};

use ratoon_testkit::volumes::{HOUR_MS, URL, request};

const FIRST: &str = "a=1 f=file(600)";
const LAST: &str = "a=2 f=file(600) g=file(700)";

#[derive(Clone, Copy, Debug)]
enum Loss {
    Deleted,
    Emptied,
    BitFlipped,
}

/// A cluster with two restore points, and the index of the first.
fn backed_up() -> (Cluster, Index) {
    let cluster = Cluster::of(1).with_jobs();
    cluster.edit("a=1");
    cluster.write_file("f", &noise(1, 600));
    let first = cluster.back_up().unwrap();
    cluster.edit("a=2");
    cluster.write_file("g", &noise(2, 700));
    cluster.schedule(600_000, 100 * HOUR_MS);
    cluster.machine.pass(2_000);
    (cluster, first)
}

fn for_each_loss(test: impl Fn(Cluster, Index, &str)) {
    let names: Vec<String> = backed_up().0.volume().content().keys().cloned().collect();
    assert!(names.len() > 8, "{names:?}");
    for name in names {
        for loss in [Loss::Deleted, Loss::Emptied, Loss::BitFlipped] {
            let (cluster, first) = backed_up();
            let volume = cluster.volume();
            let mut bytes = volume.content().remove(&name).unwrap().to_vec();
            match loss {
                Loss::Deleted => {}
                Loss::Emptied => bytes.clear(),
                Loss::BitFlipped => bytes[3] ^= 1,
            }
            if !matches!(loss, Loss::Deleted) {
                volume.content().insert(name.clone(), bytes.into());
            }
            test(cluster, first, &format!("{name}, {loss:?}"));
        }
    }
}

/// A cluster whose backup has lost objects.
trait Damaged {
    /// Like `ratoon backup verify`.
    fn verifies(&self) -> bool;

    fn reports_lost_points(&self) -> bool;

    /// Like a restore with `--allow-missing`.
    fn restore_what_is_left(&self) -> Result<(Restore, MemoryState), Failure>;
}

impl Damaged for Cluster {
    fn verifies(&self) -> bool {
        let Ok((plan, _)) = self.restore(Revision::Now) else { return false };
        let store = ObjectSnapshotStore(self.volume());
        let manifests = self.machine.run(store.manifests(0)).unwrap();
        let objects = self.machine.run(plan.read(plan.objects()).try_collect::<Vec<_>>());
        objects.is_ok() && plan.lost_objects().is_empty() && manifests.corrupt.is_empty()
    }

    fn reports_lost_points(&self) -> bool {
        self.machine.pass(2_000);
        let conditions = self.host().jobs().conditions.list(self.host().local_time().instant);
        conditions.iter().any(|condition| condition.code == "restore_points_lost")
    }

    fn restore_what_is_left(&self) -> Result<(Restore, MemoryState), Failure> {
        let store = ObjectSnapshotStore(self.volume());
        self.machine.run(async {
            let manifest = store.newest(0).await?.unwrap();
            let mut plan = Restore::plan(&store, &manifest, &Revision::Now, &Release::THIS).await?;
            loop {
                let building = async {
                    let part: Vec<_> =
                        plan.read(plan.parts()[0].pieces.clone()).try_collect().await?;
                    let db = self.nodes[0].state_of(&part.concat()).unwrap();
                    plan.replay(&db, FEATURES).await.map(|()| db)
                };
                match building.await {
                    Err(_) if plan.avoid_losses()? => {}
                    built => return Ok((plan, built?)),
                }
            }
        })
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn a_scheduled_backup_heals_by_itself_with_the_next_inspection() {
    for_each_loss(|cluster, _, case| {
        cluster.machine.suspend(HOUR_MS);
        cluster.machine.pass(60_000);
        assert!(cluster.verifies(), "{case}");
        assert_eq!(cluster.restored(Revision::Now).unwrap(), LAST, "{case}");
        assert_eq!(cluster.progress().missing_object, "", "{case}");
    });
}

#[test]
#[ignore = "slow: make test-all"]
fn a_new_leader_heals_it_on_request() {
    for_each_loss(|mut cluster, _, case| {
        cluster.restart_jobs();
        cluster.serve(request(BackupAction::Heal)).unwrap();
        assert!(cluster.verifies(), "{case}");
    });
}

#[test]
fn a_pack_that_the_cluster_still_has_is_also_healed_for_earlier_points() {
    let (cluster, first) = backed_up();
    let (plan, db) = cluster.restore(Revision::Index(first)).unwrap();
    let (_, _, object) = plan.packs(&*db.view()).unwrap().stored.remove(0);
    cluster.volume().content().remove(&store::data_name(object.id()));
    cluster.back_up().unwrap();
    let (plan, db) = cluster.restore(Revision::Index(first)).unwrap();
    let content = cluster.read_file_from(&*db.view(), &plan.chunks(db.view()), "f");
    assert_eq!((content, cluster.progress().lost_objects), (Ok(noise(1, 600)), 1));
}

#[test]
#[ignore = "slow: make test-all"]
fn healing_that_loses_a_restore_point_raises_a_condition() {
    for has_new_leader in [false, true] {
        for_each_loss(|mut cluster, first, case| {
            let last = cluster.progress().index;
            if has_new_leader {
                cluster.restart_jobs();
            }
            cluster.serve(request(BackupAction::Heal)).unwrap();
            let is_whole =
                [first, last].iter().all(|at| cluster.restore(Revision::Index(*at)).is_ok());
            assert!(is_whole || cluster.reports_lost_points(), "{case}");
        });
    }
}

/// The store has lost the pack of a file that the first restore point has, and the backup is healed.
fn healed_after_loss_of_pack(is_file_deleted: bool) -> Cluster {
    let cluster = Cluster::of(1).with_jobs();
    cluster.write_file("f", &noise(1, 600));
    cluster.back_up().unwrap();
    let (plan, db) = cluster.restore(Revision::Now).unwrap();
    let (_, _, object) = plan.packs(&*db.view()).unwrap().stored.remove(0);
    if is_file_deleted {
        cluster.edit("f-");
        cluster.until(|| cluster.packs().is_empty());
    }
    cluster.machine.suspend(5 * HOUR_MS);
    cluster.back_up().unwrap();
    cluster.volume().content().remove(&store::data_name(object.id()));
    cluster.serve(request(BackupAction::Heal)).unwrap();
    assert_eq!(cluster.progress().lost_objects, 1);
    cluster
}

#[test]
fn lost_restore_points_are_reported_until_they_would_have_expired() {
    let mut cluster = healed_after_loss_of_pack(true);
    cluster.restart_jobs();
    cluster.schedule(600_000, 7 * HOUR_MS);
    assert!(cluster.reports_lost_points());
    cluster.machine.suspend(2 * HOUR_MS);
    cluster.until(|| !cluster.reports_lost_points());
}

#[test]
fn no_restore_point_is_reported_as_lost_if_its_pack_is_stored_again() {
    assert!(!healed_after_loss_of_pack(false).reports_lost_points());
}

#[test]
fn without_the_cluster_a_restore_gives_all_that_does_not_need_the_object() {
    let outcomes = parking_lot::Mutex::new(BTreeMap::<String, usize>::new());
    for_each_loss(|mut cluster, first, case| {
        cluster.stop_jobs();
        let outcome = match cluster.restore_what_is_left() {
            Ok((plan, db)) => {
                let expected = if plan.point.index == first { FIRST } else { LAST };
                assert_eq!(shown_in(&*db.view(), "c").unwrap(), expected, "{case}");
                assert_eq!(plan.require_wanted().is_ok(), expected == LAST, "{case}");
                let files = [("f", noise(1, 600)), ("g", noise(2, 700))];
                let present = files.iter().filter(|(key, _)| expected.contains(&format!("{key}=")));
                let read = |(key, content): &(&str, Vec<u8>)| {
                    let read = cluster.read_file_from(&*db.view(), &plan.chunks(db.view()), key);
                    read.inspect(|read| assert_eq!(read, content, "{case}")).is_ok()
                };
                format!("{expected}, {} files", present.filter(|file| read(file)).count())
            }
            Err(failure) => failure.code.as_str().to_owned(),
        };
        *outcomes.lock().entry(outcome).or_default() += 1;
    });
    // Only the snapshot, the log up to the first point, and their lists are needed by everything.
    let outcomes = outcomes.into_inner();
    let count = |outcome: &str| outcomes.get(outcome).map_or(0, |cases| cases / 3);
    assert_eq!(count(&format!("{LAST}, 1 files")), 2, "one for each pack: {outcomes:?}");
    assert_eq!(count(&format!("{FIRST}, 1 files")), 2, "the last log and its list: {outcomes:?}");
    assert!(count("corrupt") <= 4, "{outcomes:?}");
}

#[test]
#[ignore = "slow: make test-all"]
fn pruning_frees_a_store_that_has_no_byte_left() {
    let cluster = Cluster::of(1).with_jobs();
    cluster.write_file("old", &noise(1, 300_000));
    cluster.back_up().unwrap();
    cluster.edit("old-");
    cluster.until(|| cluster.packs().is_empty());
    cluster.back_up().unwrap();
    let volume = cluster.volume();
    let used_bytes = volume.content().values().map(Bytes::len).sum();
    *volume.capacity.lock() = Some(used_bytes);
    cluster.write_file("new", &noise(2, 200_000));
    assert_eq!(cluster.back_up(), Err("store_failed".to_owned()));
    let prune = SetBackupRequest { keep_ms: Some(1), ..request(BackupAction::Prune) };
    cluster.serve(prune).unwrap();
    assert_eq!(cluster.restored(Revision::Now).unwrap(), "new=file(200000)");
    let backup = destination(&*cluster.view(), URL).unwrap().status.unwrap();
    assert!(backup.keep_ms > HOUR_MS, "the time of a prune counts only for that");
}

#[test]
fn pruning_keeps_an_expired_point_while_the_newest_one_is_corrupt() {
    let (cluster, first) = backed_up();
    let earlier = cluster.restore(Revision::Index(first)).unwrap().0.objects();
    let (plan, db) = cluster.restore(Revision::Now).unwrap();
    let packs = plan.packs(&*db.view()).unwrap().stored;
    let is_new_log = |object: &ObjectRef| {
        !earlier.contains(object) && packs.iter().all(|(_, _, pack)| pack != object)
    };
    let segment = plan.objects().into_iter().find(is_new_log).unwrap();
    cluster.volume().content().remove(&store::data_name(segment.id()));
    let prune = SetBackupRequest { keep_ms: Some(1), ..request(BackupAction::Prune) };
    let index = cluster.run(Command::from(BackupCommand::Set(prune))).unwrap();
    cluster.until(|| {
        assert!(cluster.restore_what_is_left().is_ok(), "some point is always intact");
        cluster.progress().served >= index
    });
    assert_eq!(cluster.restored(Revision::Now).unwrap(), LAST);
}

#[test]
fn a_backup_saves_the_files_of_a_pack_with_a_corrupt_index_and_reports_packs_that_are_lost() {
    let cluster = Cluster::of(1).with_jobs();
    cluster.write_file("f", &noise(1, 600));
    for pack in cluster.nodes[0].packs.content().values_mut() {
        let mut bytes = pack.to_vec();
        bytes[10] ^= 1;
        *pack = bytes.into();
    }
    let corrupt = cluster.packs()[0].0;
    cluster.back_up().unwrap();
    assert_eq!(cluster.restored(Revision::Now).unwrap(), "f=file(600)");
    cluster.until(|| cluster.packs().iter().all(|(id, row)| *id != corrupt || row.live_bytes == 0));
    cluster.back_up().unwrap();
    assert_eq!(cluster.progress().left_out_packs, 0);
    assert_eq!(cluster.restored(Revision::Now).unwrap(), "f=file(600)");

    cluster.write_file("g", &noise(2, 600));
    cluster.nodes[0].packs.content().clear();
    cluster.read_file("g").unwrap_err();
    cluster.until(|| cluster.packs().iter().all(|(_, row)| row.is_corrupt));
    cluster.back_up().unwrap();
    assert!(cluster.progress().left_out_packs > 0);
}

#[test]
fn pruning_keeps_the_last_copy_of_content_that_the_cluster_has_lost() {
    let cluster = Cluster::of(1).with_jobs();
    cluster.write_file("f", &noise(1, 600));
    let before_loss = cluster.back_up().unwrap();
    cluster.nodes[0].packs.content().clear();
    cluster.read_file("f").unwrap_err();
    cluster.until(|| cluster.packs()[0].1.is_corrupt);
    let prune = || {
        cluster.machine.pass(5_000);
        let pruning = SetBackupRequest { keep_ms: Some(1_000), ..request(BackupAction::Prune) };
        let requested = cluster.run(Command::from(BackupCommand::Set(pruning))).unwrap();
        cluster.until(|| cluster.progress().served >= requested);
    };
    prune();
    assert_eq!(cluster.restored(Revision::Index(before_loss)).unwrap(), "f=file(600)");
    cluster.write_file("f", &noise(1, 600));
    prune();
    cluster.restored(Revision::Index(before_loss)).unwrap_err();
}
