//! `diff`, `merge` and `collection reset`.

mod content;
mod fields;
mod print;
mod screen;
mod stat;

use clap::Args;
use serde_json::json;

use self::print::{Form, Printer};
use super::address::{self, Address};
use super::context::Context;
use super::end::interrupted;
use super::failure::{CliError, EXIT_NEGATIVE};
use super::range_flags::RangeFlags;
use super::{fetch, text};
use ratoon_api::limits::TEMPORARY_HISTORY_MS;
use ratoon_api::types::{
    CloneCollection, Code, CollectionName, Failure, KeyBounds, LinkAction, Moment, Name,
    OnConflict, SettingsChange,
};
use ratoon_api::v1;
use ratoon_client::Client;

const DIFF_EXAMPLES: &str = "\
Prints one line for each key that differs, in key order: add, change or delete, as seen from the first
argument. Records differ by value, content type or expiry; files by content, metadata or expiry. The exit
code is 1 if there is a difference.

With one argument, a clone: what `ratoon merge` would change in its source, with conflicts marked.

On a terminal, the output has colours and goes through `less`; NO_COLOR and PAGER change that. Empty
records whose key ends with '/' stand for directories, and only --json lists them.

Examples:
  ratoon diff lab/users                        before a merge
  ratoon diff lab/users --stat
  ratoon diff lab/users --patch --prefix eu/
  ratoon diff prod/users@-1h prod/users        what has changed in the last hour
  ratoon diff prod/users lab/users --values
  ratoon diff central:prod/users shop/users    with a remote";

const MERGE_EXAMPLES: &str = "\
Writes to the source what the clone has changed since it was created or last merged. Readers see all
changes at once. The clone stays as it is, and can be merged again.

A conflict is a record that both have changed, with different results. Conflicts are listed, nothing is
merged, and the exit code is 1. Make these records equal, or choose a side.

A merge of more than 5,000 changes runs in the cluster, and continues if you interrupt the command.
Other writes to the source wait for it.

Examples:
  ratoon merge lab/users
  ratoon merge lab/users --theirs";

const RESET_EXAMPLES: &str = "\
The records that differ get new versions, so watches and mirrors follow, and another reset can undo this
one. Tags, clones and settings stay. Records that have expired stay expired. With a range, all keys
outside of it stay as they are.

Examples:
  ratoon collection reset prod/users@-10m --dry-run     what it would replace
  ratoon collection reset prod/users@-10m
  ratoon collection reset prod/users@4711 --prefix eu/  undo a wrong delete";

#[derive(Debug, Args)]
#[command(after_help = DIFF_EXAMPLES)]
pub struct Arguments {
    /// The old content; or a clone, if it is the only argument.
    #[arg(value_name = "NS/NAME[@MOMENT]", value_parser = address::collection_with_moment)]
    first: Address,
    /// The new content.
    #[arg(value_name = "NS/NAME[@MOMENT]", value_parser = address::collection_with_moment)]
    second: Option<Address>,
    /// Only count the differences, by directory.
    #[arg(long, group = "form")]
    stat: bool,
    /// Show what has changed within each record: JSON by field, text by line.
    #[arg(long, short, group = "form")]
    patch: bool,
    /// Print the old and the new value in the line of each key.
    #[arg(long, group = "form")]
    values: bool,
    #[command(flatten)]
    range: RangeFlags,
}

impl Arguments {
    fn form(&self) -> Form {
        match self {
            Arguments { stat: true, .. } => Form::Stat,
            Arguments { patch: true, .. } => Form::Patch,
            Arguments { values: true, .. } => Form::Values,
            _ => Form::Keys,
        }
    }
}

#[derive(Debug, Args)]
#[command(after_help = MERGE_EXAMPLES)]
pub struct MergeArguments {
    /// The clone.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    pub clone: Address,
    /// In a conflict, keep the record of the source.
    #[arg(long, conflicts_with = "theirs")]
    ours: bool,
    /// In a conflict, take the record of the clone.
    #[arg(long)]
    theirs: bool,
}

impl MergeArguments {
    pub fn on_conflict(&self) -> OnConflict {
        match (self.ours, self.theirs) {
            (true, _) => OnConflict::Ours,
            (_, true) => OnConflict::Theirs,
            _ => OnConflict::Refuse,
        }
    }
}

#[derive(Debug, Args)]
#[command(after_help = RESET_EXAMPLES)]
pub struct ResetArguments {
    /// The collection and the moment.
    #[arg(value_name = "NS/NAME@MOMENT", value_parser = address::collection_with_moment)]
    target: Address,
    #[command(flatten)]
    pub range: RangeFlags,
}

