//! Runs etcd for comparison: a cluster with default settings and mutual TLS, and a minimal gRPC client.
//!
//! The messages of its API are defined here because a client crate would need the protobuf compiler in the
//! build. The JSON gateway of etcd would be slower than gRPC.

use std::fs;
use std::io::Read as _;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use rand::SeedableRng;
use rand::rngs::StdRng;
use ratoon_harness::files::directory_bytes;
use ratoon_harness::{POLL_INTERVAL, Ports};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use super::load::value;
use super::peer::{Authority, Server, TlsFiles, version_text};
use super::support::Failed;
use super::support::cluster::key;

/// Timeout of the first election.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
const METRICS_BYTES_MAX: u64 = 4 << 20;
/// The largest that etcd recommends. A million records of 1 KiB can exceed its default of 2 GiB.
const QUOTA_BYTES: u64 = 8 << 30;
/// etcd's limits for one transaction.
const TRANSACTION_PUTS_MAX: usize = 128;
const TRANSACTION_BYTES_MAX: usize = 1 << 20;
const CONCURRENT_TRANSACTIONS: usize = 8;

/// A running cluster. Dropping it kills its nodes, as does the exit of this process.
pub struct Etcd {
    version: String,
    nodes: Vec<Node>,
    authority: Authority,
    directory: PathBuf,
}

struct Node {
    client: SocketAddr,
    metrics: SocketAddr,
    server: Server,
}

/// Addresses and certificate files of a node.
struct NodeConfig {
    name: String,
    client: SocketAddr,
    peer: SocketAddr,
    metrics: SocketAddr,
    tls: TlsFiles,
}

impl Etcd {
    /// Starts a cluster with its files in `directory`. Returns None if the binary is not installed.
    /// It compacts versions that are older than `history`.
    pub async fn start(
        program: &str,
        directory: &Path,
        nodes: usize,
        history: Duration,
    ) -> Result<Option<Etcd>, Failed> {
        let Some(output) = version_text(program)? else { return Ok(None) };
        let version = output.lines().find_map(|line| line.strip_prefix("etcd Version: "));
        let version = format!("etcd {}", version.unwrap_or("of unknown version"));

        let directory = directory.join("etcd");
        fs::create_dir(&directory)?;
        let authority = Authority::new()?;
        let mut ports = Ports::default();
        let configs = (1..=nodes as u64)
            .map(|number| NodeConfig::draw(&directory, number, &authority, &mut ports))
            .collect::<Result<Vec<_>, _>>()?;
        let members: Vec<String> =
            configs.iter().map(|it| format!("{}=https://{}", it.name, it.peer)).collect();
        let started = configs
            .iter()
            .map(|config| config.start(program, &directory, &members.join(","), history));
        let nodes = started.collect::<Result<Vec<_>, _>>()?;
        let etcd = Etcd { version, nodes, authority, directory };
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            match etcd.leader().await {
                Ok(_) => return Ok(Some(etcd)),
                Err(error) if Instant::now() > deadline => {
                    return Err(format!("{} has no leader: {error}", etcd.version).into());
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// For example `etcd 3.5.16`.
    pub fn version(&self) -> &str {
        &self.version
    }

    /// Size of the database of the first node, without its log.
    pub fn state_bytes(&self) -> u64 {
        directory_bytes(&self.directory.join("etcd-1/member/snap"))
    }

    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(|node| node.server.pid()).collect()
    }

    /// Position of the leader in the list of nodes.
    pub async fn leader(&self) -> Result<usize, Failed> {
        for index in 0..self.nodes.len() {
            let status = self.connect(index)?.status().await?;
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(index);
            }
        }
        Err("there is no leader".into())
    }

    /// Writes random values to the first `keys` keys.
    pub async fn fill(&self, keys: u64, value_bytes: usize) -> Result<(), Failed> {
        let client = self.connect(self.leader().await?)?;
        let puts = (TRANSACTION_BYTES_MAX / value_bytes).clamp(1, TRANSACTION_PUTS_MAX);
        let mut random = StdRng::seed_from_u64(0);
        let transactions = (0..keys).step_by(puts).map(|first| {
            let put = |number| RequestOp {
                put: Some(PutRequest { key: key(number), value: value(&mut random, value_bytes) }),
            };
            let success = (first..keys).take(puts).map(put).collect();
            client.call::<_, ()>("/etcdserverpb.KV/Txn", TxnRequest { success })
        });
        Ok(stream::iter(transactions)
            .buffer_unordered(CONCURRENT_TRANSACTIONS)
            .try_collect()
            .await?)
    }

    /// Number of WAL fsyncs of a node since it started.
    pub async fn syncs(&self, index: usize) -> Result<f64, Failed> {
        metric(self.nodes[index].metrics, "etcd_disk_wal_fsync_duration_seconds_count").await
    }

    /// Creates a connection to one node.
    pub fn connect(&self, index: usize) -> Result<Client, Failed> {
        let (certificate, key) = self.authority.issue()?;
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(self.authority.pem()))
            .identity(tonic::transport::Identity::from_pem(certificate, key));
        let endpoint = Endpoint::from_shared(format!("https://{}", self.nodes[index].client))?;
        Ok(Client { channel: endpoint.tls_config(tls)?.connect_lazy() })
    }
}

