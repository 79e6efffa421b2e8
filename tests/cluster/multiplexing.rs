//! Concurrent requests of one client, which share a stream or a connection, on real nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::stream::{self, StreamExt};
use ratoon_client::{Client, Code, CollectionName, Failure, Profile, Write};
use ratoon_model::limits::{API_REQUESTS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use ratoon_model::proto::v1::{self, multiplex_request, multiplex_response};
use tokio::runtime::Runtime;

use crate::security::bad_input::callers::{Api, name, runtime};
use crate::support::Cluster;

const TASKS: usize = 100;

fn notes() -> CollectionName {
    "default/notes".parse().unwrap()
}

/// Creates `default/notes` with the record `k`, and a client that may write there.
fn prepare(cluster: &Cluster, runtime: &Runtime) -> Client {
    cluster.ok(&["collection", "create", "default/notes"]);
    cluster.put("default/notes", "k", "v");
    let path = cluster.directory().join("app.toml").display().to_string();
    cluster.ok(&["client", "create", "app", "--grant", "default=write", "--output", &path]);
    let mut profile: Profile = toml::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    profile.endpoints = cluster.nodes.values().map(|node| node.addresses.api.to_string()).collect();
    runtime.block_on(async { Client::connect(&profile).unwrap() })
}

fn code<T>(result: Result<T, Failure>) -> Option<Code> {
    result.err().map(|failure| failure.code)
}

/// A get of `k`, without the client library.
fn get(id: u64) -> v1::MultiplexRequest {
    let get = v1::GetRequest {
        collection: name("default", "notes"),
        key: "k".into(),
        ..Default::default()
    };
    v1::MultiplexRequest { id, request: Some(multiplex_request::Request::Get(get)) }
}

#[test]
fn each_request_gets_its_own_answer_whatever_its_neighbours_do() {
    let cluster = Cluster::of_one(&[]);
    let runtime = runtime();
    let client = prepare(&cluster, &runtime);
    let notes = notes();
    let client = &client;
    let notes = &notes;
    let foreign = &"other/notes".parse().unwrap();
    let tasks = (0..TASKS).map(|task| async move {
        let key = task.to_string();
        let value = key.repeat(if task == 7 { VALUE_BYTES_MAX } else { 1 });
        let version = client.put(notes, key.clone(), value.clone()).await.unwrap();
        let record = client.get(notes, key.clone()).await.unwrap().unwrap();
        assert!(record.version == version && record.value == value);
        assert_eq!(client.get(notes, "absent").await, Ok(None));
        let again = client.write([Write::put(notes, key, "").if_absent()]).await;
        assert_eq!(code(again), Some(Code::ConditionFailed));
        assert_eq!(code(client.get(foreign, "k").await), Some(Code::PermissionDenied));
        assert_eq!(
            code(client.get(notes, vec![7; KEY_BYTES_MAX + 1]).await),
            Some(Code::KeyTooLarge)
        );
    });
    runtime.block_on(join_all(tasks));
}

#[test]
fn an_open_stream_follows_the_permissions_of_its_client() {
    let cluster = Cluster::of_one(&[]);
    let runtime = runtime();
    let client = prepare(&cluster, &runtime);
    let notes = notes();
    let all = |is_write| {
        let one = async |_| match is_write {
            true => code(client.put(&notes, "k", "v").await),
            false => code(client.get(&notes, "k").await),
        };
        let mut codes = runtime.block_on(join_all((0..TASKS).map(one)));
        codes.dedup();
        codes
    };
    assert_eq!([all(true), all(false)], [[None], [None]]);
    cluster.ok(&["client", "set", "app", "--grant", "default=read"]);
    assert_eq!([all(true), all(false)], [[Some(Code::PermissionDenied)], [None]]);
    cluster.ok(&["client", "set", "app", "--disabled", "true"]);
    assert_eq!(all(false), [Some(Code::Unauthenticated)]);
}

#[test]
fn increments_are_executed_once_while_nodes_die_freeze_and_stop() {
    let mut cluster = Cluster::of_three(&[]);
    let runtime = runtime();
    let client = prepare(&cluster, &runtime);
    let is_over = Arc::new(AtomicBool::new(false));
    let tasks = (0..TASKS).map(|task| {
        let client = client.clone();
        let is_over = is_over.clone();
        runtime.spawn(async move {
            let mut count = 0;
            while !is_over.load(Ordering::Relaxed) {
                count += 1;
                assert_eq!(client.increment(&notes(), task.to_string(), 1).await, Ok(count));
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            count
        })
    });
    let tasks: Vec<_> = tasks.collect();
    let work = || std::thread::sleep(Duration::from_secs(1));
    // The client moves on to the next node each time.
    for (number, end) in [(1, Cluster::kill as fn(&mut Cluster, usize)), (2, Cluster::stop)] {
        work();
        end(&mut cluster, number);
        work();
        cluster.start(number);
    }
    cluster.node_mut(3).pause().unwrap();
    work();
    is_over.store(true, Ordering::Relaxed);
    for task in tasks {
        assert!(runtime.block_on(task).unwrap() > 1);
    }
}

#[test]
fn more_requests_than_a_node_admits_wait_in_the_client() {
    let cluster = Cluster::of_one(&[]);
    let runtime = runtime();
    let client = prepare(&cluster, &runtime);
    let notes = notes();
    let gets = stream::iter(0..3 * API_REQUESTS_MAX).map(|_| client.get(&notes, "k"));
    let gets = gets.buffer_unordered(usize::MAX);
    runtime.block_on(gets.for_each(async |record| assert!(record.unwrap().is_some())));
}

#[test]
fn a_stream_ends_once_the_client_has_ended_it_and_all_requests_are_answered() {
    let cluster = Cluster::of_one(&[]);
    let runtime = runtime();
    prepare(&cluster, &runtime);
    let mut responses: Vec<_> = runtime.block_on(async {
        let requests = stream::iter([get(5), v1::MultiplexRequest { id: 6, request: None }]);
        let responses = Api::new(&cluster, 1).multiplexer().multiplex(requests).await.unwrap();
        responses.into_inner().map(Result::unwrap).collect().await
    });
    responses.sort_by_key(|response| response.id);
    let results: Vec<_> =
        responses.into_iter().map(|response| (response.id, response.result.unwrap())).collect();
    let [
        (5, multiplex_response::Result::Get(_)),
        (6, multiplex_response::Result::Failure(failure)),
    ] = &results[..]
    else {
        panic!("{results:?}");
    };
    assert_eq!(failure.code, "invalid_argument");
}

#[test]
fn a_client_that_reads_no_responses_loses_its_stream_and_disturbs_no_other() {
    const SENT: usize = 100 * API_REQUESTS_MAX;
    let cluster = Cluster::of_one(&[]);
    let runtime = runtime();
    let honest = prepare(&cluster, &runtime);
    runtime.block_on(async {
        let (requests, mut queue) = tokio::sync::mpsc::channel(100);
        let mut multiplexer = Api::new(&cluster, 1).multiplexer();
        let responses =
            multiplexer.multiplex(stream::poll_fn(move |context| queue.poll_recv(context))).await;
        for id in 0..SENT as u64 {
            if requests.send(get(id)).await.is_err() {
                break;
            }
        }
        assert!(honest.get(&notes(), "k").await.unwrap().is_some());
        // The request streams are still open, so only the node can have closed the response streams.
        assert!(responses.unwrap().into_inner().count().await < SENT / 2);
    });
}

#[test]
fn an_idle_stream_does_not_delay_a_shutdown() {
    let mut cluster = Cluster::of_one(&[]);
    let runtime = runtime();
    let mut responses = runtime.block_on(async {
        Api::new(&cluster, 1).multiplexer().multiplex(stream::pending()).await.unwrap().into_inner()
    });
    let began = Instant::now();
    cluster.stop(1);
    // A node that gives up waiting breaks the stream instead.
    assert_eq!(runtime.block_on(responses.message()).unwrap(), None, "after {:?}", began.elapsed());
}

#[test]
fn a_stalled_stream_does_not_stop_the_reads_of_other_processes_of_its_client() {
    let cluster = Cluster::of_one(&[]);
    let runtime = runtime();
    let app = prepare(&cluster, &runtime);
    runtime.block_on(async {
        // All responses together are a quarter of a client's share.
        app.put(&notes(), "k", vec![7_u8; 16 << 10]).await.unwrap();
        let requests = stream::iter((0..1_000).map(get)).chain(stream::pending());
        let _unread = Api::new(&cluster, 1).multiplexer().multiplex(requests).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        // The node closes a stalled connection only after 30 s.
        let same_client = cluster.client(1).with_timeout(Duration::from_secs(10));
        assert_eq!(code(same_client.get(&notes(), "k").await), None);
    });
}

#[test]
fn concurrent_puts_of_a_generated_client_have_their_own_versions() {
    let cluster = Cluster::of_one(&[]);
    let runtime = runtime();
    prepare(&cluster, &runtime);
    let versions = runtime.block_on(async {
        let api = Api::new(&cluster, 1);
        let puts = (0..TASKS).map(async |task| {
            let collection = name("default", "notes");
            let put =
                v1::PutRequest { collection, key: task.to_string().into(), ..Default::default() };
            api.records().put(put).await.unwrap().into_inner().version
        });
        BTreeSet::from_iter(join_all(puts).await)
    });
    assert_eq!(versions.len(), TASKS);
}
