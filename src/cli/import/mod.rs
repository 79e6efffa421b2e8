//! `import`: writes a directory tree, JSON or CSV into a collection.
//!
//! This module reads and checks the whole input before anything is written. `ratoon_client::import` does the rest.

mod documents;
mod duplicates;
pub(super) mod elements;
mod feed;
mod files;
mod input;
pub(super) mod lines;
mod rows;
mod source;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod tree;

use std::ffi::OsString;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use ratoon_api::limits::LOAD_IDLE_MAX;
use ratoon_api::types::{Code, CollectionName, Failure};
use ratoon_api::v1;
use ratoon_client::Client;
use ratoon_client::import::{Counts, Mode, Options, RemovedMax, Replacement, Sorter};
use serde_json::{Value, json};

use self::feed::Checked;
use self::input::{Input, Plan, Seen, Skip, Wanted};
use self::lines::KeyPath;
use super::address::{self, Address};
use super::context::Context;
use super::failure::{CliError, EXIT_DEFECT, EXIT_UNKNOWN};
use super::format::Format;
use super::location::{self, Location};
use super::log::NoteFlags;
use super::progress::Progress;
use super::text::{self, Listing};
use super::undo::{self, Keys, Undo, UndoCommand};
use super::{content, parse};

/// Bytes between updates of the progress bar. An update reads the clock, which is too costly for
/// each small record.
const PROGRESS_STEP_BYTES: u64 = 64 << 10;

const EXAMPLES: &str = "\
Directories: one record per file. The key is the relative path, the value is the content. With
several directories, the key starts with the name of the directory. Modes, times and empty
directories are not imported. Pipes, sockets, devices and (without --follow-links) symbolic links
are skipped and listed. Files of more than 64 KiB are stored as by `ratoon put --file`, and may have
any size.

Files, or `-` for stdin: one record per document. These may be JSON lines, a JSON array, or CSV with
a header, whose rows become JSON objects. The key is the string or integer in the field or column
--key, the value is the document. Files compressed with gzip or zstd are decompressed.

The input is checked first. If a value is over 4 MiB, a line has no key, or two lines have the same
key, the first problems are listed and nothing is written. Records that the collection already has are not
written again. Expired records (--format jsonl) are skipped and counted.

Records of the collection that are not in the input remain, unless you pass --replace. Together with
--prefix, --replace removes only records with that prefix. It needs only the grant NS=write.

Most inputs look complete when a part is missing, so --replace fails rather than remove more than 10%
of the records. There is no such limit for a single file that is a JSON array, a JSON object or an
export in the format jsonl, or that has a --digest. --max-removed sets another limit.

An import is atomic, whatever its size: readers see all of its changes or none, and Ctrl-C cancels
it. It fails if another client meanwhile writes one of its keys, or a key that --replace covers.

`ratoon log` shows the import. If it has replaced records, `ratoon revert` can undo it for 30 days.

Exit code 6: some files could not be read, for example because they had vanished. They are listed,
and the others were imported. With --replace, the import fails instead.

Examples:
  ratoon import photos/ lab/photos --create
  ratoon import users.jsonl.gz prod/users --key id
  ratoon import products.csv shop/products --key sku --replace --dry-run
  ratoon import products.csv shop/products --key sku --replace --max-removed 5%
  ratoon import links.csv wiki/links --key page --key category
  ratoon import countries.json geo/countries --object
  ratoon import events.jsonl lab/events --key meta.event_id --prefix 2026/
  curl https://example.com/feed.json | ratoon import - lab/feed --key id
  ratoon import backup.jsonl lab/copy --format jsonl --create";
