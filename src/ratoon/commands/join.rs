//! `--join` of `init` and `start`: enrols this machine in a cluster.

use std::path::Path;

use ratoon_cli::context::Context;
use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::InitArguments;
use ratoon_model::types::{Failure, JoinToken, NodeId};
use serde_json::json;

use super::init::quoted;
use super::settings;
use crate::config::Config;
use crate::service;

/// Reads the join token from an argument, a variable or a file. Errors do not echo it.
pub fn read_token(text: Option<&str>, file: Option<&Path>) -> Result<Option<JoinToken>, CliError> {
    let from_file = match file {
        None => None,
        Some(path) if path == Path::new("-") => {
            let read = std::io::read_to_string(std::io::stdin());
            Some(read.map_err(CliError::file("could not read the join token from stdin"))?)
        }
        Some(path) => {
            let attempted = format!("could not read the join token from {}", path.display());
            Some(std::fs::read_to_string(path).map_err(CliError::file(attempted))?)
        }
    };
    let text = from_file.as_deref().or(text).map(token_in);
    let parse = |text: &str| {
        text.parse().map_err(|failure: Failure| CliError::usage(failure.message, failure.hint))
    };
    text.map(parse).transpose()
}

/// Extracts the join token from the text or JSON output of `ratoon node add`; otherwise returns
/// all of `text`.
fn token_in(text: &str) -> &str {
    let mut words = text.split(|letter: char| letter.is_whitespace() || letter == '"');
    words.find(|word| word.parse::<JoinToken>().is_ok()).unwrap_or(text)
}

/// Joins the cluster of the token. Endpoints of the command line are tried before those of the token.
pub async fn enrol(
    context: &Context,
    config: &Config,
    token: JoinToken,
) -> Result<NodeId, Failure> {
    let endpoints = [&context.global.endpoints[..], &token.endpoints].concat();
    let peer = format!("the cluster at {}", endpoints.join(", "));
    let token = JoinToken { endpoints, ..token };
    context.waiting().for_answer(&peer, service::join(config, &token)).await
}

/// Runs `init` with a join token.
pub async fn init(
    context: &Context,
    arguments: &InitArguments,
    token: JoinToken,
) -> Result<(), CliError> {
    let config = settings::of(&arguments.node)?;
    settings::refuse_changes(&arguments.node)?;

    let cluster = token.cluster;
    let is_new = !config.data.join("identity").exists();
    let node = enrol(context, &config, token).await?;
    if let Some(news) = super::backups::bootstrap(context, &arguments.backup, &config).await {
        context.output.note(&news);
    }
    let data = config.data.display().to_string();
    let next = format!("ratoon start --data {}", quoted(&data));
    let document = json!({
        "cluster_id": cluster.to_string(),
        "node": node.0,
        "data": data,
        "created": is_new,
        "next_command": next,
    });
    let done = if is_new { "enrolled as" } else { "this is already" };
    let text = format!("{done} node {node} of cluster {cluster}\n\nstart the node:\n\n  {next}");
    context.output.result(document, &text)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_error_does_not_repeat_a_corrupt_token() {
        let error = read_token(Some("ratoon1.secret.cut.off"), None).unwrap_err();
        assert_eq!(error.exit, ratoon_cli::EXIT_USAGE);
        assert!(!format!("{} {}", error.message, error.hint).contains("secret"));
        assert_eq!(read_token(None, None).unwrap(), None);
        let missing = read_token(None, Some(Path::new("/nowhere/token"))).unwrap_err();
        assert!(missing.message.contains("/nowhere/token"), "{}", missing.message);
    }
}
