//! `import`: writes a directory tree, JSON or CSV into a collection.
//!
//! The whole input is checked before anything is written. An interrupted import is resumed by
//! running it again, whatever has changed since: records that the collection already contains are
//! not written again. Large atomic imports are loads, and begin again. Only `--replace` deletes records.

mod batch;
mod changes;
mod documents;
mod duplicates;
pub(super) mod elements;
mod files;
mod input;
pub(super) mod lines;
mod load;
mod rows;
mod runs;
mod sorter;
mod source;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod tree;
mod write;

use std::ffi::OsString;
use std::sync::Arc;
use std::time::Instant;

use clap::Args;
use futures::FutureExt;
use serde_json::{Value, json};

use self::changes::Replaced;
use self::input::{Input, Plan, Seen, Skip, Wanted};
use self::lines::KeyPath;
use self::load::Others;
use self::sorter::Sorter;
use self::write::{Checked, Clock, Counts, Importer};
use super::address::{self, Address};
use super::context::Context;
use super::end::interrupted;
use super::failure::CliError;
use super::format::Format;
use super::location::{self, Location};
use super::log::NoteFlags;
use super::parse::Share;
use super::progress::Progress;
use super::text::Listing;
use super::{content, dry_run, parse, text};
use ratoon_api::limits::IMPORT_LOADED_BYTES_MAX;
use ratoon_api::types::{Code, CollectionName, Failure, Index, Note, Write};
use ratoon_api::v1;
use ratoon_client::Client;

/// An update of the progress bar reads the clock, which is too costly for each small record.
const PROGRESS_STEP_BYTES: u64 = 64 << 10;

const EXAMPLES: &str = "\
Directories: one record per file. The key is the relative path, the value is the content. With
several directories, the key starts with the name of the directory. Modes, times and empty
directories are not imported. Pipes, sockets, devices and (without --follow-links) symbolic links
are skipped and listed. Files of more than 64 KiB are stored as by `ratoon file put`, and may have
any size.

Files, or `-` for stdin: one record per document. These may be JSON lines, a JSON array, or CSV with
a header, whose rows become JSON objects. The key is the string or integer in the field or column
--key, the value is the document. Files compressed with gzip or zstd are decompressed.

The input is checked first. If a value is over 4 MiB, a line has no key, or two lines have the same
key, all problems are listed and nothing is written. After an interruption or a failure, run the
same command again: records that the collection already has are not written again. Expired records
(--format jsonl) are skipped and counted.

Other records of the collection remain, except with --replace. With --prefix, it removes only
records with this prefix. The grant NS=write suffices.

Two kinds of import are atomic: --replace of a collection that has records, and from 10,001
documents up to 1 GiB into an empty one. No reader sees a part of their changes, and after an
interruption they begin again. Documents of that size are sorted in a temporary file first.
--non-atomic writes in steps instead.

`ratoon log` shows the import. If it has replaced records, the content before it stays readable for 30 days.

Exit code 6: some files could not be read, for example because they had vanished. They are listed,
and the others were imported. --replace then removes nothing.