/// Keys and values of the largest input that `ratoon import` sorts in a temporary file. Sorting only saves time.
const IMPORT_SORTED_BYTES_MAX: u64 = 1 << 30;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Directories; or files or URLs of JSON or CSV, and `-` for stdin.
    #[arg(value_name = "PATH", required = true, num_args = 1.., value_parser = location::readable())]
    pub paths: Vec<Location>,
    /// The collection.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    pub target: Address,
    /// The field or column that holds the key. A dot selects a nested field, or is part of a name.
    /// If it is repeated, the key is the values of all these fields, joined by slashes.
    #[arg(long, value_name = "FIELD")]
    key: Vec<KeyPath>,
    /// The file is one JSON object: the names of its members are the keys.
    #[arg(long, conflicts_with_all = ["key", "format"])]
    object: bool,
    /// Input format, if it cannot be inferred from the paths and --key.
    #[arg(long)]
    format: Option<Format>,
    /// Prefix for all keys.
    #[arg(long)]
    prefix: Option<OsString>,
    /// Create the namespace and the collection if they do not exist.
    #[arg(long)]
    create: bool,
    /// Remove the records that are not in the input.
    #[arg(long)]
    replace: bool,
    /// Fail if --replace would remove more records than this: a number, or a share such as 5% of
    /// the collection's records within --prefix [default: 10%, unless the input marks its end].
    #[arg(long, value_name = "RECORDS", requires = "replace", value_parser = parse::removed_max)]
    max_removed: Option<RemovedMax>,
    /// Write in separate batches, not atomically. Readers then see partial results, and concurrent
    /// writes are overwritten, and the log does not show it, but the same command resumes it.
    #[arg(long, conflicts_with = "message")]
    non_atomic: bool,
    /// In directories, follow symbolic links instead of skipping them.
    #[arg(long)]
    follow_links: bool,
    /// In directories, store files over 64 KiB as plain values, too. Values are limited to 4 MiB.
    #[arg(long)]
    values: bool,
    /// Write nothing unless the file or URL has this digest: sha256:HEX or blake3:HEX.
    #[arg(long, value_parser = content::expected_digest)]
    digest: Option<content::ExpectedDigest>,
    /// Skip values over 4 MiB and keys over 4 KiB instead of refusing to start.
    #[arg(long)]
    skip_too_large: bool,
    /// Skip lines without a usable key, or with a duplicate key, instead of refusing to start.
    #[arg(long, conflicts_with = "replace")]
    skip_bad_lines: bool,
    #[command(flatten)]
    note: NoteFlags,
}

impl Arguments {
    /// An import without further flags.
    pub fn plain(paths: Vec<Location>, target: Address, prefix: OsString) -> Arguments {
        Arguments {
            paths,
            target,
            prefix: Some(prefix),
            key: Vec::new(),
            object: false,
            format: None,
            create: false,
            replace: false,
            max_removed: None,
            non_atomic: false,
            follow_links: false,
            values: false,
            digest: None,
            skip_too_large: false,
            skip_bad_lines: false,
            note: NoteFlags::default(),
        }
    }

    /// The prefix within which it removes all other records; `None` if it removes none.
    pub fn replaced_prefix(&self) -> Result<Option<Bytes>, CliError> {
        self.replace.then(|| self.prefix()).transpose()
    }

    fn prefix(&self) -> Result<Bytes, CliError> {
        let Some(prefix) = &self.prefix else { return Ok(Bytes::new()) };
        // An unset variable in a script must not widen the replacement to all keys.
        if prefix.is_empty() && self.replace {
            let hint = "omit it to replace the whole collection";
            return Err(CliError::usage("--prefix is empty", hint));
        }
        parse::key_bound(prefix, false)
    }

    /// How long a collection keeps what this import replaces.
    pub fn kept_ms(&self, settings: &v1::CollectionSettings) -> u64 {
        if self.non_atomic {
            settings.history_ms()
        } else {
            settings.history_ms().max(settings.undo_ms())
        }
    }
}

/// An import whose input was checked, and that has written nothing yet.
struct Prepared {
    client: Client,
    checked: Arc<Checked>,
    options: Options,
    /// Whether the collection exists already.
    exists: bool,
    settings: v1::CollectionSettings,
    prefix: Bytes,
    _downloads: Vec<tempfile::NamedTempFile>,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let preparing = context.cancellation.run_until_cancelled(prepare(context, &arguments));

