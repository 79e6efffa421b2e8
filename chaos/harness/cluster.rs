//! A cluster of real nodes on this machine.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use ratoon_client::{Client, ClientOptions, Profile};
use ratoon_model::proto::v1;
use ratoon_model::types::NodeId;

use super::{Addresses, Launcher, Net, Node, NodeNumber, POLL_INTERVAL, Ports};

/// The timeout of every wait. It is generous because the machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(180);

/// Changes a new node before its relays and its process start.
pub type SetUp = Box<dyn FnMut(&mut Node, &mut Ports) -> Result<()> + Send + Sync>;

pub struct ClusterOptions {
    /// The settings of every node, as `key=value`.
    pub settings: Vec<String>,
    /// The address of this machine on which the nodes listen.
    pub host: Ipv4Addr,
    /// With a seed, the nodes reach each other through the relays of [`Cluster::net`].
    pub relay_seed: Option<u64>,
    pub set_up: SetUp,
    /// The options of [`Cluster::client`].
    pub client: ClientOptions,
}

impl Default for ClusterOptions {
    fn default() -> ClusterOptions {
        ClusterOptions::with_settings(&[])
    }
}

impl ClusterOptions {
    pub fn with_settings(settings: &[&str]) -> ClusterOptions {
        ClusterOptions {
            settings: settings.iter().map(|&setting| setting.to_owned()).collect(),
            host: Ipv4Addr::LOCALHOST,
            relay_seed: None,
            set_up: Box::new(|_, _| Ok(())),
            client: ClientOptions::default(),
        }
    }
}

/// The role that a joining node has once it has caught up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    Voter,
    Learner,
}

/// Dropping it kills the processes of its nodes.
pub struct Cluster {
    /// The nodes that were added and not removed. They need not run, or be members.
    pub nodes: BTreeMap<NodeNumber, Node>,
    pub net: Net,
    pub launcher: Launcher,
    pub ports: Ports,
    options: ClusterOptions,
    client: Option<Client>,
    last_number: NodeNumber,
}

/// Whether a node is reachable and a voter.
pub fn is_voter(node: &v1::NodeStatus) -> bool {
    node.reachable && matches!(node.role(), v1::NodeRole::Leader | v1::NodeRole::Follower)
}

// Starting and removing nodes.
impl Cluster {
    /// A cluster without nodes.
    pub fn new(launcher: Launcher, options: ClusterOptions) -> Cluster {
        Cluster {
            nodes: BTreeMap::new(),
            net: Net::default(),
            launcher,
            ports: Ports::on(options.host),
            options,
            client: None,
            last_number: 0,
        }
    }

    /// Starts a cluster of voters. Nodes that already exist in the launcher's directory are started
    /// again.
    pub async fn start(
        launcher: Launcher,
        options: ClusterOptions,
        voters: usize,
    ) -> Result<Cluster> {
        let mut cluster = Cluster::new(launcher, options);
        for _ in 0..voters {
            cluster.add().await?;
        }
        cluster.start_voters().await?;
        Ok(cluster)
    }

    /// Creates the cluster if it is new, starts all nodes, lets the new ones join, and waits until
    /// all of them vote.
    pub async fn start_voters(&mut self) -> Result<()> {
        if !self.nodes.values().any(Node::is_enrolled) {
            self.init(1)?;
        }
        self.nodes.retain(|_, node| !node.is_removed());
        let first = self.nodes.values().next().context("all nodes were removed")?;
        let peer = first.addresses.raft_advertised;

        // Nodes of an earlier run need each other for a quorum, and their relays may have moved.
        let is_stopped = |node: &&mut Node| node.is_enrolled() && node.pid().is_none();
        for node in self.nodes.values_mut().filter(is_stopped) {
            let flags = node.start_flags.clone();
            if node.addresses.raft_advertised != peer {
                node.start_flags.push(format!("--peer={peer}"));
            }
            node.start()?;
            node.start_flags = flags;
        }

        self.connect()?;
        for number in self.numbers() {
            if self.node(number).pid().is_some() {
                self.wait_until_listed(number).await?;
            } else {
                self.join(number, Role::Voter).await?;
            }
        }
        for number in self.numbers() {
            self.wait_until_voter(number).await?;
        }
        self.connect()
    }