Examples:
  ratoon import photos/ lab/photos --create
  ratoon import users.jsonl.gz prod/users --key id
  ratoon import products.csv shop/products --key sku --replace --dry-run
  ratoon import products.csv shop/products --key sku --replace --max-removed 5%
  ratoon import events.jsonl lab/events --key meta.event_id --prefix 2026/
  curl https://example.com/feed.json | ratoon import - lab/feed --key id
  ratoon import backup.jsonl lab/copy --format jsonl --create";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Directories; or files or URLs of JSON or CSV, and `-` for stdin.
    #[arg(value_name = "PATH", required = true, num_args = 1.., value_parser = location::readable())]
    pub paths: Vec<Location>,
    /// The collection.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    pub target: Address,
    /// The field or column with the key. A dot selects a nested field, or else is part of a name.
    #[arg(long, value_name = "FIELD")]
    key: Option<KeyPath>,
    /// Format of the input, if it does not follow from the paths and --key.
    #[arg(long)]
    format: Option<Format>,
    /// Prefix for all keys.
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// Create the namespace and the collection if they do not exist.
    #[arg(long)]
    create: bool,
    /// Remove the records that are not in the input.
    #[arg(long)]
    replace: bool,
    /// Refuse to start if --replace would remove more records: a number, or for example 5% of those
    /// that the collection has.
    #[arg(long, value_name = "RECORDS", requires = "replace", value_parser = parse::share)]
    max_removed: Option<Share>,
    /// Write in several steps if the changes exceed one batch (10,000 records, 8 MiB). Readers then see a
    /// part of them, but an interrupted import can be resumed.
    #[arg(long)]
    non_atomic: bool,
    /// In directories, import what symbolic links lead to instead of skipping them.
    #[arg(long)]
    follow_links: bool,
    /// In directories, store files of more than 64 KiB as plain values, too. These end at 4 MiB.
    #[arg(long)]
    values: bool,
    /// Write nothing unless the file or URL has this digest: sha256:HEX or blake3:HEX.
    #[arg(long, value_parser = content::expected_digest)]
    digest: Option<content::ExpectedDigest>,
    /// Skip values over 4 MiB and keys over 4 KiB instead of refusing to start.
    #[arg(long)]
    skip_too_large: bool,
    /// Skip lines without a usable key, and those with the key of an earlier line, instead of
    /// refusing to start.
    #[arg(long, conflicts_with = "replace")]
    skip_bad_lines: bool,
    #[command(flatten)]
    note: NoteFlags,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let prefix = parse::key_bound(&arguments.prefix, false)?;
    let note = arguments.note.note()?;
    let (input, _downloads) = open(context, &arguments, &prefix).await?;
    let collection = &arguments.target.collection;
    let client = context.client(&arguments.target)?;
    let found = describe(&client, collection, arguments.create).await?;
    let (mut now_unix_ms, index) =
        found.as_ref().map_or((0, 0), |found| (found.now_unix_ms, found.index));
    let before = found.and_then(|found| found.collection);
    let settings = before.as_ref().and_then(|found| found.settings.clone()).unwrap_or_default();
    let skip = Skip {
        too_large: arguments.skip_too_large,
        bad_lines: arguments.skip_bad_lines,
        with_files: !arguments.values,
        value_bytes_max: settings.value_bytes_max,
    };
    let is_empty = is_empty(before.as_ref());
    let may_load = (is_empty || arguments.replace) && !arguments.non_atomic;
    let checked = check(context, input, skip, may_load && !context.global.dry_run).await?;
    // If the collection has records, `replace` decides on a load after it has compared them.
    let is_load = may_load && is_empty && load::is_worth_sorting(&checked.input, &checked.plan);
    if arguments.replace && checked.plan.records == 0 {
        return Err(empty_input(collection));
    }
    if before.is_none() && !context.global.dry_run {
        create(&client, collection).await?;
        let created = describe(&client, collection, false).await?;
        now_unix_ms = created.map_or(0, |created| created.now_unix_ms);
    }
    let started = Instant::now();
    if !context.global.dry_run {
        files::upload_exported(
            &checked.input,
            context.patient(&client).upload(&collection.namespace),
        )
        .await?;
    }
    let mut importer = Importer {
        client: context.patient(&client),
        collection: collection.clone(),
        load: None,
        compare: !is_empty,
        content_type: settings.content_type.unwrap_or_default(),
        with_keys: arguments.replace && (context.global.dry_run || !is_load),
        is_dry_run: context.global.dry_run,
        clock: Clock::new(now_unix_ms),
        progress: Progress::bytes(context.output, "importing", checked.plan.bytes),
        interruption: interrupted("").boxed().shared(),
    };
    let plan = checked.plan.clone();
    let (mut counts, unread) = if is_load && !context.global.dry_run {
        let others = if arguments.replace { Others::Forbid } else { Others::Keep };
        load::write(context, &mut importer, checked, others, note.clone()).await?
    } else if arguments.replace || context.global.dry_run {
        Box::pin(replace(context, &mut importer, checked, &prefix, &arguments)).await?
    } else {
        Box::pin(write(context, &importer, checked)).await?
    };
    counts.is_atomic |= is_load;
    drop(importer);
    let report = Report {
        collection,
        plan: &plan,
        counts: &counts,
        unread: &unread,
        seconds: started.elapsed().as_secs_f64(),
    };
    if context.global.dry_run {
        let refusal = refusal(&client, &arguments, &counts, before.is_some()).await?;
        dry_run::report(context, report.document(), &report.dry_run_text(), refusal)?;
    } else {
        log(&client, collection, note, &counts, index).await?;
        context.output.result(report.document(), &report.text())?;
    }
    require_all(collection, &unread)
}