    let prepared = preparing.await.ok_or_else(cancelled)??;
    let collection = &arguments.target.collection;
    let started = Instant::now();
    let (counts, unread) = if context.global.dry_run {
        prepared.import(context, collection, Mode::DryRun).await?
    } else {
        prepared.write(context, collection).await.map_err(|error| with_hint(error, &arguments))?
    };
    let report = Report {
        collection,
        plan: &prepared.checked.plan,
        counts: &counts,
        unread: &unread,
        is_atomic: !arguments.non_atomic,
        seconds: started.elapsed().as_secs_f64(),
    };
    if context.global.dry_run {
        let mut document = report.document();
        document["dry_run"] = true.into();
        context.output.result(document, &report.dry_run_text())?;
        if let Some(replacement) = &prepared.options.replace {
            counts.check(replacement).map_err(|refusal| with_hint(refusal.into(), &arguments))?;
        }
    } else {
        let undo = way_back(context, &arguments, &prepared, &counts, started.elapsed());
        undo::report(context, report.document(), &report.text(), undo)?;
    }
    require_all(collection, &unread)
}

/// How to undo an import that has taken this long; `None` if it has only added records.
fn way_back(
    context: &Context,
    arguments: &Arguments,
    Prepared { settings, prefix, .. }: &Prepared,
    counts: &Counts,
    taken: Duration,
) -> Option<Undo> {
    if counts.changed_records + counts.removed_records == 0 {
        return None;
    }
    let cluster = arguments.target.profile.as_deref();
    let scope = (&arguments.target.collection).into();
    let kept_ms = arguments.kept_ms(settings);
    if let Some(index) = counts.index {
        return Some(
            UndoCommand::revert(context, cluster, &scope, index)
                .within(Duration::from_millis(kept_ms)),
        );
    }

    // What the first batch has replaced began to age when the import began.
    let lasts_ms = kept_ms.saturating_sub(taken.as_secs() / 60 * 60_000);
    let keys = if prefix.is_empty() { Keys::All } else { Keys::Prefix(prefix) };
    Some(
        UndoCommand::restore(context, cluster, &scope, counts.index_before, keys)
            .within(Duration::from_millis(lasts_ms)),
    )
}

async fn prepare(context: &Context, arguments: &Arguments) -> Result<Prepared, CliError> {
    let prefix = arguments.prefix()?;
    let mut options = Options { note: arguments.note.note()?, ..Options::default() };
    if arguments.non_atomic {
        options.mode = Mode::Batches;
    }
    if let Some(timeout) = context.global.timeout {
        // A load survives an outage of this length.
        options.idle_timeout = timeout.clamp(options.idle_timeout, LOAD_IDLE_MAX);
    }

    let (input, _downloads) = open(context, arguments, prefix.clone()).await?;
    let client = context.client(&arguments.target)?;
    let found = describe(&client, &arguments.target.collection, arguments.create).await?;
    let exists = found.is_some();
    let settings = found.and_then(|found| found.collection?.settings).unwrap_or_default();

    let skip = Skip {
        too_large: arguments.skip_too_large,
        bad_lines: arguments.skip_bad_lines,
        with_files: !arguments.values,
        value_bytes_max: settings.value_bytes_max,
    };
    let checked = Arc::new(check(context, input, skip, !context.global.dry_run).await?);
    if arguments.digest.is_none() {
        doubt_unterminated(context, &checked.plan.unterminated, arguments.replace)?;
    }

    if arguments.replace {
        // Any other input gets the default limit of the importer.
        let is_complete = checked.plan.marks_its_end || arguments.digest.is_some();
        let removed_max = arguments.max_removed.or(is_complete.then_some(RemovedMax::ALL));
        let replacement = Replacement { prefix: prefix.clone(), removed_max, allow_empty: false };
        replacement.check_input(checked.plan.records)?;
        options.replace = Some(replacement);
    }

    Ok(Prepared { client, checked, options, exists, settings, prefix, _downloads })
}

