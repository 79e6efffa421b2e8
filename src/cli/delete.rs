//! `delete`: deletes one record, or a range of keys.

use std::ffi::OsString;

use bytes::Bytes;
use clap::{ArgAction, ArgGroup, Args};
use serde_json::json;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::parse;
use ratoon_api::types::{DeleteRange, Write};

const EXAMPLES: &str = "\
Examples:
  ratoon delete prod/users alice
  ratoon delete prod/users alice --if-version 41
  ratoon delete prod/users --prefix test/          all keys with this prefix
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
    target: Address,
    /// The key.
    key: Option<OsString>,
    /// Delete all keys with this prefix.
    #[arg(long)]
    prefix: Option<OsString>,
    /// Delete all keys from FROM up to TO, exclusive; either may be empty.
    #[arg(long, num_args = 2, value_names = ["FROM", "TO"], action = ArgAction::Set)]
    range: Vec<OsString>,
    /// Keys are hexadecimal digits.
    #[arg(long)]
    key_hex: bool,
    /// Delete only if the record has this version.
    #[arg(long, value_name = "VERSION", conflicts_with_all = ["prefix", "range"])]
    if_version: Option<u64>,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let bound = |text| parse::key_bound(text, arguments.key_hex);
    match (&arguments.key, &arguments.prefix, &arguments.range[..]) {
        (Some(key), _, _) => {
            let key = parse::key(key, arguments.key_hex)?;
            delete_one(context, &arguments, key).await
        }
        (None, Some(prefix), _) => {
            let start = bound(prefix)?;
            let end = parse::prefix_end(&start);
            delete_range(context, &arguments, start, end).await
        }
        (None, None, [from, to]) => {
            delete_range(context, &arguments, bound(from)?, bound(to)?).await
        }
        (None, None, _) => unreachable!("clap requires a key, a prefix or a range of two"),
    }
}

async fn delete_one(context: &Context, arguments: &Arguments, key: Bytes) -> Result<(), CliError> {
    let collection = &arguments.target.collection;
    let mut write = Write::delete(collection, key.clone());
    if let Some(version) = arguments.if_version {
        write = write.if_version(version);
    }
    let written = context.client(&arguments.target)?.write([write]).await?;
    if written.existed != [true] {
        return Err(CliError::record_not_found(collection, &key));
    }
    context.output.result(json!({"existed": true, "index": written.version}), "deleted")
}

async fn delete_range(
    context: &Context,
    arguments: &Arguments,
    start: Bytes,
    end: Bytes,
) -> Result<(), CliError> {
    if start.is_empty() && end.is_empty() {
        return Err(CliError::usage(
            "this selects every key of the collection",
            format!("`ratoon collection truncate {}` removes all", arguments.target.collection),
        ));
    }
    let range = DeleteRange { collection: arguments.target.collection.clone(), start, end };
    let index = context.client(&arguments.target)?.delete_range(&range).await?;
    context.output.result(json!({"index": index}), "deleted the range")
}