/// Adds an import to the log, unless its load has done so. `before` precedes its first write.
async fn log(
    client: &Client,
    collection: &CollectionName,
    note: Note,
    counts: &Counts,
    before: Index,
) -> Result<(), Failure> {
    let changed = counts.written_records() + counts.removed_records;
    if changed == 0 || counts.is_loaded {
        return Ok(());
    }
    let undo_index = (changed > counts.new_records).then_some(before);
    let logged = client.log_import(collection, note, changed, undo_index).await;
    logged.map(drop).map_err(|failure| {
        let message = format!("the import is complete, but is not in the log: {}", failure.message);
        Failure { message, ..failure }
    })
}

/// Also returns the temporary copies that the input reads.
async fn open(
    context: &Context,
    arguments: &Arguments,
    prefix: &[u8],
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
    let Arguments { format, follow_links, .. } = *arguments;
    let key = arguments.key.as_ref();
    let input = Input::choose(Wanted { paths: &paths, format, key, prefix, follow_links })?;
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

/// Imports without removing anything.
async fn write(
    context: &Context,
    importer: &Importer,
    checked: Checked,
) -> Result<(Counts, Listing), CliError> {
    let records = checked.plan.records;
    let (counts, ended) = importer.write(checked).await;
    if ended.is_err() {
        let done = counts.written_records() + counts.unchanged_records;
        context.output.note(&format!("{done} of {records} records are in the collection"));
    }
    Ok((counts, ended?.unread))
}

/// Compares everything first. Then writes all changes at once, or only counts them.
async fn replace(
    context: &Context,
    importer: &mut Importer,
    checked: Checked,
    prefix: &[u8],
    arguments: &Arguments,
) -> Result<(Counts, Listing), CliError> {
    let (mut counts, mut changes, found) = importer.compare(checked.clone()).await?;
    let Importer { client, collection, .. } = &*importer;
    let replaced = Replaced { importer, prefix, keys: &found.keys };
    if arguments.replace && found.keys.is_empty() && found.unread.count == 0 {
        // It has become empty since it was checked.
        return Err(empty_input(collection));
    }
    // What could not be read may have the keys of records that seem to be gone.
    let removes = arguments.replace && importer.compare && found.unread.count == 0;
    if removes {
        counts.removed_records =
            importer.unless_interrupted(replaced.add_deletions(&mut changes)).await?;
    }
    if !context.global.dry_run {
        require_few_removed(arguments, &counts)?;
    }
    let batch = changes.batch();
    counts.is_atomic = batch.is_some();
    // An empty collection has no content that readers could see a mixture of.
    let mut needs_steps = arguments.replace && batch.is_none() && importer.compare;
    if context.global.dry_run {
        counts.is_atomic |= needs_steps && !arguments.non_atomic;
        return Ok((counts, found.unread));
    }
    if let Some(batch) = batch {
        if importer.unless_interrupted(changes::write(client, batch)).await? {
            return Ok((counts, found.unread));
        }
        needs_steps = arguments.replace;
    }
    let removed = removes.then_some(prefix);
    match needs_steps && !arguments.non_atomic {
        true => {
            let others = removed.map_or(Others::Keep, Others::Remove);
            load::write(context, importer, checked, others, arguments.note.note()?).await
        }
        false => write_in_steps(importer, checked, removed).await,
    }
}

/// Enforces `--max-removed`.
fn require_few_removed(arguments: &Arguments, counts: &Counts) -> Result<(), CliError> {
    let removed = counts.removed_records;
    let existing = counts.unchanged_records + counts.changed_records + removed;
    match arguments.max_removed.map(|share| share.of(existing)) {
        Some(max) if removed > max => Err(CliError::refused(
            "too_many_removed",
            format!("{removed} of {existing} records would be removed; nothing was written"),
            format!("check that the input is complete; --max-removed permits {max}"),
        )),
        _ => Ok(()),
    }
}

/// What would refuse the import, apart from its input. `exists`: the collection need not be created.
async fn refusal(
    client: &Client,
    arguments: &Arguments,
    counts: &Counts,
    exists: bool,
) -> Result<Option<CliError>, CliError> {
    if let Err(refusal) = require_few_removed(arguments, counts) {
        return Ok(Some(refusal));
    }
    if !exists || counts.written_records() + counts.removed_records == 0 {
        return Ok(None);
    }
    // Any key shows whether the collection accepts writes of this client.
    dry_run::refusal_of_write(client, &Write::delete(&arguments.target.collection, "any")).await
}

/// `removed`: the prefix of the records that are removed unless the input has them.
async fn write_in_steps(
    importer: &Importer,
    checked: Checked,
    removed: Option<&[u8]>,
) -> Result<(Counts, Listing), CliError> {
    let (mut counts, ended) = importer.write(checked).await;
    // The input may have changed since the comparison. Then its new content decides.
    let found = ended?;
    if found.unread.count == 0
        && let Some(prefix) = removed
    {
        let replaced = Replaced { importer, prefix, keys: &found.keys };
        counts.removed_records = importer.unless_interrupted(replaced.delete_in_steps()).await?;
    }
    Ok((counts, found.unread))
}

fn empty_input(collection: &CollectionName) -> CliError {
    CliError::refused(
        "empty_input",
        "the input has no records, so --replace would remove everything",
        format!("check the input; `ratoon delete {collection} --prefix PREFIX` removes records"),
    )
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

/// None: it does not exist. An inexact count may be 0 although the collection has records.
fn is_empty(collection: Option<&v1::Collection>) -> bool {
    collection.is_none_or(|found| !found.inexact && found.records == 0)
}

fn is_missing(failure: &Failure) -> bool {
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

/// Checks the whole input, and lists what will be skipped. `sorts`: also sort it, if that pays.
async fn check(
    context: &Context,
    input: Input,
    skip: Skip,
    sorts: bool,
) -> Result<Checked, CliError> {
    let progress = Progress::unbounded(context.output, "checking the input");
    let checking = tokio::task::spawn_blocking(move || {
        let (plan, sorter) = match plan_and_sort(&input, skip, sorts.then(Sorter::new), &progress) {
            // The sorter may have taken the temporary space that the check itself needs.
            Err(error) if sorts && error.is_about_file() => {
                plan_and_sort(&input, skip, None, &progress)?
            }
            planned => planned?,
        };
        let is_usable = load::is_worth_sorting(&input, &plan) && input.has_same_documents(&plan);
        let sorted = match sorter {
            Some(sorter) if is_usable => sorter.finish().ok(),
            _ => None,
        };
        let input = Arc::new(input);
        let plan = Arc::new(plan);
        let sorted = sorted.map(Arc::new);
        Ok::<_, CliError>(Checked { input, plan, skip, sorted })
    });
    // Checking writes nothing, so Ctrl-C may end the process.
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

/// Sorting only saves time. So the sorter is dropped if it has no temporary space, or the input is too large.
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
            if bytes > IMPORT_LOADED_BYTES_MAX {
                sorter = None;
            }
            if let Some(sorting) = &mut sorter {
                let added = sorting.add(record);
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
    seconds: f64,
}

impl Report<'_> {
    fn document(&self) -> Value {
        let Report { collection, plan, counts, unread, seconds } = self;
        json!({
            "collection": collection.to_string(),
            "dry_run": false,
            "atomic": self.counts.is_atomic,
            "records": counts.written_records() + counts.unchanged_records,
            "bytes": counts.written_bytes + counts.unchanged_bytes,
            "new_records": counts.new_records,
            "changed_records": counts.changed_records,
            "written_records": counts.written_records(),
            "written_bytes": counts.written_bytes,
            "unchanged_records": counts.unchanged_records,
            "unchanged_bytes": counts.unchanged_bytes,
            "removed_records": counts.removed_records,
            "superseded_records": counts.superseded_records,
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
        if counts.superseded_records > 0 {
            let kept = counts.superseded_records;
            text.push_str(&format!("; {kept} keep what other clients have written meanwhile"));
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
