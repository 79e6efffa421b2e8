//! `scan`: lists records in key order, page by page, all at the same index.

use std::ffi::OsString;

use clap::{ArgAction, Args};
use data_encoding::HEXLOWER;
use serde_json::json;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::{parse, record_json, text};
use ratoon_api::documents::set_key;
use ratoon_api::types::{CollectionName, Record, ScanOptions, ScanShow};
use ratoon_client::{Client, Pages};

/// Records in the first page after a directory was skipped. The next key may begin another one.
const PAGE_AFTER_DIRECTORY: u64 = 16;

const EXAMPLES: &str = "\
Prints key, size of the value or file in bytes, version and content type, separated by tabs. Unprintable
bytes are written \\xNN. Every command accepts a key in this form, in single quotes. With --json,
prints one record per line, with its value. If --limit leaves out records, the last line is
{\"cursor\": ...}.

Examples:
  ratoon scan prod/users --prefix a
  ratoon scan prod/users --range alice bob --keys-only
  ratoon scan lab/models --prefix v2/ --directories like ls
  ratoon scan prod/users --reverse --limit 1        the last record
  ratoon scan prod/users@-10m --prefix a --count    number of records ten minutes ago
  ratoon scan prod/users --limit 100 --json";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// The collection.
    #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::collection_with_revision)]
    target: Address,
    /// Only keys with this prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// Only keys from FROM up to TO, exclusive; either may be empty.
    #[arg(long, num_args = 2, value_names = ["FROM", "TO"], action = ArgAction::Set)]
    range: Vec<OsString>,
    /// List one level below --prefix: the keys that have a further slash appear as one directory.
    #[arg(long, conflicts_with_all = ["limit", "cursor", "reverse", "count"])]
    directories: bool,
    /// Print at most this many records, then a cursor.
    #[arg(long, value_name = "RECORDS", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print only the keys.
    #[arg(long)]
    keys_only: bool,
    /// Continue the scan that printed this cursor, at the same index.
    #[arg(long)]
    cursor: Option<String>,
    /// --prefix and --range are given in hexadecimal.
    #[arg(long)]
    key_hex: bool,
    /// Scan in descending key order.
    #[arg(long)]
    reverse: bool,
    /// Print only the number of records and the bytes of their keys, values and files.
    #[arg(long, conflicts_with_all = ["limit", "keys_only", "cursor", "reverse"])]
    count: bool,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let bound = |text: &OsString| parse::key_bound(text, arguments.key_hex);
    let options = ScanOptions {
        prefix: bound(&arguments.prefix)?,
        start: arguments.range.first().map(&bound).transpose()?.unwrap_or_default(),
        end: arguments.range.last().map(&bound).transpose()?.unwrap_or_default(),
        cursor: arguments.cursor.as_deref().map(parse::cursor).transpose()?.unwrap_or_default(),
        show: match (arguments.count, arguments.keys_only) {
            (true, _) => ScanShow::Count,
            (false, true) => ScanShow::Keys,
            (false, false) => ScanShow::Records,
        },
        revision: arguments.target.revision.clone(),
        reverse: arguments.reverse,
        ..ScanOptions::default()
    };
    let client = context.client(&arguments.target)?;
    let collection = &arguments.target.collection;
    if arguments.directories {
        return print_level(context, &client, collection, options).await;
    }

    let mut pages = client.scan_pages(collection, options);
    let printed = if arguments.count {
        count(context, &mut pages).await
    } else {
        print(context, &mut pages, &arguments).await
    };
    // The scan may be unfinished, for example if the output was piped to `head`.
    pages.close().await;
    printed
}

async fn print(
    context: &Context,
    pages: &mut Pages,
    arguments: &Arguments,
) -> Result<(), CliError> {
    let mut left = arguments.limit.unwrap_or(u64::MAX);
    while let Some(page) = pages.next(left).await? {
        let mut lines = String::new();
        for record in &page.records {
            lines.push_str(&line(context.output.json, record, arguments.keys_only));
            lines.push('\n');
        }
        context.output.lines(&lines)?;
        left = left.saturating_sub(page.records.len() as u64);
        if left == 0 && !page.cursor.is_empty() {
            let cursor = HEXLOWER.encode(&page.cursor);
            context.output.note(&format!("more: the same command with --cursor {cursor}"));
            if context.output.json {
                let document = json!({"cursor": cursor, "index": page.index});
                context.output.line(&document.to_string())?;
            }
            return Ok(());
        }
    }
    Ok(())
}

/// Prints records and directories. To skip a directory that extends beyond the page, it starts a
/// new scan after that directory.
async fn print_level(
    context: &Context,
    client: &Client,
    collection: &CollectionName,
    options: ScanOptions,
) -> Result<(), CliError> {
    let depth = options.prefix.len();
    let keys_only = options.show == ScanShow::Keys;
    let mut pages = client.scan_pages(collection, options.clone());
    let mut limit = PAGE_AFTER_DIRECTORY;
    while let Some(page) = pages.next(limit).await? {
        let mut last = None;
        for record in &page.records {
            let slash = memchr::memchr(b'/', &record.key[depth..]);
            let directory = slash.map(|slash| record.key.slice(..=depth + slash));
            match &directory {
                Some(_) if directory == last => {}
                Some(key) => {
                    let mut document = json!({});
                    set_key(&mut document, "directory", key);
                    context.output.result(document, &text::escape(key))?;
                }
                None => context.output.line(&line(context.output.json, record, keys_only))?,
            }
            last = directory;
        }

        limit = u64::MAX;
        if let Some(start) = last.map(|directory| parse::prefix_end(&directory)) {
            pages.close().await;
            if !options.end.is_empty() && start >= options.end {
                break;
            }
            pages = client.scan_pages(collection, ScanOptions { start, ..options.clone() });
            limit = PAGE_AFTER_DIRECTORY;
        }
    }
    Ok(())
}

async fn count(context: &Context, pages: &mut Pages) -> Result<(), CliError> {
    let mut records = 0_u64;
    let mut bytes = 0_u64;
    let mut index = 0;
    while let Some(page) = pages.next(u64::MAX).await? {
        records = records.saturating_add(page.count);
        bytes = bytes.saturating_add(page.count_content_bytes);
        index = page.index;
    }
    let document = json!({"records": records, "bytes": bytes, "index": index});
    let text = format!("{}, {}", text::counted(records, "record"), text::size(bytes));
    context.output.result(document, &text)
}

fn line(json: bool, record: &Record, keys_only: bool) -> String {
    let key = || text::escape(&record.key);
    match (json, keys_only) {
        (true, _) => record_json::encode(record, !keys_only).to_string(),
        (false, true) => key(),
        (false, false) => {
            let bytes = record.content_bytes();
            let version = record.version;
            format!(
                "{}\t{bytes}\t{version}\t{}",
                key(),
                text::printable(record.content_type.as_bytes())
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_one_line_in_every_format() {
        let record = Record {
            key: b"a\n\xff".to_vec().into(),
            value: b"xy".to_vec().into(),
            version: 7,
            ..Record::default()
        };
        assert_eq!(line(false, &record, false), "a\\x0a\\xff\t2\t7\t");
        assert_eq!(line(false, &record, true), "a\\x0a\\xff");
        let json =
            r#"{"content_type":"","key_hex":"610aff","value":"xy","value_bytes":2,"version":7}"#;
        assert_eq!(line(true, &record, false), json);
        assert!(!line(true, &record, true).contains("value"));
    }
}
