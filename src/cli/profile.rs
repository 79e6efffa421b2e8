//! `profile list|create|renew`: the profiles on this machine. Never prints private keys.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::json;

use super::context::{Context, api_endpoints};
use super::failure::CliError;
use super::node_commands::NodeCommand;
use super::text;
use ratoon_client::Profile;

const CREATE_EXAMPLES: &str = "\
Use this if the profile was lost. Run it on the machine of any node, running or not, as a user who
can write to the data directory. The profile belongs to the client `admin-NODE`; an earlier profile
of this client becomes invalid. --profile sets the name of the profile. For another person or
application, use `ratoon client create`.

Examples:
  ratoon profile create --data /var/lib/ratoon
  ratoon profile create --data /var/lib/ratoon --profile alice";

const RENEW_HELP: &str = "\
Every command renews the certificate when that is due. Run `profile renew`, for example daily, for
the profile of an application that does not renew its certificate itself. It also works after the
certificate has expired.

Examples:
  ratoon profile renew --profile shop";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List the profiles with their endpoints.
    List,
    /// Create a profile with admin permissions from a node's data directory.
    #[command(after_help = CREATE_EXAMPLES)]
    Create(CreateArguments),
    /// Renew the certificate in the profile, and add the endpoints of new nodes. The key stays the same.
    #[command(after_help = RENEW_HELP)]
    Renew,
}

#[derive(Debug, Args)]
pub struct CreateArguments {
    /// Data directory of a node of the cluster.
    #[arg(long, value_name = "DIR", env = "RATOON_DATA", hide_env_values = true)]
    data: PathBuf,
}

pub async fn run(context: &Context, verb: &Verb) -> Result<(), CliError> {
    match verb {
        Verb::List => list(context),
        Verb::Renew => {
            let client = context.default_client()?;
            let expires_unix_ms = client.renew_certificate().await?.expires_unix_ms;
            context.learn_endpoints(&api_endpoints(&client).await?, None);
            let name = &context.global.profile;
            let expires = text::time(expires_unix_ms);
            let text =
                format!("renewed the certificate of profile {name}; it expires at {expires}");
            context
                .output
                .result(json!({"profile": name, "expires_unix_ms": expires_unix_ms}), &text)
        }
        Verb::Create(CreateArguments { data }) => {
            context.run(NodeCommand::CreateProfile { data: data.clone() }).await
        }
    }
}

fn list(context: &Context) -> Result<(), CliError> {
    let directory = context.config_directory()?;
    let mut documents = Vec::new();
    let mut rows = Vec::new();
    for name in Profile::list_in(&directory)? {
        // A corrupt profile must not hide the others: it is listed with its error.
        let (endpoints, problem) = match Profile::load_from(&directory, &name) {
            Ok(profile) => (profile.endpoints, String::new()),
            Err(failure) => (Vec::new(), failure.message),
        };
        let shown = if problem.is_empty() { endpoints.join(", ") } else { problem.clone() };
        rows.push(vec![name.clone(), shown]);
        documents.push(json!({"name": name, "endpoints": endpoints, "problem": problem}));
    }
    if rows.is_empty() {
        let at = directory.join("profiles");
        context.output.note(&format!("no profiles in {}; `ratoon init` writes one", at.display()));
    }
    let text = if rows.is_empty() {
        String::new()
    } else {
        text::table(&["PROFILE", "ENDPOINTS"], &[], rows)
    };
    context.output.result(json!({"profiles": documents}), &text)
}
