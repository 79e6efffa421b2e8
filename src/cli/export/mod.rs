//! `export`: writes a collection, as it is at one index, to a directory tree, a file or an object.
//!
//! A tree is written only after all keys were checked to be safe paths. A file appears under its
//! name only when it is complete.

mod columns;
mod path;
mod sink;
mod tree;

use std::ffi::OsString;
use std::path::Path;
use std::pin::pin;
use std::time::Instant;

use bytes::Bytes;
use clap::Args;
use ratoon_api::diff::directory_of_marker;
use ratoon_api::objects::PutMode;
use ratoon_api::types::{CollectionName, Revision, ScanOptions, ScanPage, ScanShow};
use ratoon_client::{Client, Pages};
use serde_json::json;
use tokio::sync::mpsc;

use self::columns::Columns;
use self::path::PathChecker;
use self::sink::{RemoteFile, Sink};
use super::address::{self, Address};
use super::context::Context;
use super::end::interrupted;
use super::export_marks::Marker;
use super::failure::CliError;
use super::format::Format;
use super::location::{self, Location};
use super::progress::Progress;
use super::text::{self, Listing};
use super::{file_lines, object, parse};

const EXAMPLES: &str = "\
Formats:
  tree   One file per record, named by its key. If a key is not a safe relative path (absolute, with
         '..', empty components or NUL, too long, or below another key), nothing is written: exit
         code 3. An empty record whose key ends with '/' becomes a directory.
  lines  One value per line, unchanged: the inverse of importing JSON lines.
  jsonl  One record per line with key, value and content type; supports any bytes, and files. `import --format
         jsonl` reads it.
  csv    One row per record, which must be a JSON object, and one column per field. Unless the
         fields contain the keys, the first column is `_key`.

A failed export to a file leaves no file. A directory that is not empty requires --force; its other
files remain, and equal files are not written again.

PATH `-` writes any format but a tree to stdout. jsonl marks its first and last line with a tab, so that
`ratoon import` detects a truncated export. With any other reader of the pipe, use `set -o pipefail`
to notice a failed export.

A URL names one object, which cannot be a tree. It appears only when it is complete. The
credentials of the store come from the environment of this command.

Exit codes:
  3  the file system altered a name, or treated two names as the same, like
     Readme and readme
  6  the file system refused some files of a tree; they are listed, and the
     others were exported

Examples:
  ratoon export lab/photos photos/
  ratoon export prod/users users.jsonl --format lines
  ratoon export shop/products products.csv
  ratoon export prod/users s3://company-exports/users.jsonl --format jsonl
  set -o pipefail; ratoon export prod/users - --format jsonl | gzip > users.gz
  ratoon export prod/users@-10m before.jsonl --format jsonl
  ratoon export lab/photos copy/ --stale --endpoint node3:7402   the state of that node";
/// Pages that an export reads ahead.
const EXPORT_PAGES_AHEAD: usize = 2;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// The collection.
    #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::collection_with_revision)]
    pub source: Address,
    /// The directory or file to write, `-` for stdout, or an s3, gs or az URL.
    #[arg(value_parser = location::writable())]
    pub path: Location,
    /// Output format [default: csv or jsonl if PATH has that extension, and otherwise tree].
    #[arg(long)]
    pub format: Option<Format>,
    /// Only keys with this prefix. A tree omits it from the names of its files.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub prefix: OsString,
    /// Write into a directory that is not empty, or replace a file or an object.
    #[arg(long)]
    pub force: bool,
}

