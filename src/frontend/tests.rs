//! The API server around the services: authorization, invalid input, start and shutdown.
//!
//! The services are small in-memory fakes, so that these tests need no node.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use ratoon_client::grpc::enrollment_client::EnrollmentClient;
use ratoon_client::grpc::records_client::RecordsClient;
use ratoon_client::status::failure_in_status;
use ratoon_model::limits;
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Action, ClusterId, Code, Failure, Grants, Keyring, RegisteredClient, ScanOptions, UnixTime,
    Write, WriteBatch, validate_writes,
};
use ratoon_net::testing::{authority, client, founder, now_unix_ms};
use ratoon_net::{CertificateAuthority, ClientCertificate, Validity};
use ratoon_node::Health;
use tokio::sync::watch;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1 as reflection;

use super::*;
use crate::grpc::framing::Framed;
use crate::grpc::{Call, Dispatch, Messages, frame_only};
use crate::pipeline::Registry;

const CLUSTER: ClusterId = ClusterId([7; 16]);

/// Knows every client; only `admin` has permissions.
struct Everybody(Keyring);

#[tonic::async_trait]
impl Registry for Everybody {
    fn cluster(&self) -> ClusterId {
        CLUSTER
    }

    async fn client(
        &self,
        certificate: &ClientCertificate,
    ) -> Result<(Arc<RegisteredClient>, Validity), Failure> {
        let mut client = RegisteredClient::first(certificate.key_hash);
        if certificate.name != client.name {
            client.name = certificate.name.clone();
            client.grants = Grants::default();
        }
        Ok((Arc::new(client), certificate.validity(&self.0, UnixTime::from_millis(now_unix_ms()))))
    }

    fn confirm_client(&self, _: &RegisteredClient) -> Result<(), Failure> {
        Ok(())
    }

    async fn confirm_denial(&self, _: &RegisteredClient) -> Result<(), Failure> {
        Ok(())
    }
}

/// An in-memory collection.
#[derive(Default)]
struct MemoryRecords {
    records: Mutex<BTreeMap<Bytes, v1::Record>>,
}

impl MemoryRecords {
    fn put(&self, request: v1::PutRequest) -> Result<v1::PutResponse, Failure> {
        let mut batch = WriteBatch::try_from(v1::BatchRequest::from(request))?;
        validate_writes(&batch)?;
        let Write { key, action, .. } = batch.writes.remove(0);
        let Action::Put { value, content_type, .. } = action else { unreachable!() };
        let mut records = self.records.lock().unwrap();
        let version = records.len() as u64 + 1;
        let record = v1::Record { key, value, version, content_type, expires_unix_ms: None };
        records.insert(record.key.clone(), record);
        Ok(v1::PutResponse { version })
    }

    fn get(&self, request: &v1::GetRequest) -> Result<v1::GetResponse, Failure> {
        match self.records.lock().unwrap().get(&request.key).cloned() {
            None => Err(Failure::new(Code::RecordNotFound, "no such key").hint("look elsewhere")),
            record => Ok(v1::GetResponse { record, index: 9 }),
        }
    }
}

impl Dispatch for MemoryRecords {
    fn call(&self, mut call: Call) -> BoxFuture<'_, Result<Messages<Framed>, Failure>> {
        Box::pin(async move {
            match call.method {
                "Put" => frame_only(self.put(call.request().await?)?),
                "Get" => frame_only(self.get(&call.request().await?)?),
                "Scan" => {
                    ScanOptions::try_from(call.request::<v1::ScanRequest>().await?)?;
                    frame_only(v1::ScanResponse::default())
                }
                "Delete" => std::future::pending().await,
                "Join" => {
                    call.request::<v1::JoinRequest>().await?;
                    frame_only(v1::JoinResponse { node_id: 4, ..Default::default() })
                }
                _ => panic!("a defect in a service"),
            }
        })
    }
}

/// A running API, its certificate authority, and the switch for its health.
struct Bench {
    authority: CertificateAuthority,
    ca_pem: String,
    address: SocketAddr,
    task: JoinHandle<()>,
    ready: Arc<AtomicBool>,
    shutdown: CancellationToken,
}

