//! `collection`: operations on whole collections.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use super::address::{self, Address};
use super::context::Context;
use super::describe;
use super::failure::CliError;
use super::materialize;
use super::output::{document, documents};
use super::parse;
use super::settings_flags::SettingsFlags;
use super::undo::{self, UndoCommand};
use ratoon_api::proto::collection_from;
use ratoon_api::types::{Code, Dependants, Failure, Name, Scope};
use ratoon_api::v1;
use ratoon_client::Client;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create an empty collection in an existing namespace.
    #[command(after_help = CREATE_EXAMPLES)]
    Create(CreateArguments),
    /// Change settings of a collection.
    #[command(after_help = "Example: ratoon collection set prod/users --history 7d")]
    Set(SetArguments),
    /// List collections with their record counts and sizes.
    List(ListArguments),
    /// Show one collection: its settings, lineage, tags, clones and named watches.
    Describe(Target),
    /// Rename a collection, in the same namespace or into another.
    Rename(RenameArguments),
    /// Cancel the merge, restore or import in progress on a collection. None of it takes effect.
    Cancel(Target),
    /// Copy into a clone all records that it still reads from its source.
    Materialize(materialize::Arguments),
    /// Drop a collection with all its records.
    #[command(after_help = DROP_EXAMPLES)]
    Drop(DropArguments),
}

const CREATE_EXAMPLES: &str = "\
Examples:
  ratoon collection create prod/users
  ratoon collection create prod/users --history 7d --content-type text/plain
  ratoon collection create prod/users --if-not-exists   idempotent, for scripts";

const DROP_EXAMPLES: &str = "\
If the collection has clones, the command fails unless --detach, --materialize or --cascade says
what happens to them. `ratoon restore` brings a dropped collection back as long as its history is
kept, but not after --purge.

Examples:
  ratoon collection drop lab/users
  ratoon collection drop lab/users --detach        its clones still read it
  ratoon collection drop lab/users --materialize   copies it into its clones
  ratoon collection drop lab/users --cascade       drops its clones, too
  ratoon collection drop lab/users --purge         cannot be undone";

#[derive(Debug, Args)]
pub struct Target {
    /// The collection.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    pub target: Address,
}

#[derive(Debug, Args)]
pub struct CreateArguments {
    /// The collection.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    target: Address,
    /// Succeed if the collection exists and has the given settings.
    #[arg(long)]
    if_not_exists: bool,
    #[command(flatten)]
    settings: SettingsFlags,
}

#[derive(Debug, Args)]
pub struct SetArguments {
    /// The collection.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    pub target: Address,
    /// For a clone: purge it after this time, counted from now, or `never`. A purged clone cannot be
    /// restored. Renaming it removes its TTL.
    #[arg(long, value_name = "DURATION", value_parser = parse::clone_ttl_ms)]
    ttl: Option<u64>,
    #[command(flatten)]
    settings: SettingsFlags,
}

#[derive(Debug, Args)]
pub struct ListArguments {
    /// List only the collections of this namespace.
    #[arg(value_name = "NAMESPACE", value_parser = parse::namespace)]
    namespace: Option<Name>,
}

#[derive(Debug, Args)]
pub struct RenameArguments {
    /// The current name.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    from: Address,
    /// The new name.
    #[arg(value_name = "NEW_NS/NEW_NAME", value_parser = address::collection)]
    to: Address,
}

#[derive(Debug, Args)]
pub struct DropArguments {
    /// The collection.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    pub target: Address,
    /// Keep its clones, which continue to read its records.
    #[arg(long, group = "clones")]
    detach: bool,
    /// Keep its clones, and copy its records into them in the background. This frees its space.
    #[arg(long, group = "clones")]
    materialize: bool,
    /// Also drop its clones, and their clones.
    #[arg(long, group = "clones")]
    cascade: bool,
    /// Free its space immediately. It cannot be restored.
    #[arg(long)]
    pub purge: bool,
}

impl SetArguments {
    /// Fails if the flags change nothing.
    pub fn request(&self) -> Result<v1::ConfigureCollectionRequest, CliError> {
        if self.settings == SettingsFlags::default() && self.ttl.is_none() {
            return Err(CliError::usage(
                "no setting given",
                "`ratoon collection set --help` lists the settings, and `ratoon collection describe` \
                 shows their values",
            ));
        }

        Ok(v1::ConfigureCollectionRequest {
            collection: Some((&self.target.collection).into()),
            settings: Some(self.settings.change()),
            ttl_ms: self.ttl,
            session: None,
        })
    }
}

impl DropArguments {
    /// The collections that the command drops, the named one first.
    pub async fn affected(&self, client: &Client) -> Result<Vec<v1::Collection>, Failure> {
        // A clone of a clone reads the layers of both, so both list it.
        let mut seen = BTreeSet::from([self.target.collection.clone()]);
        let mut waiting = vec![self.target.collection.clone()];
        let mut affected = Vec::new();
        while let Some(name) = waiting.pop() {
            let described = client.describe_collection(&name).await?;
            affected.extend(described.collection);
            if !self.cascade {
                break;
            }
            for clone in described.clones {
                let clone = collection_from(Some(clone))?;
                if seen.insert(clone.clone()) {
                    waiting.push(clone);
                }
            }
        }
        Ok(affected)
    }

