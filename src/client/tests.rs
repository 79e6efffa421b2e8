//! Retries, sessions and failover against servers that return scripted failures.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::TryStreamExt;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::service::Routes;
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

use super::*;
use crate::grpc_server::records_server::{Records, RecordsServer};
use crate::status::failure_to_status;

const SERVER_NAME: &str = "api.00000000000000000000000000000001.ratoon";

/// A certificate authority for one test, and a node certificate.
pub(crate) struct Trust {
    authority: CertifiedIssuer<'static, KeyPair>,
    node: (String, String),
}

impl Trust {
    pub(crate) fn new() -> Trust {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let node = issue(&authority, SERVER_NAME);
        Trust { authority, node }
    }

    pub(crate) fn profile(&self, endpoints: &[SocketAddr]) -> Profile {
        let (certificate_pem, key_pem) = issue(&self.authority, "client");
        Profile {
            endpoints: endpoints.iter().map(SocketAddr::to_string).collect(),
            server_name: SERVER_NAME.to_owned(),
            ca_pem: self.authority.pem(),
            certificate_pem,
            key_pem,
            file: None,
        }
    }
}

fn issue(authority: &CertifiedIssuer<'_, KeyPair>, name: &str) -> (String, String) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.not_before = std::time::UNIX_EPOCH.into();
    (params.signed_by(&key, authority).unwrap().pem(), key.serialize_pem())
}

/// A scripted reaction to one write.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Turn {
    /// Executes the write and responds.
    Answer,
    /// Executes the write and reports an unknown outcome.
    ExecuteThenUnknown,
    /// Does not execute the write and reports a retryable failure.
    Later,
    /// Reports that the session does not exist.
    Expired,
    /// Does not execute the write and reports this code.
    Refuse(Code),
    Silent,
}

/// A node that follows a script and executes each write of a session once, like the cluster.
#[derive(Default)]
struct Scripted {
    script: VecDeque<Turn>,
    sessions_opened: u64,
    /// Last sequence number and its version, by session.
    sessions: BTreeMap<u64, (u64, u64)>,
    /// Session and sequence number of the executed writes.
    executed: BTreeSet<(u64, u64)>,
    /// Session and sequence number of all received writes, in order.
    arrived: Vec<(u64, u64)>,
    /// The number of writes in each of them.
    batch_sizes: Vec<usize>,
    in_flight: BTreeMap<u64, usize>,
    records: Vec<v1::Record>,
}

#[derive(Clone, Default)]
pub(crate) struct Node(Arc<Mutex<Scripted>>);

fn refusal(code: Code) -> Status {
    failure_to_status(&Failure::new(code, "scripted").hint("read the script"))
}

impl Node {
    fn scripted(turns: &[Turn]) -> Node {
        let node = Node::default();
        node.0.lock().unwrap().script = turns.iter().copied().collect();
        node
    }

    pub(crate) fn batch_sizes(&self) -> Vec<usize> {
        self.0.lock().unwrap().batch_sizes.clone()
    }

    fn execute(&self, write: (u64, u64)) -> Result<u64, Status> {
        let mut node = self.0.lock().unwrap();
        let (session, sequence) = write;
        let known = node.sessions.get(&session).copied();
        match known {
            None => return Err(refusal(Code::SessionExpired)),
            Some((last, version)) if last == sequence => return Ok(version),
            Some((last, _)) if last > sequence => return Err(refusal(Code::SequenceStale)),
            Some(_) => {}
        }
        assert!(node.executed.insert(write), "executed twice: {write:?}");
        let version = node.executed.len() as u64;
        node.sessions.insert(session, (sequence, version));
        Ok(version)
    }
}