/// Warns of CSV files that do not end with a newline. That is valid, but nearly every truncated
/// file lacks the newline. An import with --replace often runs unattended, so it is refused
/// instead.
fn doubt_unterminated(context: &Context, files: &Listing, replaces: bool) -> Result<(), CliError> {
    if files.count == 0 {
        return Ok(());
    }
    let message =
        format!("the last row has no newline, and may be cut short, in\n{}", files.text());
    if replaces {
        let hint = "if the file is whole, end it with a newline, or pass its --digest";
        return Err(CliError::refused("truncated_input", message, hint));
    }
    context.output.note(&message);
    Ok(())
}

impl Prepared {
    async fn write(
        &self,
        context: &Context,
        collection: &CollectionName,
    ) -> Result<(Counts, Listing), CliError> {
        if !self.exists {
            create(&self.client, collection).await?;
        }

        let upload = context.patient(&self.client).upload(&collection.namespace);
        let uploading = files::upload_exported(&self.checked.input, upload);
        context.cancellation.run_until_cancelled(uploading).await.ok_or_else(cancelled)??;

        let mode = self.options.mode;
        if mode == Mode::Batches
            && let Some(replacement) = &self.options.replace
            && replacement.removed_max != Some(RemovedMax::ALL)
        {
            // The importer checks the limit only after its puts, and plain batches cannot be rolled
            // back.
            let (counts, _) = self.import(context, collection, Mode::DryRun).await?;
            counts.check(replacement)?;
        }

        let imported = self.import(context, collection, mode).await;
        match &imported {
            Ok(_) => {}
            Err(_) if mode == Mode::Batches => context.output.note(
                "the same command continues the import; it does not write equal records again",
            ),
            Err(error) if error.exit == EXIT_UNKNOWN || error.exit == EXIT_DEFECT => {}
            Err(_) => context.output.note("nothing was written"),
        }
        imported
    }

    /// Runs the import in this mode. Returns its counts, and the files that could not be read.
    async fn import(
        &self,
        context: &Context,
        collection: &CollectionName,
        mode: Mode,
    ) -> Result<(Counts, Listing), CliError> {
        let activity = if mode == Mode::DryRun { "comparing" } else { "importing" };
        let progress = Progress::bytes(context.output, activity, self.checked.plan.bytes);
        let on_progress = Arc::new(move |counts: &Counts| {
            progress.set(counts.written_bytes + counts.unchanged_bytes)
        });
        let options = Options { mode, on_progress, ..self.options.clone() };
        let replaces = options.replace.is_some();
        let checked = self.checked.clone();
        let client = context.patient(&self.client);
        client.import(collection, options, move |feed| checked.feed(feed, replaces)).await
    }
}

fn cancelled() -> Failure {
    Failure::new(Code::Cancelled, "it was cancelled; nothing was changed")
}

/// Adds a hint that names the flag which would avoid the error.
fn with_hint(error: CliError, arguments: &Arguments) -> CliError {
    let hint = match Code::parse(error.code) {
        Some(Code::ImportAborted) => {
            "run it again; it survives longer outages with --timeout 10m, and with --non-atomic it can be resumed"
        }
        Some(Code::MergeConflict) => {
            "run it again; --non-atomic overwrites what other clients write"
        }
        Some(Code::TooManyRemoved) if arguments.max_removed.is_none() => {
            "the input may be incomplete; if it is not, pass a higher limit than 10% with --max-removed"
        }
        Some(Code::TooManyRemoved) => "check that the input is complete, or raise --max-removed",
        _ => return error,
    };
    CliError { hint: hint.to_owned(), ..error }
}

