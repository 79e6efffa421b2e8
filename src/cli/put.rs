//! `put`: writes one record, of any size.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};

use super::address;
use super::content::Content;
use super::context::Context;
use super::failure::CliError;
use super::location::Location;
use super::output::document;
use super::progress::Progress;
use super::record::{RecordArguments, read_head};
use super::{import, parse, record_json, text, undo};
use ratoon_api::limits::{FILE_INLINE_BYTES_MAX, VALUE_BYTES_MAX};
use ratoon_api::types::{Action, Condition, Expiry, Record, Write};
use ratoon_api::v1;
use ratoon_client::File;

const EXAMPLES: &str = "\
Large content is stored as a file: above 64 KiB with --file, and otherwise above 4 MiB. A file has
checksums, and appears when it is complete. Only content that the cluster lacks is sent, so the same
command resumes an interrupted upload, and a new version costs about the size of its changes.

If --file names a directory, its files are written below KEY/, as by `ratoon import`.

Examples:
  ratoon put prod/users alice '{\"age\": 7}' --content-type application/json
  date | ratoon put prod/users now -
  ratoon put prod/users alice new --if-version 41   exit code 1 if changed
  ratoon put prod/codes alice 4711 --ttl 10m        expires in ten minutes
  ratoon put lab/models v2/weights.bin --file weights.bin
  ratoon put lab/models v3 --file checkpoints/      a whole directory
  ratoon put lab/images base.iso --file https://example.com/base.iso --digest sha256:9f86...";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
#[command(override_usage = "ratoon put [OPTIONS] <NS/NAME> <KEY> <VALUE|--file <PATH>>")]
pub struct Arguments {
    #[command(flatten)]
    record: RecordArguments,
    /// MIME type to store with the value.
    #[arg(long, value_name = "TYPE", default_value = "", hide_default_value = true)]
    content_type: String,
    /// Metadata to store; may be repeated. The content is then stored as a file, whatever its size.
    #[arg(long, value_name = "NAME=VALUE", value_parser = pair)]
    metadata: Vec<(String, String)>,
    /// Write only if the record does not exist.
    #[arg(long, conflicts_with = "if_version")]
    if_absent: bool,
    /// Time to live: the record expires this long after the write.
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, conflicts_with = "expires_at")]
    ttl: Option<Duration>,
    /// The record expires at this time, for example 2026-01-31T12:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = address::time)]
    expires_at: Option<u64>,
}

impl Arguments {
    pub fn is_directory(&self) -> bool {
        self.local_path().is_some_and(Path::is_dir)
    }

    /// The import that the put of a directory stands for.
    pub fn into_import(self) -> Result<import::Arguments, CliError> {
        let is_plain = self.write(Action::Check)?.condition == Condition::Always
            && self.expiry() == Expiry::Never
            && self.content_type.is_empty()
            && self.metadata.is_empty()
            && self.record.digest.is_none();
        if !is_plain {
            let message = "a directory takes no precondition, expiry, type, metadata or digest";
            return Err(CliError::usage(message, "omit these flags, or put each file by itself"));
        }

        let RecordArguments { target, key, key_hex, file, .. } = self.record;
        let prefix = text::escape(&parse::directory(&key, key_hex)?);
        Ok(import::Arguments::plain(file.into_iter().collect(), target, prefix.into()))
    }

    fn write(&self, action: Action) -> Result<Write, CliError> {
        let write = self.record.write(action)?;
        let condition = if self.if_absent { Condition::Absent } else { write.condition };
        Ok(Write { condition, ..write }.expires(self.expiry()))
    }

    fn expiry(&self) -> Expiry {
        match (self.ttl, self.expires_at) {
            (Some(ttl), _) => Expiry::AfterMs(parse::milliseconds(ttl)),
            (None, Some(time)) => Expiry::AtUnixMs(time),
            (None, None) => Expiry::Never,
        }
    }

    fn local_path(&self) -> Option<&Path> {
        match &self.record.file {
            Some(Location::Local(path)) => Some(path),
            _ => None,
        }
    }
}

fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let mut content = arguments.record.open(context)?;
    if !arguments.metadata.is_empty() {
        return put_file(context, &arguments, content).await;
    }

    // The limit of --file is that of an import, so that it does not matter which of them is used.
    let is_from_file = arguments.record.file.is_some();
    let bytes_max = if is_from_file { FILE_INLINE_BYTES_MAX } else { VALUE_BYTES_MAX };
    let head = read_head(&mut content, bytes_max).await?;
    if head.len() > bytes_max {
        let content = stream::iter([Ok(head)]).chain(content).boxed();
        return put_file(context, &arguments, content).await;
    }

    let write = arguments.write(Action::put(head, &arguments.content_type))?;
    let target = &arguments.record.target;
    let client = context.client(target)?;
    let written = client.write([write.clone()]).await?;
    let document = document(&v1::PutResponse { version: written.version });
    let shown = format!("version {}", written.version);
    undo::report_write(context, &client, (document, &shown), (target, &write.key), &written).await
}

async fn put_file(
    context: &Context,
    arguments: &Arguments,
    content: Content,
) -> Result<(), CliError> {
    let target = &arguments.record.target;
    let client = context.client(target)?;
    // Fail early: do not upload content for a write that would be rejected.
    client.write([arguments.write(Action::Check)?]).await?;

    let progress = match arguments.local_path().and_then(|path| path.metadata().ok()) {
        Some(local) if local.is_file() => Progress::bytes(context.output, "uploading", local.len()),
        _ => Progress::unbounded(context.output, "uploading"),
    };
    let content = content.inspect_ok(move |data| progress.add(data.len() as u64));
    let attributes = File {
        content_type: arguments.content_type.clone(),
        metadata: arguments.metadata.iter().cloned().collect(),
        ..File::default()
    };
    let patient = context.patient(&client);
    let mut file = patient.upload_file(&target.collection.namespace, attributes, content).await?;
    file.modified_unix_ms = patient.describe_without_recount(&target.collection).await?.now_unix_ms;

    let write = arguments.write(file.put())?;
    let written = patient.write([write.clone()]).await?;
    let record = Record { key: write.key, version: written.version, ..Record::default() };
    let document = record_json::encode_file(&record, &file);
    let shown = format!("version {}, {}", record.version, text::size(file.size));
    undo::report_write(context, &client, (document, &shown), (target, &record.key), &written).await
}
