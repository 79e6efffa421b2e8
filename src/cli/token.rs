//! `token create|list|revoke`: join tokens, each for one machine.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use super::context::Context;
use super::failure::CliError;
use super::{parse, text};
use ratoon_api::types::JoinToken;

const EXAMPLES: &str = "\
The join token admits one machine and contains the cluster's endpoints. Keep it secret.
`token create` also adds the endpoints of all nodes to the profile.

Examples:
  ratoon token create
  ratoon token create --ttl 10m --learner";

/// The command that is printed for the new machine. It needs no further flags: missing addresses
/// are determined on the machine. In a file, the token appears neither in the process list nor in
/// the shell history.
const JOIN_COMMAND: &str = "ratoon start --data /var/lib/ratoon --join-file token.txt";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a single-use join token, and print the command for the new machine.
    Create(CreateArguments),
    /// List the join tokens that can still be used. Their secrets are not shown.
    List,
    /// Revoke an unused join token.
    Revoke {
        /// The token's id from `ratoon token list`, or the token itself.
        #[arg(value_name = "TOKEN")]
        token: String,
    },
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct CreateArguments {
    /// Lifetime of the join token; at most 7 days.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse::duration)]
    ttl: Duration,
    /// The node remains a learner until `ratoon node promote`. A learner is trusted like every node:
    /// whoever controls it controls the cluster. Outside a locked room, run a mirror instead.
    #[arg(long)]
    learner: bool,
    /// Only a node that advertises this host can join with the token.
    #[arg(long, default_value = "", hide_default_value = true)]
    host: String,
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    match verb {
        Verb::Create(arguments) => create(context, arguments).await,
        Verb::List => {
            let tokens = context.default_client()?.list_tokens().await?;
            let rows = tokens.iter().map(|token| {
                let role = if token.learner { "learner" } else { "" };
                let expires = text::time(token.expires_unix_ms);
                vec![
                    token.id.clone(),
                    token.client.clone(),
                    expires,
                    role.to_owned(),
                    token.host.clone(),
                ]
            });
            let table =
                text::table(&["TOKEN", "CLIENT", "EXPIRES", "ROLE", "HOST"], &[], rows.collect());
            context.output.result(json!({"tokens": tokens}), &table)
        }
        Verb::Revoke { token } => {
            let id = match token.parse::<JoinToken>() {
                Ok(token) => token.id(),
                // Do not echo the argument: it may contain the secret.
                Err(_) => token.parse().map_err(|_| {
                    CliError::usage(
                        "this is neither a join token nor its id",
                        "`ratoon token list` shows the ids",
                    )
                })?,
            };
            let index = context.default_client()?.revoke_token(id).await?;
            let document = json!({"token": id.to_string(), "index": index});
            context.output.result(document, &format!("revoked token {id}"))
        }
    }
}

async fn create(context: &Context, arguments: CreateArguments) -> Result<(), CliError> {
    let ttl_ms = parse::milliseconds(arguments.ttl);
    let created =
        context.default_client()?.create_token(ttl_ms, arguments.learner, &arguments.host).await?;
    let command = JOIN_COMMAND;
    let document = json!({
        "token": created.token,
        "id": created.id,
        "host": arguments.host,
        "command": command,
        "expires_unix_ms": created.expires_unix_ms,
        "learner": arguments.learner,
        "ca_fingerprint": created.ca_fingerprint,
        "endpoints": created.endpoints,
    });
    let expires = text::time(created.expires_unix_ms);
    let shown = format!(
        "token    {}\nid       {}\nexpires  {expires}\n\nsave the token in token.txt on the new machine, readable only by you, and run (if others reach it by a name, add \
         --advertise-raft NAME:7400 --advertise-bulk NAME:7401 --advertise-api NAME:7402):\n\n  {command}",
        created.token, created.id
    );
    context.output.result(document, &shown)
}
