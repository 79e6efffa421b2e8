//! ratoon's transfers from a cluster on the near machine to a node on the far one.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use rand::RngExt as _;
use ratoon_client::Client;
use ratoon_harness::files::directory_bytes;
use ratoon_harness::{Addresses, ClusterOptions, Launcher, NodeNumber, Role};
use ratoon_model::limits::MIB;
use ratoon_model::proto::v1;
use ratoon_model::types::{Failure, Name};
use ratoon_snapshot_proto::TransferState;
use tempfile::TempDir;
use tokio::time::sleep;

use crate::clients::Clients;
use crate::links::{BadLink, Capacity};
use crate::network::{FAR, FAR_CONTROL, FAR_DISK, NEAR, Network, far_program};
use crate::support::Failed;
use crate::support::cluster::{self, Cluster};
use crate::{Flags, Measured, tcp};

const VALUE_BYTES: usize = 50_000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A transfer is aborted after this many times the duration that the link needs.
const SLOWDOWN_MAX: f64 = 5.0;
/// Timeout for everything except the transfer itself.
const PATIENCE: Duration = Duration::from_secs(60);
/// The log must keep all that the far node lacks. Otherwise it would get a snapshot instead.
const SETTINGS: &[&str] = &["raft.log_bytes_kept=4294967296"];

/// A fresh cluster, for one transfer.
pub struct Setup<'a> {
    flags: &'a Flags,
    network: &'a Network,
    link: &'a BadLink,
    capacity: Capacity,
    near: Cluster,
    /// Each election since the start raises the term above this.
    term: u64,
    far_disk: TempDir,
    _near_disk: TempDir,
}

/// The time, and the bytes that have entered the link until then.
#[derive(Clone, Copy)]
struct Mark {
    time: Instant,
    sent_bytes: u64,
}

