//! Every way to store bytes is charged, and stops at the quota.

use bytes::Bytes;
use ratoon_api::files::Chunk;
use ratoon_files::UPLOAD_BYTES_MIN;
use ratoon_mirrors::UploadPages;
use ratoon_model::proto::internal::v1::{AddChunks, ReceivePage, Upload};
use ratoon_model::proto::{loaded_to, v1};
use ratoon_store::sizes::VERSION_OVERHEAD_BYTES;
use ratoon_store::{Planner, read};
use ratoon_testkit::charges::*;
use ratoon_testkit::*;
use ratoon_usage::{UsageOptions, usage};

/// Tries to bring at least `SIZE` bytes into the namespace `lab`.
type Path = fn(&mut Replica) -> Result<EncodedResponse, Failure>;

const PATHS: [(&str, Path); 14] = [
    ("put", |replica| replica.run(put_to("lab/c", "k", &large()))),
    ("file of known content", |replica| put_file(replica, "lab/c", &content(0))),
    ("upload", |replica| upload(replica, "lab", &content(1))),
    ("upload of foreign content", |replica| upload(replica, "lab", &content(0))),
    ("renewal of an unused chunk", |replica| {
        upload(replica, "default", &content(1))?;
        let known = vec![content(1).reference.digest];
        add(replica, "lab", AddChunks { known, ..AddChunks::default() })
    }),
    ("padded list", |replica| {
        upload_padded_list(replica, "lab").map(|_| EncodedResponse::default())
    }),
    ("file with a padded list", |replica| {
        let list = upload_padded_list(replica, "default")?;
        put_file(replica, "lab/c", &list)
    }),
    ("part of an S3 upload", |replica| {
        replica.run(create_with_history("lab/s3.uploads", 0))?;
        put_file(replica, "lab/s3.uploads", &content(0))
    }),
    ("rename", |replica| replica.run(rename("c", "lab/d"))),
    ("materialization", |replica| {
        replica.run(clone_now("c", "lab/d"))?;
        replica.run(Command::materialize_collection(collection("lab/d"), true))
    }),
    ("merge of a new collection", |replica| {
        replica.run(Command::clone_namespace(name("lab"), name("branch"), Revision::Now))?;
        replica.run(create_with_history("branch/new", 0))?;
        put_file(replica, "branch/new", &content(0))?;
        replica.run(v1::MergeRequest { clone: "branch".into(), ..Default::default() })
    }),
    ("late step of a merge", merge_in_steps),
    ("unfinished load", |replica| {
        let collection = Some((&collection("lab/c")).into());
        replica.run(v1::BeginLoadRequest { collection, idle_ms: 10_000, ..Default::default() })?;
        let run = loaded_to([(Bytes::from("k"), put_action(&large()))].into_iter().collect())?;
        let began_index = replica.state.applied();
        replica.run(v1::LoadRequest { namespace: "lab".into(), began_index, ..run })
    }),
    ("unfinished push", push_one_page),
];

fn large() -> String {
    "v".repeat(SIZE as usize)
}

/// Returns an ordinary list. Below it are a list with an unknown field, and one byte of content.
fn upload_padded_list(replica: &mut Replica, namespace: &str) -> Result<Chunk, Failure> {
    let byte = Chunk::new("x".into(), false)?;
    upload(replica, namespace, &byte)?;
    let mut padded = list_of(&byte);
    prost::encoding::string::encode(15, &large(), &mut padded);
    let padded = upload_list(replica, namespace, padded)?;
    upload_list(replica, namespace, list_of(&padded))
}

fn merge_in_steps(replica: &mut Replica) -> Result<EncodedResponse, Failure> {
    replica.run(clone_now("lab/c", "d"))?;
    replica.edit("d", &format!("a=1 b=1 c=1 z={}", large()));
    let merge = v1::MergeRequest { clone: "default/d".into(), step_rows: 1, ..Default::default() };
    let began_index = replica.begin_merge(merge);
    replica.finish_merge(began_index).map(|_| EncodedResponse::default())
}

