//! Attacks of a registered client on the node and on other clients.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{self, FuturesUnordered, StreamExt};
use ratoon_model::limits::*;
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Consistency};
use tokio::time::timeout;

use super::attacker::{Attacker, Connection, GET, hostile_client};
use super::{api_of, get, target};
use crate::security::bad_input::callers::{Api, name, refused, runtime, wait_for};
use crate::support::Cluster;

/// How long a test waits for something that must not happen.
const QUIET: Duration = Duration::from_secs(2);
/// Responses with the largest value that fit in the share of one client.
const SHARE: usize = API_ANSWER_BYTES_MAX / 2 / API_READ_BYTES;

/// Stores the records `0`, `1`, ... with the largest values.
async fn store_large(api: &Api, count: usize) {
    let mut value = vec![0; VALUE_BYTES_MAX];
    rand::fill(&mut value[..]);
    for number in 0..count {
        let key = number.to_string().into();
        let value = value.clone().into();
        api.records().put(v1::PutRequest { key, value, ..put() }).await.unwrap();
    }
}

fn put() -> v1::PutRequest {
    v1::PutRequest { collection: name("default", "notes"), key: "new".into(), ..Default::default() }
}

fn attacker(cluster: &Cluster) -> Attacker {
    let client = hostile_client(&cluster.launcher, "default=write").unwrap();
    Attacker::new(&client, cluster.node(1).addresses.api).unwrap()
}

/// Asks for the record `0` until the node stops responding, and reads nothing.
async fn leave_answers(attacker: &Attacker, window_bytes: u32) -> Connection {
    let mut connection = attacker.connect(0, window_bytes).await.unwrap();
    for number in 0..4 * SHARE {
        let answer = connection.send(GET, &get("0")).await.unwrap();
        let limit = if number < SHARE { crate::support::DEADLINE } else { QUIET };
        let Ok(answer) = timeout(limit, answer).await else { break };
        connection.keep(answer.unwrap());
    }
    println!("window of {window_bytes}: {} unread answers of 4 MiB", connection.unread.len());
    connection
}

#[test]
fn unread_answers_stay_within_the_share_of_their_client() {
    let cluster = target();
    let attacker = attacker(&cluster);
    runtime().block_on(async {
        let honest = Api::new(&cluster, 1);
        store_large(&honest, 1).await;
        for window_bytes in [0, 1] {
            let connection = leave_answers(&attacker, window_bytes).await;
            let mut records = honest.records().max_decoding_message_size(usize::MAX);
            records.get(get("0")).await.expect("another client reads");
            store_large(&honest, 1).await;
            assert!(connection.unread.len() <= SHARE);
        }
    });
}

#[test]
fn a_client_that_does_not_take_an_answer_loses_its_connection() {
    let mut cluster = target();
    let runtime = runtime();
    let connection = runtime.block_on(attacker(&cluster).connect(0, 1)).unwrap();
    let _unread = runtime.block_on(connection.send(GET, &get("small"))).unwrap();
    cluster.wait_for("the end of the connection", |_| (!connection.is_open()).then_some(()));
}

#[test]
fn a_disabled_client_loses_its_idle_connections() {
    let mut cluster = target();
    let runtime = runtime();
    let connection = runtime.block_on(attacker(&cluster).connect(0, 0)).unwrap();
    cluster.ok(&["client", "set", "mallory", "--disabled", "true"]);
    cluster.wait_for("the end of the connection", |_| (!connection.is_open()).then_some(()));
}

#[test]
fn a_list_waits_for_memory_before_it_is_read_but_a_write_does_not() {
    let cluster = target();
    let attacker = attacker(&cluster);
    runtime().block_on(async {
        store_large(&Api::new(&cluster, 1), 1).await;
        let mut connection = leave_answers(&attacker, 0).await;
        let mut list =
            connection.send("/ratoon.v1.Collections/ListCollections", &()).await.unwrap();
        assert!(timeout(QUIET, &mut list).await.is_err(), "the list was read without memory");
        let write = connection.send("/ratoon.v1.Records/Put", &put()).await.unwrap();
        let write = wait_for("the write", write).await.unwrap();
        connection.unread.clear();
        connection.keep(write);
        connection.keep(wait_for("the list", list).await.unwrap());
        assert_eq!(connection.unread.len(), 2);
    });
}

#[test]
fn unfinished_requests_stay_within_the_share_of_their_client() {
    let cluster = target();
    let client = hostile_client(&cluster.launcher, "default=read").unwrap();
    runtime().block_on(async {
        let api = api_of(&cluster, &client);
        // These reads wait for an index that is never reached. An unknown field makes them large.
        let consistency = Consistency::Stale { min_index: u64::MAX };
        let request = v1::GetRequest { consistency: Some(consistency.into()), ..get("small") };
        let padding = crate::security::bad_input::callers::field(15, &vec![0; 8 * MIB]);
        let request = [prost::Message::encode_to_vec(&request), padding].concat();
        let count = API_REQUEST_BYTES_MAX / 2 / request.len() + 1;
        let mut calls: FuturesUnordered<_> =
            (0..count).map(|_| api.raw(GET, request.clone())).collect();
        refused("a request beyond the share", Code::Overloaded, calls.next().await.unwrap());
        store_large(&Api::new(&cluster, 1), 1).await;
    });
}