    fn dependants(&self) -> Dependants {
        if self.detach {
            Dependants::Detach
        } else if self.materialize {
            Dependants::Materialize
        } else if self.cascade {
            Dependants::Cascade
        } else {
            Dependants::Refuse
        }
    }
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let output = context.output;
    match verb {
        Verb::Create(arguments) => create(context, arguments).await,
        Verb::Set(arguments) => set(context, arguments).await,
        Verb::List(ListArguments { namespace }) => {
            let client = context.default_client()?;
            let found = client.list_collections(namespace.as_ref()).await?;
            context
                .list_result(
                    found.is_empty(),
                    json!({"collections": documents(&found)}),
                    &describe::table(&found),
                )
                .await
        }
        Verb::Describe(Target { target }) => {
            let found = context.client(&target)?.describe_collection(&target.collection).await?;
            output.response(&found, &describe::details_text(&found))
        }
        Verb::Rename(RenameArguments { from, to }) => {
            context.same_cluster(from.profile.as_deref(), to.profile.as_deref())?;
            let client = context.client(&from)?;
            let from = from.collection;
            let to = to.collection;

            let request = v1::RenameCollectionRequest {
                from: Some((&from).into()),
                to: Some((&to).into()),
                session: None,
            };
            output.response(&client.call(request).await?, &format!("renamed {from} to {to}"))
        }
        Verb::Cancel(Target { target }) => cancel(context, &target).await,
        Verb::Materialize(arguments) => materialize::run(context, arguments).await,
        Verb::Drop(arguments) => drop_one(context, arguments).await,
    }
}

async fn cancel(context: &Context, target: &Address) -> Result<(), CliError> {
    let name = &target.collection;
    let request = v1::CancelMergeRequest {
        namespace: name.namespace.to_string(),
        which: Some(v1::cancel_merge_request::Which::Target(name.name.to_string())),
        session: None,
    };
    let response = context.client(target)?.call(request).await?;
    if !response.cancelled {
        return Err(CliError::negative(
            "not_running",
            format!("no merge, restore or import is writing to {name}"),
            format!("`ratoon log {name}` shows those that have succeeded"),
        ));
    }
    context.output.response(&response, &format!("cancelled: {name} stays as it was"))
}

async fn create(context: &Context, arguments: CreateArguments) -> Result<(), CliError> {
    let CreateArguments { target, if_not_exists, settings } = arguments;
    let client = context.client(&target)?;
    let name = &target.collection;
    let request = v1::CreateCollectionRequest {
        collection: Some(name.into()),
        settings: Some(settings.change()),
        session: None,
    };
    let (response, text) = match client.call(request).await {
        Ok(created) => (created, format!("created collection {name}")),
        Err(failure) if if_not_exists && failure.code == Code::AlreadyExists => {
            let found = client.describe_collection(name).await?.collection.unwrap_or_default();
            if !settings.are_met_by(&found.settings.clone().unwrap_or_default()) {
                return Err(CliError::refused(
                    "already_exists",
                    format!("the collection {name} exists, with other settings"),
                    "`ratoon collection set` changes them",
                ));
            }
            let response = v1::CreateCollectionResponse { collection: Some(found), index: 0 };
            (response, format!("collection {name} exists already"))
        }
        Err(failure) => return Err(failure.into()),
    };
    context.output.response(&response, &text)
}

async fn set(context: &Context, arguments: SetArguments) -> Result<(), CliError> {
    let request = arguments.request()?;
    let response = context.client(&arguments.target)?.call(request).await?;
    context
        .output
        .response(&response, &format!("changed collection {}", arguments.target.collection))
}

async fn drop_one(context: &Context, arguments: DropArguments) -> Result<(), CliError> {
    let Address { profile, collection: name, .. } = &arguments.target;
    let client = context.client(&arguments.target)?;
    let affected = arguments.affected(&client).await?;
    let request = v1::DropCollectionRequest {
        collection: Some(name.into()),
        dependants: arguments.dependants().into(),
        purge: arguments.purge,
        session: None,
    };
    let response = client.call(request).await?;
    let done = if arguments.purge { "purged" } else { "dropped" };

    // A revert works within one namespace, and clones may be in others.
    let restorable = if arguments.purge { &[][..] } else { &affected };
    let mut reverts = BTreeMap::<Name, Vec<&v1::Collection>>::new();
    for collection in restorable {
        reverts
            .entry(collection_from(collection.name.clone())?.namespace)
            .or_default()
            .push(collection);
    }
    let mut steps = Vec::new();
    for (namespace, collections) in reverts {
        let scope = match collections[..] {
            [only] => Scope::from(&collection_from(only.name.clone())?),
            _ => Scope::from(&namespace),
        };
        let history_ms = collections.iter().map(|collection| collection.history_ms()).min();
        steps.push(
            UndoCommand::revert(context, profile.as_deref(), &scope, response.index)
                .within(Duration::from_millis(history_ms.unwrap_or(0))),
        );
    }

    let lines =
        affected.iter().map(|collection| format!("{done} {}", describe::with_records(collection)));
    undo::report(context, document(&response), &Vec::from_iter(lines).join("\n"), steps)
}