impl Bench {
    async fn start() -> Bench {
        let authority = authority(7);
        let certificate = authority.issue_api(UnixTime::from_millis(now_unix_ms())).unwrap();
        let tls = ratoon_net::api_tls(move || Some(certificate.clone())).unwrap();
        let ca_pem = ratoon_net::certificate_pem(&authority.keyring().ca_certificate);
        let services = Box::new(MemoryRecords::default());
        let ready = Arc::new(AtomicBool::new(true));
        let probe = {
            let ready = Arc::clone(&ready);
            move || Health {
                not_ready: (!ready.load(Ordering::Relaxed)).then(|| "not yet".to_owned()),
            }
        };
        let logger = Logger::root(slog::Discard, slog::o!());
        let shutdown = CancellationToken::new();
        let requests = Arc::new(ratoon_node::meters::Requests::new(None, logger.clone()));
        let registry = Box::new(Everybody(authority.keyring().clone()));
        let memory = MemoryPlan::new(limits::GIB as u64);
        let pipeline = Pipeline::new(registry, requests, &memory, Duration::from_mins(1), logger);
        let grpc = Grpc {
            services,
            standard: standard_services(&grpc::health::start(probe, shutdown.clone()).await),
            endpoints: EndpointsHeader::new(watch::channel(Vec::new()).1),
            data_age_ms: Box::new(|| None),
        };
        let transport = Transport {
            kind: Protocol::Grpc,
            address: "127.0.0.1:0".parse().unwrap(),
            tls: Some(tls),
            cors: None,
        };
        let (address, serving) =
            listen(&pipeline, transport, Arc::new(grpc), &shutdown).await.unwrap();
        Bench { authority, ca_pem, address, task: tokio::spawn(serving), ready, shutdown }
    }

    fn channel(&self, identity: Option<(String, String)>) -> Channel {
        let mut tls = ClientTlsConfig::new()
            .domain_name(CLUSTER.server_name())
            .ca_certificate(Certificate::from_pem(&self.ca_pem));
        if let Some((certificate, key)) = identity {
            tls = tls.identity(tonic::transport::Identity::from_pem(certificate, key));
        }
        Endpoint::from_shared(format!("https://{}", self.address))
            .unwrap()
            .tls_config(tls)
            .unwrap()
            .connect_lazy()
    }

    fn records(&self) -> RecordsClient<Channel> {
        RecordsClient::new(self.channel(Some(client(&self.authority, "admin"))))
            .max_encoding_message_size(usize::MAX)
    }
}

fn put(key: &'static [u8], value: Vec<u8>) -> v1::PutRequest {
    v1::PutRequest {
        collection: Some(v1::CollectionName { namespace: "prod".into(), name: "users".into() }),
        key: Bytes::from_static(key),
        value: value.into(),
        ..Default::default()
    }
}

fn code(status: &Status) -> Code {
    failure_in_status(status).unwrap_or_else(|| panic!("no failure in {status:?}")).code
}

#[tokio::test]
async fn a_client_can_write_and_read_and_receives_complete_failures() {
    let bench = Bench::start().await;
    let mut records = bench.records();
    let version = records.put(put(b"k", vec![1, 2])).await.unwrap().into_inner().version;
    assert_eq!(version, 1);
    let get = |key: &'static [u8]| v1::GetRequest { key: key.into(), ..Default::default() };
    let record = records.get(get(b"k")).await.unwrap().into_inner().record.unwrap();
    assert_eq!(record.value.as_ref(), [1, 2]);

    let status = records.get(get(b"other")).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::NotFound);
    let failure = failure_in_status(&status).unwrap();
    assert_eq!(failure, Failure::new(Code::RecordNotFound, "no such key").hint("look elsewhere"));
}