#[tonic::async_trait]
impl Records for Node {
    async fn open_session(
        &self,
        request: Request<v1::OpenSessionRequest>,
    ) -> Result<Response<v1::OpenSessionResponse>, Status> {
        let mut node = self.0.lock().unwrap();
        if let Some(v1::SessionSequence { session, sequence }) = request.into_inner().session {
            node.sessions.insert(session, (sequence, 0));
            return Ok(Response::new(v1::OpenSessionResponse { session }));
        }
        node.sessions_opened += 1;
        let session = 100 + node.sessions_opened;
        node.sessions.insert(session, (0, 0));
        Ok(Response::new(v1::OpenSessionResponse { session }))
    }

    async fn batch(
        &self,
        request: Request<v1::BatchRequest>,
    ) -> Result<Response<v1::BatchResponse>, Status> {
        let request = request.into_inner();
        let session = request.session.expect("every write has a session");
        let write = (session.session, session.sequence);
        let turn = {
            let mut node = self.0.lock().unwrap();
            node.arrived.push(write);
            node.batch_sizes.push(request.writes.len());
            let under_way = node.in_flight.entry(write.0).or_default();
            *under_way += 1;
            assert_eq!(*under_way, 1, "two concurrent writes in one session");
            node.script.pop_front().unwrap_or(Turn::Answer)
        };
        // Long enough for concurrent writes to overlap.
        tokio::time::sleep(Duration::from_millis(5)).await;
        *self.0.lock().unwrap().in_flight.get_mut(&write.0).unwrap() -= 1;
        let existed = vec![false; request.writes.len()];
        let never = Some(v1::Condition { kind: Some(v1::condition::Kind::Version(u64::MAX)) });
        match turn {
            Turn::Answer if request.writes.iter().any(|write| write.condition == never) => {
                let is_number_used = self.0.lock().unwrap().executed.contains(&write);
                Err(refusal(if is_number_used {
                    Code::InvalidArgument
                } else {
                    Code::ConditionFailed
                }))
            }
            Turn::Answer => {
                let version = self.execute(write)?;
                Ok(Response::new(v1::BatchResponse { version, existed, sums: Vec::new() }))
            }
            Turn::ExecuteThenUnknown => {
                self.execute(write)?;
                Err(refusal(Code::OutcomeUnknown))
            }
            Turn::Later => Err(refusal(Code::Unavailable)),
            Turn::Expired => {
                self.0.lock().unwrap().sessions.remove(&write.0);
                Err(refusal(Code::SessionExpired))
            }
            Turn::Refuse(code) => Err(refusal(code)),
            Turn::Silent => std::future::pending().await,
        }
    }

    async fn history(
        &self,
        request: Request<v1::HistoryRequest>,
    ) -> Result<Response<v1::HistoryResponse>, Status> {
        // Versions 9 to 1, two per page.
        let request = request.into_inner();
        let newest = request.cursor.first().copied().map_or(9, u64::from);
        let count = if request.limit == 0 { 2 } else { 2.min(u64::from(request.limit)) };
        let version = |version| v1::Version { version, ..Default::default() };
        let versions: Vec<_> = (1..=newest).rev().take(count as usize).map(version).collect();
        let cursor = match newest.saturating_sub(count) {
            0 => Bytes::new(),
            next => vec![next as u8].into(),
        };
        Ok(Response::new(v1::HistoryResponse { versions, cursor, index: 40 }))
    }

    async fn multi_get(
        &self,
        request: Request<v1::MultiGetRequest>,
    ) -> Result<Response<v1::MultiGetResponse>, Status> {
        // At most two keys per page.
        let request = request.into_inner();
        let answered = request.keys.len().min(2);
        let node = self.0.lock().unwrap();
        let held = |key: &Bytes| node.records.iter().find(|record| record.key == *key).cloned();
        let records = request.keys[..answered].iter().filter_map(held).collect();
        let answered = answered as u32;
        Ok(Response::new(v1::MultiGetResponse {
            records,
            answered,
            index: 40,
            expired_unix_ms: 1_000,
        }))
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<v1::ScanResponse>, Status> {
        let request = request.into_inner();
        let node = self.0.lock().unwrap();
        let from = request.cursor.first().copied().map_or(0, usize::from);
        let page = if request.limit == 0 { 3 } else { 3.min(request.limit as usize) };
        let to = (from + page).min(node.records.len());
        let cursor = if to < node.records.len() { vec![to as u8].into() } else { Bytes::new() };
        let records = node.records[from..to].to_vec();
        Ok(Response::new(v1::ScanResponse { records, cursor, index: 40, ..Default::default() }))
    }

    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        match request.get_ref().key.as_ref() {
            b"silent" => std::future::pending().await,
            b"absent" => Err(refusal(Code::RecordNotFound)),
            b"no leader" => Err(refusal(Code::Unavailable)),
            _ => Err(refusal(Code::CollectionNotFound)),
        }
    }
}

