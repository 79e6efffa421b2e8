//! `delete`: deletes one record, a range of keys, or all records.

use std::ffi::OsString;
use std::fmt;
use std::time::{Duration, Instant};

use clap::{ArgAction, ArgGroup, Args};
use serde_json::json;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::output::document;
use super::undo::{self, Keys, UndoCommand};
use super::{parse, text};
use ratoon_api::types::{
    Condition, DeleteRange, Failure, KeyBounds, Revision, ScanOptions, ScanShow, Write,
};
use ratoon_api::v1;
use ratoon_client::Client;

/// Deleting a range takes no time, so counting its records must not take long either.
const COUNTING_MAX: Duration = Duration::from_secs(3);

const EXAMPLES: &str = "\
Deleting a directory, a prefix or a range is atomic, and needs the grant NS=own.

Examples:
  ratoon delete prod/users alice
  ratoon delete prod/users alice --if-version 41
  ratoon delete lab/models v1 -r                   the directory v1/
  ratoon delete prod/users --prefix test/          all keys with this prefix
  ratoon delete prod/users --prefix t --dry-run    only count them
  ratoon delete prod/users --range alice bob       from alice to before bob
  ratoon delete prod/users --range zoe ''          zoe and all after it
  ratoon delete prod/users --all                   the empty collection stays

Exit code 1: the record does not exist, or it has another version. Deleting a range without records
succeeds.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
#[command(
    override_usage = "ratoon delete [OPTIONS] <NS/NAME> <KEY|--prefix <PREFIX>|--range <FROM> <TO>|--all>"
)]
#[command(group(ArgGroup::new("which").required(true).args(["key", "prefix", "range", "all"])))]
pub struct Arguments {
    /// The collection.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    pub target: Address,
    /// The key.
    key: Option<OsString>,
    /// KEY is a directory: delete all keys below it.
    #[arg(long, short, conflicts_with_all = ["prefix", "range", "all", "if_version"])]
    recursive: bool,
    /// Delete all keys with this prefix.
    #[arg(long)]
    prefix: Option<OsString>,
    /// Delete all keys from FROM up to TO, exclusive; either may be empty.
    #[arg(long, num_args = 2, value_names = ["FROM", "TO"], action = ArgAction::Set)]
    range: Vec<OsString>,
    /// Delete all keys.
    #[arg(long)]
    all: bool,
    /// Keys are given in hexadecimal.
    #[arg(long)]
    key_hex: bool,
    /// Delete only if the record has this version.
    #[arg(long, value_name = "VERSION", conflicts_with_all = ["prefix", "range", "all"])]
    if_version: Option<u64>,
}

pub enum Deletion {
    One(Write),
    Range(DeleteRange),
}

impl Arguments {
    pub fn deletion(&self) -> Result<Deletion, CliError> {
        let collection = self.target.collection.clone();
        let bound = |text| parse::key_bound(text, self.key_hex);
        let bounds = match (&self.key, &self.prefix, &self.range[..]) {
            (Some(key), _, _) if self.recursive => {
                KeyBounds::of_prefix(parse::directory(key, self.key_hex)?)
            }
            (Some(key), _, _) => {
                let write = Write::delete(&collection, parse::key(key, self.key_hex)?);
                let condition = self.if_version.map_or(Condition::Always, Condition::Version);
                return Ok(Deletion::One(Write { condition, ..write }));
            }
            (None, Some(prefix), _) => KeyBounds::of_prefix(bound(prefix)?),
            (None, None, [from, to]) => KeyBounds { start: bound(from)?, end: bound(to)? },
            (None, None, _) => KeyBounds::default(),
        };
        // An unset variable in a script must not widen the range to all keys.
        if bounds.is_everything() && !self.all {
            let message = "this selects every key of the collection";
            return Err(CliError::usage(message, "pass --all instead if you mean that"));
        }
        let KeyBounds { start, end } = bounds;
        Ok(Deletion::Range(DeleteRange { collection, start, end }))
    }
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let deletion = arguments.deletion()?;
    let client = context.client(&arguments.target)?;
    let cluster = arguments.target.profile.as_deref();
    let name = &arguments.target.collection;
    match deletion {
        Deletion::One(write) => {
            let history = undo::history(&client, name).await?;
            let written = client.write([write.clone()]).await?;
            if written.existed != [true] {
                let mut error = CliError::record_not_found(name, &write.key);
                error.hint += "; if this is a directory, add --recursive";
                return Err(error);
            }
            let index = written.version;
            let undo = UndoCommand::restore(
                context,
                cluster,
                &name.into(),
                index.saturating_sub(1),
                Keys::One(&write.key),
            );
            let shown = format!("deleted {} in {name}", text::escape(&write.key));
            undo::report(
                context,
                document(&v1::DeleteResponse { existed: true, index }),
                &shown,
                [undo.within(history)],
            )
        }
        Deletion::Range(range) => {
            let history = undo::history(&client, name).await?;
            let index = if arguments.all {
                Some(client.delete_all(name).await?)
            } else {
                client.delete_range(&range).await?
            };
            let Some(index) = index else {
                let shown = format!("{name} has no records in that range");
                return undo::report(context, json!({"records": 0, "index": null}), &shown, []);
            };

            // The deletion is done, so the command must not fail now.
            let count = count(&client, &range, Revision::Index(index.saturating_sub(1))).await.ok();
            let records =
                count.as_ref().filter(|count| count.is_complete).map(|count| count.records);
            let count = count.map_or("the range".to_owned(), |count| count.to_string());
            let shown = format!("deleted {count} in {name}, at index {index}");
            let undo = UndoCommand::revert(context, cluster, &name.into(), index).within(history);
            undo::report(context, json!({"records": records, "index": index}), &shown, [undo])
        }
    }
}

pub struct Count {
    pub records: u64,
    is_complete: bool,
}

impl fmt::Display for Count {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit = if self.is_complete { "" } else { "at least " };
        write!(formatter, "{limit}{}", text::counted(self.records, "record"))
    }
}

/// Counts the records in a range. The node does the counting, so no key crosses the network.
pub async fn count(
    client: &Client,
    range: &DeleteRange,
    revision: Revision,
) -> Result<Count, Failure> {
    let DeleteRange { collection, start, end } = range.clone();
    let options =
        ScanOptions { start, end, revision, show: ScanShow::Count, ..ScanOptions::default() };
    let mut pages = client.scan_pages(&collection, options);

    let began = Instant::now();
    let mut records = 0_u64;
    while let Some(page) = pages.next(u64::MAX).await? {
        records = records.saturating_add(page.count);
        if began.elapsed() > COUNTING_MAX && !page.cursor.is_empty() {
            return Ok(Count { records, is_complete: false });
        }
    }
    Ok(Count { records, is_complete: true })
}