impl NodeConfig {
    fn draw(
        directory: &Path,
        number: u64,
        authority: &Authority,
        ports: &mut Ports,
    ) -> Result<Self, Failed> {
        let name = format!("etcd-{number}");
        let tls = authority.issue_files(directory, &name)?;
        Ok(NodeConfig {
            client: ports.draw(),
            peer: ports.draw(),
            metrics: ports.draw(),
            tls,
            name,
        })
    }

    fn start(
        &self,
        program: &str,
        directory: &Path,
        members: &str,
        history: Duration,
    ) -> Result<Node, Failed> {
        let NodeConfig { name, client, peer, metrics, tls } = self;
        let TlsFiles { certificate, key, authority: ca } = tls;
        let mut command = Command::new(program);
        let mut flag = |name: &str, value: &str| {
            command.arg(format!("--{name}={value}"));
        };
        flag("name", name);
        flag("data-dir", &directory.join(name).display().to_string());
        flag("listen-client-urls", &format!("https://{client}"));
        flag("advertise-client-urls", &format!("https://{client}"));
        flag("listen-peer-urls", &format!("https://{peer}"));
        flag("initial-advertise-peer-urls", &format!("https://{peer}"));
        flag("initial-cluster", members);
        flag("listen-metrics-urls", &format!("http://{metrics}"));
        flag("auto-compaction-retention", &format!("{}s", history.as_secs()));
        flag("quota-backend-bytes", &QUOTA_BYTES.to_string());
        for prefix in ["", "peer-"] {
            flag(&format!("{prefix}cert-file"), &certificate.display().to_string());
            flag(&format!("{prefix}key-file"), &key.display().to_string());
            flag(&format!("{prefix}trusted-ca-file"), &ca.display().to_string());
            flag(&format!("{prefix}client-cert-auth"), "true");
        }
        let server = Server::start(&mut command, &directory.join(format!("{name}.log")))?;
        Ok(Node { client: *client, metrics: *metrics, server })
    }
}

/// Reads one metric from the HTTP endpoint of a node.
pub async fn metric(http: SocketAddr, name: &str) -> Result<f64, Failed> {
    let page = tokio::task::spawn_blocking(move || fetch_metrics(http)).await??;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    Ok(value.ok_or_else(|| format!("http://{http}/metrics has no {name}"))?)
}

fn fetch_metrics(http: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&http, METRICS_TIMEOUT)?;
    stream.set_read_timeout(Some(METRICS_TIMEOUT))?;
    std::io::Write::write_all(&mut stream, b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
    let mut page = String::new();
    stream.take(METRICS_BYTES_MAX).read_to_string(&mut page)?;
    Ok(page)
}

/// A client. Its clones share a connection.
#[derive(Clone)]
pub struct Client {
    pub channel: Channel,
}

impl Client {
    pub async fn put(&self, key: Bytes, value: Bytes) -> Result<(), Status> {
        let _: PutResponse = self.call("/etcdserverpb.KV/Put", PutRequest { key, value }).await?;
        Ok(())
    }

    /// Reads linearizably, which is the default of etcd. Returns the length of the value, if it exists.
    pub async fn get(&self, key: Bytes) -> Result<Option<usize>, Status> {
        let answer = self.range(RangeRequest { key, ..RangeRequest::default() }).await?;
        Ok(answer.records.first().map(|record| record.value.len()))
    }

    /// Reads up to `limit` records from `key` on, and returns their number.
    pub async fn scan(&self, key: Bytes, limit: u32) -> Result<usize, Status> {
        // A zero byte means: to the last key.
        let request =
            RangeRequest { key, range_end: Bytes::from_static(b"\0"), limit: limit.into() };
        Ok(self.range(request).await?.records.len())
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.call("/etcdserverpb.KV/Range", request).await
    }

    async fn status(&self) -> Result<StatusResponse, Status> {
        self.call("/etcdserverpb.Maintenance/Status", StatusRequest {}).await
    }

    async fn call<Message, Answer>(
        &self,
        method: &'static str,
        message: Message,
    ) -> Result<Answer, Status>
    where
        Message: prost::Message + 'static,
        Answer: prost::Message + Default + 'static,
    {
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let path = PathAndQuery::from_static(method);
        let answer = grpc.unary(Request::new(message), path, ProstCodec::default()).await?;
        Ok(answer.into_inner())
    }
}

// The messages of etcd's rpc.proto, with only the fields used here. The decoder skips all others.

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

#[derive(Clone, PartialEq, prost::Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RequestOp {
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    range_end: Bytes,
    #[prost(int64, tag = "3")]
    limit: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    records: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}
