//! `dev --manual`: the test cluster for ratoon's own tests in Python, which stop nodes, change their
//! files and run offline commands on them. So nothing starts or restarts by itself.
//!
//! Each line on stdin is a [`Request`] in JSON, and gets one line on stdout: `{"ok": …}` or
//! `{"error": "…"}`. All nodes are killed when stdin is closed. The protocol is not public.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ratoon_cli::context::Context;
use ratoon_cli::failure::CliError;
use ratoon_harness::{
    Channel, Cluster, ClusterOptions, Launcher, Node, NodeNumber, Ports, TcpProxy,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::commands::chaos::own_program;

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Request {
    /// Returns a free address, for a server of the test.
    Address {},
    /// Returns the number of a new cluster without nodes. Its profile will be in `config/`.
    NewCluster {
        directory: PathBuf,
    },
    /// Adds a node without starting it. Returns its number, files and addresses.
    AddNode {
        cluster: usize,
    },
    /// Creates the cluster if it is new, starts all nodes, and waits until they vote.
    StartVoters {
        cluster: usize,
    },
    Node {
        cluster: usize,
        number: NodeNumber,
        action: Action,
    },
    /// Returns the number and the address of a new TCP relay.
    NewRelay {
        target: String,
        round_trip_ms: u64,
        /// 0: no limit.
        bytes_per_second: u64,
    },
    /// Cuts a relay, or lets its clients send only so much. Returns what they have sent.
    Relay {
        number: usize,
        is_cut: bool,
        client_bytes_max: Option<u64>,
    },
}

/// Each returns the process id of the node, or how it has exited.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    Poll {},
    /// Applies from the next start on.
    Configure {
        settings: Vec<String>,
        flags: Vec<String>,
        environment: BTreeMap<String, String>,
        log: PathBuf,
        program: PathBuf,
    },
    Start {},
    MountSmallDisk {
        bytes: u64,
    },
    /// Sets its links to all other nodes, in both directions.
    Link {
        channel: Channel,
        is_cut: bool,
        loss: f64,
        delay_ms: u64,
    },
}

#[derive(Default)]
struct Lab {
    clusters: Vec<Cluster>,
    relays: Vec<TcpProxy>,
    ports: Ports,
    /// The exit code of each node that has exited, by its data directory. A signal is negative.
    exits: BTreeMap<PathBuf, i32>,
}

pub async fn run(context: &Context) -> Result<(), CliError> {
    let mut lab = Lab::default();
    let read_line = || std::io::stdin().lines().next();
    while let Ok(Some(Ok(line))) = tokio::task::spawn_blocking(read_line).await {
        let response = match lab.execute(&line).await {
            Ok(value) => json!({"ok": value}),
            Err(error) => json!({"error": format!("{error:#}")}),
        };
        let line = response.to_string();
        context.output.result(response, &line)?;
    }
    Ok(())
}

impl Lab {
    async fn execute(&mut self, line: &str) -> Result<Value> {
        match serde_json::from_str(line)? {
            Request::Address {} => Ok(json!(self.ports.draw())),
            Request::NewCluster { directory } => {
                let launcher = Launcher {
                    config_directory: directory.join("config"),
                    profile_name: "default",
                    ..Launcher::new(own_program()?, &directory)
                };
                let options = ClusterOptions { relay_seed: Some(1), ..ClusterOptions::default() };
                self.clusters.push(Cluster::new(launcher, options));
                Ok(json!(self.clusters.len() - 1))
            }
            Request::AddNode { cluster } => {
                let cluster = self.cluster(cluster)?;
                let number = cluster.add().await?;
                Ok(describe(cluster.node(number)))
            }
            Request::StartVoters { cluster } => {
                self.cluster(cluster)?.start_voters().await.map(|()| Value::Null)
            }
            Request::Node { cluster, number, action } => self.act(cluster, number, action),
            Request::NewRelay { target, round_trip_ms, bytes_per_second } => {
                let relay = TcpProxy::open(&[target], Duration::from_millis(round_trip_ms)).await?;
                relay.limit(bytes_per_second);
                let opened = json!({"number": self.relays.len(), "address": relay.endpoints[0]});
                self.relays.push(relay);
                Ok(opened)
            }
            Request::Relay { number, is_cut, client_bytes_max } => {
                let relay = self.relays.get(number).context("there is no such relay")?;
                relay.cut(is_cut);
                relay.deliver_up_to(client_bytes_max.unwrap_or(u64::MAX));
                Ok(json!(relay.client_bytes()))
            }
        }
    }

    fn cluster(&mut self, number: usize) -> Result<&mut Cluster> {
        self.clusters.get_mut(number).context("there is no such cluster")
    }

    fn act(&mut self, cluster: usize, number: NodeNumber, action: Action) -> Result<Value> {
        let cluster = self.clusters.get_mut(cluster).context("there is no such cluster")?;
        let node = cluster.nodes.get_mut(&number).context("there is no such node")?;
        if let Some(exit) = node.take_exit()? {
            self.exits.insert(node.data.clone(), exit.code.unwrap_or(-exit.signal.unwrap_or(0)));
        }

        match action {
            Action::Poll {} => {}
            Action::Configure { settings, flags, environment, log, program } => {
                node.settings = settings;
                node.start_flags = flags;
                node.environment = environment.into_iter().collect();
                node.log = log;
                node.program = Some(program);
            }
            Action::Start {} => node.start()?,
            Action::MountSmallDisk { bytes } => node.mount_small_disk(bytes)?,
            Action::Link { channel, is_cut, loss, delay_ms } => {
                cluster.net.change_node(number, &[channel], |link| {
                    link.cut = is_cut;
                    link.loss = loss;
                    link.delay = Duration::from_millis(delay_ms);
                });
            }
        }
        Ok(json!({"pid": node.pid(), "exit_code": self.exits.get(&node.data)}))
    }
}

fn describe(node: &Node) -> Value {
    json!({
        "number": node.number,
        "data": node.data,
        "log": node.log,
        "flags": node.flags(),
        "raft": node.addresses.raft_advertised,
        "api": node.addresses.api,
        "http": node.addresses.http,
    })
}