/// The node refuses multiplexed streams, so all requests become calls.
async fn serve(trust: &Trust, node: &Node) -> SocketAddr {
    let routes = Routes::new(RecordsServer::new(node.clone()));
    serve_routes(trust, routes).await
}

pub(crate) async fn serve_routes(trust: &Trust, routes: Routes) -> SocketAddr {
    let (certificate, key) = &trust.node;
    let identity = Identity::from_pem(certificate, key);
    let tls = ServerTlsConfig::new()
        .identity(identity)
        .client_ca_root(Certificate::from_pem(trust.authority.pem()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = Server::builder()
        .tls_config(tls)
        .unwrap()
        .add_routes(routes)
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(serving);
    address
}

pub(crate) fn options() -> ClientOptions {
    ClientOptions {
        timeout: Duration::from_secs(10),
        attempt_timeout: Duration::from_millis(500),
        outage_timeout: Duration::from_secs(10),
        writes_max: 8,
        ..ClientOptions::default()
    }
}

/// A test hangs if the client waits for one of these timeouts.
fn patient() -> ClientOptions {
    let timeout = Duration::from_hours(1);
    ClientOptions { timeout, attempt_timeout: timeout, outage_timeout: timeout, ..options() }
}

async fn client_of(node: &Node) -> Client {
    let trust = Trust::new();
    let address = serve(&trust, node).await;
    Client::connect_with(&trust.profile(&[address]), options()).unwrap()
}

pub(crate) async fn scripted_client(turns: &[Turn]) -> (Client, Node) {
    let node = Node::scripted(turns);
    (client_of(&node).await, node)
}

pub(crate) fn users() -> CollectionName {
    CollectionName::parse("prod", "users").unwrap()
}

#[tokio::test]
async fn a_write_with_an_unknown_outcome_is_repeated_and_executed_once() {
    let node = Node::scripted(&[Turn::ExecuteThenUnknown, Turn::Later, Turn::Answer]);
    let client = client_of(&node).await;
    assert_eq!(client.put(&users(), "k", "v").await.unwrap(), 1);
    let node = node.0.lock().unwrap();
    assert_eq!(node.arrived, [(101, 1); 3]);
    assert_eq!(node.executed.len(), 1);
}

#[tokio::test]
async fn a_write_without_an_answer_is_retried_after_the_attempt_timeout() {
    let node = Node::scripted(&[Turn::Silent]);
    let client = client_of(&node).await;
    let began = Instant::now();
    assert_eq!(client.put(&users(), "k", "v").await.unwrap(), 1);
    assert!(began.elapsed() >= options().attempt_timeout);
}

#[tokio::test]
async fn concurrent_writes_use_separate_sessions_and_reuse_them() {
    let node = Node::default();
    let client = client_of(&node).await;
    let client_ref = &client;
    let users = users();
    let writes = (0..60u32).map(|i| Write::put(&users, i.to_be_bytes().to_vec(), "v").if_absent());
    let written =
        futures::future::try_join_all(writes.map(|write| client_ref.write([write]))).await;
    let versions: BTreeSet<u64> = written.unwrap().iter().map(|written| written.version).collect();
    assert_eq!(versions.len(), 60);
    let node = node.0.lock().unwrap();
    assert!(node.sessions_opened <= options().writes_max as u64, "{}", node.sessions_opened);
    assert!(node.sessions_opened >= 2);
}

#[tokio::test]
async fn an_expired_session_is_replaced_if_the_write_was_not_executed() {
    let node = Node::scripted(&[Turn::Expired]);
    let client = client_of(&node).await;
    assert_eq!(client.put(&users(), "k", "v").await.unwrap(), 1);
    assert_eq!(node.0.lock().unwrap().arrived, [(101, 1), (102, 1)]);
}

#[tokio::test]
async fn a_session_that_expires_during_retries_leaves_the_outcome_unknown() {
    let node = Node::scripted(&[Turn::ExecuteThenUnknown, Turn::Expired]);
    let client = client_of(&node).await;
    let failure = client.put(&users(), "k", "v").await.unwrap_err();
    assert_eq!(failure.code, Code::OutcomeUnknown);
    assert_eq!(node.0.lock().unwrap().arrived, [(101, 1); 2]);
    // The next write uses a new session.
    assert!(client.put(&users(), "k", "v").await.is_ok());
}

#[tokio::test]
async fn a_write_that_has_timed_out_never_follows_a_later_one() {
    let (client, node) = scripted_client(&[Turn::Answer, Turn::Silent]).await;
    client.put(&users(), "k", "first").await.unwrap();
    let mut hasty = client.clone();
    hasty.options.timeout = hasty.options.attempt_timeout;
    assert_eq!(hasty.put(&users(), "k", "old").await.unwrap_err().code, Code::OutcomeUnknown);
    // Otherwise the next write could be safe only because it takes the same session.
    let _taken = client.sessions.lease().await;
    client.put(&users(), "k", "new").await.unwrap();
    assert!(node.execute((101, 2)).is_err());
}

#[tokio::test]
async fn concurrent_writes_of_a_key_take_effect_in_the_order_of_their_calls() {
    let (client, _node) = scripted_client(&[Turn::Later, Turn::Answer, Turn::Later]).await;
    let users = users();
    let puts = (0..5).map(|_| client.put(&users, "k", "v"));
    assert_eq!(futures::future::try_join_all(puts).await.unwrap(), [1, 2, 3, 4, 5]);
}

/// Listens, but never answers a TLS handshake, like a stopped process.
async fn hung() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

#[tokio::test]
#[ignore = "slow: make test-all"]
async fn a_client_leaves_a_hung_node_after_the_connection_timeout() {
    let trust = Trust::new();
    let (_listener, hung) = hung().await;
    let living = serve(&trust, &Node::default()).await;
    let client = Client::connect_with(&trust.profile(&[hung, living]), patient()).unwrap();
    client.put(&users(), "k", "v").await.unwrap();
}

#[tokio::test]
async fn the_failure_that_a_node_sent_is_returned_instead_of_a_later_timeout() {
    let trust = Trust::new();
    let (_listener, hung) = hung().await;
    let living = serve(&trust, &Node::default()).await;
    let client = Client::connect_with(&trust.profile(&[living, hung]), options()).unwrap();
    let client = client.with_timeout(Duration::from_millis(600));
    let failure = client.get(&users(), "no leader").await.unwrap_err();
    assert_eq!((failure.code, failure.message.as_str()), (Code::Unavailable, "scripted"));
}

#[tokio::test]
async fn a_client_stays_at_its_node_when_the_endpoints_change() {
    let known = ["127.0.0.1:1", "127.0.0.1:2"].map(|address| address.parse().unwrap());
    let client = Client::connect(&Trust::new().profile(&known)).unwrap();
    client.endpoints.prefer(1);
    let advertised =
        crate::discovery::Advertised { list: "127.0.0.1:3,127.0.0.1:2", sender: "127.0.0.1:2" };
    assert!(client.endpoints.follow(advertised));
    assert!(!client.endpoints.follow(advertised));
    assert_eq!(client.profile().endpoints, ["127.0.0.1:2", "127.0.0.1:3", "127.0.0.1:1"]);
    assert_eq!(&*client.endpoints.choose().unwrap().address, "127.0.0.1:2");
}

#[tokio::test]
async fn a_client_fails_over_from_an_unreachable_endpoint() {
    let trust = Trust::new();
    let node = Node::default();
    let dead = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let living = serve(&trust, &node).await;
    let client = Client::connect_with(&trust.profile(&[dead, living]), options()).unwrap();
    assert!(client.put(&users(), "k", "v").await.is_ok());

    let pinned = client.pinned(&dead.to_string()).unwrap().with_timeout(Duration::from_millis(300));
    let failure = pinned.get(&users(), "k").await.unwrap_err();
    assert_eq!((failure.code, failure.retry), (Code::Unavailable, ratoon_api::types::Retry::Later));
    let failure = pinned.put(&users(), "k", "v").await.unwrap_err();
    assert_eq!(failure.code, Code::Unavailable, "nothing was sent: {failure}");
}

#[tokio::test]
async fn after_a_timeout_a_read_is_unavailable_and_a_write_unknown() {
    let node = Node::scripted(&[Turn::Silent; 20]);
    let client = client_of(&node).await;
    client.sessions.lease().await.opened(101);
    node.0.lock().unwrap().sessions.insert(101, (0, 0));
    let hasty = Client { options: patient(), ..client }.with_timeout(Duration::from_millis(300));
    let failure = hasty.get(&users(), "silent").await.unwrap_err();
    assert_eq!(failure.code, Code::Unavailable);
    let failure = hasty.put(&users(), "k", "v").await.unwrap_err();
    assert_eq!(failure.code, Code::OutcomeUnknown);
}

#[tokio::test]
async fn failures_keep_their_code_and_hint_and_a_missing_record_is_none() {
    let client = client_of(&Node::default()).await;
    let failure = client.get(&users(), "k").await.unwrap_err();
    let expected = Failure::new(Code::CollectionNotFound, "scripted").hint("read the script");
    assert_eq!(failure, expected);
    let absent = client.get(&users(), "absent").await;
    assert_eq!(absent.unwrap(), None);
}

#[tokio::test]
async fn a_scan_fetches_further_pages_and_stops_at_its_limit() {
    let node = Node::default();
    node.0.lock().unwrap().records = (0u8..10)
        .map(|key| v1::Record { key: vec![key].into(), version: 1, ..Default::default() })
        .collect();
    let client = client_of(&node).await;
    for (limit, expected) in [(0, 10), (4, 4), (3, 3), (100, 10)] {
        let options = ScanOptions { limit, ..Default::default() };
        let stream = client.scan(&users(), options);
        let records: Vec<_> = stream.try_collect().await.unwrap();
        let keys: Vec<u8> = records.iter().map(|record| record.key[0]).collect();
        assert_eq!(keys, (0..expected).collect::<Vec<u8>>());
    }
}

#[tokio::test]
async fn a_scan_with_unordered_keys_fails_in_both_directions() {
    for (reverse, answers_in_reverse) in
        [(false, false), (true, true), (false, true), (true, false)]
    {
        let node = Node::default();
        let record =
            |key: u8| v1::Record { key: vec![key].into(), version: 1, ..Default::default() };
        let mut records: Vec<v1::Record> = (0u8..10).map(record).collect();
        if answers_in_reverse {
            records.reverse();
        }
        node.0.lock().unwrap().records = records;
        let client = client_of(&node).await;
        let options = ScanOptions { reverse, ..ScanOptions::default() };
        let stream = client.scan(&users(), options);
        let found: Result<Vec<_>, _> = stream.try_collect().await;
        match reverse == answers_in_reverse {
            true => assert_eq!(found.unwrap().len(), 10),
            false => assert_eq!(found.unwrap_err().code, Code::Internal),
        }
    }
}

#[tokio::test]
async fn certificate_problems_are_reported_at_once() {
    let trust = Trust::new();
    let address = serve(&trust, &Node::default()).await;

    let other =
        Profile { server_name: "api.other.ratoon".into(), ..Trust::new().profile(&[address]) };
    let client = Client::connect_with(&other, patient()).unwrap();
    let failure = client.get(&users(), "k").await.unwrap_err();
    assert_eq!(failure.code, Code::WrongCluster, "{failure}");

    let mut profile = trust.profile(&[address]);
    profile.certificate_pem.clear();
    profile.key_pem.clear();
    let client = Client::connect_with(&profile, patient()).unwrap();
    let failure = client.get(&users(), "k").await.unwrap_err();
    assert_eq!(failure.code, Code::Unauthenticated, "{failure}");
}

#[tokio::test]
async fn a_client_fails_over_from_an_endpoint_of_another_cluster() {
    let trust = Trust::new();
    let other_trust = Trust::new();
    let other = serve(&other_trust, &Node::default()).await;
    let own = serve(&trust, &Node::default()).await;
    for endpoints in [[other, own], [own, other]] {
        let client = Client::connect_with(&trust.profile(&endpoints), options()).unwrap();
        assert!(client.put(&users(), "k", "v").await.is_ok());
    }
}

#[tokio::test]
async fn an_invalid_profile_is_refused_before_any_call() {
    let trust = Trust::new();
    let good = trust.profile(&["127.0.0.1:1".parse().unwrap()]);
    let broken = [
        Profile { endpoints: Vec::new(), ..good.clone() },
        Profile { endpoints: vec!["nowhere".into()], ..good.clone() },
        Profile { key_pem: "garbage".into(), ..good.clone() },
        Profile { server_name: String::new(), ..good.clone() },
    ];
    for profile in broken {
        let failure = Client::connect(&profile).err().unwrap();
        assert_eq!(failure.code, Code::InvalidArgument);
        assert!(!failure.hint.is_empty());
    }
}

#[tokio::test]
async fn a_read_of_many_keys_is_repeated_until_every_key_is_answered() {
    let node = Node::default();
    let record =
        |key: u8| v1::Record { key: Bytes::from(vec![key]), version: 1, ..Default::default() };
    node.0.lock().unwrap().records = [1, 2, 5].map(record).into();
    let client = client_of(&node).await;
    let keys = [5, 4, 3, 2, 1].map(|key| Bytes::from(vec![key]));
    let found =
        client.multi_get(&users(), keys, &Revision::Now).try_collect::<Vec<_>>().await.unwrap();
    assert_eq!(found.iter().map(|record| record.key[0]).collect::<Vec<_>>(), [5, 2, 1]);
    let none = client.multi_get(&users(), [], &Revision::Now).try_collect::<Vec<_>>().await;
    assert!(none.unwrap().is_empty());
}

#[tokio::test]
async fn later_pages_of_many_keys_omit_what_had_expired_at_the_first() {
    let node = Node::default();
    let record = |(key, end): (u8, u64)| v1::Record {
        key: Bytes::from(vec![key]),
        expires_unix_ms: Some(end),
        ..Default::default()
    };
    node.0.lock().unwrap().records = [(3, 1_000), (4, 1_001)].map(record).into();
    let client = client_of(&node).await;
    let keys = [1, 2, 3, 4].map(|key| Bytes::from(vec![key]));
    let found =
        client.multi_get(&users(), keys, &Revision::Now).try_collect::<Vec<_>>().await.unwrap();
    assert_eq!(found.iter().map(|record| record.key[0]).collect::<Vec<_>>(), [4]);
}

#[tokio::test]
async fn a_history_fetches_further_pages_and_stops_at_its_limit() {
    let client = client_of(&Node::default()).await;
    for (limit, last) in [(0, 1), (3, 7), (4, 6), (100, 1)] {
        let options = HistoryOptions { key: "k".into(), limit, ..Default::default() };
        let versions: Vec<_> = client.history(&users(), options).try_collect().await.unwrap();
        let versions: Vec<u64> = versions.iter().map(|version| version.version).collect();
        assert_eq!(versions, (last..=9).rev().collect::<Vec<_>>());
    }
}
