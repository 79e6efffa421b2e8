//! `collection materialize`: gives a clone its own copies of the records that it reads from its
//! source.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::output::extended;
use super::progress::Progress;
use ratoon_api::types::CollectionName;
use ratoon_api::v1::{Collection, MaterializeCollectionRequest};
use ratoon_client::Client;

/// Polling interval of the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const EXAMPLES: &str = "\
A clone reads records from its source, so dropping the source does not free its space. A
materialized clone has its own copies of these records. They are made in the background, while both
collections remain usable; `ratoon collection describe` shows the progress. Afterwards the clone
can no longer be read at a revision before its creation.

Examples:
  ratoon collection materialize lab/users
  ratoon collection materialize lab/users --wait     Ctrl-C stops the waiting
  ratoon collection materialize lab/users --cancel   deletes the copies";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// The clone.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    pub target: Address,
    /// Wait until everything is copied.
    #[arg(long, conflicts_with = "cancel")]
    wait: bool,
    /// Cancel the materialisation, and delete the copies made so far.
    #[arg(long)]
    pub cancel: bool,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let Arguments { target, wait, cancel } = arguments;
    let client = context.client(&target)?;
    let name = &target.collection;
    let request =
        MaterializeCollectionRequest { collection: Some(name.into()), cancel, session: None };
    let answer = client.call(request).await?;
    let (state, text) = match (cancel, answer.under_way) {
        (true, true) => ("cancelled", format!("cancelled: {name} reads from its source again")),
        (true, false) => ("idle", format!("{name} is not being materialized")),
        (false, false) => ("complete", format!("{name} has its own copies of all records")),
        (false, true) if wait => {
            follow(context, &context.patient(&client), name).await?;
            ("complete", format!("materialized {name}"))
        }
        (false, true) => ("copying", format!("materializing {name} in the background")),
    };
    context.output.result(extended(&answer, json!({"state": state})), &text)
}

/// Shows the progress until the end.
async fn follow(context: &Context, client: &Client, name: &CollectionName) -> Result<(), CliError> {
    let mut shown = None;
    loop {
        let found = client.describe_collection(name).await?;
        let collection = found.collection.unwrap_or_default();
        let Collection { depth: 1.., bytes, inexact, copied_bytes, .. } = collection else {
            return Ok(());
        };
        let Some(copied) = copied_bytes else {
            return Err(CliError::negative(
                "ended_early",
                format!(
                    "the materialization of {name} ended early: it was cancelled, it reached a \
                     quota, or a copy differed from its original"
                ),
                "check `ratoon du`, look for `materialization` in the logs of the nodes, then try again",
            ));
        };
        let progress = shown.get_or_insert_with(|| {
            if inexact {
                Progress::unbounded(context.output, "copying")
            } else {
                Progress::bytes(context.output, "copying", bytes)
            }
        });
        progress.set(copied);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
