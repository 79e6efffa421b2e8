use ratoon_backups::messages::{BackupPoint, ObjectRef, PointContents, StoredPack};
use ratoon_backups::packs::{Difference, StoredPacks};
use ratoon_backups::store::{ObjectSnapshotStore, data_name};
use ratoon_backups::timeline::Timeline;
use ratoon_backups::uploader::Uploader;
use ratoon_model::pack::PackId;
use ratoon_model::types::{ClusterTime, Digest};
use ratoon_testkit::{Cluster, noise};

fn stored(id: PackId) -> StoredPack {
    let object = ObjectRef { job: 9, serial: id.deadline.as_millis(), ..ObjectRef::default() };
    StoredPack { id: id.to_bytes(), object: Some(object) }
}

fn contents(count: u64) -> PointContents {
    let id = |number: u64| PackId {
        deadline: ClusterTime::from_millis(number),
        digest: Digest::of(&number.to_be_bytes()),
    };
    PointContents { added_packs: (0..count).map(id).map(stored).collect(), ..Default::default() }
}

#[test]
fn a_pack_is_missing_until_it_is_stored_and_removed_once() {
    let cluster = Cluster::of(1);
    let mut packs = StoredPacks::of(&Timeline::default());
    assert_eq!(packs.compare(&*cluster.view()).unwrap(), Difference::default());
    cluster.upload(&noise(1, 600)).unwrap();
    let (id, _) = cluster.packs()[0];
    for _ in 0..2 {
        assert_eq!(packs.compare(&*cluster.view()).unwrap().missing, cluster.packs());
    }
    packs.note_added(&stored(id));
    assert_eq!(packs.compare(&*cluster.view()).unwrap(), Difference::default());
    let cluster = cluster.with_jobs();
    cluster.until(|| cluster.packs().is_empty());
    assert_eq!(packs.compare(&*cluster.view()).unwrap().removed, [id]);
    assert_eq!(packs.compare(&*cluster.view()).unwrap(), Difference::default());
}

#[test]
fn a_change_of_a_long_list_stores_few_pieces_and_all_are_read_back() {
    let cluster = Cluster::of(1);
    let store = ObjectSnapshotStore(cluster.volume());
    let mut uploader = Uploader::new(cluster.host(), store.clone(), 1);
    let mut contents = contents(1_000);
    cluster.machine.run(uploader.put_contents(&mut contents, 20)).unwrap();
    let before = cluster.volume().content().len();
    assert!(before > 30);

    contents.added_packs.remove(500);
    let object = cluster.machine.run(uploader.put_contents(&mut contents, 20)).unwrap();
    assert_eq!(cluster.volume().content().len(), before + 2);
    let summary = BackupPoint { contents: Some(object), ..BackupPoint::default() };
    let load = || cluster.machine.run(store.load(vec![summary.clone()])).unwrap();
    assert_eq!(load().0.points[0].contents, contents);

    cluster.volume().content().remove(&data_name(contents.pack_lists[3].id()));
    assert_eq!(load().1, [contents.pack_lists[3].clone()]);
}

#[test]
fn a_piece_is_stored_again_if_it_was_lost_or_one_of_its_packs_has_a_new_object() {
    let cluster = Cluster::of(1);
    let store = ObjectSnapshotStore(cluster.volume());
    let mut uploader = Uploader::new(cluster.host(), store.clone(), 1);
    let mut contents = contents(1_000);
    cluster.machine.run(uploader.put_contents(&mut contents, 20)).unwrap();

    let lost = contents.pack_lists.remove(0);
    cluster.volume().content().remove(&data_name(lost.id()));
    contents.added_packs[900].object.as_mut().unwrap().job += 1;
    let object = cluster.machine.run(uploader.put_contents(&mut contents, 20)).unwrap();
    let summary = BackupPoint { contents: Some(object), ..BackupPoint::default() };
    let (timeline, lost) = cluster.machine.run(store.load(vec![summary])).unwrap();
    assert_eq!((&timeline.points[0].contents, lost), (&contents, Vec::new()));
}
