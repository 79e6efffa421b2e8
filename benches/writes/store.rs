//! A common interface to the measured stores: ratoon by gRPC and by HTTP, etcd, and NATS.

use std::time::Duration;

use bytes::Bytes;
use ratoon_client::{Client, ClientOptions, Failure, SettingsChange};
use ratoon_harness::Node;
use ratoon_harness::files::directory_bytes;
use ratoon_harness::measure::written_bytes;
use ratoon_model::types::CollectionName;
use reqwest::Method;
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::JoinSet;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::etcd::{self, Etcd};
use super::nats::{self, Nats};
use super::support::Failed;
use super::support::cluster::{Cluster, collection, fill};
use super::support::idle::wait_until_idle;
use super::workload::{Mix, Targets};
use super::{CLIENTS_PER_CONNECTION, http, unary};

/// Nodes that were paused may elect another leader.
const ELECTION: Duration = Duration::from_secs(3);
/// With a longer history, no garbage is collected during a benchmark.
const HISTORY_AWAITED_MAX: Duration = Duration::from_secs(10);
/// At least the interval at which both stores collect garbage with a short history.
const IDLE_WINDOW: Duration = Duration::from_secs(10);

pub struct Store {
    name: String,
    kind: Kind,
    /// Index of the leader at the last call of `connect`.
    leader: usize,
    watches: JoinSet<Failure>,
}

enum Kind {
    Ratoon(Cluster, Calls),
    Http(Cluster, http::Access),
    Etcd(Etcd),
    Nats(Nats),
}

/// How ratoon is called.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Calls {
    /// A call of generated gRPC code for each operation, as from any language, and as for etcd.
    Unary,
    /// A call of the client library for each operation. Its puts have sessions, and are executed exactly once.
    Sessions,
    /// All tasks share one client for each node, with its default options.
    Multiplexed,
}

/// What one simulated client uses to send requests. Several sessions share a connection.
pub enum Session {
    Unary(unary::Client),
    Library(Client, CollectionName),
    Http(http::Client),
    Etcd(etcd::Client),
    Nats(nats::Client),
}

impl Store {
    fn new(name: &str, kind: Kind) -> Self {
        Store { name: name.to_owned(), kind, leader: 0, watches: JoinSet::new() }
    }

    pub fn ratoon(name: &str, cluster: Cluster, calls: Calls) -> Self {
        Store::new(name, Kind::Ratoon(cluster, calls))
    }

    pub fn watched(name: &str, cluster: Cluster, watches: JoinSet<Failure>) -> Self {
        Store { watches, ..Store::ratoon(name, cluster, Calls::Unary) }
    }

    pub fn http(cluster: Cluster, access: http::Access) -> Self {
        let name = match access.version {
            http::Version::Http1 => "ratoon by HTTP/1.1",
            http::Version::Http2 => "ratoon by HTTP/2",
        };
        Store::new(name, Kind::Http(cluster, access))
    }

    pub fn etcd(etcd: Etcd) -> Self {
        let name = etcd.version().to_owned();
        Store::new(&name, Kind::Etcd(etcd))
    }