impl<'a> Setup<'a> {
    pub async fn new(
        flags: &'a Flags,
        network: &'a Network,
        link: &'a BadLink,
    ) -> Result<Setup<'a>, Failed> {
        let program = &flags.common.program;
        let disk = flags.common.directory()?;
        let options = ClusterOptions { host: NEAR, ..ClusterOptions::with_settings(SETTINGS) };
        let launcher = Launcher::linked(program, disk.path())?;
        let near = Cluster::start(launcher, options, flags.nodes).await?;
        cluster::create_collection(near.client()).await?;
        let capacity = link.capacity(flags.seconds);
        network.set(link, capacity);
        let term = near.client().status(true).await?.nodes[0].term;
        let far_disk = tempfile::tempdir_in(FAR_DISK)?;
        Ok(Setup { flags, network, link, capacity, near, term, far_disk, _near_disk: disk })
    }

    /// A node joins while clients use the old ones. From the offer of the snapshot to its installation.
    pub async fn snapshot(mut self) -> Result<Measured, Failed> {
        self.fill_with_snapshot().await?;
        let clients = self.clients().await;
        let (_, far) = self.join().await?;
        let began = self.wait_for_pull(&far).await?;
        let pull = self.wait_for_install(&far).await?;
        let seconds = (pull.finished_unix_ms - pull.started_unix_ms) as f64 / 1e3;
        self.measured(began, pull.total_bytes, Some(seconds), Some(clients)).await
    }

    /// The share that a TCP Cubic flow keeps while a snapshot crosses the same link.
    pub async fn cubic_beside_snapshot(mut self) -> Result<Measured, Failed> {
        self.fill_with_snapshot().await?;
        let (_, far) = self.join().await?;
        self.wait_for_pull(&far).await?;
        let bytes = tcp::send("cubic", self.flags.seconds).await?;
        let share = bytes as f64 / self.capacity.bytes_in(self.flags.seconds) as f64;
        Ok(Measured { share, cost: None, p99_ratio: None, elections: self.elections().await? })
    }

    /// A node joins a cluster with one large file. From the offer of the snapshot until it has all packs.
    pub async fn packs(mut self) -> Result<Measured, Failed> {
        let pieces = self.payload_bytes().div_ceil(MIB as u64);
        let content = stream::iter(0..pieces).map(|_| {
            let mut piece = vec![0; MIB];
            rand::rng().fill(&mut piece[..]);
            Ok::<_, Failure>(Bytes::from(piece))
        });
        self.near.client().put_file(&cluster::collection("records"), "file", content).await?;
        let clients = self.clients().await;
        let (node, far) = self.join().await?;
        let began = self.wait_for_pull(&far).await?;
        let bytes = pieces * MIB as u64;
        let packs = self.near.node(node).data.join("packs");
        self.wait_for("the packs", async || (directory_bytes(&packs) >= bytes).then_some(()))
            .await?;
        self.measured(began, bytes, None, Some(clients)).await
    }

    /// Clients write as fast as they can. From the first write until the far node has applied the last.
    pub async fn log(mut self) -> Result<Measured, Failed> {
        let (node, far) = self.join().await?;
        self.near.node_mut(node).wait_until_ready(PATIENCE).await?;
        let began = self.mark();
        let bytes = self.fill().await?;
        self.wait_for_log(&far).await?;
        self.measured(began, bytes, None, None).await
    }

    /// The far node is stopped while the payload is written. From its start until it has applied all.
    pub async fn catch_up(mut self) -> Result<Measured, Failed> {
        let (node, far) = self.join().await?;
        self.near.node_mut(node).wait_until_ready(PATIENCE).await?;
        self.near.node_mut(node).kill()?;
        let bytes = self.fill().await?;
        let clients = self.clients().await;
        let began = self.mark();
        self.near.node_mut(node).start()?;
        self.wait_for_log(&far).await?;
        self.measured(began, bytes, None, Some(clients)).await
    }

    /// One TCP connection, beside a cluster that only serves its clients. It shows what the link and its
    /// emulation cost them.
    pub async fn tcp(self, congestion_control: &str) -> Result<Measured, Failed> {
        let clients = self.clients().await;
        let began = self.mark();
        let bytes = tcp::send(congestion_control, self.flags.seconds).await?;
        self.measured(began, bytes, Some(self.flags.seconds), Some(clients)).await
    }

    /// Another cluster fetches a collection. From the request until the copy is complete.
    pub async fn fetch(self) -> Result<Measured, Failed> {
        let bytes = self.fill().await?;
        let launcher = Launcher::new(self.far_program()?, self.far_disk.path());
        let mut far = Cluster::new(launcher, ClusterOptions::default());
        let number = far.add().await?;
        far.node_mut(number).addresses = far_addresses();
        far.start_voters().await?;

        let far = far.client();
        let remote = Name::parse("remote", "near")?;
        let name = cluster::collection("records");
        far.set_remote(&remote, &self.near.launcher.profile()?, false).await?;
        far.create_namespace(&name.namespace).await?;
        let clients = self.clients().await;
        let began = self.mark();
        let scope = name.to_string();
        let source = name.to_string();
        let remote = remote.to_string();
        far.start_replication(v1::StartReplicationRequest {
            scope,
            source,
            remote,
            ..Default::default()
        })
        .await?;
        self.wait_for("the fetch", async || {
            let replication = far.replication(&(&name).into()).await.ok()?;
            (replication.state() == v1::ReplicationState::Copied).then_some(())
        })
        .await?;
        self.measured(began, bytes, None, Some(clients)).await
    }

    /// Returns when the clients' latency without a transfer is known.
    async fn clients(&self) -> Clients {
        let clients = Clients::start(self.near.client(), self.link);
        clients.wait_for_baseline().await;
        clients
    }

    fn payload_bytes(&self) -> u64 {
        self.capacity.bytes_in(self.flags.seconds)
    }

    /// Writes the payload as records that do not compress. Returns the bytes of their values.
    async fn fill(&self) -> Result<u64, Failed> {
        let records = self.payload_bytes().div_ceil(VALUE_BYTES as u64);
        cluster::fill(&self.near, &cluster::collection("records"), records, VALUE_BYTES, 0).await?;
        Ok(records * VALUE_BYTES as u64)
    }

    /// The leader has its snapshot before the join, so that building it does not count.
    async fn fill_with_snapshot(&mut self) -> Result<(), Failed> {
        self.fill().await?;
        for number in self.near.numbers() {
            let client = self.near.client_of(number).with_timeout(PATIENCE);
            client.create_snapshot().await?;
            client.compact_log().await?;
        }
        Ok(())
    }

    fn far_program(&self) -> std::io::Result<std::path::PathBuf> {
        far_program(&self.near.launcher.program, self.far_disk.path())
    }

    /// Starts a node on the far machine. Returns it, and a client of it that does not use the link.
    async fn join(&mut self) -> Result<(NodeNumber, Client), Failed> {
        let program = self.far_program()?;
        let number = self.near.add().await?;
        self.near.invite(number, Role::Voter).await?;

        let node = self.near.node_mut(number);
        node.program = Some(program);
        node.addresses = far_addresses();
        node.data = self.far_disk.path().join("node");
        node.start()?;
        Ok((number, self.near.client_of(number).with_timeout(Duration::from_secs(1))))
    }

    async fn wait_for_pull(&self, far: &Client) -> Result<Mark, Failed> {
        let has_pull = async || own_status(far).await?.transfers.pop();
        self.wait_for("the offer of a snapshot", has_pull).await?;
        Ok(self.mark())
    }

    async fn wait_for_install(&self, far: &Client) -> Result<v1::Transfer, Failed> {
        let is_installed = |pull: &v1::Transfer| pull.state == TransferState::Installed.name();
        let installed = async || own_status(far).await?.transfers.into_iter().find(is_installed);
        self.wait_for("the snapshot", installed).await
    }

    async fn wait_for_log(&self, far: &Client) -> Result<(), Failed> {
        let committed = self.near.client().status(true).await?.nodes[0].commit_index;
        let has_applied =
            async || (own_status(far).await?.applied_index >= committed).then_some(());
        self.wait_for("the log", has_applied).await
    }

    async fn wait_for<T>(
        &self,
        what: &str,
        probe: impl AsyncFn() -> Option<T>,
    ) -> Result<T, Failed> {
        let began = Instant::now();
        while began.elapsed().as_secs_f64() < SLOWDOWN_MAX * self.flags.seconds {
            if let Some(found) = probe().await {
                return Ok(found);
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(format!("gave up waiting for {what} after {:.0?}", began.elapsed()).into())
    }

    fn mark(&self) -> Mark {
        Mark { time: Instant::now(), sent_bytes: self.network.sent_bytes() }
    }

    /// `seconds`: the duration of the transfer, if it is known better than from `began`.
    async fn measured(
        &self,
        began: Mark,
        bytes: u64,
        seconds: Option<f64>,
        clients: Option<Clients>,
    ) -> Result<Measured, Failed> {
        let p99_ratio = clients.map(|clients| clients.p99_ratio_since(began.time)).transpose()?;
        let seconds = seconds.unwrap_or(began.time.elapsed().as_secs_f64());
        let sent_bytes = self.network.sent_bytes() - began.sent_bytes;
        let share = bytes as f64 / self.capacity.bytes_in(seconds) as f64;
        let cost = Some(self.link.cost(sent_bytes, bytes));
        Ok(Measured { share, cost, p99_ratio, elections: self.elections().await? })
    }

    async fn elections(&self) -> Result<u64, Failed> {
        Ok(self.near.client().status(true).await?.nodes[0].term - self.term)
    }
}

async fn own_status(node: &Client) -> Option<v1::NodeStatus> {
    node.status(true).await.ok()?.nodes.pop()
}

/// Nodes talk over the link, and the benchmark over the control link.
fn far_addresses() -> Addresses {
    let on = |host: Ipv4Addr, port: u16| SocketAddr::from((host, port));
    let raft = on(FAR, 7400);
    let bulk = on(FAR, 7401);
    let api = on(FAR_CONTROL, 7402);
    let http = on(FAR_CONTROL, 7403);
    Addresses { raft, raft_advertised: raft, bulk, bulk_advertised: bulk, api, http }
}
