//! Tests on a state or a cluster in memory.
#![allow(clippy::unwrap_used)]

mod cleaner;
mod incomplete;
mod journal;
mod losses;
mod state;

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_files::*;
use ratoon_integrity::Cause;
use ratoon_jobs::host::Host;
use ratoon_model::limits::UPLOAD_IDLE;
use ratoon_model::pack::Pack;
use ratoon_model::proto::internal;
use ratoon_store::read;
use ratoon_testkit::memory::MemoryObjects;
use ratoon_testkit::*;
use ratoon_testkit::{Cluster, noise};

/// Longer than `upload_ttl`, `grace` and the deadline of a pack together.
const LONG_MS: u64 = 300_000;

fn copies(cluster: &Cluster) -> Vec<usize> {
    cluster.nodes.iter().map(|node| node.packs.content().len()).collect()
}

/// Flips one bit in each pack, this many bytes before its end.
fn corruption(place: &MemoryObjects, before_end: usize) {
    for pack in place.content().values_mut() {
        let mut bytes = pack.to_vec();
        bytes[pack.len() - before_end] ^= 1;
        *pack = bytes.into();
    }
}

pub fn use_bucket(cluster: &Cluster) -> std::sync::Arc<MemoryObjects> {
    cluster.run(Command::set_file_store("default", "s3://packs")).unwrap();
    let id = read::cluster(&*cluster.view()).unwrap().0;
    cluster.machine.store(&packs_url("s3://packs", id))
}

#[test]
fn content_is_acknowledged_by_a_quorum_and_the_other_node_fetches_it_later() {
    let cluster = Cluster::of(3);
    cluster.cut_off(2, true);
    cluster.write_file("a", &noise(1, 600));
    assert_eq!(copies(&cluster), [1, 1, 0]);
    cluster.cut_off(1, true);
    assert_refused(cluster.upload(&noise(2, 600)), Code::Unavailable);
    assert_eq!(cluster.packs().len(), 1);
    (1..3).for_each(|position| cluster.cut_off(position, false));
    let cluster = cluster.with_jobs();
    cluster.until(|| cluster.packs()[0].1.holders.len() == 3);
    assert_eq!(*cluster.nodes[2].packs.content(), *cluster.nodes[1].packs.content());
}

#[test]
fn equal_content_is_stored_once() {
    let cluster = Cluster::of(1);
    cluster.write_file("a", &noise(1, 3_000));
    let packs = cluster.packs();
    cluster.write_file("b", &noise(1, 3_000));
    assert_eq!(cluster.packs(), packs);
    assert_eq!(cluster.read_file("b"), Ok(noise(1, 3_000)));
}

#[test]
fn a_quota_does_not_reveal_the_content_of_another_namespace() {
    let chunk = |seed| Chunk::new(vec![seed; 100].into(), false).unwrap();
    for (bytes_max, expected) in [(50, (Err(Code::QuotaExceeded), 0)), (500, (Ok(()), 256))] {
        for guess in [1, 2] {
            let cluster = Cluster::of(1);
            let store = |namespace, seed| {
                let user = User { namespace: name(namespace), client: None };
                cluster.machine.run(Packs::new(cluster.host()).store(&user, vec![chunk(seed)]))
            };
            store("default", 1).unwrap();
            let chunks = vec![chunk(1).reference];
            let file = File { size: 100, chunks, ..File::default() };
            cluster.run(write_to("c", write("f", Condition::Always, file.put()))).unwrap();
            cluster.run(Command::set_quota("lab", bytes_max)).unwrap();
            let stored = store("lab", guess).map_err(|failure| failure.code);
            let quota = ratoon_quotas::quota_of(&*cluster.view(), &name("lab")).unwrap().unwrap();
            assert_eq!((stored, quota.used_bytes), expected, "guess {guess}");
        }
    }
}

#[test]
fn an_idle_upload_gives_way_to_one_that_the_quota_would_refuse() {
    let cluster = Cluster::of(1);
    cluster.run(Command::set_quota("lab*", 2_500)).unwrap();
    let chunk = |seed| Chunk::new(vec![seed; 1_000].into(), false).unwrap();
    let store = |namespace, seed| {
        let user = User { namespace: name(namespace), client: None };
        cluster.machine.run(Packs::new(cluster.host()).store(&user, vec![chunk(seed)]))
    };
    store("default", 0).unwrap();
    store("lab-idle", 1).unwrap();
    store("lab-running", 2).unwrap();
    assert_refused(store("lab", 3), Code::QuotaExceeded);
    cluster.machine.pass(milliseconds(UPLOAD_IDLE));
    store("lab-running", 2).unwrap();
    store("lab", 3).unwrap();
    assert_refused(store("lab", 4), Code::QuotaExceeded);
    for (seed, is_kept) in [(0, true), (1, false), (2, true)] {
        let row = ratoon_files::chunk(&*cluster.view(), &chunk(seed).reference).unwrap().unwrap();
        assert_eq!(row.is_uploaded, is_kept, "chunk {seed}");
    }
}