fn push_one_page(replica: &mut Replica) -> Result<EncodedResponse, Failure> {
    let scope = "lab/pushed".to_owned();
    replica.run(Upload { scope: scope.clone(), end_step: None })?;
    let record = v1::Record { key: "k".into(), value: large().into(), ..Default::default() };
    let chunk = v1::CollectionChunk { records: vec![record], ..Default::default() };
    let page = UploadPages::new(&collection(&scope), None).next(chunk, replica.state.time())?;
    replica.run(ReceivePage { scope, step: replica.state.applied(), page, ..Default::default() })
}

/// The charge of `lab`, on which its account, `du` and a new quota must agree.
#[track_caller]
fn charged(replica: &Replica) -> u64 {
    let charged = used(replica, "lab");
    let client = RegisteredClient::first([0; 32]);
    let options = UsageOptions { client: &client, namespace: Some(&name("lab")) };
    let usage = usage(&replica.view(), &options).unwrap();
    assert_eq!(usage.namespaces[0].used.unwrap().charged_bytes, Some(charged));
    let mut recounted = replica.fork();
    recounted.run(Command::set_quota("l*", 1)).unwrap();
    assert_eq!(used(&recounted, "lab"), charged);
    charged
}

#[test]
fn every_path_is_charged_once() {
    for (what, path) in PATHS {
        let mut replica = two_namespaces("lab", SIZE + 500);
        path(&mut replica).expect(what);
        replica.run_steps();
        assert_eq!(charged(&replica) / SIZE, 1, "{what}");
    }
}

#[test]
fn every_path_stops_at_the_quota_of_a_namespace_or_a_pattern() {
    for pattern in ["lab", "la*"] {
        for (what, path) in PATHS {
            let mut replica = two_namespaces(pattern, SIZE / 4);
            assert_eq!(path(&mut replica).expect_err(what).code, Code::QuotaExceeded, "{what}");
            replica.run_steps();
            assert!(charged(&replica) <= UPLOAD_BYTES_MIN, "{what}");
        }
    }
}

#[test]
fn every_path_is_refunded() {
    for (what, path) in PATHS {
        let mut replica = two_namespaces("lab", 2 * SIZE);
        path(&mut replica).expect(what);
        charged(&replica);
        // This cancels an unfinished push.
        replica.run(Upload { scope: "lab/pushed".into(), end_step: None }).unwrap();
        replica
            .run(Command::change_replication(
                &"lab/pushed".parse().unwrap(),
                ReplicationAction::Drop,
            ))
            .unwrap();
        replica.run_steps_after(DAY_MS);
        replica.run(Command::purge_namespace(name("lab"))).expect(what);
        replica.run_steps_after(DAY_MS);
        sweep_after(&mut replica, 0);
        replica.run(Command::create_namespace(name("lab"))).unwrap();
        assert_eq!(charged(&replica), 0, "{what}");
    }
}

#[test]
fn an_unused_upload_counts_only_against_other_uploads_until_it_expires() {
    let mut replica = two_namespaces("lab", SIZE + 500);
    upload(&mut replica, "lab", &content(1)).unwrap();
    replica.fork().run(put_to("lab/c", "k", &large())).unwrap();
    sweep_after(&mut replica, DAY_MS - 1);
    assert_refused(upload(&mut replica, "lab", &content(2)), Code::QuotaExceeded);
    sweep_after(&mut replica, 1);
    upload(&mut replica, "lab", &content(2)).unwrap();
}

#[test]
fn an_object_of_s3_parts_can_fill_the_quota() {
    let mut replica = two_namespaces("lab", SIZE + 500);
    replica.run(create_with_history("lab/s3.uploads", 0)).unwrap();
    upload(&mut replica, "lab", &content(1)).unwrap();
    put_file(&mut replica, "lab/s3.uploads", &content(1)).unwrap();
    let joined = upload_list(&mut replica, "lab", list_of(&content(1))).unwrap();
    put_file(&mut replica, "lab/c", &joined).unwrap();
    replica.edit("lab/s3.uploads", "f-");
    replica.run_steps_after(60_000);
    let described = read::details(&replica.view(), &collection("lab/c")).unwrap();
    assert_eq!(described.collection.unwrap().charged_bytes, Some(charged(&replica)));
}

