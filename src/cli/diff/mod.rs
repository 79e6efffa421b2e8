//! `diff`, and in `merge.rs` what the commands that apply a diff have in common.

pub(crate) mod merge;
pub(crate) mod print;
mod screen;

use clap::Args;
use ratoon_api::types::{
    CloneCollection, CollectionName, Failure, KeyBounds, MergeOptions, Name, ReplicationAction,
    Revision, SettingsChange,
};
use ratoon_api::v1;
use ratoon_client::Client;

use self::merge::RuleFlags;
use self::print::{Form, Printed, Printer};
use super::address::{self, Address, Location, Named};
use super::context::Context;
use super::end::interrupted;
use super::failure::{CliError, EXIT_NEGATIVE};
use super::fetch;
use super::range_flags::RangeFlags;

const DIFF_EXAMPLES: &str = "\
Prints one line for each key that differs, in key order: add, change or delete, as seen from the first
argument. Records differ by value, content type or expiry; files by content, metadata or expiry. The exit
code is 1 if there is a difference.

If the only argument is a clone, the diff shows what `ratoon merge` would change in its source, with
conflicts marked. In the diff of a namespace, each key begins with its collection and a slash.

On a terminal, the output has colours and goes through `less`; NO_COLOR and PAGER change that. Empty
records whose key ends with '/' stand for directories, and only --json lists them.

Examples:
  ratoon diff lab/users                        before a merge
  ratoon diff lab/users --stat
  ratoon diff lab/users --patch --prefix eu/
  ratoon diff pr-12/ --stat                    a cloned namespace
  ratoon diff prod/users@-1h prod/users        what has changed in the last hour
  ratoon diff prod/users lab/users --values
  ratoon diff central:prod/users shop/users    with a remote";
/// The retention period of a temporary clone. It is long enough for a scan, and short enough to
/// free the space soon after a drop.
const TEMPORARY_HISTORY_MS: u64 = 60_000;

#[derive(Debug, Args)]
#[command(after_help = DIFF_EXAMPLES)]
pub(crate) struct Arguments {
    /// The old side; or a clone, if it is the only argument. NS/ is a whole namespace.
    #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::location_with_revision)]
    first: Location,
    /// The new side.
    #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::location_with_revision)]
    second: Option<Location>,
    /// The other direction: show what a merge of the source would change in the clone.
    #[arg(long, conflicts_with = "second")]
    update: bool,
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
    #[command(flatten)]
    rules: RuleFlags,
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

pub(crate) async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let form = arguments.form();
    let bounds = arguments.range.bounds()?.unwrap_or_default();
    let printer = Printer { output: context.output, form };
    let printed = match &arguments.second {
        None => of_merge(context, &printer, &bounds, &arguments).await?,
        Some(_) if arguments.rules != RuleFlags::default() => {
            let hint = "name only the clone, to see what a merge would change";
            return Err(CliError::usage("a diff of two arguments has no conflicts", hint));
        }
        Some(second) => of_two(context, &printer, &bounds, &arguments.first, second).await?,
    };
    if printed.count == 0 { Ok(()) } else { Err(CliError::silent(EXIT_NEGATIVE)) }
}

async fn of_merge(
    context: &Context,
    printer: &Printer,
    bounds: &KeyBounds,
    arguments: &Arguments,
) -> Result<Printed, CliError> {
    let Location { profile, what, revision } = arguments.first.clone();
    let client = context.client_of(profile.as_deref())?;
    let clone = what.scope();
    let update = arguments.update;
    let rules = arguments.rules.rules(&clone)?;
    let options = MergeOptions { revision, update, rules, ..MergeOptions::default() };
    let diff = client.diff_of_merge(clone.clone(), &options, printer.is_keys_only()).within(bounds);
    let printed = printer.all(&client, diff, &clone).await?;
    if printed.count > 0 && !update && !context.output.json {
        let profile = profile.map(|name| name + ":").unwrap_or_default();
        let reviewed = format!("{profile}{what}@{}", printed.to_index);
        context.output.note(&format!("to merge no later change: ratoon merge {reviewed}"));
    }
    Ok(printed)
}

async fn of_two(
    context: &Context,
    printer: &Printer,
    bounds: &KeyBounds,
    from: &Location,
    to: &Location,
) -> Result<Printed, CliError> {
    let compare = async |client: &Client, from: &Location, to: &Location| {
        let sides = [from, to].map(|side| (side.what.scope(), &side.revision));
        let [from_side, to_side] = sides;
        let diff = client.diff(from_side, to_side, printer.is_keys_only()).within(bounds);
        printer.all(client, diff, &to.what.scope()).await
    };
    if fetch::is_remote(context, &from.profile, &to.profile).await? {
        with_copy(context, from, to, async |client, copy| compare(client, copy, to).await).await
    } else if fetch::is_remote(context, &to.profile, &from.profile).await? {
        with_copy(context, to, from, async |client, copy| compare(client, from, copy).await).await
    } else {
        context.same_cluster(from.profile.as_deref(), to.profile.as_deref())?;
        compare(&context.client_of(from.profile.as_deref())?, from, to).await
    }
}

fn single_collection(Location { profile, what, revision }: &Location) -> Result<Address, CliError> {
    let Named::Collection(collection) = what.clone() else {
        let hint = "compare the collections one by one, or fetch the namespace first";
        return Err(CliError::usage("a namespace cannot be compared with a remote", hint));
    };
    Ok(Address { profile: profile.clone(), collection, revision: revision.clone() })
}

/// Fetches a remote collection into a temporary clone of a local one, so that only the ranges that
/// differ are sent.
async fn with_copy(
    context: &Context,
    remote: &Location,
    local: &Location,
    compare: impl AsyncFnOnce(&Client, &Location) -> Result<Printed, CliError>,
) -> Result<Printed, CliError> {
    let remote = &single_collection(remote)?;
    let local = &single_collection(local)?;
    let client = context.client(local)?;
    let name = Name::temporary(rand::random());
    let target = CollectionName { namespace: name.clone(), name };
    client.create_namespace(&target.namespace).await?;

    let work = async {
        let overwrite = temporary_clone(&client, local, &target).await?;
        let request = v1::StartReplicationRequest {
            scope: target.to_string(),
            remote: remote.profile.clone().unwrap_or_default(),
            source: remote.collection.to_string(),
            revision: (&remote.revision).into(),
            overwrite,
            ..Default::default()
        };
        fetch::fetch(context, &client, request).await?;
        let what = Named::Collection(target.clone());
        compare(&client, &Location { profile: None, what, revision: Revision::Now }).await
    };

    let result = tokio::select! {
        result = work => result,
        error = interrupted("run the same command again") => Err(error),
    };

    // The replication and the clone may not exist. If left behind, they block dropping the namespace.
    let _unlinked = client.change_replication(&(&target).into(), ReplicationAction::Drop).await;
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
    let source = of.collection.clone();
    let revision = of.revision.clone();
    let target = target.clone();
    Ok(client
        .clone_collection(&CloneCollection { source, revision, target, settings })
        .await?
        .collection_id)
}