/// Opens the input. Also returns the temporary copies that it reads, which the caller must keep.
async fn open(
    context: &Context,
    arguments: &Arguments,
    prefix: Bytes,
) -> Result<(Input, Vec<tempfile::NamedTempFile>), CliError> {
    let mut paths = Vec::new();
    let mut copies = Vec::new();
    for source in &arguments.paths {
        match source {
            Location::Local(path) if arguments.digest.is_none() => paths.push(path.clone()),
            _ => {
                let copy = content::spool(context, source, arguments.digest.clone()).await?;
                paths.push(copy.path().to_owned());
                copies.push(copy);
            }
        }
    }

    let Arguments { format, object, follow_links, .. } = *arguments;
    let key = arguments.key.clone();
    // This blocks until stdin reaches EOF.
    let choosing = tokio::task::spawn_blocking(move || {
        Input::choose(Wanted {
            paths: &paths,
            format,
            key: &key,
            is_object: object,
            prefix: &prefix,
            follow_links,
        })
    });
    let input = choosing.await.map_err(CliError::defect)??;

    if arguments.replace && arguments.skip_too_large && !matches!(input, Input::Tree(_)) {
        return Err(CliError::usage(
            "--replace cannot skip lines: it would remove their records",
            "omit --skip-too-large",
        ));
    }
    Ok((input, copies))
}

fn require_all(collection: &CollectionName, unread: &Listing) -> Result<(), CliError> {
    match unread.count {
        0 => Ok(()),
        _ => Err(CliError::incomplete(
            format!("could not read everything; {collection} lacks\n{}", unread.text()),
            "run the same command again when these can be read",
        )),
    }
}

/// The collection; None if it must be created.
async fn describe(
    client: &Client,
    collection: &CollectionName,
    create: bool,
) -> Result<Option<v1::DescribeCollectionResponse>, CliError> {
    match client.describe_collection(collection).await {
        Ok(found) => Ok(Some(found)),
        Err(failure) if !is_missing(&failure) => Err(failure.into()),
        Err(_) if create => Ok(None),
        Err(failure) => {
            Err(failure.hint("--create creates the namespace and the collection").into())
        }
    }
}

pub fn is_missing(failure: &Failure) -> bool {
    matches!(failure.code, Code::NamespaceNotFound | Code::CollectionNotFound)
}

/// Creates the namespace and the collection, unless they exist.
async fn create(client: &Client, collection: &CollectionName) -> Result<(), CliError> {
    let there = |failure: &Failure| failure.code == Code::AlreadyExists;
    if let Err(failure) = client.create_namespace(&collection.namespace).await
        && !there(&failure)
    {
        return Err(failure.into());
    }
    match client.create_collection(collection).await {
        Err(failure) if !there(&failure) => Err(failure.into()),
        _ => Ok(()),
    }
}

/// Checks the whole input, and lists what will be skipped. `sorts`: also sort its documents.
async fn check(
    context: &Context,
    input: Input,
    skip: Skip,
    sorts: bool,
) -> Result<Checked, CliError> {
    let progress = Progress::unbounded(context.output, "checking the input");
    let checking = tokio::task::spawn_blocking(move || {
        let (plan, sorter) =
            match plan_and_sort(&input, skip, sorts.then(Sorter::default), &progress) {
                // The sorter may have taken the temporary space that the check itself needs.
                Err(error) if sorts && error.is_about_file() => {
                    plan_and_sort(&input, skip, None, &progress)?
                }
                planned => planned?,
            };
        let is_usable = input.has_same_documents(&plan);
        let sorted = match sorter {
            Some(sorter) if is_usable => sorter.finish().ok(),
            _ => None,
        };
        Ok::<_, CliError>(Checked { input, plan, skip, sorted })
    });

    let checked = checking.await.map_err(CliError::defect)??;
    let plan = &checked.plan;
    for (listing, what) in [
        (&plan.too_large, "over the limits"),
        (&plan.bad_lines, "bad lines"),
        (&plan.special, "neither files nor directories"),
    ] {
        if listing.count > 0 {
            let count = listing.count;
            let names = listing.text();
            context.output.note(&format!("skipped, {what}: {count}\n{names}"));
        }
    }
    Ok(checked)
}