#[tokio::test]
async fn anonymous_clients_can_only_enroll_and_query_health() {
    let bench = Bench::start().await;
    let anonymous = bench.channel(None);
    let status = RecordsClient::new(anonymous.clone()).put(put(b"k", vec![])).await.unwrap_err();
    assert_eq!(
        (status.code(), code(&status)),
        (tonic::Code::Unauthenticated, Code::Unauthenticated)
    );

    let joined = EnrollmentClient::new(anonymous.clone()).join(v1::JoinRequest::default()).await;
    assert_eq!(joined.unwrap().into_inner().node_id, 4);
    let health = HealthClient::new(anonymous.clone()).check(HealthCheckRequest::default()).await;
    assert_eq!(health.unwrap().into_inner().status, 1);

    let mut reflection =
        reflection::server_reflection_client::ServerReflectionClient::new(anonymous);
    let request = futures::stream::iter([reflection::ServerReflectionRequest::default()]);
    assert!(reflection.server_reflection_info(request).await.is_err());
}

#[tokio::test]
async fn certificates_of_another_cluster_or_authority_are_refused() {
    let bench = Bench::start().await;
    let foreign = client(&authority(8), "admin");
    let status =
        RecordsClient::new(bench.channel(Some(foreign))).put(put(b"k", vec![])).await.unwrap_err();
    let failure = failure_in_status(&status).unwrap();
    assert_eq!(failure.code, Code::Unauthenticated);
    assert!(failure.message.contains("belongs to cluster 0808"), "{}", failure.message);

    let forged = client(&authority(7), "admin");
    let refused = RecordsClient::new(bench.channel(Some(forged))).put(put(b"k", vec![])).await;
    assert_eq!(code(&refused.unwrap_err()), Code::CertificateOutdated);

    let node = founder(7);
    let node = bench.channel(Some((node.certificate_chain_pem(), node.key().pem())));
    let status = RecordsClient::new(node.clone()).put(put(b"k", vec![])).await.unwrap_err();
    let failure = failure_in_status(&status).unwrap();
    assert_eq!(failure.code, Code::Unauthenticated, "a node is not a client");
    assert!(failure.message.contains("belongs to node 1"), "{}", failure.message);
    let joined = EnrollmentClient::new(node).join(v1::JoinRequest::default()).await;
    assert!(joined.is_ok(), "what is open to anonymous clients is open to nodes");
}

/// Sends a message whose first field is a number. In a `PutRequest`, the first field is a message.
async fn call_raw(
    channel: Channel,
    path: &'static str,
) -> Result<Response<v1::PutResponse>, Status> {
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<v1::TrustNodeRequest, v1::PutResponse>::default();
    let path = tonic::codegen::http::uri::PathAndQuery::from_static(path);
    grpc.unary(Request::new(v1::TrustNodeRequest { id: 5 }), path, codec).await
}

#[tokio::test]
async fn invalid_input_returns_a_typed_failure_and_keeps_the_connection() {
    let bench = Bench::start().await;
    let channel = bench.channel(Some(client(&bench.authority, "admin")));

    let status = call_raw(channel.clone(), "/ratoon.v1.Records/Put").await.unwrap_err();
    assert_eq!(code(&status), Code::InvalidArgument, "a malformed message: {status:?}");
    let status = call_raw(channel.clone(), "/ratoon.v1.Records/Nothing").await.unwrap_err();
    assert_eq!(code(&status), Code::InvalidArgument, "an unknown method: {status:?}");
    let status = call_raw(channel.clone(), "/no.such.Service/Nothing").await.unwrap_err();
    assert_eq!(code(&status), Code::InvalidArgument, "an unknown service: {status:?}");

    let mut records = RecordsClient::new(channel).max_encoding_message_size(usize::MAX);
    let huge = vec![0; limits::GRPC_MESSAGE_BYTES_MAX + 1];
    let status = records.put(put(b"k", huge)).await.unwrap_err();
    assert_eq!(code(&status), Code::BatchTooLarge, "{status:?}");
    let large = vec![0; limits::VALUE_BYTES_MAX + 1];
    assert_eq!(code(&records.put(put(b"k", large)).await.unwrap_err()), Code::ValueTooLarge);
    assert_eq!(code(&records.put(put(b"", vec![])).await.unwrap_err()), Code::KeyEmpty);
    let scan = v1::ScanRequest { limit: u32::MAX, ..Default::default() };
    assert_eq!(code(&records.scan(scan).await.unwrap_err()), Code::InvalidArgument);

    assert!(records.put(put(b"k", vec![])).await.is_ok());
}

