//! `restore`: makes a collection or a namespace as it was, from its history or from a backup.
//!
//! Reading a backup needs a database, so the binary does that. It copies the data to a temporary
//! namespace, and then calls [`Restore::apply`] with that copy.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use ratoon_api::types::{KeyBounds, Revision, Scope};
use ratoon_client::{Client, RestoreOptions};
use serde_json::{Value, json};

use super::address::{self, Location};
use super::context::Context;
use super::diff::merge::{Done, preview};
use super::failure::CliError;
use super::log::NoteFlags;
use super::node_commands::{BackupSource, NodeCommand};
use super::range_flags::RangeFlags;
use super::{describe, parse};

const EXAMPLES: &str = "\
Afterwards, each name shows the records that it showed at the revision. Collections that were dropped
or renamed since return with their tags, and newer ones are dropped. Records that have expired stay
expired. Without a revision, it undoes the drop of that name. If there were several drops, or there
were no records, it lists the revisions to choose from instead.

A restore is atomic, and `ratoon revert` undoes it. It also undoes all later writes. To keep these,
limit it to some keys, or revert the one change that was wrong.

With --from, the revision selects the last restore point at or before it; by default, the newest. This
machine reads the whole backup into $TMPDIR, and copies the data to a temporary namespace
`NS.restore-*`, which you must be allowed to create. The same command resumes after a failure.

Exit code 6: --allow-missing has left out what the backup had lost.

Examples:
  ratoon restore prod/users@-10m --dry-run      what it would change
  ratoon restore prod/users@4711 --prefix eu/
  ratoon restore prod/users@-1h alice           one record
  ratoon restore prod/users                     after a drop
  ratoon restore prod/@v1                       a whole namespace
  ratoon restore prod/users@-2d --from s3://company-backups/ratoon --key-file backup.key
  ratoon restore prod/ --into old/ --from /mnt/backups --key-file backup.key";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// The collection or namespace (NS/), and the revision to return to.
    #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::location_with_revision)]
    target: Location,
    /// Only this key.
    #[arg(conflicts_with_all = ["prefix", "range"])]
    key: Option<OsString>,
    /// Read the backups at this URL instead of the history.
    #[arg(long, value_name = "URL", value_parser = parse::store_url, requires = "key_file")]
    pub from: Option<String>,
    /// The key file of these backups.
    #[arg(long, value_name = "FILE", requires = "from")]
    key_file: Option<PathBuf>,
    /// Restore the backup under this name.
    #[arg(long, value_name = "NS/NAME", value_parser = address::location, requires = "from")]
    into: Option<Location>,
    /// Restore what is intact if the backup has lost objects, and list the rest.
    #[arg(long, requires = "from")]
    allow_missing: bool,
    #[command(flatten)]
    note: NoteFlags,
    #[command(flatten)]
    range: RangeFlags,
}

/// A restore whose arguments are valid.
#[derive(Debug)]
pub struct Restore {
    /// The prefix of the address.
    pub cluster: Option<String>,
    pub target: Scope,
    pub options: RestoreOptions,
}

/// The part of a backup that a restore needs.
#[derive(Debug)]
pub struct BackupPart {
    pub backup: BackupSource,
    pub scope: Scope,
    pub allow_missing: bool,
}

pub(crate) async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let bounds = arguments.bounds()?;
    let Arguments { target: named, from, key_file, into, allow_missing, note, .. } = arguments;
    let Location { profile, what, .. } = into.unwrap_or_else(|| named.clone());
    let options = RestoreOptions { bounds, note: note.note()?, ..RestoreOptions::default() };
    let mut restore = Restore { cluster: profile.or(named.profile), target: what.scope(), options };

    let Some((url, key_file)) = from.zip(key_file) else {
        restore.options.revision = named.revision;
        let client = context.patient(&context.client_of(restore.cluster.as_deref())?);
        return restore.apply(context, &client, None, json!({})).await;
    };
    let scope = named.what.scope();
    if scope.name.is_some() != restore.target.name.is_some() {
        let message = "both names must be collections, or both be namespaces";
        return Err(CliError::usage(message, "write NS/NAME or NS/ twice"));
    }
    let backup = BackupSource { url, key_file, at: restore_point(named.revision)? };
    let part = BackupPart { backup, scope, allow_missing };
    context.run(NodeCommand::RestoreBackup(restore, part)).await
}

impl Arguments {
    fn bounds(&self) -> Result<KeyBounds, CliError> {
        let bounds = match &self.key {
            Some(key) => Some(KeyBounds::of_key(parse::key(key, self.range.key_hex)?)),
            None => self.range.bounds()?,
        };
        if bounds.is_some() && self.target.what.scope().name.is_none() {
            return Err(CliError::usage("a namespace has no keys", "name one of its collections"));
        }
        Ok(bounds.unwrap_or_default())
    }
}

fn restore_point(revision: Revision) -> Result<Option<Revision>, CliError> {
    match revision {
        Revision::Now => Ok(None),
        Revision::Tag(tag) => {
            let otherwise = "restore the backup first, and then the tag".to_owned();
            let hint = address::meant_revision(tag.as_str()).unwrap_or(otherwise);
            Err(CliError::usage("a restore point has an index and a time, but no tag", hint))
        }
        revision => Ok(Some(revision)),
    }
}

impl Restore {
    /// Restores the target, or previews that. `point` is the index and time of the backup that
    /// `options.source` is a copy of. `document` has further fields for the result.
    pub async fn apply(
        &self,
        context: &Context,
        client: &Client,
        point: Option<(u64, u64)>,
        document: Value,
    ) -> Result<(), CliError> {
        let Restore { cluster, target, options } = self;
        if context.global.dry_run {
            let diff = client.diff_of_restore(target, options, true);
            return preview(context, client, diff, target).await.map(drop);
        }

        let response = client.restore(target.clone(), options.clone()).await?;
        let revision = match point {
            Some((index, unix_ms)) => {
                format!("the backup of {}", describe::revision(index, unix_ms))
            }
            None => format!("index {}", response.from_index),
        };
        let what = format!("restored {} to {revision}", address::shown(target));
        Done { what, response, document }.report(context, client, cluster.as_deref()).await
    }
}
