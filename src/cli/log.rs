//! `log`: looks back at the changes of the cluster, of a namespace or collection, or of one record.

use std::ffi::OsString;
use std::time::{Duration, SystemTime};

use clap::Args;
use serde_json::json;

use super::address::{self, Address, Location, Named};
use super::context::Context;
use super::failure::CliError;
use super::output::documents;
use super::{describe, history, parse, text};
use ratoon_api::types::{HistoryOptions, Index, Name, Note, Revision, Scope};
use ratoon_api::v1::{LogEntry, log_entry::Kind};
use ratoon_client::Client;

/// The number of entries that are shown without --limit or --since.
const LIMIT_DEFAULT: u32 = 20;

const EXAMPLES: &str = "\
For a collection or a namespace, it shows tags, and the changes that `ratoon revert` can undo: merges,
imports, deleted ranges, drops, restores and reverts.

With a key, it shows the versions of that record, one on each line: version, commit time, size in bytes
(or `deleted`) and value, separated by tabs. The exit code is 1 if the history has no version.

Without an argument, it shows an administrator the audit log: every change of the cluster except writes
of single records. The cluster keeps the last 100,000 changes of data, of access, and of clones that
have a TTL or are less than a day old.

Examples:
  ratoon log lake/main
  ratoon log shop/ -n 5
  ratoon log prod/users alice
  ratoon log prod/users@-1d alice -n 1        the version of a day ago
  ratoon log --since 1d --no-clones
  ratoon diff lake/main@4710 lake/main@4711   what the entry with the index 4711 has changed
  ratoon revert lake/main@4711                undo it, and keep later changes";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// The collection, or a whole namespace: NS/. With a key, it may have a revision.
    #[arg(value_name = "NS/NAME", value_parser = address::location_with_revision)]
    target: Option<Location>,
    /// The key of a record.
    #[arg(conflicts_with_all = ["since", "client"])]
    key: Option<OsString>,
    /// Show at most this many changes, the newest ones [default: 20; all with a key or --since].
    #[arg(long, short = 'n', value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Only changes within this period before now, for example 1d.
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    since: Option<Duration>,
    /// Only changes by this client.
    #[arg(long, value_name = "NAME", value_parser = parse::client)]
    client: Option<Name>,
    /// In the audit log, omit clones that have a TTL or were less than a day old.
    #[arg(long, conflicts_with = "target")]
    no_clones: bool,
    /// KEY is given in hexadecimal.
    #[arg(long, requires = "key")]
    key_hex: bool,
    /// Omit the values of the record.
    #[arg(long, requires = "key")]
    no_values: bool,
}

/// The flags of the commands that add to the log.
#[derive(Clone, Debug, Default, Args)]
pub struct NoteFlags {
    /// A message for `ratoon log`.
    #[arg(long, short, value_name = "TEXT")]
    message: Option<String>,
    /// The author to record, if the client's name does not identify them.
    #[arg(long, env = "RATOON_AUTHOR", value_name = "NAME")]
    author: Option<String>,
}

impl NoteFlags {
    pub fn note(&self) -> Result<Note, CliError> {
        let NoteFlags { message, author } = self.clone();
        let note =
            Note { message: message.unwrap_or_default(), author: author.unwrap_or_default() };
        Ok(ratoon_api::proto::note_from(Some(note))?)
    }
}

/// Whether two entries come from the same command, which adds one entry to each collection that it
/// changes.
fn is_same_change(one: &LogEntry, other: &LogEntry) -> bool {
    (one.index, one.kind, &one.tag) == (other.index, other.kind, &other.tag)
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let Some(target) = &arguments.target else {
        let entries = arguments.changes(context, &context.default_client()?, None).await?.concat();
        return context
            .output
            .result(json!({"entries": documents(&entries)}), &audit_table(&entries));
    };
    if let Some(key) = &arguments.key {
        return versions(context, target, key, &arguments).await;
    }
    if target.revision != Revision::Now {
        let message = "only the log of a key takes a revision";
        return Err(CliError::usage(
            message,
            format!("write {}, with --since if needed", target.what),
        ));
    }

    let client = context.client_of(target.profile.as_deref())?;
    let changes = arguments.changes(context, &client, Some(&target.what.scope())).await?;
    let mut shown = Vec::from_iter(changes.iter().map(|entries| paragraph(entries))).join("\n\n");
    if shown.is_empty() {
        shown = "no tags, and no changes but those of single records".to_owned();
    }
    context.output.result(json!({"entries": documents(&changes.concat())}), &shown)
}

async fn versions(
    context: &Context,
    Location { profile, what, revision }: &Location,
    key: &OsString,
    arguments: &Arguments,
) -> Result<(), CliError> {
    let Named::Collection(collection) = what.clone() else {
        return Err(CliError::usage("a namespace has no keys", "name one of its collections"));
    };
    let target = Address { profile: profile.clone(), collection, revision: revision.clone() };
    let options = HistoryOptions {
        key: parse::key(key, arguments.key_hex)?,
        keys_only: arguments.no_values,
        revision: revision.clone(),
        limit: arguments.limit.unwrap_or(0),
        ..HistoryOptions::default()
    };
    history::print(context, &target, options).await
}

