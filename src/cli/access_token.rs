//! `client token create|list|revoke`: access tokens for the HTTP API.

use std::time::Duration;

use clap::Subcommand;

use super::context::Context;
use super::failure::CliError;
use super::{parse, text};
use ratoon_api::types::{BearerToken, Grants, Name};
use ratoon_api::v1;

const EXAMPLES: &str = "\
Prints only the access token, which cannot be shown again. Its bearer has the grants of the client;
with --grant, only those that the given grants also allow. The token stops working when it expires
or is revoked, and when the client is disabled, dropped or gets a new key.

Examples:
  ratoon client token create shop --grant prod=read
  TOKEN=$(ratoon client token create shop --ttl 90d)
  curl -H \"Authorization: Bearer $TOKEN\" http://127.0.0.1:7403/v1/records/prod/users/alice";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create an access token for a client.
    #[command(after_help = EXAMPLES)]
    Create {
        /// Name of the client.
        #[arg(value_parser = parse::client)]
        client: Name,
        /// Lifetime of the access token; at most 365 days.
        #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = parse::duration)]
        ttl: Duration,
        /// Restrict the token to this grant; may be repeated.
        #[arg(long = "grant", value_name = "GRANT")]
        grants: Vec<String>,
    },
    /// List the access tokens of a client. Their secrets are not shown.
    List {
        /// Name of the client.
        #[arg(value_parser = parse::client)]
        client: Name,
    },
    /// Revoke an access token.
    Revoke {
        /// Name of the client.
        #[arg(value_parser = parse::client)]
        client: Name,
        /// The token's id from `ratoon client token list`, or the token itself.
        token: String,
    },
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let cluster = context.default_client()?;
    match verb {
        Verb::Create { client, ttl, grants } => {
            let request = v1::CreateAccessTokenRequest {
                client: client.to_string(),
                ttl_ms: parse::milliseconds(ttl),
                grants: Grants::parse(&grants)?.to_texts(),
            };
            let created = cluster.call(request).await?;

            let expires = text::time(created.expires_unix_ms);
            context.output.note(&format!("token {} expires {expires}", created.id));
            context.output.response(&created, &created.token)
        }
        Verb::List { client } => {
            let client = client.to_string();
            let listed =
                cluster.call(v1::ListAccessTokensRequest { client, consistency: None }).await?;

            let rows = listed.tokens.iter().map(|token| {
                vec![token.id.clone(), text::time(token.expires_unix_ms), token.grants.join(" ")]
            });
            let table = text::table(&["TOKEN", "EXPIRES", "RESTRICTED TO"], &[], rows.collect());
            context.output.response(&listed, &table)
        }
        Verb::Revoke { client, token } => {
            let id = token.parse().map(|whole: BearerToken| whole.id()).or_else(|_| token.parse());
            // Do not echo the argument: it may contain the secret.
            let id = id.map_err(|_| {
                let hint = format!("`ratoon client token list {client}` shows the ids");
                CliError::usage("this is neither an access token nor its id", hint)
            })?;

            let client = client.to_string();
            let request =
                v1::RevokeAccessTokenRequest { client, id: id.to_string(), session: None };
            context.output.response(&cluster.call(request).await?, &format!("revoked token {id}"))
        }
    }
}
