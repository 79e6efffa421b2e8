//! Tests on a state or a cluster in memory.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use ratoon_api::files::{Chunk, File};
use ratoon_model::pack::{Pack, StoredChunk};
use ratoon_model::proto::internal::v1::{AddChunks, NewPack};
use ratoon_model::proto::v1::{self, UsedBytes};
use ratoon_model::types::ClusterTime;
use ratoon_testkit::*;
use ratoon_usage::*;

fn measured_by(replica: &Replica, grants: &[&str]) -> v1::Usage {
    let client = RegisteredClient {
        grants: Grants::parse(grants).unwrap(),
        ..RegisteredClient::first([0; 32])
    };
    usage(&replica.view(), &UsageOptions { client: &client, namespace: None }).unwrap()
}

fn of(replica: &Replica, name: &str) -> (UsedBytes, Vec<String>) {
    let mut all = measured_by(replica, &["operate"]).collections.into_iter();
    let found = all.find(|found| found.collection.as_ref().unwrap().name == name).unwrap();
    (found.used.unwrap(), found.held_by)
}

/// Each letter is a chunk of 1,000 bytes.
fn put_file(
    replica: &mut Replica,
    collection: &str,
    letters: &str,
) -> Result<EncodedResponse, Failure> {
    put_file_as(replica, collection, letters, StoredChunk::from)
}

fn put_file_as(
    replica: &mut Replica,
    collection: &str,
    letters: &str,
    store: fn(Chunk) -> StoredChunk,
) -> Result<EncodedResponse, Failure> {
    let chunks: Vec<Chunk> = letters
        .bytes()
        .map(|letter| Chunk::new(Bytes::from(vec![letter; 1_000]), false).unwrap())
        .collect();
    let deadline_ms = replica.clock_ms + replica.state.applied();
    let stored = chunks.iter().cloned().map(store).collect();
    let index = Pack::of_stored(ClusterTime::from_millis(deadline_ms), stored).pieces[0].clone();
    let pack = Some(NewPack { deadline_ms, index, holders: vec![1], store: String::new() });
    replica.run(FileCommand::Add(AddChunks {
        namespace: "default".into(),
        pack,
        ..Default::default()
    }))?;
    let chunks = chunks.into_iter().map(|chunk| chunk.reference).collect();
    let file = File { size: 1_000 * letters.len() as u64, chunks, ..File::default() };
    replica.run(write_to(collection, write("f", Condition::Always, file.put())))
}

#[test]
fn a_clone_owns_only_what_was_written_to_it() {
    let mut replica = Replica::with_collection();
    replica.put("key", &"v".repeat(997));
    replica.run(clone_now("c", "d")).unwrap();
    replica.run(put_to("d", "k", "v")).unwrap();
    let (clone, _) = of(&replica, "d");
    assert_eq!((of(&replica, "c").0.record_bytes, clone.record_bytes), (1_000, 2));
    assert!(clone.shared_bytes >= 1_000);
}

#[test]
fn equal_content_counts_once_and_replaced_content_is_history() {
    let mut replica = Replica::with_collection();
    replica.run(create_with_history("copy", 0)).unwrap();
    put_file(&mut replica, "c", "abc").unwrap();
    put_file(&mut replica, "c", "abd").unwrap();
    put_file(&mut replica, "copy", "abe").unwrap();
    let (first, _) = of(&replica, "c");
    let (copy, _) = of(&replica, "copy");
    assert_eq!((first.file_bytes, first.history_bytes / 1_000), (3_000, 1));
    assert_eq!((copy.file_bytes, copy.shared_bytes), (1_000, 2_000));
}

#[test]
fn deleted_content_names_what_keeps_it_and_is_free_without_that() {
    let mut replica = Replica::with_history(0);
    put_file(&mut replica, "c", "ab").unwrap();
    replica.run(clone_now("c", "d")).unwrap();
    replica.run(delete_from("c", "f")).unwrap();
    replica.run_steps_after(60_000);
    let (used, held_by) = of(&replica, "c");
    assert_eq!(
        (used.file_bytes, used.history_bytes / 1_000, held_by),
        (0, 2, vec!["clone default/d".to_owned()])
    );
    replica.run(drop_with("d", Dependants::Refuse)).unwrap();
    (0..3).for_each(|_| drop(replica.run_steps_after(4_000_000)));
    assert_eq!(of(&replica, "c").0.own_bytes, 0);
}

#[test]
fn a_client_sees_neither_other_namespaces_nor_the_node() {
    let mut replica = Replica::with_collection();
    put_file(&mut replica, "c", "ab").unwrap();
    let usage = measured_by(&replica, &["other=own"]);
    assert_eq!((usage.namespaces.len(), usage.collections.len(), usage.node), (0, 0, None));
}

#[test]
fn files_beyond_the_budget_are_estimated() {
    let mut replica = Replica::with_collection();
    put_file(&mut replica, "c", "abcd").unwrap();

    let options = UsageOptions { client: &RegisteredClient::first([0; 32]), namespace: None };
    let usage = usage_within(&replica.view(), &options, 1).unwrap();
    let collection = &usage.collections[0];
    assert_eq!((collection.used.unwrap().file_bytes, collection.is_estimate), (4_000, true));
    assert_eq!(usage.node.unwrap().unused_file_bytes, 0);
}

#[test]
fn an_upload_beyond_the_quota_is_refused_before_its_record() {
    let mut replica = Replica::with_collection();
    replica.run(Command::set_quota("default", 3_500)).unwrap();
    put_file(&mut replica, "c", "ab").unwrap();
    assert_refused(put_file(&mut replica, "c", "cd"), Code::QuotaExceeded);
    assert_eq!(ratoon_files::storage(&replica.view()).unwrap().bytes, 2_000);
    put_file(&mut replica, "c", "e").unwrap();
}

#[test]
fn compressed_files_count_with_their_stored_bytes() {
    let mut replica = Replica::with_collection();
    put_file_as(&mut replica, "c", "ab", StoredChunk::new).unwrap();
    let stored_bytes = ratoon_files::storage(&replica.view()).unwrap().bytes;
    assert!(stored_bytes < 100);
    assert_eq!(of(&replica, "c").0.file_bytes, stored_bytes);
}
