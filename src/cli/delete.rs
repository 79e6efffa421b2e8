//! `delete`: deletes one record, or a range of keys.

use std::ffi::OsString;

use clap::{ArgAction, ArgGroup, Args};
use serde_json::json;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::parse;
use ratoon_api::types::{Condition, DeleteRange, KeyBounds, Write};

const EXAMPLES: &str = "\
Deleting a directory, a prefix or a range is atomic, and needs the grant NS=own.

Examples:
  ratoon delete prod/users alice
  ratoon delete prod/users alice --if-version 41
  ratoon delete lab/models v1 -r                   the directory v1/
  ratoon delete prod/users --prefix test/          all keys with this prefix
  ratoon delete prod/users --prefix t --dry-run    only count and list them
  ratoon delete prod/users --range alice bob       from alice to before bob
  ratoon delete prod/users --range zoe ''          zoe and all after it

Exit code 1: the record does not exist, or it has another version. Deleting a range without records
succeeds.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
#[command(
    override_usage = "ratoon delete [OPTIONS] <NS/NAME> <KEY|--prefix <PREFIX>|--range <FROM> <TO>>"
)]
#[command(group(ArgGroup::new("which").required(true).args(["key", "prefix", "range"])))]
pub struct Arguments {
    /// The collection.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    pub target: Address,
    /// The key.
    key: Option<OsString>,
    /// KEY is a directory: delete all keys below it.
    #[arg(long, short, conflicts_with_all = ["prefix", "range", "if_version"])]
    recursive: bool,
    /// Delete all keys with this prefix.
    #[arg(long)]
    prefix: Option<OsString>,
    /// Delete all keys from FROM up to TO, exclusive; either may be empty.
    #[arg(long, num_args = 2, value_names = ["FROM", "TO"], action = ArgAction::Set)]
    range: Vec<OsString>,
    /// Keys are given in hexadecimal.
    #[arg(long)]
    key_hex: bool,
    /// Delete only if the record has this version.
    #[arg(long, value_name = "VERSION", conflicts_with_all = ["prefix", "range"])]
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
        let KeyBounds { start, end } = match (&self.key, &self.prefix, &self.range[..]) {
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
            (None, None, _) => unreachable!("clap requires a key, a prefix or a range of two"),
        };
        if start.is_empty() && end.is_empty() {
            return Err(CliError::usage(
                "this selects every key of the collection",
                format!("`ratoon collection truncate {collection}` removes all"),
            ));
        }
        Ok(Deletion::Range(DeleteRange { collection, start, end }))
    }
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let deletion = arguments.deletion()?;
    let client = context.client(&arguments.target)?;
    match deletion {
        Deletion::One(write) => {
            let written = client.write([write.clone()]).await?;
            if written.existed != [true] {
                let mut error = CliError::record_not_found(&write.collection, &write.key);
                error.hint += "; if this is a directory, add --recursive";
                return Err(error);
            }
            context.output.result(json!({"existed": true, "index": written.version}), "deleted")
        }
        Deletion::Range(range) => {
            let index = client.delete_range(&range).await?;
            context.output.result(json!({"index": index}), "deleted the range")
        }
    }
}