    /// Adds a node that has no files yet and does not run.
    pub async fn add(&mut self) -> Result<NodeNumber> {
        self.last_number += 1;
        let number = self.last_number;
        let addresses = match self.options.relay_seed {
            Some(_) => Addresses::draw_with_relays(&mut self.ports),
            None => Addresses::draw(&mut self.ports),
        };
        let mut node = Node::new(self.launcher.clone(), number, addresses, &self.options.settings);
        (self.options.set_up)(&mut node, &mut self.ports)?;

        if let Some(seed) = self.options.relay_seed {
            self.net.add(number, node.addresses, seed).await?;
        }
        self.nodes.insert(number, node);
        Ok(number)
    }

    /// Creates the cluster with this node as its first member, without starting the node.
    pub fn init(&mut self, number: NodeNumber) -> Result<()> {
        self.node_mut(number).init()?;
        self.connect()
    }

    /// Gives a node a new join token for its next start.
    pub async fn invite(&mut self, number: NodeNumber, role: Role) -> Result<()> {
        let created = self.wait_for("a join token", async |cluster| {
            cluster.client().create_token(Duration::ZERO, role == Role::Learner, "").await.ok()
        });
        self.node_mut(number).token = Some(created.await?.token);
        Ok(())
    }

    /// Starts a node with a join token, and waits until it is a member. It may have no state yet.
    pub async fn join(&mut self, number: NodeNumber, role: Role) -> Result<()> {
        self.invite(number, role).await?;
        self.node_mut(number).start()?;
        self.wait_until_listed(number).await
    }

    /// Removes a node from the cluster, and deletes its data and its relays.
    pub async fn remove(&mut self, number: NodeNumber) -> Result<()> {
        self.node_mut(number).may_exit = true;
        self.wait_for(&format!("the removal of node {number}"), async |cluster| {
            let listed = cluster.client().list_nodes().await.ok()?;
            // An interrupted join leaves an unused id.
            let Some(id) = ids_of(cluster.node(number), &listed).next() else { return Some(()) };

            let is_refused = cluster.client().remove_node(NodeId(id)).await.is_err();
            if is_refused && cluster.leader().await.ok()? == number {
                let other = cluster.numbers().into_iter().find(|other| *other != number)?;
                cluster.make_leader(other).await.ok()?;
            }
            None
        })
        .await?;

        let mut node = self.nodes.remove(&number).expect("the node exists");
        node.end();
        self.net.remove(number);
        drop(node.disk.take());
        std::fs::remove_dir_all(&node.data).or_else(|error| match error.kind() {
            ErrorKind::NotFound => Ok(()),
            _ => Err(error).with_context(|| format!("remove {}", node.data.display())),
        })
    }
}

// Nodes and clients.
impl Cluster {
    /// Panics if there is no such node.
    pub fn node(&self, number: NodeNumber) -> &Node {
        &self.nodes[&number]
    }

    /// Panics if there is no such node.
    pub fn node_mut(&mut self, number: NodeNumber) -> &mut Node {
        self.nodes.get_mut(&number).expect("the node exists")
    }

    pub fn numbers(&self) -> Vec<NodeNumber> {
        self.nodes.keys().copied().collect()
    }

    /// The nodes whose processes run and are not paused.
    pub fn running(&self) -> Vec<NodeNumber> {
        let running = self.nodes.values().filter(|node| node.pid().is_some() && !node.is_paused());
        running.map(|node| node.number).collect()
    }

    /// The node with this id in the cluster.
    pub fn number_of(&self, id: u64) -> Option<NodeNumber> {
        self.nodes.values().find(|node| node.id == id && id != 0).map(|node| node.number)
    }

    /// Looks up the id of a node in `listed`. Returns false if the node is not listed yet.
    pub fn learn_id(&mut self, number: NodeNumber, listed: &[v1::Node]) -> bool {
        // A removed node may have had the same address.
        let Some(id) = ids_of(self.node(number), listed).max() else { return false };
        self.node_mut(number).id = id;
        true
    }

    /// The administrator's profile, with the endpoints of all enrolled nodes.
    pub fn profile(&self) -> Result<Profile> {
        let enrolled = self.nodes.values().filter(|node| node.is_enrolled());
        let endpoints = enrolled.map(|node| node.addresses.api.to_string()).collect();
        Ok(Profile { endpoints, ..self.launcher.profile()? })
    }

    /// Replaces [`Cluster::client`] by a client of [`Cluster::profile`].
    pub fn connect(&mut self) -> Result<()> {
        self.client = Some(Client::connect_with(&self.profile()?, self.options.client.clone())?);
        Ok(())
    }

