//! Packs that are lost, and object stores that fail.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ratoon_files::*;
use ratoon_integrity::state;
use ratoon_model::proto::v1::{NodeStatus, Scrub, ScrubRequest};
use ratoon_testkit::memory::{MemoryObjects, Outage};
use ratoon_testkit::*;
use ratoon_testkit::{Cluster, noise};

use crate::use_bucket;

#[derive(Clone, Copy, Debug)]
enum Loss {
    Deleted,
    Truncated,
    Replaced,
    Flipped,
}

const VISIBLE_IN_OUTLINE: [Loss; 3] = [Loss::Deleted, Loss::Truncated, Loss::Replaced];
const ALL: [Loss; 4] = [Loss::Deleted, Loss::Truncated, Loss::Replaced, Loss::Flipped];
/// Six grace periods, and the time for the pages.
const INVENTORY_MS: u64 = 140_000;

impl Loss {
    fn strike(self, place: &MemoryObjects) {
        let mut objects = place.content();
        for (name, pack) in std::mem::take(&mut *objects) {
            let mut bytes = pack.to_vec();
            match self {
                Loss::Deleted => continue,
                Loss::Truncated => bytes.truncate(pack.len() - 1),
                Loss::Replaced => bytes.fill(1),
                Loss::Flipped => bytes[pack.len() - 2] ^= 1,
            }
            objects.insert(name, bytes.into());
        }
    }
}

/// It needs several packs, and lists.
fn content() -> Vec<u8> {
    noise(1, 20_000)
}

/// Runs a test on clusters that have just lost the file `a`, in a bucket or on all disks.
fn after_each(losses: &[Loss], test: impl Fn(Cluster, File)) {
    for loss in losses {
        for has_bucket in [true, false] {
            let cluster = Cluster::of(3);
            let places = match has_bucket {
                true => vec![use_bucket(&cluster)],
                false => cluster.nodes.iter().map(|node| node.packs.clone()).collect(),
            };
            let file = cluster.upload(&content()).unwrap();
            assert!(file.chunks.iter().any(ChunkRef::is_list));
            cluster.write_file("a", &content());
            // Otherwise a new pack would get the name of the lost one.
            cluster.machine.pass(10);
            cluster.edit("z=1");
            places.iter().for_each(|place| loss.strike(place));
            test(cluster, file);
        }
    }
}

/// Its jobs run, and have completed their first rounds.
fn with_bucket(content: &[u8]) -> (Cluster, Arc<MemoryObjects>) {
    let cluster = Cluster::of(1).with_jobs();
    let bucket = use_bucket(&cluster);
    cluster.machine.pass(3_000);
    cluster.write_file("a", content);
    (cluster, bucket)
}

fn chunks_of_namespace(cluster: &Cluster, namespace: &str) -> LocalChunks {
    LocalChunks::new(cluster.host(), User { namespace: name(namespace), client: None })
}

fn intact_source(cluster: &Cluster) -> Cluster {
    let source = cluster.neighbour();
    source.upload(&content()).unwrap();
    source
}

fn corrupt_packs(cluster: &Cluster) -> usize {
    storage(&*cluster.view()).unwrap().corrupt_packs as usize
}

fn condition(cluster: &Cluster, code: &str) -> Option<String> {
    let status = NodeStatus { id: 1, data_age_ms: Some(0), ..NodeStatus::default() };
    let mut conditions = cluster.host().conditions(&status).into_iter();
    conditions.find(|condition| condition.code == code).map(|condition| condition.message)
}

fn scrub_now(cluster: &Cluster, collection: &str) -> Scrub {
    let request = ScrubRequest { collection: collection.into(), now: true };
    cluster.run(Command::from(ScrubCommand::Start(request))).unwrap();
    let status = || state::status(&*cluster.view()).unwrap();
    cluster.until(|| status().running.is_empty());
    status().finished.pop().unwrap()
}

fn each_page(mut next: impl FnMut(Bytes) -> Bytes) {
    let mut cursor = next(Bytes::new());
    while !cursor.is_empty() {
        cursor = next(cursor);
    }
}

/// Like `ratoon backup repair`.
fn repair(cluster: &Cluster) {
    let source = intact_source(cluster);
    let packs = Packs::new(cluster.host());
    each_page(|cursor| cluster.machine.run(packs.check_page(&cursor)).unwrap());
    each_page(|cursor| {
        let page = lost_chunks(&*cluster.view(), cursor, 5).unwrap();
        let chunks = cluster.machine.run(Packs::new(source.host()).read(&page.chunks)).unwrap();
        let contents: Vec<_> = chunks.into_iter().map(|chunk| chunk.bytes).collect();
        let twice = [contents.clone(), contents].concat();
        cluster.machine.run(packs.repair(twice)).unwrap();
        page.cursor
    });
}