#[test]
fn an_upload_beyond_the_quota_writes_no_pack() {
    let cluster = Cluster::of(1);
    cluster.run(Command::set_quota("*", 50)).unwrap();
    assert_refused(cluster.upload(&noise(1, 600)), Code::QuotaExceeded);
    assert_eq!(copies(&cluster), [0]);
}

#[test]
fn content_with_a_single_copy_left_is_stored_again_when_it_is_uploaded() {
    let cluster = Cluster::of(3);
    cluster.cut_off(2, true);
    cluster.write_file("a", &noise(1, 3_000));
    let lost = cluster.packs().iter().map(|(id, _)| id.to_bytes()).collect();
    let hold = internal::v1::HoldPacks { node: 2, lost, ..Default::default() };
    cluster.run(Command::from(FileCommand::Hold(hold))).unwrap();
    cluster.nodes[1].packs.content().clear();
    cluster.write_file("b", &noise(1, 3_000));
    cluster.nodes[0].packs.content().clear();
    assert_eq!(cluster.read_file("b"), Ok(noise(1, 3_000)));
}

#[test]
fn a_corrupt_copy_is_never_served_and_is_replaced() {
    let cluster = Cluster::of(3);
    cluster.write_file("a", &noise(1, 600));
    let intact = cluster.nodes[0].packs.content().clone();
    corruption(&cluster.nodes[0].packs, 1);
    assert_eq!(cluster.read_file("a"), Ok(noise(1, 600)));
    let cluster = cluster.with_jobs();
    cluster.until(|| *cluster.nodes[0].packs.content() == intact);
    cluster.nodes[1].packs.content().clear();
    cluster.until(|| *cluster.nodes[1].packs.content() == intact);
    assert_eq!(cluster.nodes[1].host().notes::<ratoon_files::PackNotes>().repaired_count(), 1);
}

#[test]
fn a_loss_is_reported_only_if_all_nodes_have_answered_and_an_upload_mends_it() {
    let cluster = Cluster::of(3);
    cluster.write_file("a", &noise(1, 600));
    cluster.nodes.iter().for_each(|node| corruption(&node.packs, 1));
    cluster.cut_off(2, true);
    assert_refused(cluster.read_file("a"), Code::Unavailable);
    cluster.cut_off(2, false);
    assert_refused(cluster.read_file("a"), Code::Corrupt);
    let cluster = cluster.with_jobs();
    let corrupt_packs = || ratoon_files::storage(&*cluster.view()).unwrap().corrupt_packs;
    cluster.until(|| corrupt_packs() == 1);
    cluster.upload(&noise(1, 600)).unwrap();
    assert_eq!(cluster.read_file("a"), Ok(noise(1, 600)));
    cluster.until(|| corrupt_packs() == 0);
}

#[test]
#[ignore = "slow: make test-all"]
fn content_leaves_the_disks_after_its_last_reference_and_the_grace_time() {
    let cluster = Cluster::of(3).with_jobs();
    cluster.write_file("a", &noise(1, 600));
    cluster.run(clone_now("c", "twin")).unwrap();
    cluster.edit("a-");
    cluster.machine.pass(LONG_MS);
    assert_eq!(copies(&cluster), [1, 1, 1], "the clone needs it");
    cluster.run(Command::drop_collection(collection("twin"))).unwrap();
    let took_ms = cluster.until(|| copies(&cluster) == [0, 0, 0]);
    assert!(
        took_ms >= milliseconds(cluster.host().options().files.grace),
        "a reader may still need it"
    );
}

#[test]
fn an_upload_without_a_record_is_kept_for_its_time_and_no_longer() {
    let cluster = Cluster::of(1).with_jobs();
    let file = cluster.upload(&noise(1, 600)).unwrap();
    let took_ms = cluster.until(|| cluster.packs().is_empty());
    assert!(took_ms >= milliseconds(cluster.host().options().files.upload_ttl));
    let write = Write::new(&collection("c"), "a", file.put());
    assert_refused(cluster.run(Command::write([write].into())), Code::ChunkMissing);
}

#[test]
fn a_sparse_pack_is_rewritten_with_its_live_chunks() {
    let cluster = Cluster::of(1).with_jobs();
    let content = noise(1, 8_000);
    let stored = || cluster.nodes[0].packs.content().values().map(|pack| pack.len()).sum::<usize>();
    cluster.write_file("a", &content);
    cluster.write_file("a", &content[..2_000]);
    assert!(stored() > 8_000);
    cluster.until(|| stored() < 3_000);
    assert_eq!(cluster.read_file("a").unwrap(), content[..2_000]);
}