#[test]
fn a_replication_that_updates_a_collection_can_upload_its_new_content_beside_the_old() {
    let mut replica = two_namespaces("default", SIZE + 500);
    assert_refused(upload(&mut replica, "default", &content(1)), Code::QuotaExceeded);
    let push = v1::StartReplicationRequest {
        scope: "default/c".into(),
        source: "default/c".into(),
        overwrite: replica.id_of("c").0,
        ..Default::default()
    };
    replica.run(push).unwrap();
    upload(&mut replica, "default", &content(1)).unwrap();
    assert_refused(upload(&mut replica, "default", &content(2)), Code::QuotaExceeded);
}

#[test]
fn a_materialization_that_reaches_the_quota_is_cancelled() {
    let mut replica = two_namespaces("lab", SIZE / 4);
    replica.planner = Planner::new(SMALL);
    replica.edit("c", "a=1 b=1 c=1 d=1 e=1");
    let records = replica.shown("c");
    replica.run(clone_now("c", "lab/d")).unwrap();
    replica.run(Command::set_quota("default", 2 * SIZE)).unwrap();
    let source_bytes = used(&replica, "default");
    replica.run(drop_with("c", Dependants::Materialize)).unwrap();
    replica.run_steps_after(60_000);
    // No copy is left, and the dropped source is kept for the clone alone.
    assert_eq!([charged(&replica), used(&replica, "default")], [source_bytes, 0]);
    replica.assert_shows("lab/d", &records);
}

#[test]
fn a_restore_restores_a_file_that_does_not_fit_twice_but_not_again_and_again() {
    for step_rows in [0, 1] {
        let mut replica = two_namespaces("default", SIZE + 500);
        replica.run(set_history("c", DAY_MS)).unwrap();
        replica.edit("c", "a=1 b=1");
        let before = Revision::Index(replica.state.applied());
        let mut delete_and_reset = || {
            replica.edit("c", "a- b- f-");
            if is_running(&Ok(replica.run(Command::restore(
                &collection("c"),
                before.clone(),
                step_rows,
            ))?)) {
                replica.finish_merge(replica.state.applied())?;
            }
            Ok::<_, Failure>(())
        };
        delete_and_reset().unwrap();
        assert_refused(delete_and_reset(), Code::QuotaExceeded);
    }
}

#[test]
fn a_deleted_file_among_many_records_is_collected_near_the_quota() {
    let mut replica = two_namespaces("default", 2 * SIZE);
    replica.write((0..50).map(|number| put(&number.to_string(), "")).collect()).unwrap();
    replica.edit("c", "f-");
    replica.run_steps_after(60_000);
    assert_eq!(used(&replica, "default"), 90 + 50 * VERSION_OVERHEAD_BYTES);
}

#[test]
fn a_truncated_layer_is_charged_while_a_clone_keeps_it_after_a_purge() {
    let mut replica = two_namespaces("lab", 2 * SIZE);
    replica.run(put_to("lab/c", "k", &large())).unwrap();
    replica.run(clone_now("lab/c", "lab/d")).unwrap();
    replica.run(truncate("lab/c")).unwrap();
    replica.run(drop_with("lab/c", Dependants::Detach)).unwrap();
    replica.run_steps_after(DAY_MS);
    assert_eq!(charged(&replica), SIZE + 1 + VERSION_OVERHEAD_BYTES);
}

#[test]
fn the_lists_of_collections_show_what_the_quota_counts() {
    let mut replica = two_namespaces("lab", 3 * SIZE);
    put_file(&mut replica, "lab/c", &content(0)).unwrap();
    replica.run(truncate("lab/c")).unwrap();
    let lab = name("lab");
    let page = read::list_collections(&replica.view(), Some(&lab), &Bytes::new(), |_| true);
    assert_eq!(page.unwrap().collections[0].charged_bytes, Some(charged(&replica)));
}