#[test]
#[ignore = "slow: make test-all"]
fn an_upload_right_after_a_loss_is_readable_and_repairs_older_files() {
    after_each(&ALL, |cluster, _| {
        cluster.write_file("b", &content());
        assert_eq!(cluster.read_file("b"), Ok(content()));
        assert_eq!(cluster.read_file("a"), Ok(content()));
        assert_eq!(corrupt_packs(&cluster), 0);
    });
}

#[test]
#[ignore = "slow: make test-all"]
fn replications_and_restores_send_lost_content_again_even_into_another_namespace() {
    for namespace in ["default", "lab"] {
        after_each(&ALL, |cluster, file| {
            let source = intact_source(&cluster);
            let upload = chunks_of_namespace(&cluster, namespace).upload();
            cluster.machine.run(upload.copy(&Packs::new(source.host()), &file.chunks)).unwrap();
            assert_eq!(cluster.read_file("a"), Ok(content()));
        });
    }
}

#[test]
fn a_lost_file_is_not_copied() {
    after_each(&VISIBLE_IN_OUTLINE, |cluster, file| {
        let chunks = chunks_of_namespace(&cluster, "default");
        assert_refused(cluster.machine.run(chunks.reuse(file.chunks.clone())), Code::Corrupt);
        cluster.upload(&content()).unwrap();
        assert!(!cluster.machine.run(chunks.missing(&file.chunks)).unwrap().contains(&true));
        cluster.machine.run(chunks.reuse(file.chunks)).unwrap();
    });
}

#[test]
#[ignore = "slow: make test-all"]
fn a_repair_finds_and_replaces_all_lost_chunks_despite_a_full_quota() {
    after_each(&VISIBLE_IN_OUTLINE, |cluster, _| {
        cluster.run(Command::set_quota("*", 1)).unwrap();
        repair(&cluster);
        assert_eq!(cluster.read_file("a"), Ok(content()));
        assert_eq!(corrupt_packs(&cluster), 0);
        check_references(&*cluster.view()).unwrap();
    });
}

#[test]
fn a_loss_is_reported_without_a_read() {
    for loss in VISIBLE_IN_OUTLINE {
        let (cluster, bucket) = with_bucket(&content());
        loss.strike(&bucket);
        assert!(cluster.until(|| corrupt_packs(&cluster) > 0) < INVENTORY_MS, "{loss:?}");
    }
}

#[test]
fn a_listing_finds_one_missing_pack_among_many() {
    let (cluster, bucket) = with_bucket(&noise(1, 200_000));
    assert!(bucket.content().len() > 40);
    bucket.content().pop_last();
    assert!(cluster.until(|| corrupt_packs(&cluster) == 1) < INVENTORY_MS);
}

#[test]
fn one_loss_reveals_the_others_and_the_alarm_ends_when_the_objects_return() {
    let (cluster, bucket) = with_bucket(&content());
    cluster.edit("b=1 c=1 d=1 e=1 f=1 g=1");
    cluster.write_file("h", &noise(2, 600));
    cluster.run(clone_now("c", "twin")).unwrap();
    let objects = bucket.without_markers();
    bucket.content().clear();
    cluster.write_file("intact", &noise(3, 600));
    assert_refused(cluster.read_file("h"), Code::Corrupt);
    assert!(cluster.until(|| corrupt_packs(&cluster) == objects.len()) < 5_000);
    let alarm = || condition(&cluster, "packs_corrupt");
    cluster.until(|| alarm().unwrap().ends_with("files: 2 in default/c, 2 in default/twin"));
    cluster.machine.pass(2 * INVENTORY_MS);
    bucket.content().extend(objects);
    cluster.until(|| alarm().is_none());
    assert_eq!(cluster.read_file("a"), Ok(content()));
}

#[test]
fn a_scrub_reads_object_stores_and_says_if_it_could_not() {
    for collection in ["", "default/c"] {
        let (cluster, bucket) = with_bucket(&noise(1, 600));
        assert_eq!(scrub_now(&cluster, collection).outcome(), "no corruption");
        Loss::Flipped.strike(&bucket);
        assert_eq!(scrub_now(&cluster, collection).corrupt_packs, 1);
        assert_eq!(corrupt_packs(&cluster), 1);
        *bucket.outage.lock() = Some(Outage::Hung);
        assert!(scrub_now(&cluster, collection).unread_packs > 0);
    }
}

