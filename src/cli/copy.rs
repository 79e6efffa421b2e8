//! `copy` and `move`: give records and files new keys within a cluster. No content is transferred.

use std::ffi::OsString;
use std::pin::pin;

use bytes::Bytes;
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::undo::{self, Keys, UndoCommand};
use super::{parse, text};
use ratoon_api::types::{Expiry, Index, Revision, ScanOptions, ScanShow, Write};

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
    from: Address,
    /// The key.
    key: OsString,
    /// The destination collection, which may be the same.
    #[arg(value_parser = address::collection)]
    to: Address,
    /// The destination key. An existing record is replaced.
    new_key: OsString,
    /// Treat both keys as directories.
    #[arg(long, short)]
    recursive: bool,
}

/// What happens to the original.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    Copy,
    Move,
}

impl Arguments {
    /// The directory whose records may be replaced; `None` for a single key.
    pub fn target_directory(&self) -> Result<Option<(&Address, Bytes)>, CliError> {
        if !self.recursive {
            return Ok(None);
        }
        Ok(Some((&self.to, parse::directory(&self.new_key, false)?)))
    }

    /// The old and the new key, or their prefixes. Fails if records cannot go from one to the other.
    fn paths(&self, context: &Context, mode: Mode) -> Result<(Bytes, Bytes), CliError> {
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
    let history = undo::history(&client, &to.collection).await?;
    let source_history = match mode {
        Mode::Move => Some(undo::history(&client, &from.collection).await?),
        Mode::Copy => None,
    };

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
    let mut written = pin!(written);
    let (mut count, mut replaced, mut first_index) = (0, 0, Index::MAX);
    while let Some(batch) = written.try_next().await? {
        count += 1;
        replaced += u64::from(batch.existed.first() == Some(&true));
        first_index = first_index.min(batch.version);
    }
    if count == 0 {
        return Err(CliError::record_not_found(&from.collection, &old));
    }

    let done = if mode == Mode::Move { "moved" } else { "copied" };
    let mut shown = format!("{done} {}", text::counted(count, "record"));
    let mut steps = Vec::new();
    if replaced > 0 {
        shown += &format!(", and replaced {replaced}");
        let undo = |Address { profile, collection, .. }: &Address, key: &[u8]| {
            let keys = if recursive { Keys::Prefix(key) } else { Keys::One(key) };
            UndoCommand::restore(
                context,
                profile.as_deref(),
                &collection.into(),
                first_index.saturating_sub(1),
                keys,
            )
        };
        steps.extend(source_history.map(|lasts| undo(&from, &old).within(lasts)));
        steps.push(undo(&to, &new).within(history));
    }
    undo::report(context, json!({"records": count, "replaced": replaced}), &shown, steps)
}
