//! Replications that leave files out.

use prost::Message;
use ratoon_core::FEATURES;
use ratoon_mirrors::state::messages::PageRequest;
use ratoon_model::proto::internal::v1::ReceivePage;
use ratoon_model::types::ClusterTime;
use ratoon_store::read::describe;

use super::*;

fn without_files(options: v1::StartReplicationRequest) -> v1::StartReplicationRequest {
    v1::StartReplicationRequest { without_files: true, ..options }
}

fn pair_with_file() -> (Cluster, Cluster) {
    let (source, receiver) = pair();
    source.write_file("f", &noise(1, 3_000));
    (source, receiver)
}

#[test]
fn every_kind_of_replication_can_leave_files_out() {
    let archive = v1::StartReplicationRequest { keep_deleted: true, ..mirror_of("") };
    for replication in [options("source"), mirror_of("source"), options(""), mirror_of(""), archive]
        .map(without_files)
    {
        let (source, receiver) = pair_with_file();
        let start = || match (replication.remote.as_str(), replication.mirror) {
            ("", false) => {
                source.machine.run(source.push(replication.clone()).unwrap().run()).unwrap()
            }
            ("", true) => {
                let replication = Some(replication.clone());
                source
                    .run(v1::StartPushRequest {
                        remote: "receiver".into(),
                        replication,
                        ..Default::default()
                    })
                    .unwrap();
            }
            _ => receiver.start_replication(replication.clone()),
        };
        start();
        receiver.until(|| receiver.shown() == "a=1 b=2");
        source.write_file("a", &noise(2, 3_000));
        source.edit("f=3");
        start();
        let expected = if replication.keep_deleted { "a=1 b=2 f=3" } else { "b=2 f=3" };
        receiver.until(|| receiver.shown() == expected);
        assert!(receiver.packs().is_empty());
        assert_eq!(receiver.replication().received.unwrap().repaired_ranges, 0);
    }
}

#[test]
fn a_mirror_without_files_is_never_promoted() {
    let (_source, receiver) = pair_with_file();
    let change =
        |action| receiver.run(Command::change_replication(&SCOPE.parse().unwrap(), action));
    receiver.start_replication(without_files(mirror_of("source")));
    receiver.until_replication_is(ReplicationState::Following);
    for action in [ReplicationAction::Promote, ReplicationAction::ForcePromote] {
        assert!(change(action).unwrap_err().message.contains("lacks the files"));
    }
    receiver.start_replication(mirror_of("source"));
    receiver.until(|| change(ReplicationAction::ForcePromote).is_ok());
    assert_eq!(receiver.read_file("f"), Ok(noise(1, 3_000)));
}

#[test]
fn a_copy_gives_up_its_files_only_with_permission() {
    let (_source, receiver) = pair_with_file();
    receiver.start_replication(options("source"));
    receiver.until_replication_is(ReplicationState::Copied);
    assert!(receiver.replication().source_file_bytes >= 3_000);
    assert_refused(receiver.run(without_files(options("source"))), Code::AlreadyExists);
    let overwrite = describe::describe(&*receiver.view(), &collection("c")).unwrap().collection_id;
    receiver.start_replication(without_files(v1::StartReplicationRequest {
        overwrite,
        ..options("source")
    }));
    receiver.until(|| receiver.shown() == "a=1 b=2");
}

#[test]
fn a_source_that_sends_files_is_refused() {
    let (source, receiver) = pair_with_file();
    receiver.start_replication(without_files(options("")));
    let exchange = || {
        let (_, request) = next_request(
            &*receiver.view(),
            &SCOPE.parse()?,
            receiver.host().now(),
            &receiver.host().contacts(),
        )?;
        let understood =
            PageRequest { without_files: false, page_bytes: 10_000, ..request.unwrap() };
        let page = ratoon_mirrors::state::read_pages(
            &*source.view(),
            FEATURES,
            &understood,
            ClusterTime::from_millis(1),
        )?[0]
            .encode_to_vec()
            .into();
        receiver.run(ReceivePage {
            scope: SCOPE.into(),
            step: understood.step,
            page,
            ..Default::default()
        })
    };
    exchange().unwrap();
    assert_refused(exchange(), Code::InvalidArgument);
}