/// Checks the input, and adds its documents to the sorter. Sorting only saves time, so the sorter
/// is dropped if it has no temporary space, or the input is too large.
fn plan_and_sort(
    input: &Input,
    skip: Skip,
    mut sorter: Option<Sorter>,
    progress: &Progress,
) -> Result<(Plan, Option<Sorter>), CliError> {
    let mut shown_bytes = 0;
    let plan = input.plan(skip, &mut |Seen { bytes, record }| {
        if bytes >= shown_bytes + PROGRESS_STEP_BYTES {
            shown_bytes = bytes;
            progress.set(bytes);
        }
        if let Some(record) = record {
            if bytes > IMPORT_SORTED_BYTES_MAX {
                sorter = None;
            }
            if let Some(sorting) = &mut sorter {
                let added = sorting.add(record.into());
                if added.is_err() {
                    sorter = None;
                }
            }
        }
    })?;
    Ok((plan, sorter))
}

/// The result of an import.
struct Report<'a> {
    collection: &'a CollectionName,
    plan: &'a Plan,
    counts: &'a Counts,
    unread: &'a Listing,
    is_atomic: bool,
    seconds: f64,
}

impl Report<'_> {
    fn document(&self) -> Value {
        let Report { collection, plan, counts, unread, is_atomic, seconds } = self;
        json!({
            "collection": collection.to_string(),
            "dry_run": false,
            "atomic": is_atomic,
            "index": counts.index,
            "records": counts.records(),
            "bytes": counts.written_bytes + counts.unchanged_bytes,
            "new_records": counts.new_records,
            "changed_records": counts.changed_records,
            "written_records": counts.written_records(),
            "written_bytes": counts.written_bytes,
            "unchanged_records": counts.unchanged_records,
            "unchanged_bytes": counts.unchanged_bytes,
            "removed_records": counts.removed_records,
            "skipped_expired_records": counts.expired_records,
            "skipped_too_large_records": plan.too_large.count,
            "skipped_too_large": plan.too_large.names,
            "skipped_bad_lines": plan.bad_lines.count,
            "skipped_bad": plan.bad_lines.names,
            "skipped_special_files": plan.special.count,
            "skipped_special": plan.special.names,
            "unread_files": unread.count,
            "unread": unread.names,
            "seconds": seconds,
        })
    }

    fn text(&self) -> String {
        let Report { collection, counts, seconds, .. } = self;
        // Below a millisecond, a rate is meaningless.
        let rate = (counts.written_bytes as f64 / seconds.max(0.001)) as u64;
        let mut text = format!(
            "imported into {collection}: {} records, {} in {seconds:.1} s ({})",
            counts.written_records(),
            text::size(counts.written_bytes),
            text::rate(rate),
        );
        if counts.unchanged_records > 0 {
            let unchanged = counts.unchanged_records;
            text.push_str(&format!("; {unchanged} were already in the collection"));
        }
        if counts.removed_records > 0 {
            text.push_str(&format!("; {} removed", counts.removed_records));
        }
        self.add_skipped(text)
    }

    fn dry_run_text(&self) -> String {
        let Counts { new_records, changed_records, unchanged_records, removed_records, .. } =
            self.counts;
        self.add_skipped(format!(
            "would import into {}: {new_records} new, {changed_records} changed, \
             {unchanged_records} equal, {removed_records} removed; nothing was written",
            self.collection,
        ))
    }

    fn add_skipped(&self, mut text: String) -> String {
        let skipped =
            self.plan.too_large.count + self.plan.bad_lines.count + self.plan.special.count;
        if skipped > 0 {
            text.push_str(&format!("; {skipped} skipped"));
        }
        if self.counts.expired_records > 0 {
            text.push_str(&format!("; {} had expired", self.counts.expired_records));
        }
        text
    }
}
