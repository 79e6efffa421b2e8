//! `watch` streams the changes of a collection or namespace. `slot` manages slots, which retain the
//! changes that a watcher has not read yet.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::json;

use super::address::{self, Address, Scoped};
use super::context::Context;
use super::failure::CliError;
use super::{parse, record_json, text};
use ratoon_api::documents::set_key;
use ratoon_api::types::{Name, Retry, Revision, Scope, parse_watch_cursor, watch_cursor_text};
use ratoon_api::v1::{self, event::Kind};
use ratoon_client::{Client, WatchOptions};

/// A slot is advanced this long after an event, and otherwise only to keep it alive.
const SLOT_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_SLOT_INTERVAL: Duration = Duration::from_secs(600);

const EXAMPLES: &str = "\
Prints one line for each change, in commit order: index, operation, collection, key
and value. The changes of one batch or merge have the same index. A record whose TTL runs out
is reported as `expire`. The operation `enter` announces a collection that already has records,
such as a clone; they are printed only with --content.

With --json, each line has a cursor; without it, only the lines of --progress do. The same command
with --cursor resumes after that line, even in the middle of a batch.

The watch survives the loss of nodes, and waits while the cluster is down. It never skips a
change: if one is no longer stored, it fails with below_gc_horizon.

Examples:
  ratoon watch prod/users                     every version from now on
  ratoon watch prod --after -10m --json       a whole namespace
  ratoon watch prod/users --prefix a          only keys that begin with a
  ratoon watch prod/users --content           all records, then their changes
  ratoon watch prod --slot search --no-follow what has changed since the last run";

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
    #[arg(long, conflicts_with = "slot")]
    cursor: Option<String>,
    /// Print each changed key with its newest value, instead of every version.
    #[arg(long)]
    latest: bool,
    /// Resume from this slot, even beyond the retained history, and advance it after printing. The
    /// slot is created if necessary. Implies --latest.
    #[arg(long, value_name = "NAME", conflicts_with = "from", value_parser = parse::name)]
    slot: Option<Name>,
    /// Start with all existing records, as puts. With --slot, each run starts with them until one
    /// run has printed them all, and again if the slot is lost.
    #[arg(long)]
    content: bool,
    /// Only keys with this prefix.
    #[arg(long, value_name = "KEY")]
    prefix: Option<OsString>,
    /// Also print the value that each change replaces.
    #[arg(long, conflicts_with_all = ["latest", "slot"])]
    previous: bool,
    /// Exit when there are no more changes.
    #[arg(long)]
    no_follow: bool,
    /// Also print `progress` lines: all changes up to their index were printed.
    #[arg(long)]
    progress: bool,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let Arguments {
        target,
        from,
        cursor,
        latest,
        slot,
        content,
        prefix,
        previous,
        no_follow,
        progress,
    } = arguments;
    let client = context.client_of(target.prefix.as_deref())?;
    let scope = &target.scope;
    let mut options = WatchOptions {
        from: from.unwrap_or_default(),
        cursor: cursor.as_deref().map(parse_watch_cursor).transpose()?.unwrap_or_default(),
        latest,
        with_content: content,
        prefix: parse::key_bound(&prefix.unwrap_or_default(), false)?,
        with_previous: previous,
        ..WatchOptions::default()
    };
    let mut placeholder = match &slot {
        Some(slot) => open_slot(&client, scope, slot, &mut options).await?,
        None => None,
    };
    let mut watch = client.watch(scope, options);
    let mut has_begun = false;
    let mut moved_at = Instant::now();
    let mut interval = IDLE_SLOT_INTERVAL;
    loop {
        let response = match watch.next().await {
            Err(failure) if has_begun && !no_follow && failure.retry != Retry::Never => {
                context.output.note(&format!("waiting: {}", failure.message));
                continue;
            }
            response => response?,
        };
        has_begun = true;
        let line = |event| event_line(event, &scope.namespace, context.output.json);
        let mut lines: Vec<String> = response.events.iter().map(line).collect();
        if !lines.is_empty() {
            interval = SLOT_INTERVAL;
        }
        if progress && response.index > 0 {
            let cursor = watch_cursor_text(&response.cursor);
            lines.push(match context.output.json {
                true => {
                    json!({"op": "progress", "index": response.index, "cursor": cursor}).to_string()
                }
                false => format!("{}\tprogress\t{cursor}", response.index),
            });
        }
        context.output.line(&lines.join("\n"))?;
        let is_last = no_follow && response.caught_up;
        let replaced = if response.index > 0 { placeholder.take() } else { None };
        if let Some((slot, placeholder)) = slot.as_ref().zip(replaced) {
            client.set_slot(scope, slot, response.index, 0).await?;
            client.drop_slot(&scope.namespace, &placeholder).await?;
        }
        let is_due = response.index > 0 && (is_last || moved_at.elapsed() >= interval);
        if is_due && let Some(slot) = &slot {
            match client.set_slot(scope, slot, response.index, 0).await {
                Ok(_) => {
                    moved_at = Instant::now();
                    interval = IDLE_SLOT_INTERVAL;
                }
                Err(failure) if is_last || failure.retry == Retry::Never => {
                    return Err(failure.into());
                }
                // The slot is advanced after the next response instead.
                Err(_) => {}
            }
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Sets where a watch with a slot starts. If the watch must first print the existing content, this
/// returns a placeholder slot. The placeholder retains the changes meanwhile, so that an
/// interrupted run does not look complete.
async fn open_slot(
    client: &Client,
    scope: &Scope,
    slot: &Name,
    options: &mut WatchOptions,
) -> Result<Option<Name>, CliError> {
    let placeholder = Name::temporary(crc32c::crc32c(slot.as_str().as_bytes()));
    let slots = client.list_slots().await?;
    let is_here = |it: &&v1::Slot| it.scope.split('/').next() == Some(scope.namespace.as_str());
    let find = |name: &Name| slots.iter().filter(is_here).find(|it| it.name == name.as_str());
    options.latest = true;
    if find(&placeholder).is_some() || (options.with_content && find(slot).is_none_or(|it| it.lost))
    {
        client.set_slot(scope, &placeholder, 0, 0).await?;
        options.with_content = true;
        return Ok(Some(placeholder));
    }
    options.from = Revision::Index(client.set_slot(scope, slot, 0, 0).await?);
    options.has_content = true;
    Ok(None)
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

#[derive(Debug, Subcommand)]
pub enum SlotVerb {
    /// Create a slot, or advance it. It retains the keys that change after its index.
    Set {
        /// A namespace or a collection.
        #[arg(value_name = "NS[/NAME]", value_parser = address::scope)]
        target: Scoped,
        /// Name of the slot, unique in the namespace.
        #[arg(value_parser = parse::name)]
        slot: Name,
        /// The slot's index in the Raft log; by default, a new slot starts now.
        #[arg(long)]
        index: Option<u64>,
        /// The slot is lost when a collection's changes exceed this size; by default 1GiB.
        #[arg(long, value_name = "SIZE", value_parser = parse::byte_count)]
        max_size: Option<u64>,
    },
    /// List the slots of watches, and of mirrors and copies in other clusters.
    List,
    /// Remove a slot.
    Drop {
        /// The namespace and the name of the slot.
        #[arg(value_name = "NS/SLOT", value_parser = address::collection)]
        slot: Address,
    },
}

pub async fn run_slot(context: &Context, verb: SlotVerb) -> Result<(), CliError> {
    let output = context.output;
    match verb {
        SlotVerb::Set { target, slot, index, max_size } => {
            let client = context.client_of(target.prefix.as_deref())?;
            let index = client
                .set_slot(&target.scope, &slot, index.unwrap_or(0), max_size.unwrap_or(0))
                .await?;
            output.result(
                json!({"slot": slot.as_str(), "index": index}),
                &format!("slot {slot} is at index {index}"),
            )
        }
        SlotVerb::List => {
            let slots = context.default_client()?.list_slots().await?;
            let rows = slots.iter().cloned().map(|slot| {
                let note = match (slot.lost, slot.lag_ms_max) {
                    (true, _) => "lost".to_owned(),
                    (false, 0) => String::new(),
                    (false, ms) => format!("max lag {}", text::duration(ms)),
                };
                let name =
                    format!("{}/{}", slot.scope.split('/').next().unwrap_or_default(), slot.name);
                vec![
                    name,
                    slot.scope,
                    slot.client,
                    slot.index.to_string(),
                    text::time(slot.unix_ms),
                    note,
                ]
            });
            let table = text::table(
                &["SLOT", "FOR", "CLIENT", "INDEX", "LAST SET", "NOTE"],
                &[3],
                rows.collect(),
            );
            context.list_result(slots.is_empty(), json!({"slots": slots}), &table).await
        }
        SlotVerb::Drop { slot } => {
            let client = context.client(&slot)?;
            let slot = slot.collection;
            let index = client.drop_slot(&slot.namespace, &slot.name).await?;
            output.result(
                json!({"slot": slot.name.as_str(), "index": index}),
                &format!("dropped slot {slot}"),
            )
        }
    }
}
