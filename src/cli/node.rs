//! `node list|promote|remove|replace|transfer-leader|priority`.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use serde_json::json;

use super::context::Context;
use super::failure::CliError;
use super::node_commands::{NodeCommand, ReplaceArguments};
use super::status::best_informed;
use super::{parse, text};
use ratoon_api::types::{Name, NodeId};
use ratoon_api::v1;
use ratoon_client::Client;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List the nodes with their roles and addresses.
    List,
    /// Promote a learner to a voter; it must be close to the commit index.
    Promote(Target),
    /// Remove a node from the cluster permanently.
    #[command(
        after_help = "The node's data cannot be used afterwards. To return, the machine must join \
                      again. In your profile, the endpoints of the other nodes replace the \
                      endpoint of the removed node."
    )]
    Remove {
        #[command(flatten)]
        target: Target,
        /// Remove the node even if it has file content that is not on a majority of the other
        /// voters.
        #[arg(long)]
        force: bool,
    },
    /// Replace this machine's stopped node, whose data is corrupt or lost, with a new one.
    Replace(Box<ReplaceArguments>),
    /// Transfer leadership to a voter.
    TransferLeader(Target),
    /// Set a node's leader priority, to prefer or avoid it as the leader.
    #[command(after_help = PRIORITY_EXAMPLES)]
    Priority {
        #[command(flatten)]
        target: Target,
        /// From -100 to 100. The default is 0.
        #[arg(allow_negative_numbers = true)]
        priority: i32,
    },
}

const PRIORITY_EXAMPLES: &str = "\
The leader hands over to a voter with a higher priority, once that voter has been able to lead for
ten seconds without a break. A priority is only a preference: any voter can lead while no voter with
a higher priority is able to.

Examples:
  ratoon node priority 3 -1        node 3 is behind a slow link
  ratoon node priority 1 10        node 1 is next to the application";

#[derive(Debug, Args)]
pub struct Target {
    /// Id of the node, as `ratoon node list` shows it.
    #[arg(value_name = "NODE", value_parser = parse::node_id)]
    pub node: NodeId,
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let output = context.output;
    let client = context.default_client()?;
    match verb {
        Verb::List => {
            let nodes = best_informed(&client).await?.list_nodes().await?;
            output.result(json!({"nodes": nodes}), &nodes_text(&nodes))
        }
        Verb::Promote(Target { node }) => {
            let index = client.promote_node(node).await?;
            let document = json!({"node": node.0, "index": index});
            output.result(document, &format!("node {node} is a voter"))
        }
        Verb::Remove { target: Target { node }, force } => {
            let api = |node: v1::Node| (node.id, node.addresses.unwrap_or_default().api);
            let mut endpoints: BTreeMap<u64, String> =
                client.list_nodes().await?.into_iter().map(api).collect();
            let clients = client.list_clients().await?;
            let removed = endpoints.remove(&node.0);
            let endpoints: Vec<String> = endpoints.into_values().collect();
            let client = with_fallback(context, &client, &endpoints)?;
            let index = if force {
                client.remove_node_by_force(node).await?
            } else {
                client.remove_node(node).await?
            };
            let local = Name::of_local_administrator(node);
            if clients.iter().any(|client| client.name == local.as_str() && !client.disabled) {
                output.note(&format!(
                    "the administrator {local}, created on that node, still has access"
                ));
            }
            if output.is_watched() {
                output
                    .note("if others may read the disk of that node, also run `ratoon ca rotate`");
            }
            context.learn_endpoints(&endpoints, removed.as_deref());
            let document = json!({"node": node.0, "index": index});
            output.result(document, &format!("node {node} has left the cluster"))
        }
        Verb::Replace(arguments) => context.run(NodeCommand::Replace(*arguments)).await,
        Verb::Priority { target: Target { node }, priority } => {
            let index = client.set_priority(node, priority).await?;
            let document = json!({"node": node.0, "priority": priority, "index": index});
            output.result(document, &format!("node {node} has the priority {priority}"))
        }
        Verb::TransferLeader(Target { node }) => {
            let leader = client.transfer_leader(node).await?;
            output.result(json!({"leader": leader.0}), &format!("node {leader} leads"))
        }
    }
}

/// A client that tries the `remaining` nodes after the endpoints of `client`. Those endpoints may
/// all lead to the node that is removed, which may stop before it responds.
fn with_fallback(
    context: &Context,
    client: &Client,
    remaining: &[String],
) -> Result<Client, CliError> {
    let known = client.endpoints();
    let others = remaining.iter().filter(|endpoint| !known.contains(endpoint));
    let mut context = context.clone();
    context.global.endpoints = known.iter().chain(others).cloned().collect();
    context.default_client()
}

/// A node that is down keeps its role in the membership, but must not look as if it played it.
pub fn role_text(role: v1::NodeRole, is_reachable: bool) -> String {
    let silence = if is_reachable { "" } else { ", no answer" };
    format!("{}{silence}", role.name())
}

fn nodes_text(nodes: &[v1::Node]) -> String {
    let rows = nodes.iter().map(|node| {
        let addresses = node.addresses.clone().unwrap_or_default();
        vec![
            node.id.to_string(),
            role_text(node.role(), node.reachable),
            addresses.api,
            addresses.raft,
            addresses.bulk,
            node.priority.to_string(),
        ]
    });
    text::table(&["NODE", "ROLE", "API", "RAFT", "BULK", "PRIORITY"], &[0, 5], rows.collect())
}