impl Arguments {
    pub fn format(&self) -> Format {
        let name = match &self.path {
            Location::Local(path) => path.as_os_str().as_encoded_bytes(),
            Location::Url(url) => url.as_bytes(),
        };
        match self.format {
            Some(format) => format,
            None if name.ends_with(b".csv") => Format::Csv,
            None if name.ends_with(b".jsonl") => Format::Jsonl,
            None => Format::Tree,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    records: u64,
    /// Key and value bytes.
    bytes: u64,
    /// Files that already had the same content.
    unchanged: u64,
    /// Records that expire.
    expiring: u64,
    /// The index at which all records were read.
    index: u64,
}

#[derive(Clone)]
struct Source {
    client: Client,
    collection: CollectionName,
    prefix: Bytes,
    revision: Revision,
}

impl Source {
    fn pages(&self, keys_only: bool) -> Pages {
        let show = if keys_only { ScanShow::Keys } else { ScanShow::Records };
        let prefix = self.prefix.clone();
        let revision = self.revision.clone();
        let options = ScanOptions { prefix, revision, show, ..ScanOptions::default() };
        self.client.scan_pages(&self.collection, options)
    }
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let mut source = Source {
        client: context.client(&arguments.source)?,
        collection: arguments.source.collection.clone(),
        prefix: parse::key_bound(&arguments.prefix, false)?,
        revision: arguments.source.revision.clone(),
    };
    let described = source.client.describe_collection(&source.collection).await?;
    let bytes = described.collection.unwrap_or_default().estimated_bytes();
    source.client = context.patient(&source.client);
    let format = arguments.format();
    let Arguments { path: target, force, .. } = arguments;
    let is_tree = format == Format::Tree;
    match &target {
        Location::Local(path) => {
            sink::check(path, format, force)?;
            if is_tree {
                check_keys(context, &source, path).await?;
            }
        }
        Location::Url(_) => check_format_of_object(format)?,
    }
    let columns = if format == Format::Csv {
        find_columns(context, &source).await?
    } else {
        Columns::default()
    };

    let started = Instant::now();
    let whole = source.prefix.is_empty() && source.revision == Revision::Now;
    let progress = if whole {
        Progress::bytes(context.output, "exporting", bytes)
    } else {
        Progress::unbounded(context.output, "exporting")
    };
    let is_stdout = matches!(&target, Location::Local(path) if sink::is_stdout(path));
    let counts = match target {
        Location::Local(path) => {
            let interruption = interruption(sink::has_temporary_files(&path));
            copy(&source, move || Sink::open(&path, format, columns), progress, interruption)
                .await?
        }
        Location::Url(url) => {
            let mode = if force { PutMode::Overwrite } else { PutMode::Create };
            let fill = async |writer: &mut object::Writer| {
                write_lines(&source, format, &columns, writer, progress).await
            };
            object::write(context, &url, mode, fill).await?
        }
    };
    let seconds = started.elapsed().as_secs_f64();
    if is_tree && counts.expiring > 0 {
        context.output.note(&format!(
            "files have no expiry: {} will not expire after an import; --format jsonl keeps it",
            text::counted(counts.expiring, "record")
        ));
    }
    if is_stdout {
        // stdout contains the exported records.
        return Ok(());
    }
    let document = json!({
        "collection": source.collection.to_string(),
        "records": counts.records,
        "bytes": counts.bytes,
        "unchanged_records": counts.unchanged,
        "index": counts.index,
        "seconds": seconds,
    });
    let mut text = format!(
        "exported {} at index {}: {} records, {} in {seconds:.1} s",
        source.collection,
        counts.index,
        counts.records,
        text::size(counts.bytes)
    );
    if counts.unchanged > 0 {
        text.push_str(&format!("; {} files were already equal", counts.unchanged));
    }
    context.output.result(document, &text)
}

/// Rejects the format `tree` for an object store. The objects of a tree would appear one by one,
/// and an interrupted export would look complete.
fn check_format_of_object(format: Format) -> Result<(), CliError> {
    if format == Format::Tree {
        return Err(CliError::usage(
            "a tree cannot be written to a URL",
            "add --format jsonl; `ratoon get --output` writes a single file to a URL",
        ));
    }
    Ok(())
}

async fn write_lines(
    source: &Source,
    format: Format,
    columns: &Columns,
    writer: &mut object::Writer,
    progress: Progress,
) -> Result<Counts, CliError> {
    let mut counts = Counts::default();
    let mut marker = Marker::of(format);
    writer.write(&columns.header()).await?;

    let mut pages = source.pages(false);
    while let Some(page) = pages.next(u64::MAX).await? {
        let mut lines = Vec::new();
        for record in &page.records {
            let line = sink::line(record, format, columns)?;
            if record.file().is_some() {
                writer.write(&marker.mark(std::mem::take(&mut lines))).await?;
                let mut file = source.client.read_file(
                    &source.collection,
                    record,
                    &pinned(&source.revision, page.index),
                )?;
                while let Some(chunks) = file.next_chunks().await? {
                    writer.write(&marker.mark(file_lines::encode(&chunks))).await?;
                }
            }
            lines.extend(line);
            counts.records += 1;
            let bytes = record.content_bytes().saturating_add(record.key.len() as u64);
            counts.bytes = counts.bytes.saturating_add(bytes);
        }
        writer.write(&marker.mark(lines)).await?;
        counts.index = page.index;
        progress.set(counts.bytes);
    }
    writer.write(&marker.end()).await?;
    pages.close().await;
    Ok(counts)
}

/// The revision of a page. Its files must be read at that revision, even if they were replaced since.
fn pinned(revision: &Revision, index: u64) -> Revision {
    if *revision == Revision::Now { Revision::Index(index) } else { revision.clone() }
}

/// Reads all records for the header of a CSV file.
async fn find_columns(context: &Context, source: &Source) -> Result<Columns, CliError> {
    let progress = Progress::unbounded(context.output, "finding the columns");
    let mut columns = Columns::default();
    let mut pages = source.pages(false);
    while let Some(page) = pages.next(u64::MAX).await? {
        for record in &page.records {
            progress.add(record.value.len() as u64);
            columns.add(record)?;
        }
    }
    Ok(columns)
}

/// Fails unless every key can be a file below `root`.
async fn check_keys(context: &Context, source: &Source, root: &Path) -> Result<(), CliError> {
    let progress = Progress::unbounded(context.output, "checking the keys");
    let mut checker = PathChecker::below(root)?;
    let mut bad = Listing::default();
    let mut pages = source.pages(true);
    while let Some(page) = pages.next(u64::MAX).await? {
        for record in &page.records {
            progress.add(record.key.len() as u64);
            if is_root_marker(&record.key, &source.prefix) {
                continue;
            }
            let Err(problem) = checker.check(strip(&record.key, &source.prefix)?) else { continue };
            bad.push(|| format!("{} ({problem})", text::escape(&record.key)));
        }
    }
    if bad.count == 0 {
        return Ok(());
    }
    let count = text::counted(bad.count, "key");
    Err(CliError::refused(
        "unsafe_keys",
        format!("{count} cannot be file names; nothing was written\n{}", bad.text()),
        "--format jsonl supports any key",
    ))
}

/// Whether the key is the folder marker of the target directory itself.
fn is_root_marker(key: &[u8], prefix: &[u8]) -> bool {
    key == prefix && directory_of_marker(key).is_some()
}

fn strip<'a>(key: &'a [u8], prefix: &[u8]) -> Result<&'a [u8], CliError> {
    key.strip_prefix(prefix)
        .ok_or_else(|| CliError::defect("a scan returned a key outside its prefix"))
}