#[test]
fn an_outage_is_reported_ends_all_calls_and_changes_nothing() {
    for outage in [Outage::Down, Outage::Hung] {
        let (cluster, bucket) = with_bucket(&content());
        let packs = cluster.packs();
        *bucket.outage.lock() = Some(outage);
        let began = cluster.host().instant();
        assert_refused(cluster.upload(&noise(2, 600)), Code::StoreFailed);
        assert_refused(cluster.upload(&content()), Code::StoreFailed);
        assert_refused(cluster.read_file("a"), Code::StoreFailed);
        assert!(cluster.host().instant() - began < Duration::from_secs(15));
        assert!(cluster.until(|| condition(&cluster, "store_unreachable").is_some()) < 30_000);
        cluster.machine.pass(2 * INVENTORY_MS);
        assert_eq!(cluster.packs(), packs);
        *bucket.outage.lock() = None;
        assert!(cluster.until(|| condition(&cluster, "store_unreachable").is_none()) < 20_000);
        assert_eq!(cluster.read_file("a"), Ok(content()));
    }
}

#[test]
fn a_store_that_refuses_writes_is_reported_and_still_read() {
    let (cluster, bucket) = with_bucket(&content());
    *bucket.capacity.lock() = Some(0);
    assert_refused(cluster.upload(&noise(2, 600)), Code::StoreFailed);
    cluster.until(|| condition(&cluster, "store_unreachable").is_some());
    assert_eq!(cluster.read_file("a"), Ok(content()));
    *bucket.capacity.lock() = None;
    cluster.until(|| condition(&cluster, "store_unreachable").is_none());
}

#[test]
fn a_former_store_is_watched_as_long_as_it_has_packs() {
    let (cluster, bucket) = with_bucket(&noise(1, 600));
    cluster.run(Command::set_file_store("default", "")).unwrap();
    *bucket.outage.lock() = Some(Outage::Down);
    cluster.until(|| condition(&cluster, "store_unreachable").is_some());
    cluster.edit("a-");
    cluster.until(|| condition(&cluster, "store_unreachable").is_none());
}

#[test]
fn a_store_that_refuses_only_reads_is_reported() {
    let (cluster, bucket) = with_bucket(&content());
    *bucket.outage.lock() = Some(Outage::Unreadable);
    assert_refused(cluster.read_file("a"), Code::StoreFailed);
    cluster.until(|| condition(&cluster, "store_unreachable").is_some());
    *bucket.outage.lock() = None;
    cluster.until(|| condition(&cluster, "store_unreachable").is_none());
}

#[test]
fn only_operators_learn_the_url_of_another_tenants_store() {
    let (cluster, bucket) = with_bucket(&content());
    cluster.run(Command::create_namespace(name("lab"))).unwrap();
    cluster.run(Command::set_file_store("lab", "s3://lab")).unwrap();
    let source = cluster.neighbour();
    let file = source.upload(&content()).unwrap();
    let source = Packs::new(source.host());
    let tenant = chunks_of_namespace(&cluster, "lab");
    *bucket.outage.lock() = Some(Outage::Hung);
    let failures = [
        cluster.machine.run(tenant.upload().copy(&source, &file.chunks)).unwrap_err(),
        cluster.machine.run(tenant.reuse(file.chunks.clone())).unwrap_err(),
        cluster.read_file("a").unwrap_err(),
    ];
    for failure in failures {
        assert_eq!(failure.code, Code::StoreFailed);
        assert!(!failure.message.contains("s3://packs"), "{failure}");
    }
    let alarm = || condition(&cluster, "store_unreachable").unwrap_or_default();
    cluster.until(|| alarm().contains("s3://packs"));
}

#[test]
fn a_repair_moves_the_content_of_a_store_that_is_gone_for_good() {
    for url in ["", "s3://new"] {
        let (cluster, bucket) = with_bucket(&content());
        *bucket.outage.lock() = Some(Outage::Down);
        cluster.until(|| condition(&cluster, "store_unreachable").is_some());
        cluster.run(Command::set_file_store("default", url)).unwrap();
        repair(&cluster);
        assert_eq!(cluster.read_file("a"), Ok(content()));
        assert!(cluster.packs().iter().all(|(_, row)| row.store == url));
        cluster.until(|| condition(&cluster, "store_unreachable").is_none());
    }
}