#[test]
fn a_pack_that_no_entry_names_stays_until_its_deadline_and_while_the_state_is_doubted() {
    let cluster = Cluster::of(1).with_jobs();
    let host = cluster.host();
    let disk = &cluster.nodes[0].packs;
    let orphan =
        Pack::new(host.now().monotonic + Duration::from_secs(100), Vec::new()).id.to_string();
    for name in [&orphan, "notes.txt"] {
        disk.content().insert(name.to_owned(), "content".into());
    }
    cluster.machine.pass(90_000);
    assert_eq!(copies(&cluster), [2]);
    host.live().health().lock().alarm = "planted".into();
    let mut upkeep = Upkeep::new(host.clone());
    let mut step = |cluster: &Cluster| {
        cluster.machine.pass(LONG_MS);
        cluster.edit("a=1");
        cluster.machine.run(ratoon_jobs::host::Job::step(&mut upkeep)).unwrap();
    };
    let mut cluster = cluster;
    cluster.stop_jobs();
    (0..2).for_each(|_| step(&cluster));
    assert_eq!(copies(&cluster), [2]);
    host.live().health().lock().alarm.clear();
    step(&cluster);
    assert_eq!(Vec::from_iter(cluster.nodes[0].packs.content().keys()), ["notes.txt"]);
}

#[test]
#[ignore = "slow: make test-all"]
fn a_quarantined_node_deletes_nothing() {
    let mut cluster = Cluster::of(3).with_jobs();
    cluster.upload(&noise(1, 600)).unwrap();
    cluster.nodes[2].live().health().note_corruption(Cause::Outvoted, "planted");
    cluster.restart_jobs();
    cluster.machine.pass(LONG_MS);
    assert_eq!(copies(&cluster), [0, 0, 1]);
}

#[test]
fn a_bucket_takes_the_place_of_the_disks() {
    let cluster = Cluster::of(3).with_jobs();
    let bucket = use_bucket(&cluster);
    cluster.write_file("a", &noise(1, 600));
    assert_eq!((copies(&cluster), bucket.without_markers().len()), (vec![0, 0, 0], 1));
    assert_eq!(cluster.read_file("a"), Ok(noise(1, 600)));
    cluster.edit("a-");
    cluster.until(|| bucket.without_markers().is_empty());
}

#[test]
fn a_client_reads_only_chunks_that_it_may_see() {
    let cluster = Cluster::of(1);
    let file = cluster.upload(&noise(1, 3_000)).unwrap();
    let read_as = |client: RegisteredClient| {
        let user = User { namespace: name("default"), client: Some(client.into()) };
        cluster.machine.run(Packs::new(cluster.host()).read_for(&user, &file.chunks))
    };
    let administrator = RegisteredClient::first([0; 32]);
    let stranger = RegisteredClient { grants: Default::default(), ..administrator.clone() };
    assert!(!read_as(administrator).unwrap().is_empty());
    assert_refused(read_as(stranger), Code::ChunkMissing);
}

#[test]
#[ignore = "slow: make test-all"]
fn small_packs_are_merged_and_their_files_stay_readable() {
    let cluster = Cluster::of(3);
    // A pack is full by the number of its chunks, too.
    let contents = Vec::from_iter((0..12).map(|seed| noise(seed, 64_000)));
    for (key, content) in
        ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"].iter().zip(&contents)
    {
        cluster.write_file(key, content);
    }
    let before = cluster.packs().len();
    let cluster = cluster.with_jobs();
    cluster.until(|| copies(&cluster).iter().all(|count| *count < before / 2));
    assert_eq!(cluster.read_file("a").as_ref(), Ok(&contents[0]));
    assert_eq!(cluster.read_file("l").as_ref(), Ok(&contents[11]));
}

#[test]
fn a_node_that_starts_finds_what_it_lacks_among_more_packs_than_one_step_reads() {
    let cluster = Cluster::of(3);
    cluster.cut_off(2, true);
    cluster.write_file("a", &noise(1, 600));
    cluster.cut_off(2, false);
    cluster.add_rows_of_stored_packs(200);
    let cluster = cluster.with_jobs();
    let took_ms = cluster.until(|| copies(&cluster)[2] == 1);
    assert!(took_ms < 5_000, "the inspection would need 50 s, and this took {took_ms} ms");
}

#[test]
fn compressed_content_is_fetched_repaired_and_rewritten_in_its_stored_form() {
    let content: Vec<u8> = noise(1, 8_000).into_iter().map(|byte| byte % 4).collect();
    let cluster = Cluster::of(3);
    cluster.cut_off(2, true);
    cluster.write_file("a", &content);
    let storage = || storage(&*cluster.view()).unwrap();
    assert_eq!(storage().bytes + storage().saved_bytes, 8_000);
    assert!(storage().bytes < 5_000, "{:?}", storage());
    cluster.cut_off(2, false);
    corruption(&cluster.nodes[0].packs, 5);
    assert_eq!(cluster.read_file("a").unwrap(), content);
    let cluster = cluster.with_jobs();
    let packs = |position: usize| cluster.nodes[position].packs.content().clone();
    cluster.until(|| packs(0) == packs(1) && packs(2) == packs(1));
    cluster.write_file("a", &content[..2_000]);
    cluster.until(|| ratoon_files::storage(&*cluster.view()).unwrap().bytes < 1_300);
    assert_eq!(cluster.read_file("a").unwrap(), content[..2_000]);
}
