//! `node add|list|set|remove|replace|transfer-leader`.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};

use super::context::Context;
use super::failure::CliError;
use super::node_commands::{NodeCommand, ReplaceArguments};
use super::status::best_informed;
use super::{parse, text};
use ratoon_api::types::{JoinToken, Name, NodeId, TokenId};
use ratoon_api::v1;
use ratoon_client::Client;

/// The command that is printed for the new machine. It needs no further flags: missing addresses
/// are determined on the machine. In a file, the token appears neither in the process list nor in
/// the shell history.
const JOIN_COMMAND: &str = "ratoon start --data /var/lib/ratoon --join-file token.txt";

const ADD_EXAMPLES: &str = "\
The join token admits one machine and contains the cluster's endpoints. Keep it secret. Until it is
used, `ratoon node list` shows it, and `ratoon node remove` revokes it.

Examples:
  ratoon node add
  ratoon node add --ttl 10m --learner";

const SET_EXAMPLES: &str = "\
The leader hands over to a voter with a higher priority, once that voter has been able to lead for
ten seconds without a break. A priority is only a preference: any voter can lead while no voter with
a higher priority is able to.

Examples:
  ratoon node set 4 --voter
  ratoon node set 3 --priority -1        node 3 is behind a slow link
  ratoon node set 1 --priority 10        node 1 is next to the application";

const REMOVE_HELP: &str = "\
The node's data cannot be used afterwards. To return, the machine must join again. In your profile,
the endpoints of the other nodes replace the endpoint of the removed node.";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a single-use join token, and print the command that starts the new node with it.
    #[command(after_help = ADD_EXAMPLES)]
    Add(AddArguments),
    /// List the nodes with their roles and addresses, and the unused join tokens.
    List,
    /// Promote a learner to a voter, or set a node's leader priority.
    #[command(after_help = SET_EXAMPLES)]
    Set(SetArguments),
    /// Remove a node from the cluster permanently, or revoke an unused join token.
    #[command(after_help = REMOVE_HELP)]
    Remove(RemoveArguments),
    /// Replace this machine's stopped node, whose data is corrupt or lost, with a new one.
    Replace(Box<ReplaceArguments>),
    /// Transfer leadership to a voter.
    TransferLeader {
        /// Id of the node, as `ratoon node list` shows it.
        #[arg(value_name = "NODE", value_parser = parse::node_id)]
        node: NodeId,
    },
}

#[derive(Debug, Args)]
pub struct AddArguments {
    /// Lifetime of the join token; at most 7 days.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse::duration)]
    ttl: Duration,
    /// The node remains a learner until `ratoon node set ID --voter`. A learner is trusted like every
    /// node: whoever controls it controls the cluster. Outside a locked room, run a mirror instead.
    #[arg(long)]
    learner: bool,
    /// Only a node that advertises this host can join with the token.
    #[arg(long, default_value = "", hide_default_value = true)]
    host: String,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("setting").required(true).multiple(true)))]
pub struct SetArguments {
    /// Id of the node, as `ratoon node list` shows it.
    #[arg(value_name = "NODE", value_parser = parse::node_id)]
    node: NodeId,
    /// Promote a learner to a voter; it must be close to the commit index.
    #[arg(long, group = "setting")]
    voter: bool,
    /// Prefer or avoid it as the leader: from -100 to 100. The default is 0.
    #[arg(long, group = "setting", allow_negative_numbers = true)]
    priority: Option<i32>,
}

#[derive(Debug, Args)]
pub struct RemoveArguments {
    /// Id of the node or of the join token, as `ratoon node list` shows it; or the token itself.
    #[arg(value_name = "NODE")]
    target: String,
    /// Remove the node even if it has file content that is not on a majority of the other voters.
    #[arg(long)]
    pub force: bool,
}

pub enum Removal {
    Node(NodeId),
    Token(TokenId),
}