    /// A client of the administrator. Panics before `init` or `connect`.
    pub fn client(&self) -> &Client {
        self.client.as_ref().expect("the cluster has been created")
    }

    /// A client that sends requests to one node only.
    pub fn client_of(&self, number: NodeNumber) -> Client {
        let endpoint = self.node(number).addresses.api.to_string();
        self.client().pinned(&endpoint).expect("a socket address is an endpoint")
    }

    /// The status of the cluster in one line, for error messages.
    pub async fn describe(&self) -> String {
        let status = match self.client().status(false).await {
            Ok(status) => status,
            Err(failure) => return format!("the cluster does not return its status: {failure}"),
        };

        let mut parts = vec![format!("leader {}", status.leader)];
        for node in &status.nodes {
            let role = node.role().as_str_name().trim_start_matches("NODE_ROLE_").to_lowercase();
            let reachable = if node.reachable { "" } else { ", unreachable" };
            parts.push(format!(
                "id {} {role}, term {}, commit {}, applied {}{reachable}",
                node.id, node.term, node.commit_index, node.applied_index
            ));
            for pull in &node.transfers {
                parts.push(format!(
                    "pull {} {}/{} {}{}",
                    pull.state, pull.done_bytes, pull.total_bytes, pull.stall_reason, pull.failure
                ));
            }
        }
        parts.join("; ")
    }
}

// Waiting.
impl Cluster {
    /// Polls `probe` until it returns a value. Fails after [`TIMEOUT`], or when a node exits
    /// unexpectedly.
    pub async fn wait_for<T>(
        &mut self,
        what: &str,
        mut probe: impl AsyncFnMut(&mut Cluster) -> Option<T>,
    ) -> Result<T> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.check()?;
            if let Some(found) = probe(self).await {
                return Ok(found);
            }
            if Instant::now() > deadline {
                bail!("waited {TIMEOUT:?} for {what}; {}", self.describe().await);
            }
            tokio::time::sleep(POLL_INTERVAL / 2).await;
        }
    }

    /// Fails if a node has exited unexpectedly.
    pub fn check(&mut self) -> Result<()> {
        self.nodes.values_mut().filter(|node| !node.may_exit).try_for_each(Node::check)
    }

    /// Waits until the cluster lists a node, and stores its id.
    pub async fn wait_until_listed(&mut self, number: NodeNumber) -> Result<()> {
        self.wait_for(&format!("node {number} in the list of nodes"), async |cluster| {
            // This loop retries sooner than the client would.
            let client = cluster.client().with_outage_timeout(Duration::ZERO);
            let listed = client.list_nodes().await.ok()?;
            (cluster.node(number).is_enrolled() && cluster.learn_id(number, &listed)).then_some(())
        })
        .await
    }

    pub async fn wait_until_voter(&mut self, number: NodeNumber) -> Result<()> {
        self.wait_for(&format!("node {number} as a voter"), async |cluster| {
            cluster.is_voter(number).await.then_some(())
        })
        .await
    }

    /// Whether a node is a reachable voter.
    pub async fn is_voter(&self, number: NodeNumber) -> bool {
        let Ok(status) = self.client().status(false).await else { return false };
        status.nodes.iter().any(|node| node.id == self.node(number).id && is_voter(node))
    }

    /// Waits until a running node leads.
    pub async fn leader(&mut self) -> Result<NodeNumber> {
        self.wait_for("a leader", async |cluster| {
            let leader = cluster.number_of(cluster.client().status(false).await.ok()?.leader)?;
            cluster.running().contains(&leader).then_some(leader)
        })
        .await
    }

    pub async fn make_leader(&mut self, number: NodeNumber) -> Result<()> {
        let id = NodeId(self.node(number).id);
        self.wait_for(&format!("the leadership of node {number}"), async |cluster| {
            // The cluster refuses this while the node lags behind.
            (cluster.client().transfer_leader(id).await.ok()? == id).then_some(())
        })
        .await
    }
}

fn ids_of(node: &Node, listed: &[v1::Node]) -> impl Iterator<Item = u64> {
    let raft = node.addresses.raft_advertised.to_string();
    let is_it = move |it: &&v1::Node| it.addresses.as_ref().is_some_and(|at| at.raft == raft);
    listed.iter().filter(is_it).map(|it| it.id)
}