impl ResetArguments {
    /// Fails unless the address has a moment.
    pub fn target(&self) -> Result<&Address, CliError> {
        if self.target.moment != Moment::Now {
            return Ok(&self.target);
        }
        let hint = format!("write for example {}@-10m", self.target.collection);
        Err(CliError::usage("a reset needs an earlier moment", hint))
    }
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let (form, bounds) = (arguments.form(), arguments.range.bounds()?.unwrap_or_default());
    let print = Printer { output: context.output, form, bounds };
    let Arguments { first, second, .. } = arguments;
    let count = match &second {
        None => print.all(&context.client(&first)?, None, &first).await?,
        Some(second) if fetch::is_remote(context, &first.profile, &second.profile).await? => {
            with_copy(context, &first, second, async |client, copy| {
                print.all(client, Some(copy), second).await
            })
            .await?
        }
        Some(second) if fetch::is_remote(context, &second.profile, &first.profile).await? => {
            with_copy(context, second, &first, async |client, copy| {
                print.all(client, Some(&first), copy).await
            })
            .await?
        }
        Some(second) => {
            context.same_cluster(first.profile.as_deref(), second.profile.as_deref())?;
            print.all(&context.client(&first)?, Some(&first), second).await?
        }
    };
    if count == 0 { Ok(()) } else { Err(CliError::silent(EXIT_NEGATIVE)) }
}

/// Fetches a remote collection into a temporary clone of a local one, so that only the ranges that
/// differ are sent.
async fn with_copy(
    context: &Context,
    remote: &Address,
    local: &Address,
    compare: impl AsyncFnOnce(&Client, &Address) -> Result<u64, CliError>,
) -> Result<u64, CliError> {
    let (client, name) = (context.client(local)?, Name::temporary(rand::random()));
    let target = CollectionName { namespace: name.clone(), name };
    client.create_namespace(&target.namespace).await?;
    let work = async {
        let overwrite = temporary_clone(&client, local, &target).await?;
        let request = v1::StartLinkRequest {
            scope: target.to_string(),
            remote: remote.profile.clone().unwrap_or_default(),
            source: remote.collection.to_string(),
            moment: (&remote.moment).into(),
            overwrite,
            ..Default::default()
        };
        fetch::fetch(context, &client, request).await?;
        compare(
            &client,
            &Address { profile: None, collection: target.clone(), moment: Moment::Now },
        )
        .await
    };
    let result = tokio::select! {
        result = work => result,
        error = interrupted("run the same command again") => Err(error),
    };
    // The link and the clone may not exist. If they remain, the namespace cannot be dropped.
    let _unlinked = client.change_link(&(&target).into(), LinkAction::Drop).await;
    let _dropped = client.drop_collection(&target).await;
    if let Err(failure) = client.drop_namespace(&target.namespace).await {
        context.output.note(&format!("the temporary clone {target} remains: {}", failure.message));
    }
    result
}

/// Creates a clone that takes no space after it is dropped. Returns its id.
async fn temporary_clone(
    client: &Client,
    of: &Address,
    target: &CollectionName,
) -> Result<u64, Failure> {
    let settings =
        SettingsChange { history_ms: Some(TEMPORARY_HISTORY_MS), ..SettingsChange::default() };
    let (source, moment, target) = (of.collection.clone(), of.moment.clone(), target.clone());
    Ok(client
        .clone_collection(&CloneCollection { source, moment, target, settings })
        .await?
        .collection_id)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operation {
    Add,
    Change,
    Delete,
}

impl Operation {
    fn of(difference: &v1::Difference) -> Operation {
        match (&difference.from, &difference.to) {
            (None, _) => Operation::Add,
            (_, None) => Operation::Delete,
            _ => Operation::Change,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Operation::Add => "add",
            Operation::Change => "change",
            Operation::Delete => "delete",
        }
    }
}

pub async fn merge(context: &Context, arguments: MergeArguments) -> Result<(), CliError> {
    let (on_conflict, clone) = (arguments.on_conflict(), arguments.clone);
    let (client, name) = (context.patient(&context.client(&clone)?), &clone.collection);
    let merged = match client.merge(name, on_conflict).await {
        Err(failure) if failure.code == Code::MergeConflict => {
            let (output, bounds) = (context.output, KeyBounds::default());
            let print = Printer { output, form: Form::Conflicts, bounds };
            let conflicts = text::counted(print.all(&client, None, &clone).await?, "conflict");
            let message = format!("{name} has {conflicts} with its source; nothing was merged");
            return Err(Failure { message, ..failure }.into());
        }
        merged => merged?,
    };
    report(context, "merged", name, &merged)
}

pub async fn reset(context: &Context, arguments: ResetArguments) -> Result<(), CliError> {
    let (target, bounds) = (arguments.target()?, arguments.range.bounds()?);
    let Address { collection, moment, .. } = target;
    let client = context.patient(&context.client(target)?);
    let reset = match bounds {
        Some(bounds) => client.reset_range(collection, moment, &bounds).await?,
        None => client.reset(collection, moment).await?,
    };
    report(context, "reset", collection, &reset)
}

fn report(
    context: &Context,
    verb: &str,
    name: &CollectionName,
    done: &v1::MergeResponse,
) -> Result<(), CliError> {
    let document = json!({"collection": name.to_string(), "changed_records": done.changed, "index": done.index});
    context.output.result(
        document,
        &format!("{verb} {name}: {} changed", text::counted(done.changed, "record")),
    )
}