impl RemoveArguments {
    /// Clap does not parse the argument, because its errors would echo the secret of a token.
    pub fn removal(&self) -> Result<Removal, CliError> {
        let text = &self.target;
        if let Ok(token) = text.parse::<JoinToken>() {
            return Ok(Removal::Token(token.id()));
        }
        // The id of a token has 16 digits, which may all be decimal.
        if let Ok(id) = text.parse() {
            return Ok(Removal::Token(id));
        }
        parse::node_id(text).map(Removal::Node).map_err(|_| {
            let message = "this is neither the id of a node, nor a join token or its id";
            CliError::usage(message, "`ratoon node list` shows the ids")
        })
    }
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let output = context.output;
    let client = context.default_client()?;
    match verb {
        Verb::Add(arguments) => add(context, &client, arguments).await,
        Verb::List => {
            let client = best_informed(&client).await?;
            let listed = client.call(v1::ListNodesRequest {}).await?;
            output.response(&listed, &(nodes_text(&listed.nodes) + &tokens_text(&listed.tokens)))
        }
        Verb::Set(arguments) => set(context, &client, arguments).await,
        Verb::Remove(arguments) => match arguments.removal()? {
            Removal::Node(node) => remove(context, &client, node, arguments.force).await,
            Removal::Token(id) => {
                output.response(&client.revoke_token(id).await?, &format!("revoked token {id}"))
            }
        },
        Verb::Replace(arguments) => context.run(NodeCommand::Replace(*arguments)).await,
        Verb::TransferLeader { node } => {
            let response = client.call(v1::TransferLeaderRequest { to: node.0 }).await?;
            output.response(&response, &format!("node {} leads", response.leader))
        }
    }
}

async fn add(context: &Context, client: &Client, arguments: AddArguments) -> Result<(), CliError> {
    let AddArguments { ttl, learner, host } = arguments;
    let created = client.create_token(ttl, learner, &host).await?;

    let shown = format!(
        "token    {}\nid       {}\nexpires  {}\n\n\
         on the new machine, save the token in token.txt, readable only by you, and run:\n\n  \
         {JOIN_COMMAND}\n\n\
         if others reach that machine by a name, add --advertise NAME:7400",
        created.token,
        created.id,
        text::time(created.expires_unix_ms),
    );
    context.output.response(&created, &shown)
}

async fn set(context: &Context, client: &Client, arguments: SetArguments) -> Result<(), CliError> {
    let SetArguments { node, voter, priority } = arguments;
    let request = v1::ConfigureNodeRequest { id: node.0, promote: voter, priority };
    let response = client.call(request).await?;

    let mut lines = Vec::new();
    if voter {
        lines.push(format!("node {node} is a voter"));
    }
    if let Some(priority) = priority {
        lines.push(format!(
            "node {node} has the priority {priority}; leadership moves to a voter with a higher \
             priority than the leader's, once it has been able to lead for ten seconds"
        ));
    }
    context.output.response(&response, &lines.join("\n"))
}

async fn remove(
    context: &Context,
    client: &Client,
    node: NodeId,
    force: bool,
) -> Result<(), CliError> {
    let api = |node: v1::Node| (node.id, node.addresses.unwrap_or_default().api);
    let mut endpoints: BTreeMap<u64, String> =
        client.list_nodes().await?.into_iter().map(api).collect();
    let clients = client.list_clients().await?;
    let removed = endpoints.remove(&node.0);
    let endpoints: Vec<String> = endpoints.into_values().collect();

    let client = with_fallback(context, client, &endpoints)?;
    let request = v1::RemoveNodeRequest { id: node.0, force, ..Default::default() };
    let response = client.call(request).await?;
    context.learn_endpoints(&endpoints, removed.as_deref());

    let output = context.output;
    let local = Name::of_local_administrator(node);
    if clients.iter().any(|client| client.name == local.as_str() && !client.disabled) {
        output.note(&format!("the administrator {local}, created on that node, still has access"));
    }
    if output.is_watched() {
        output
            .note("if others may read the disk of that node, also run `ratoon cluster ca rotate`");
    }
    output.response(&response, &format!("node {node} has left the cluster"))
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
    let name = if role == v1::NodeRole::Unspecified { "unknown".to_owned() } else { role.name() };
    name + silence
}

fn nodes_text(nodes: &[v1::Node]) -> String {
    let rows = nodes.iter().map(|node| {
        let addresses = node.addresses.clone().unwrap_or_default();
        vec![
            node.id.to_string(),
            addresses.name,
            role_text(node.role(), node.reachable),
            addresses.api,
            addresses.raft,
            addresses.bulk,
            node.priority.to_string(),
        ]
    });
    let header = ["NODE", "NAME", "ROLE", "API", "RAFT", "BULK", "PRIORITY"];
    text::table(&header, &[0, 6], rows.collect())
}

/// A second table, unless there are no tokens.
fn tokens_text(tokens: &[v1::Token]) -> String {
    if tokens.is_empty() {
        return String::new();
    }

    let rows = tokens.iter().map(|token| {
        vec![
            token.id.clone(),
            if token.learner { "learner" } else { "voter" }.to_owned(),
            text::time(token.expires_unix_ms),
            token.client.clone(),
            token.host.clone(),
        ]
    });
    let header = ["JOIN TOKEN", "ROLE", "EXPIRES", "CREATED BY", "HOST"];
    format!("\n\n{}", text::table(&header, &[], rows.collect()))
}