/// Waits for a signal, so that the export can remove its temporary files. If it has none, this
/// never completes, and a signal kills the process immediately: the writer may be blocked by a full
/// pipe.
async fn interruption(has_temporary_files: bool) -> CliError {
    const HINT: &str = "run the same command again; a directory needs --force, and equal files are \
                        not written again";
    if has_temporary_files { interrupted(HINT).await } else { std::future::pending().await }
}

/// Reads pages in this task and writes them on another thread.
async fn copy(
    source: &Source,
    open: impl FnOnce() -> Result<Sink, CliError> + Send + 'static,
    progress: Progress,
    interruption: impl Future<Output = CliError>,
) -> Result<Counts, CliError> {
    let (sender, mut receiver) = mpsc::channel(EXPORT_PAGES_AHEAD);
    let Source { client, collection, prefix, revision } = source.clone();
    let stop = tokio_util::sync::CancellationToken::new();
    let stopped = stop.clone();

    let mut writing = tokio::task::spawn_blocking(move || -> Result<Counts, CliError> {
        let mut counts = Counts::default();
        let mut sink = open()?;

        // None marks the end. If the sender is dropped without it, the scan has failed and the
        // export is incomplete.
        let mut complete = false;
        while let Some(page) = receiver.blocking_recv() {
            let Some(page): Option<ScanPage> = page else {
                complete = true;
                break;
            };
            counts.index = page.index;

            for mut record in page.records {
                if stopped.is_cancelled() {
                    return Ok(counts);
                }

                let bytes = record.content_bytes().saturating_add(record.key.len() as u64);
                let file = record
                    .file()
                    .map(|_| client.read_file(&collection, &record, &pinned(&revision, page.index)))
                    .transpose()?;
                if matches!(sink, Sink::Tree(..)) {
                    if is_root_marker(&record.key, &prefix) && record.content_bytes() == 0 {
                        continue;
                    }
                    record.key = record.key.slice_ref(strip(&record.key, &prefix)?);
                }

                let was_written =
                    sink.write(&record, file.map(|file| RemoteFile(file, stopped.clone())))?;
                if !was_written {
                    counts.unchanged += 1;
                }

                counts.records += 1;
                if record.expires_unix_ms.is_some() {
                    counts.expiring += 1;
                }
                counts.bytes = counts.bytes.saturating_add(bytes);
                progress.add(bytes);
            }
        }

        if complete {
            sink.finish()?;
        }
        Ok(counts)
    });

    // Keep listening until the writer has stopped: otherwise, a signal would leave the temporary
    // file behind.
    let mut interrupted = pin!(interruption);
    let (read, written) = tokio::select! {
        biased;
        error = &mut interrupted => {
            stop.cancel();
            // Its error is only a consequence.
            let _stopped = writing.await;
            return Err(error);
        }
        both = async { (send_pages(source, sender).await, (&mut writing).await) } => both,
    };

    let written = written.map_err(CliError::defect)?;
    match (read, written) {
        (Ok(()), written) => written,
        (Err(error), Ok(_)) => Err(error),
        // If the writer failed, the reader's error is only a consequence.
        (Err(_), Err(error)) => Err(error),
    }
}

/// Sends every page, and None after the last. Stops if the writer has stopped.
async fn send_pages(
    source: &Source,
    sender: mpsc::Sender<Option<ScanPage>>,
) -> Result<(), CliError> {
    let mut pages = source.pages(false);
    loop {
        let page = pages.next(u64::MAX).await?;
        let last = page.is_none();
        if sender.send(page).await.is_err() || last {
            pages.close().await;
            return Ok(());
        }
    }
}