    pub fn nats(nats: Nats) -> Self {
        let name = nats.version().to_owned();
        Store::new(&name, Kind::Nats(nats))
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether its protocol has the operations of a mix.
    pub fn runs(&self, mix: Mix) -> bool {
        if let Kind::Nats(_) = self.kind {
            return mix == Mix::Put;
        }
        let is_unary_grpc = matches!(self.kind, Kind::Ratoon(_, Calls::Unary) | Kind::Etcd(_));
        is_unary_grpc || !matches!(mix, Mix::Empty | Mix::YcsbE)
    }

    /// Makes ratoon collect older versions. etcd gets this setting when it starts.
    pub async fn keep_history(&self, history: Duration) -> Result<(), Failed> {
        if let Kind::Ratoon(cluster, _) | Kind::Http(cluster, _) = &self.kind {
            let history_ms = Some(history.as_millis().try_into()?);
            let settings = SettingsChange { history_ms, ..SettingsChange::default() };
            cluster.client().configure_collection(&collection("records"), &settings).await?;
        }
        Ok(())
    }

    /// Size of the database of one node on its disk, without the Raft log.
    pub fn state_bytes(&self) -> u64 {
        match &self.kind {
            Kind::Ratoon(cluster, _) | Kind::Http(cluster, _) => {
                directory_bytes(&cluster.node(1).data.join("state"))
            }
            Kind::Etcd(etcd) => etcd.state_bytes(),
            Kind::Nats(nats) => nats.state_bytes(),
        }
    }

    /// Writes every key once, in large batches, so that every read finds a value.
    pub async fn fill(&self, keys: usize, value_bytes: usize) -> Result<(), Failed> {
        match &self.kind {
            Kind::Ratoon(cluster, _) | Kind::Http(cluster, _) => {
                fill(cluster, &collection("records"), keys as u64, value_bytes, 0).await
            }
            Kind::Etcd(etcd) => etcd.fill(keys as u64, value_bytes).await,
            Kind::Nats(nats) => nats.fill(keys as u64, value_bytes).await,
        }
    }

    /// Waits until garbage collection and compactions have ended. Returns the bytes that a node has
    /// then written to its disk since its start, on average.
    pub async fn settle(&self, history: Duration) -> Result<u64, Failed> {
        let pids = self.pids();
        tokio::time::sleep(history.min(HISTORY_AWAITED_MAX)).await;
        wait_until_idle(&pids, IDLE_WINDOW).await?;
        let written = pids.iter().copied().map(written_bytes).sum::<Result<u64, _>>()?;
        Ok(written / pids.len() as u64)
    }

    /// Stops all nodes, with their background work, until `resume`.
    pub fn pause(&self) -> Result<(), Failed> {
        self.signal(Signal::STOP)
    }

    pub async fn resume(&self) -> Result<(), Failed> {
        self.signal(Signal::CONT)?;
        tokio::time::sleep(ELECTION).await;
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Result<(), Failed> {
        for pid in self.pids() {
            kill_process(Pid::from_raw(pid.try_into()?).ok_or("a node has no pid")?, signal)?;
        }
        Ok(())
    }

    /// Process ids of all nodes.
    pub fn pids(&self) -> Vec<u32> {
        match &self.kind {
            Kind::Ratoon(cluster, _) | Kind::Http(cluster, _) => {
                cluster.nodes.values().filter_map(Node::pid).collect()
            }
            Kind::Etcd(etcd) => etcd.pids(),
            Kind::Nats(nats) => nats.pids(),
        }
    }

    /// Number of syncs of the leader's log since its start. `connect` determines the leader.
    /// NATS does not count them.
    pub async fn syncs(&self) -> Result<f64, Failed> {
        match &self.kind {
            Kind::Ratoon(cluster, _) => {
                let http = cluster.node(self.leader + 1).addresses.http;
                etcd::metric(http, "ratoon_raft_log_syncs_total").await
            }
            Kind::Http(cluster, access) => {
                let metrics = access.connect(cluster.node(self.leader + 1))?.metrics().await?;
                let value = metrics
                    .lines()
                    .find_map(|line| line.strip_prefix("ratoon_raft_log_syncs_total "));
                Ok(value.ok_or("the metrics lack the syncs")?.parse()?)
            }
            Kind::Etcd(etcd) => etcd.syncs(self.leader).await,
            Kind::Nats(_) => Ok(f64::NAN),
        }
    }

    /// Creates sessions for `clients` clients. They share new connections evenly.
    pub async fn connect(
        &mut self,
        clients: usize,
        targets: Targets,
    ) -> Result<Vec<Session>, Failed> {
        if let Some(ended) = self.watches.try_join_next() {
            return Err(ended?.into());
        }
        self.leader = match &mut self.kind {
            Kind::Ratoon(cluster, _) | Kind::Http(cluster, _) => cluster.leader().await? - 1,
            Kind::Etcd(etcd) => etcd.leader().await?,
            Kind::Nats(nats) => nats.leader().await?,
        };
        let node_count = self.pids().len();
        let nodes: Vec<usize> = match targets {
            Targets::Leader => vec![self.leader],
            Targets::All => (0..node_count).collect(),
        };
        let connections = match self.kind {
            Kind::Ratoon(_, Calls::Multiplexed) => 1,
            _ => clients.div_ceil(CLIENTS_PER_CONNECTION),
        };
        let connections = connections.max(nodes.len()).min(clients);
        let mut sessions = Vec::with_capacity(clients);
        for connection in 0..connections {
            let node = nodes[connection % nodes.len()];
            let share = (connection..clients).step_by(connections).len();
            match &self.kind {
                Kind::Ratoon(cluster, Calls::Unary) => {
                    let endpoint = &cluster.profile()?.endpoints[node];
                    let client = unary::Client::connect(&cluster.launcher.profile()?, endpoint)?;
                    let session = || Session::Unary(client.clone());
                    sessions.extend(std::iter::repeat_with(session).take(share));
                }
                Kind::Ratoon(cluster, calls) => {
                    let mut profile = cluster.profile()?;
                    profile.endpoints.rotate_left(node);
                    let multiplexes = *calls == Calls::Multiplexed;
                    let options = ClientOptions { multiplexes, ..ClientOptions::default() };
                    let client = ratoon_client::Client::connect_with(&profile, options)?;
                    let session = || Session::Library(client.clone(), collection("records"));
                    sessions.extend(std::iter::repeat_with(session).take(share));
                }
                Kind::Http(cluster, access) => {
                    // Its pool has one connection with HTTP/2, and one for each open request with HTTP/1.1.
                    let client = access.connect(cluster.node(node + 1))?;
                    let session = || Session::Http(client.clone());
                    sessions.extend(std::iter::repeat_with(session).take(share));
                }
                Kind::Nats(nats) => {
                    let client = nats.connect(node).await?;
                    let session = || Session::Nats(client.clone());
                    sessions.extend(std::iter::repeat_with(session).take(share));
                }
                Kind::Etcd(etcd) => {
                    let client = etcd.connect(node)?;
                    let session = || Session::Etcd(client.clone());
                    sessions.extend(std::iter::repeat_with(session).take(share));
                }
            }
        }
        Ok(sessions)
    }
}

impl Session {
    /// A gRPC health check.
    pub async fn call_nothing(&self) -> Result<(), Failed> {
        let channel = match self {
            Session::Unary(client) => &client.channel,
            Session::Etcd(client) => &client.channel,
            Session::Library(..) | Session::Http(_) | Session::Nats(_) => {
                return Err("only unary gRPC has empty calls".into());
            }
        };
        HealthClient::new(channel.clone()).check(HealthCheckRequest::default()).await?;
        Ok(())
    }

    /// Reads up to `limit` records from `start` on, linearizably. Returns their number.
    pub async fn scan(&self, start: Bytes, limit: u32) -> Result<usize, Failed> {
        match self {
            Session::Unary(client) => Ok(client.scan(start, limit).await?),
            Session::Etcd(client) => Ok(client.scan(start, limit).await?),
            Session::Library(..) | Session::Http(_) | Session::Nats(_) => {
                Err("scans are measured only by unary gRPC".into())
            }
        }
    }

    /// Writes a value. Returns when it is durable on a quorum of nodes.
    pub async fn put(&self, key: Bytes, value: Bytes) -> Result<(), Failed> {
        match self {
            Session::Unary(client) => client.put(key, value).await?,
            Session::Library(client, collection) => {
                client.put(collection, key, value).await.map(|_| ())?;
            }
            Session::Http(client) => client.record(Method::PUT, &key, value).await.map(|_| ())?,
            Session::Etcd(client) => client.put(key, value).await?,
            Session::Nats(client) => client.put(key, value).await?,
        }
        Ok(())
    }

    /// Reads linearizably. Returns the length of the value, if it exists.
    pub async fn get(&self, key: Bytes) -> Result<Option<usize>, Failed> {
        match self {
            Session::Unary(client) => Ok(client.get(key).await?),
            Session::Library(client, collection) => {
                let record = client.get(collection, key).await?;
                Ok(record.map(|record| record.value.len()))
            }
            Session::Http(client) => {
                Ok(Some(client.record(Method::GET, &key, Bytes::new()).await?.len()))
            }
            Session::Etcd(client) => Ok(client.get(key).await?),
            Session::Nats(_) => Err("a get of NATS is not linearizable".into()),
        }
    }
}