#[test]
fn a_small_batch_cannot_make_the_nodes_read_much() {
    let cluster = target();
    runtime().block_on(async {
        let api = Api::new(&cluster, 1);
        let count = BATCH_READ_BYTES_MAX / VALUE_BYTES_MAX + 2;
        store_large(&api, count).await;
        let writes = (0..count).map(|number| v1::Write {
            collection: name("default", "notes"),
            key: number.to_string().into(),
            condition: None,
            action: Some(v1::write::Action::Delete(v1::DeleteAction {})),
        });
        let batch = v1::BatchRequest { writes: writes.collect(), session: None };
        refused("the batch", Code::BatchTooLarge, api.records().batch(batch).await);
    });
}

/// Bytes that the node has read from files.
fn read_bytes(cluster: &Cluster) -> u64 {
    let io = std::fs::read_to_string(format!("/proc/{}/io", cluster.node(1).pid().unwrap()));
    io.unwrap().split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Sends calls while the node is paused, so that they arrive together.
async fn at_once<F: Future>(
    cluster: &mut Cluster,
    calls: impl Iterator<Item = F>,
) -> Vec<F::Output> {
    cluster.node_mut(1).pause().unwrap();
    let resume = async {
        tokio::time::sleep(QUIET / 4).await;
        cluster.node_mut(1).resume().unwrap();
    };
    tokio::join!(join_all(calls), resume).0
}

#[test]
fn concurrent_callers_share_digests_and_verifications() {
    const CALLS: usize = 100;
    let mut cluster = target();
    runtime().block_on(async {
        let api = Api::new(&cluster, 1);
        store_large(&api, 4).await;
        let created = api.snapshots().create_snapshot(v1::CreateSnapshotRequest {}).await;
        let request =
            v1::VerifySnapshotRequest { id: created.unwrap().into_inner().snapshot.unwrap().id };
        let before = read_bytes(&cluster);
        let verify =
            async |_| api.snapshots().verify_snapshot(request.clone()).await.unwrap().into_inner();
        let verified = at_once(&mut cluster, (0..CALLS).map(verify)).await;
        let verifications = ((read_bytes(&cluster) - before) / verified[0].bytes) as usize;
        let digest =
            async |_| api.cluster().digest(v1::DigestRequest {}).await.unwrap().into_inner();
        let digests = at_once(&mut cluster, (0..CALLS).map(digest)).await;
        let rounds = digests.iter().map(|digest| digest.index).collect::<BTreeSet<_>>().len();
        println!("{CALLS} calls each: {verifications} verifications, {rounds} digests");
        assert!(verifications <= CALLS / 4 && rounds <= CALLS / 4);
        assert!(
            verified.iter().all(|it| it.ok)
                && digests.iter().all(|it| it.digests[0].error.is_empty())
        );
    });
}

#[test]
fn a_client_can_neither_use_nor_evict_the_session_of_another() {
    let cluster = target();
    let client = hostile_client(&cluster.launcher, "default=write").unwrap();
    runtime().block_on(async {
        let honest = Api::new(&cluster, 1);
        let hostile = api_of(&cluster, &client);
        let open = async |api: &Api| {
            api.records().open_session(v1::OpenSessionRequest { session: None }).await.unwrap()
        };
        let session = open(&honest).await.into_inner().session;
        let write = |sequence| v1::PutRequest {
            session: Some(v1::SessionSequence { session, sequence }),
            ..put()
        };
        let stolen = hostile.records().put(write(1 << 60)).await;
        refused("the session of another client", Code::SessionExpired, stolen);
        stream::iter(0..SESSIONS_MAX).map(|_| open(&hostile)).buffer_unordered(200).count().await;
        honest.records().put(write(1)).await.expect("the session is intact");
    });
}

#[test]
fn streams_that_the_node_does_not_read_count_with_their_whole_window() {
    let cluster = target();
    runtime().block_on(async {
        let mut connection = attacker(&cluster).connect(0, 0).await.unwrap();
        let request = list_services();
        for _ in 0..100 {
            let stream = connection
                .send("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", &request);
            let answer = stream.await.unwrap().await.unwrap();
            connection.keep(answer);
        }
        assert!((1..=32).contains(&connection.unread.len()), "{} streams", connection.unread.len());
    });
}

fn list_services() -> tonic_reflection::pb::v1::ServerReflectionRequest {
    use tonic_reflection::pb::v1::{
        ServerReflectionRequest, server_reflection_request::MessageRequest,
    };
    ServerReflectionRequest {
        message_request: Some(MessageRequest::ListServices(String::new())),
        host: String::new(),
    }
}

#[test]
fn a_thief_cannot_block_the_administrator_that_is_made_from_the_data_of_a_node() {
    let cluster = target();
    cluster.ok(&["client", "create", "admin-1"]);
    cluster.ok(&["client", "set", "admin-1", "--disabled", "true"]);
    for _ in 0..=CROSS_CERTIFICATES_MAX {
        cluster.ok(&["cluster", "ca", "rotate"]);
    }
    let data = cluster.node(1).data.to_str().unwrap();
    cluster.ok(&["profile", "create", "--data", data, "--profile", "rescue"]);
    cluster.ok(&["client", "set", "admin", "--disabled", "true", "--profile", "rescue"]);
}
