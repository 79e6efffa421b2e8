use ratoon_files::replica::Packs;
use ratoon_files::upkeep::cleaner::Cleaner;
use ratoon_jobs::host::Place;
use ratoon_jobs::host::epochs::EPOCHS;
use ratoon_model::pack::Pack;
use ratoon_model::types::{ClusterTime, Code};
use ratoon_testkit::Cluster;
use ratoon_testkit::memory::MemoryObjects;

/// Adds two and a half pages of packs without rows, whose deadlines then pass.
fn litter(cluster: &Cluster, place: &MemoryObjects) -> usize {
    let page = cluster.host().options().files.packs.page;
    for deadline_ms in 0..5 * page as u64 / 2 {
        place.content().insert(
            Pack::new(ClusterTime::from_millis(deadline_ms), Vec::new()).id.to_string(),
            "".into(),
        );
    }
    cluster.machine.pass(10_000);
    cluster.edit("a=1");
    page
}

#[test]
fn each_step_deletes_one_page() {
    let cluster = Cluster::of(1);
    let disk = &cluster.nodes[0].packs;
    let packs = Packs::new(cluster.host());
    let page = litter(&cluster, disk);
    let mut cleaner = cluster.machine.run(Cleaner::of_disk(&packs)).unwrap();
    let mut left = Vec::new();
    while !cleaner.has_ended() {
        cluster.machine.run(cleaner.step()).unwrap();
        left.push(disk.content().len());
    }
    assert_eq!(left, [3 * page / 2, page / 2, 0]);
}

#[test]
fn a_take_over_during_a_listing_ends_the_deletions() {
    let cluster = Cluster::of(1);
    let packs = Packs::new(cluster.host());
    let Ok(Place::Store(url)) = packs.store_place("s3://a") else { panic!("it is a store") };
    let store = cluster.machine.store(&url);
    let page = litter(&cluster, &store);
    let mut cleaner = cluster.machine.run(Cleaner::of_store(&packs, "s3://a")).unwrap().unwrap();
    cluster.machine.run(cleaner.step()).unwrap();
    store.content().insert(format!("{EPOCHS}/7"), "".into());
    let failure = cluster.machine.run(cleaner.step()).unwrap_err();
    let packs_left = store.without_markers().len();
    assert_eq!((failure.code, packs_left), (Code::WrongCluster, 3 * page / 2));
    assert_eq!(*cluster.nodes[0].replaced_by.lock(), Some(7));
}