#[tokio::test]
async fn a_panic_in_a_handler_fails_only_its_request_and_is_counted() {
    let bench = Bench::start().await;
    let mut records = bench.records();
    let before = ratoon_api::panics::contained();
    let failure =
        failure_in_status(&records.batch(v1::BatchRequest::default()).await.unwrap_err()).unwrap();
    assert_eq!(failure.code, Code::Internal);
    assert_eq!(ratoon_api::panics::contained(), before + 1);
    assert!(records.put(put(b"k", vec![])).await.is_ok());
}

#[tokio::test]
async fn an_anonymous_client_cannot_send_much() {
    let bench = Bench::start().await;
    let message = v1::JoinRequest {
        secret: vec![0; limits::ENROLLMENT_MESSAGE_BYTES_MAX + 1].into(),
        ..Default::default()
    };
    let status = EnrollmentClient::new(bench.channel(None)).join(message).await.unwrap_err();
    assert_eq!(code(&status), Code::BatchTooLarge);
}

#[tokio::test]
async fn reflection_lists_every_public_service() {
    let bench = Bench::start().await;
    let channel = bench.channel(Some(client(&bench.authority, "admin")));
    let mut client = reflection::server_reflection_client::ServerReflectionClient::new(channel);
    use reflection::server_reflection_request::MessageRequest;
    use reflection::server_reflection_response::MessageResponse;
    let request = reflection::ServerReflectionRequest {
        message_request: Some(MessageRequest::ListServices(String::new())),
        ..Default::default()
    };
    let answers = client.server_reflection_info(futures::stream::iter([request])).await.unwrap();
    let answer = answers.into_inner().message().await.unwrap().unwrap();
    let Some(MessageResponse::ListServicesResponse(list)) = answer.message_response else {
        panic!("{answer:?}");
    };
    let names: Vec<String> = list.service.into_iter().map(|service| service.name).collect();
    for service in ["Collections", "Records", "Cluster", "Enrollment", "Snapshots"] {
        assert!(names.contains(&format!("ratoon.v1.{service}")), "{names:?}");
    }
    assert!(names.contains(&"grpc.health.v1.Health".to_owned()));
}

#[tokio::test]
async fn health_follows_the_node_for_every_service() {
    let bench = Bench::start().await;
    let mut health = HealthClient::new(bench.channel(None));
    let mut status = async |service: &str| {
        let request = HealthCheckRequest { service: service.to_owned() };
        health.check(request).await.map(|answer| answer.into_inner().status)
    };
    let serving = 1;
    let not_serving = 2;
    assert_eq!(status("").await.unwrap(), serving);
    assert_eq!(status("ratoon.v1.Records").await.unwrap(), serving);
    assert_eq!(status("no.such").await.unwrap_err().code(), tonic::Code::NotFound);

    bench.ready.store(false, Ordering::Relaxed);
    let waiting = async {
        while status("").await.unwrap() != not_serving {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(5), waiting).await.unwrap();
    assert_eq!(status("ratoon.v1.Cluster").await.unwrap(), not_serving);
}

#[tokio::test]
async fn shutdown_ends_calls_in_progress_and_frees_the_port() {
    let bench = Bench::start().await;
    let mut records = bench.records();
    records.put(put(b"k", vec![])).await.unwrap();
    let hanging = tokio::spawn(async move { records.delete(v1::DeleteRequest::default()).await });
    tokio::time::sleep(Duration::from_millis(50)).await;
    tokio::time::pause();
    bench.shutdown.cancel();
    let ended = tokio::time::timeout(Duration::from_secs(10), bench.task).await;
    assert!(ended.unwrap().is_ok());
    assert!(tokio::net::TcpListener::bind(bench.address).await.is_ok());
    hanging.abort();
}