impl Arguments {
    /// The changes that the flags select, newest first, each with its entries in all collections.
    async fn changes(
        &self,
        context: &Context,
        client: &Client,
        scope: Option<&Scope>,
    ) -> Result<Vec<Vec<LogEntry>>, CliError> {
        let limit_default = if self.since.is_some() { u32::MAX } else { LIMIT_DEFAULT };
        let limit = self.limit.unwrap_or(limit_default) as usize;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let from_unix_ms =
            self.since.map_or(0, |since| parse::milliseconds(now.saturating_sub(since)));

        let mut changes = Vec::new();
        let mut before: Index = 0;
        loop {
            let mut page = client.log(scope, before).await?;
            let is_last = page.next == 0 || page.entries.iter().all(|it| it.unix_ms < from_unix_ms);
            page.entries.retain(|entry| entry.unix_ms >= from_unix_ms && self.selects(entry));
            page.entries.sort_by_key(|entry| {
                (std::cmp::Reverse(entry.index), entry.kind, entry.tag.clone())
            });
            changes.extend(page.entries.chunk_by(is_same_change).map(<[_]>::to_vec));
            if is_last || changes.len() > limit {
                break;
            }
            before = page.next;
        }

        if changes.len() > limit {
            changes.truncate(limit);
            context.output.note("there are older entries; --limit shows more");
        }
        Ok(changes)
    }

    fn selects(&self, entry: &LogEntry) -> bool {
        let is_of_client = self.client.as_ref().is_none_or(|name| entry.client == name.as_str());
        is_of_client && !(self.no_clones && entry.of_clone)
    }
}

fn audit_table(entries: &[LogEntry]) -> String {
    let rows = entries.iter().map(|LogEntry { index, unix_ms, client, action, object, .. }| {
        let client = if client.is_empty() { "-" } else { client };
        vec![index.to_string(), text::time(*unix_ms), client.into(), action.into(), object.into()]
    });
    text::table(&["INDEX", "TIME", "CLIENT", "ACTION", "OBJECT"], &[0], rows.collect())
}

/// One change, with its entries in all collections.
fn paragraph(entries: &[LogEntry]) -> String {
    let first = &entries[0];
    let who = match text::printable(first.author.as_bytes()) {
        author if author.is_empty() => first.client.clone(),
        author => format!("{author} (client {})", first.client),
    };
    let what = match first.kind() {
        Kind::Tag => format!("tag {}", first.tag),
        Kind::Revert => format!("revert of @{}", first.reverted_index()),
        kind => kind.name(),
    };
    let mut lines =
        vec![format!("@{}  {}  {what} by {who}", first.index, text::time(first.unix_ms))];
    lines.extend(
        first.message.lines().map(|line| format!("    {}", text::printable(line.as_bytes()))),
    );
    lines.extend(entries.iter().filter(|entry| entry.kind() != Kind::Tag).map(effect));

    // The change can be reverted as long as each of its entries can.
    if let Some(until) = entries.iter().map(|entry| entry.undo_unix_ms).min().flatten() {
        lines.push(format!("  can be reverted until {}", text::time(until)));
    }
    lines.join("\n")
}

/// What an entry has done to its collection, as an indented line.
pub fn summary(entry: &LogEntry) -> String {
    let name = describe::full_name(entry.collection.as_ref());
    let records = text::counted(entry.changed, "record");
    match entry {
        LogEntry { added: true, is_estimate: true, .. } => format!("  {name}: added"),
        LogEntry { dropped: true, is_estimate: true, .. } => format!("  {name}: dropped"),
        LogEntry { is_estimate: true, .. } => format!("  {name}: all records"),
        LogEntry { added: true, .. } => format!("  {name}: added with {records}"),
        LogEntry { dropped: true, .. } => format!("  {name}: dropped with {records}"),
        LogEntry { renamed_from: Some(old), .. } => {
            format!("  {name}: renamed from {old}, {records} changed")
        }
        LogEntry { object, .. } if !object.is_empty() => format!("  {name}: the keys {object}"),
        _ if entry.kind() == Kind::Delete => format!("  {name}: all {records}"),
        _ => format!("  {name}: {records} changed"),
    }
}

fn effect(entry: &LogEntry) -> String {
    let mut line = summary(entry);
    if let (Some(from), Some(index)) = (&entry.from, entry.from_index) {
        line += &format!(", from {}@{index}", describe::full_name(Some(from)));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use ratoon_api::v1::CollectionName;

    #[test]
    fn a_change_names_its_author_its_reason_and_the_way_back() {
        let name =
            |name: &str| Some(CollectionName { namespace: "lake".into(), name: name.into() });
        let entry = LogEntry {
            kind: Kind::Merge.into(),
            index: 9,
            collection: name("main"),
            client: "ci".into(),
            author: "Ada".into(),
            message: "Fix delays\n\x1b[2J".into(),
            from: name("fix"),
            from_index: Some(7),
            changed: 3,
            undo_index: Some(8),
            undo_unix_ms: Some(0),
            ..LogEntry::default()
        };
        let shown = paragraph(&[entry]);
        assert!(
            shown.contains("merge by Ada (client ci)\n    Fix delays\n") && !shown.contains('\x1b')
        );
        assert!(shown.contains(
            "lake/main: 3 records changed, from lake/fix@7\n  can be reverted until 1970"
        ));
    }
}
