//! `increment`: adds to a counter.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::parse;
use ratoon_api::types::{Expiry, Write};

const EXAMPLES: &str = "\
Prints the new value. A counter is a 64-bit decimal integer; a missing record counts as 0. The
change is atomic. Content type and expiry of an existing record remain unchanged.

Examples:
  ratoon increment shop/counters orders
  ratoon increment shop/stock apples --by -3
  ratoon increment shop/requests alice --ttl 1m    a rate limiter

Exit code 3: the value is not an integer.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// The collection.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    target: Address,
    /// The key, 1 B to 4 KiB.
    key: OsString,
    /// The amount to add.
    #[arg(long, value_name = "NUMBER", default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
    /// If the increment creates the record, that expires after this time.
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    ttl: Option<Duration>,
    /// KEY is given in hexadecimal.
    #[arg(long)]
    key_hex: bool,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let Arguments { target, key, by, ttl, key_hex } = arguments;
    let key = parse::key(&key, key_hex)?;
    let expiry = ttl.map_or(Expiry::Never, |ttl| Expiry::AfterMs(parse::milliseconds(ttl)));
    let write = Write::increment(&target.collection, key, by).expires(expiry);
    let written = context.client(&target)?.write([write]).await?;
    let sum = written.sums.first().ok_or_else(|| CliError::defect("the response has no sum"))?;
    context.output.result(json!({"value": sum}), &sum.to_string())
}
