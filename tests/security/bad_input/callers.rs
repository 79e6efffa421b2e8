//! Clients that can send invalid requests, to the API of a node and to the endpoints for other nodes.

use std::fmt::Debug;
use std::future::Future;
use std::net::SocketAddr;

use bytes::{Buf, BufMut};
use ratoon_client::Profile;
use ratoon_client::grpc::cluster_client::ClusterClient;
use ratoon_client::grpc::collections_client::CollectionsClient;
use ratoon_client::grpc::enrollment_client::EnrollmentClient;
use ratoon_client::grpc::files_client::FilesClient;
use ratoon_client::grpc::multiplexer_client::MultiplexerClient;
use ratoon_client::grpc::records_client::RecordsClient;
use ratoon_client::grpc::replications_client::ReplicationsClient;
use ratoon_client::grpc::snapshots_client::SnapshotsClient;
use ratoon_client::status::failure_in_status;
use ratoon_model::proto::v1::CollectionName;
use ratoon_model::types::{Code, Failure};
use ratoon_net::Identity;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Response, Status};

use crate::support::Cluster;

/// Certificate and private key, PEM.
pub type KeyPair = (String, String);

/// The profile that `init` wrote.
pub fn profile(cluster: &Cluster) -> Profile {
    cluster.launcher.profile().expect("init wrote it")
}

/// The administrator's certificate.
pub fn admin(cluster: &Cluster) -> KeyPair {
    let profile = profile(cluster);
    (profile.certificate_pem, profile.key_pem)
}

/// A runtime for the calls of one test.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime starts")
}

/// A connection to the API of one node. Must be created inside a tokio runtime.
#[derive(Clone)]
pub struct Api {
    channel: Channel,
}

impl Api {
    /// Uses the administrator's certificate.
    pub fn new(cluster: &Cluster, number: usize) -> Api {
        Api::with(cluster, number, Some(admin(cluster)))
    }

    /// Uses this certificate, or none.
    pub fn with(cluster: &Cluster, number: usize, key_pair: Option<KeyPair>) -> Api {
        let address = cluster.node(number).addresses.api;
        let profile = profile(cluster);
        let mut tls = ClientTlsConfig::new()
            .domain_name(profile.server_name)
            .ca_certificate(Certificate::from_pem(profile.ca_pem));
        if let Some((certificate, key)) = key_pair {
            tls = tls.identity(tonic::transport::Identity::from_pem(certificate, key));
        }
        let endpoint = Endpoint::from_shared(format!("https://{address}"))
            .expect("the address is valid")
            .tls_config(tls)
            .expect("the certificates are valid");
        Api { channel: endpoint.connect_lazy() }
    }

    pub fn records(&self) -> RecordsClient<Channel> {
        RecordsClient::new(self.channel.clone())
    }

    pub fn multiplexer(&self) -> MultiplexerClient<Channel> {
        MultiplexerClient::new(self.channel.clone())
    }

    pub fn files(&self) -> FilesClient<Channel> {
        FilesClient::new(self.channel.clone())
    }

    pub fn replications(&self) -> ReplicationsClient<Channel> {
        ReplicationsClient::new(self.channel.clone())
    }

    pub fn collections(&self) -> CollectionsClient<Channel> {
        CollectionsClient::new(self.channel.clone())
    }

    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    pub fn snapshots(&self) -> SnapshotsClient<Channel> {
        SnapshotsClient::new(self.channel.clone())
    }

    pub fn enrollment(&self) -> EnrollmentClient<Channel> {
        EnrollmentClient::new(self.channel.clone())
    }

    /// Sends bytes as a request, without encoding a message.
    pub async fn raw(
        &self,
        path: &'static str,
        bytes: Vec<u8>,
    ) -> Result<Response<Vec<u8>>, Status> {
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready().await.expect("the node accepts connections");
        grpc.unary(Request::new(bytes), PathAndQuery::from_static(path), RawCodec).await
    }

    /// Like `raw`, but returns after the first response, because a stream may be endless.
    pub async fn begin(&self, path: &'static str, bytes: Vec<u8>) -> Result<(), Status> {
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready().await.expect("the node accepts connections");
        let path = PathAndQuery::from_static(path);
        let responses = grpc.server_streaming(Request::new(bytes), path, RawCodec).await?;
        responses.into_inner().message().await.map(drop)
    }
}

/// A codec that passes bytes unchanged.
#[derive(Clone, Copy, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining()).to_vec()))
    }
}

/// Returns the failure of a call that must fail. Checks that it has a message, a hint, and the retry value
/// that belongs to its code.
pub fn failure_of<T: Debug>(what: &str, result: Result<Response<T>, Status>) -> Failure {
    let status = match result {
        Ok(answer) => panic!("{what} was accepted: {answer:?}"),
        Err(status) => status,
    };
    let failure =
        failure_in_status(&status).unwrap_or_else(|| panic!("{what}: no failure in {status:?}"));
    assert!(!failure.message.is_empty() && !failure.hint.is_empty(), "{what}: {failure:?}");
    assert_eq!(failure.retry, failure.code.retry(), "{what}: {failure:?}");
    failure
}

/// Checks that a call fails with this code.
pub fn refused<T: Debug>(what: &str, code: Code, result: Result<Response<T>, Status>) {
    let failure = failure_of(what, result);
    assert_eq!(failure.code, code, "{what}: {failure:?}");
}

/// A collection name, which may be invalid.
pub fn name(namespace: &str, name: &str) -> Option<CollectionName> {
    Some(CollectionName { namespace: namespace.to_owned(), name: name.to_owned() })
}

/// Encodes a length-delimited protobuf field.
pub fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let mut bytes = vec![number << 3 | 2];
    let mut length = content.len();
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    bytes.push(length as u8);
    bytes.extend(content);
    bytes
}

/// Binds an endpoint with the identity of a node. Must be called inside a tokio runtime.
pub fn bind(
    channel: ratoon_net::Channel,
    listen: SocketAddr,
    identity: &Identity,
) -> ratoon_net::Endpoint {
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let deadline = std::time::Instant::now() + crate::support::DEADLINE;
    loop {
        // A closed endpoint releases its port asynchronously.
        match ratoon_net::Endpoint::bind(channel, listen, identity, &logger) {
            Ok(endpoint) => return endpoint,
            Err(error) if std::time::Instant::now() >= deadline => panic!("cannot bind: {error}"),
            Err(_) => std::thread::sleep(std::time::Duration::from_millis(50)),
        }
    }
}

/// Waits for a future. Fails the test after the usual deadline.
pub async fn wait_for<T>(what: &str, future: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(crate::support::DEADLINE, future).await;
    result.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}
