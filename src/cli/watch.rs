//! `watch` streams the changes of a collection or namespace. With a name, the cluster stores its
//! position, and retains the changes that it has not printed yet.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;

use super::address::{self, Scoped};
use super::context::Context;
use super::failure::CliError;
use super::{parse, record_json, text};
use ratoon_api::documents::set_key;
use ratoon_api::types::{Name, Retry, Revision, parse_watch_cursor, watch_cursor_text};
use ratoon_api::v1::{self, event::Kind};
use ratoon_client::{Client, WatchOptions};

/// A named watch is advanced this long after an event, and otherwise only to keep it alive.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_ADVANCE_INTERVAL: Duration = Duration::from_secs(600);

const EXAMPLES: &str = "\
Prints one line for each change, in commit order: index, operation, collection, key
and value. The changes of one batch or merge have the same index. A record whose TTL runs out
is reported as `expire`. The operation `enter` announces a collection that already has records,
such as a clone; they are printed only with --content. The operation `ready` ends the initial content.

With --json, each line has a cursor; without it, only the lines of --progress do. The same command
with --cursor resumes after that line, even in the middle of a batch.

The watch survives the loss of nodes, and waits while the cluster is down. It never skips a
change: if one is no longer stored, it fails with below_gc_horizon.

Examples:
  ratoon watch prod/users                     every version from now on
  ratoon watch prod --after -10m --json       a whole namespace
  ratoon watch prod/users --prefix a          only keys that begin with a
  ratoon watch prod/users --content           all records, then their changes
  ratoon watch prod --name search --no-follow what has changed since the last run
  ratoon watch prod --name search --drop      forget that position";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// A namespace or a collection.
    #[arg(value_name = "NS[/NAME]", value_parser = address::scope)]
    target: Scoped,
    /// Start after this revision: an index, a time, -10m, or a tag.
    #[arg(long = "after", value_name = "REVISION", allow_hyphen_values = true, value_parser = address::bare_revision)]
    from: Option<Revision>,
    /// Resume after the line that had this cursor. It overrides --after.
    #[arg(long, conflicts_with = "name")]
    cursor: Option<String>,
    /// Print each changed key with its newest value, instead of every version.
    #[arg(long)]
    latest: bool,
    /// Store the position under this name, and resume there, even beyond the retained history. A new
    /// name starts now. Implies --latest. `ratoon collection describe` lists the names.
    #[arg(long, conflicts_with = "from", value_parser = parse::name)]
    pub name: Option<Name>,
    /// The named watch is lost when a collection's changes exceed this size; by default 1GiB.
    #[arg(long, value_name = "SIZE", requires = "name", value_parser = parse::byte_count)]
    max_size: Option<u64>,
    /// Remove the named watch instead of running it.
    #[arg(long, requires = "name")]
    pub drop: bool,
    /// Start with all existing records, as puts. With --name, each run starts with them until one
    /// run has printed them all, and again if the watch has lost changes.
    #[arg(long)]
    content: bool,
    /// Only keys with this prefix.
    #[arg(long, value_name = "KEY")]
    prefix: Option<OsString>,
    /// Also print the value that each change replaces.
    #[arg(long, conflicts_with_all = ["latest", "name"])]
    previous: bool,
    /// Exit when there are no more changes.
    #[arg(long)]
    no_follow: bool,
    /// Also print `progress` lines: all changes up to their index were printed.
    #[arg(long)]
    progress: bool,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let Arguments { target, name, no_follow, progress, .. } = &arguments;
    let client = context.client_of(target.prefix.as_deref())?;
    let scope = &target.scope;
    if arguments.drop
        && let Some(name) = name
    {
        let index = client.drop_watch(&scope.namespace, name).await?;
        let response = v1::SetWatchResponse { index, watch_index: 0 };
        return context.output.response(&response, &format!("dropped watch {name}"));
    }

    let options = options(&client, &arguments).await?;
    // An interrupted run must not look complete, so the watch is advanced only after the content.
    let mut needs_content = options.with_content && !options.has_content;
    let mut watch = client.watch(scope, options);
    let mut has_begun = false;
    let mut moved_at = Instant::now();
    let mut interval = IDLE_ADVANCE_INTERVAL;
    loop {
        let response = match watch.next().await {
            Err(failure) if has_begun && !*no_follow && failure.retry != Retry::Never => {
                context.output.note(&format!("waiting: {}", failure.message));
                continue;
            }
            response => response?,
        };
        has_begun = true;
        let line = |event| event_line(event, &scope.namespace, context.output.json);
        let mut lines: Vec<String> = response.events.iter().map(line).collect();
        if !lines.is_empty() {
            interval = ADVANCE_INTERVAL;
        }
        if *progress && response.index > 0 {
            let cursor = watch_cursor_text(&response.cursor);
            lines.push(if context.output.json {
                json!({"op": "progress", "index": response.index, "cursor": cursor}).to_string()
            } else {
                format!("{}\tprogress\t{cursor}", response.index)
            });
        }
        context.output.line(&lines.join("\n"))?;
        let is_last = *no_follow && response.caught_up;
        let is_due =
            response.index > 0 && (is_last || needs_content || moved_at.elapsed() >= interval);
        if is_due && let Some(name) = name {
            match client.advance_watch(scope, name, response.index).await {
                Ok(()) => {
                    needs_content = false;
                    moved_at = Instant::now();
                    interval = IDLE_ADVANCE_INTERVAL;
                }
                Err(failure) if is_last || failure.retry == Retry::Never => {
                    return Err(failure.into());
                }
                // The watch is advanced after the next response instead.
                Err(_) => {}
            }
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Where the watch starts, and what it prints. A named watch is created if necessary.
async fn options(client: &Client, arguments: &Arguments) -> Result<WatchOptions, CliError> {
    let mut options = WatchOptions {
        from: arguments.from.clone().unwrap_or_default(),
        cursor: arguments
            .cursor
            .as_deref()
            .map(parse_watch_cursor)
            .transpose()?
            .unwrap_or_default(),
        latest: arguments.latest,
        with_content: arguments.content,
        prefix: parse::key_bound(&arguments.prefix.clone().unwrap_or_default(), false)?,
        with_previous: arguments.previous,
        ..WatchOptions::default()
    };
    let Some(name) = &arguments.name else { return Ok(options) };

    options.latest = true;
    let scope = &arguments.target.scope;
    match client.open_watch(scope, name, arguments.content, arguments.max_size).await? {
        Some(index) => {
            options.from = Revision::Index(index);
            options.has_content = true;
        }
        None => options.with_content = true,
    }
    Ok(options)
}

fn event_line(event: &v1::Event, namespace: &Name, as_json: bool) -> String {
    let kind = event.kind();
    let collection = format!("{namespace}/{}", event.collection);
    let op = kind.as_str_name().trim_start_matches("KIND_").to_lowercase();
    let record = event.record.clone().unwrap_or_default();
    let key = text::escape(&record.key);
    let end = text::escape(&event.end);
    let previous = format!("{namespace}/{}", event.previous_name);

    if !as_json {
        let rest = match kind {
            Kind::Put => format!("\t{key}\t{}", text::value(&record, text::escape)),
            Kind::Delete | Kind::Expire => format!("\t{key}"),
            Kind::DeleteRange => format!("\t{key}\t{end}"),
            Kind::Rename => format!("\t{previous}"),
            _ => String::new(),
        };
        let replaced = event.previous.as_ref().map(|record| text::value(record, text::escape));
        let replaced = replaced.map(|value| format!("\t{value}")).unwrap_or_default();
        return format!("{}\t{op}\t{collection}{rest}{replaced}", event.index);
    }

    let mut document =
        if kind == Kind::Put { record_json::encode(&record, true) } else { json!({}) };
    match kind {
        Kind::Delete | Kind::Expire => set_key(&mut document, "key", &record.key),
        Kind::DeleteRange => {
            set_key(&mut document, "start", &record.key);
            set_key(&mut document, "end", &event.end);
        }
        Kind::Rename => document["from"] = previous.into(),
        _ => {}
    }
    if let Some(replaced) = &event.previous {
        document["previous"] = record_json::encode(replaced, true);
    }

    document["index"] = event.index.into();
    document["cursor"] = watch_cursor_text(&event.cursor).into();
    document["op"] = op.into();
    document["collection"] = collection.into();
    document["collection_id"] = event.collection_id.into();
    document.to_string()
}
