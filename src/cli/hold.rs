//! `hold open|renew|close|list`: retention holds, which keep revisions of collections readable.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::{describe, parse, text};
use ratoon_api::types::{Code, OpenHold};
use ratoon_api::v1;

const OPEN_EXAMPLES: &str = "\
Prints the hold's id and the index that it keeps readable. A hold expires when it is not renewed,
or when the collection has grown by --bytes-max, so that a crashed client cannot fill the disk.

Examples:
  ratoon hold open prod/users --ttl 1h
  ratoon scan prod/users@4711           at the printed index, for an hour
  ratoon hold close 4712";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a retention hold, which keeps a revision of a collection readable until the hold expires.
    #[command(after_help = OPEN_EXAMPLES)]
    Open(OpenArguments),
    /// Renew a retention hold.
    Renew {
        /// The hold's id, as printed by `ratoon hold open`.
        #[arg(value_name = "HOLD", value_parser = id())]
        hold: u64,
        /// The hold expires this long from now unless it is renewed again; at most a day.
        #[arg(long, value_name = "DURATION", value_parser = parse::duration, default_value = "10m")]
        ttl: Duration,
    },
    /// Release a retention hold.
    Close {
        /// The hold's id, as printed by `ratoon hold open`.
        #[arg(value_name = "HOLD", value_parser = id())]
        hold: u64,
    },
    /// List the retention holds of the cluster, oldest first.
    List,
}

#[derive(Debug, Args)]
pub struct OpenArguments {
    /// The collection, at its current or an earlier revision.
    #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::collection_with_revision)]
    target: Address,
    /// The hold expires after this time unless it is renewed; at most a day.
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, default_value = "10m")]
    ttl: Duration,
    /// The hold also expires when the collection has grown by this size.
    #[arg(long, value_name = "SIZE", value_parser = parse::byte_count, default_value = "1GiB")]
    bytes_max: u64,
}

fn id() -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(1..)
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let output = context.output;
    match verb {
        Verb::Open(arguments) => open(context, arguments).await,
        Verb::Renew { hold, ttl } => {
            let index =
                context.default_client()?.renew_hold(hold, parse::milliseconds(ttl)).await?;
            let document = json!({"hold": hold, "index": index});
            output.result(document, &format!("renewed hold {hold}"))
        }
        Verb::Close { hold } => {
            let (index, text) = match context.default_client()?.close_hold(hold).await {
                Ok(index) => (Some(index), format!("closed hold {hold}")),
                // Scripts close their holds at the end, even those that have expired.
                Err(failure) if failure.code == Code::HoldExpired => {
                    (None, format!("hold {hold} is not open any more"))
                }
                Err(failure) => return Err(failure.into()),
            };
            output.result(json!({"hold": hold, "index": index}), &text)
        }
        Verb::List => {
            let holds = context.default_client()?.list_holds().await?;
            context.list_result(holds.is_empty(), json!({"holds": holds}), &table(&holds)).await
        }
    }
}

async fn open(context: &Context, arguments: OpenArguments) -> Result<(), CliError> {
    let OpenArguments { target, ttl, bytes_max } = arguments;
    let client = context.client(&target)?;
    let Address { collection, revision, .. } = target;
    let ttl_ms = parse::milliseconds(ttl);
    let request = OpenHold { collection, revision, ttl_ms, bytes_max };
    let opened = client.open_hold(&request).await?;
    let name = request.collection.to_string();
    let document = json!({
        "hold": opened.hold,
        "collection": name,
        "revision_index": opened.revision_index,
        "revision_unix_ms": opened.revision_unix_ms,
        "index": opened.index,
    });
    let kept = describe::revision(opened.revision_index, opened.revision_unix_ms);
    context.output.result(document, &format!("hold {} keeps {name} at {kept}", opened.hold))
}

fn table(holds: &[v1::Hold]) -> String {
    let rows = holds.iter().map(|hold| {
        vec![
            hold.id.to_string(),
            describe::full_name(hold.collection.as_ref()),
            hold.revision_index.to_string(),
            text::time(hold.expires_unix_ms),
            text::size(hold.grown_bytes),
            text::size(hold.bytes_max),
        ]
    });
    let header = ["HOLD", "COLLECTION", "INDEX", "EXPIRES", "GROWN", "AT MOST"];
    text::table(&header, &[0, 2, 4, 5], rows.collect())
}
