//! `cluster console`: prints a sign-in URL for the cluster's web console.

use std::time::Duration;

use clap::Args;
use ratoon_api::v1;
use serde_json::json;

use super::context::Context;
use super::failure::CliError;
use super::{parse, text};

const EXAMPLES: &str = "\
The URL contains a new access token that can read everything your client can, so do not share it.
By default, nodes listen for HTTP only on loopback; reach it with `ssh -L 7403:127.0.0.1:7403 HOST`.

Examples:
  ratoon cluster console
  ratoon cluster console --url https://ratoon.example.com --ttl 1h";

/// An access token that is restricted to these grants can change nothing.
pub const READ_ONLY: [&str; 2] = ["operate", "*=read"];

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Base URL of the HTTP API for the browser; by default, where the contacted node listens.
    #[arg(long)]
    url: Option<reqwest::Url>,
    /// How long the printed URL stays valid.
    #[arg(long, value_name = "DURATION", default_value = "8h", value_parser = parse::duration)]
    ttl: Duration,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let client = context.default_client()?;
    let url = match arguments.url {
        Some(url) => url.into(),
        None => client.status(true).await?.nodes.first().map(reachable_url).unwrap_or_default(),
    };
    let ttl_ms = parse::milliseconds(arguments.ttl);
    let grants = READ_ONLY.map(String::from).into();
    let request = v1::CreateAccessTokenRequest { client: String::new(), ttl_ms, grants };
    let created = client.call(request).await?;
    context.output.note(&format!(
        "token {} expires {}",
        created.id,
        text::time(created.expires_unix_ms)
    ));
    // Nothing else uses this access token, so the console revokes it when its user signs out.
    let link = format!("{}&revoke", link(&url, &created.token));
    let document = json!({
        "link": link,
        "id": created.id,
        "expires_unix_ms": created.expires_unix_ms,
    });
    context.output.result(document, &link)
}

/// The console's sign-in URL. The access token is in the fragment, which browsers do not send, so
/// it stays out of proxy logs.
pub fn link(url: &str, token: &str) -> String {
    format!("{}/console/#token={token}", url.trim_end_matches('/'))
}

/// The node's HTTP URL. If the node listens on all addresses, the URL gets the host of its API
/// address.
fn reachable_url(node: &v1::NodeStatus) -> String {
    let api = node.addresses.as_ref().map_or("", |addresses| &addresses.api);
    let host = format!("//{}:", api.rsplit_once(':').map_or(api, |(host, _)| host));
    node.http_url.replace("//0.0.0.0:", &host).replace("//[::]:", &host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unspecified_host_becomes_that_of_the_api() {
        let addresses =
            Some(v1::Addresses { api: "db1.example:7402".into(), ..Default::default() });
        let url = |http_url: &str| {
            reachable_url(&v1::NodeStatus {
                http_url: http_url.into(),
                addresses: addresses.clone(),
                ..Default::default()
            })
        };
        assert_eq!(url("https://[::]:7403"), "https://db1.example:7403");
        assert_eq!(url("http://127.0.0.1:7403"), "http://127.0.0.1:7403");
    }
}
