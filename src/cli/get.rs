//! `get`: reads records and files by key.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::pin::pin;

use bytes::Bytes;
use clap::Args;
use futures::TryStreamExt;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::format::Format;
use super::location::{self, Location};
use super::output::{ContentWriter, output_error};
use super::{download, export, parse, record_json, text};
use ratoon_api::types::Record;
use ratoon_client::Client;

const EXAMPLES: &str = "\
One key: prints the value or file unchanged, except that a terminal gets unprintable bytes as \\xNN.
Several keys: one line each, in the order of the keys: key, tab, value, with unprintable bytes as
\\xNN. Every command accepts a key in this form, in single quotes. With --json, each record is a
document, which has the size, checksums and metadata of a file instead of its content.

The file or object of --output appears when it is complete, and replaces an existing one. The same
command resumes an interrupted download to a local file.

Examples:
  ratoon get prod/users alice
  ratoon get prod/users@-10m alice                 as of ten minutes ago; also @INDEX, @TIME, @TAG
  ratoon get prod/users alice bob carol            all read at one index
  ratoon get lab/models v2/weights.bin -o weights.bin
  ratoon get lab/models v2 -r -o models            all files below v2/
  ratoon get lab/dumps today.sql --length 1KiB
  ratoon get prod/users alice --json               with version and content type
  ratoon get prod/users alice --stale --endpoint node2:7402

Exit code 1: at least one record does not exist.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// The collection.
    #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::collection_with_revision)]
    pub target: Address,
    /// One or more keys.
    #[arg(value_name = "KEY", required = true)]
    keys: Vec<OsString>,
    /// KEY is given in hexadecimal.
    #[arg(long)]
    key_hex: bool,
    /// Write to this local file, or to an s3, gs or az URL.
    #[arg(long, short, value_name = "PATH", value_parser = location::writable())]
    pub output: Option<Location>,
    /// KEY is a directory: write all files below it into the directory --output.
    #[arg(long, short, requires = "output", conflicts_with_all = ["offset", "length"])]
    pub recursive: bool,
    /// Skip this many bytes.
    #[arg(long, value_name = "BYTES", value_parser = parse::byte_count)]
    offset: Option<u64>,
    /// Read at most this many bytes.
    #[arg(long, value_name = "BYTES", value_parser = parse::byte_count)]
    length: Option<u64>,
}

impl Arguments {
    /// The export that `--recursive` stands for.
    pub fn into_export(self) -> Result<export::Arguments, CliError> {
        let prefix = parse::directory(self.only_key()?, self.key_hex)?;
        Ok(export::Arguments {
            source: self.target,
            path: self.output.expect("clap requires it"),
            format: Some(Format::Tree),
            prefix: text::escape(&prefix).into(),
            force: true,
        })
    }

    /// Reads the record of the only key.
    pub async fn find(&self, client: &Client) -> Result<Record, CliError> {
        let Address { collection, revision, .. } = &self.target;
        let key = parse::key(self.only_key()?, self.key_hex)?;
        let found = client.get_at(collection, key.clone(), revision).await?;
        found.ok_or_else(|| CliError::record_not_found(collection, &key))
    }

    fn only_key(&self) -> Result<&OsString, CliError> {
        match &self.keys[..] {
            [key] => Ok(key),
            _ => Err(CliError::usage(
                "--output, --offset and --length take one key",
                "run the command for each key",
            )),
        }
    }
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let Arguments { target, keys, key_hex, output, offset, length, .. } = &arguments;
    let client = context.client(target)?;
    let wants_content = output.is_some() || offset.is_some() || length.is_some();
    if keys.len() > 1 && !wants_content {
        let keys = keys.iter().map(|key| parse::key(key, *key_hex)).collect::<Result<_, _>>()?;
        return get_several(context, &client, target, keys).await;
    }

    let record = arguments.find(&client).await?;
    if context.output.json && !wants_content {
        return context.output.line(&record_json::encode(&record, true).to_string());
    }

    let client = context.patient(&client);
    let mut content = client.read_file(&target.collection, &record, &target.revision)?;
    let start = offset.unwrap_or(0).min(content.file.size);
    let end = start.saturating_add(length.unwrap_or(u64::MAX)).min(content.file.size);
    content.seek(start..end);

    let destination = match output {
        Some(Location::Url(url)) => {
            download::to_object(context, &mut content, end - start, url).await?;
            url.clone()
        }
        Some(Location::Local(path)) if path != Path::new("-") => {
            download::to_file(context, &record, &mut content, start..end, path).await?;
            path.display().to_string()
        }
        _ => {
            let mut stdout = ContentWriter::stdout();
            while let Some(data) = content.next().await? {
                stdout.write_all(&data).and_then(|()| stdout.flush()).map_err(output_error)?;
            }
            return Ok(());
        }
    };
    let shown = format!("wrote {} to {destination}", text::size(end - start));
    context.output.result(record_json::encode_file(&record, &content.file), &shown)
}

/// Prints each record as it arrives, because all of them may not fit into memory.
async fn get_several(
    context: &Context,
    client: &Client,
    target: &Address,
    keys: Vec<Bytes>,
) -> Result<(), CliError> {
    let mut missing: BTreeSet<Bytes> = keys.iter().cloned().collect();
    let mut records = pin!(client.multi_get(&target.collection, &keys[..], &target.revision));
    while let Some(record) = records.try_next().await? {
        // An escaped value has up to 16 MiB, so the line is completed in place.
        let mut line = if context.output.json {
            record_json::encode(&record, true).to_string()
        } else {
            let mut line = text::value(&record, text::printable);
            line.insert_str(0, &format!("{}\t", text::escape(&record.key)));
            line
        };
        line.push('\n');
        context.output.lines(&line)?;
        missing.remove(&record.key);
    }
    match keys.iter().find(|key| missing.contains(*key)) {
        Some(key) => Err(CliError::record_not_found(&target.collection, key)),
        None => Ok(()),
    }
}
