//! `copy` and `move`: give records and files new keys within a cluster. No content is transferred.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::{parse, text};
use ratoon_api::types::{Expiry, Revision, ScanOptions, ScanShow, Write};

/// How many keys of a directory are copied or moved concurrently.
const CONCURRENT: usize = 16;

pub const COPY_EXAMPLES: &str = "\
Examples:
  ratoon copy lab/models v1/weights.bin lab/models latest.bin
  ratoon copy lab/models v1 prod/models v1 -r
  ratoon copy prod/users@-10m alice prod/users alice    bring back an earlier version";

#[derive(Debug, Args)]
pub struct Arguments {
    /// The source collection: NS/NAME[@REVISION].
    #[arg(value_parser = address::collection_with_revision)]
    pub from: Address,
    /// The key.
    key: OsString,
    /// The destination collection, which may be the same.
    #[arg(value_parser = address::collection)]
    pub to: Address,
    /// The destination key. An existing record is replaced.
    new_key: OsString,
    /// Treat both keys as directories.
    #[arg(long, short)]
    pub recursive: bool,
}

/// What happens to the original.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    Copy,
    Move,
}

impl Arguments {
    /// The old and the new key, or their prefixes. Fails if records cannot go from one to the other.
    pub fn paths(&self, context: &Context, mode: Mode) -> Result<(Bytes, Bytes), CliError> {
        let Arguments { from, to, recursive, .. } = self;
        context.same_cluster(from.profile.as_deref(), to.profile.as_deref())?;
        let path = if *recursive { parse::directory } else { parse::key };
        let old = path(&self.key, false)?;
        let new = path(&self.new_key, false)?;

        let is_present = from.revision == Revision::Now;
        if mode == Mode::Move && !is_present {
            let message = "a record cannot be moved out of the past";
            return Err(CliError::usage(message, "use `ratoon copy`"));
        }

        let overlaps = old == new || *recursive && (old.starts_with(&new) || new.starts_with(&old));
        if overlaps && is_present && from.collection == to.collection {
            let hint = "go through another directory";
            return Err(CliError::usage("source and target overlap", hint));
        }
        Ok((old, new))
    }
}

pub async fn run(context: &Context, arguments: Arguments, mode: Mode) -> Result<(), CliError> {
    let (old, new) = arguments.paths(context, mode)?;
    let Arguments { from, to, recursive, .. } = arguments;
    let client = context.client(&from)?;

    let keys = if recursive {
        let options = ScanOptions {
            prefix: old.clone(),
            revision: from.revision.clone(),
            show: ScanShow::Keys,
            ..ScanOptions::default()
        };
        client.scan(&from.collection, options).map_ok(|record| record.key).boxed()
    } else {
        stream::iter([Ok(old.clone())]).boxed()
    };

    let relocate = async |key: Bytes| {
        let (action, version) =
            client.copy_of_file(&from.collection, key.clone(), &from.revision).await?;
        let put = Write::new(&to.collection, [&new, &key[old.len()..]].concat(), action);
        let writes = match mode {
            Mode::Move => vec![put, Write::delete(&from.collection, key).if_version(version)],
            // A copy from an earlier revision restores a record, even one that has expired since.
            Mode::Copy => vec![put.expires(Expiry::Never)],
        };
        client.write(writes).await
    };
    let written = keys.map(async |key| relocate(key?).await).buffer_unordered(CONCURRENT);
    let count = written.try_fold(0, async |count, _| Ok(count + 1)).await?;
    if count == 0 {
        return Err(CliError::record_not_found(&from.collection, &old));
    }

    let done = if mode == Mode::Move { "moved" } else { "copied" };
    let shown = format!("{done} {}", text::counted(count, "record"));
    context.output.result(json!({"records": count}), &shown)
}
