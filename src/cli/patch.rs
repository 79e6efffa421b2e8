//! `patch`: merges a JSON document into a record.

use clap::Args;

use super::context::Context;
use super::failure::CliError;
use super::output::document;
use super::record::{RecordArguments, read_head};
use super::undo;
use ratoon_api::limits::VALUE_BYTES_MAX;
use ratoon_api::types::{Action, Code, Failure};
use ratoon_api::v1;

const EXAMPLES: &str = "\
Fields of the patch replace those of the record, objects are merged, and null removes a field (JSON
merge patch, RFC 7396). The change is atomic. A missing record counts as {}. Content type and expiry
remain unchanged.

Examples:
  ratoon patch prod/users alice '{\"age\": 8, \"phone\": null}'
  ratoon patch prod/users alice --file change.json --if-version 41

Exit codes:
  1  the record has another version than --if-version
  3  the value or the patch is not JSON";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
#[command(override_usage = "ratoon patch [OPTIONS] <NS/NAME> <KEY> <VALUE|--file <PATH>>")]
pub struct Arguments {
    #[command(flatten)]
    record: RecordArguments,
}

pub async fn run(context: &Context, Arguments { record }: Arguments) -> Result<(), CliError> {
    let patch = read_head(&mut record.open(context)?, VALUE_BYTES_MAX).await?;
    if patch.len() > VALUE_BYTES_MAX {
        let failure = Failure::new(Code::ValueTooLarge, "the patch is larger than 4 MiB");
        return Err(failure.hint("split it into several patches").into());
    }

    let write = record.write(Action::Patch { patch })?;
    let client = context.client(&record.target)?;
    let written = client.write([write.clone()]).await?;
    let document = document(&v1::PatchResponse {
        version: written.version,
        existed: written.existed == [true],
    });
    let shown = format!("version {}", written.version);
    undo::report_write(context, &client, (document, &shown), (&record.target, &write.key), &written)
        .await
}
