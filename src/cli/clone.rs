//! `clone`: clones a collection, or all collections of a namespace.

use std::time::Duration;

use clap::Args;

use super::address::{self, Location, Named};
use super::context::Context;
use super::failure::CliError;
use super::settings_flags::SettingsFlags;
use super::{fetch, parse, text};
use ratoon_api::types::{Code, CollectionName, Failure, SettingsChange};
use ratoon_api::v1;
use ratoon_client::Client;

const EXAMPLES: &str = "\
A clone is copy-on-write: creating it copies no records, and takes constant time. Source and clone
are both writable, and neither sees the writes of the other. The clone has the settings of the
source, except those given here.

Examples:
  ratoon clone prod/users lab/users
  ratoon clone prod/users@-10m lab/users          as it was ten minutes ago
  ratoon clone prod/users@before-import lab/users as it was at a tag
  ratoon clone prod/ lab/                         all into a new namespace
  ratoon clone prod/ pr-17/ --ttl 2d --grant app=write
  ratoon clone central:prod/users lab/users       from a remote: `ratoon fetch`";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// The collection to clone, or a whole namespace: NS/.
    #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::location_with_revision)]
    source: Location,
    /// The name of the clone, which must not exist.
    #[arg(value_name = "NS/NAME", value_parser = address::location)]
    target: Location,
    /// Purge the clone after this time, for example 2h. `collection set` and `namespace set` change it.
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    ttl: Option<Duration>,
    /// Grant another client a permission in a cloned namespace, until the namespace is dropped.
    #[arg(long, value_name = "CLIENT=RIGHT")]
    grant: Vec<String>,
    #[command(flatten)]
    settings: SettingsFlags,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let Arguments { source, target, ttl, grant, settings } = arguments;
    let settings = settings.change();
    if fetch::is_remote(context, &source.profile, &target.profile).await? {
        if settings != SettingsChange::default() || ttl.is_some() || !grant.is_empty() {
            let hint = "fetch it, and then clone the copy or use `ratoon collection set`";
            return Err(CliError::usage("a clone from a remote takes no settings", hint));
        }
        let source = source.into();
        let target = target.into();
        return fetch::run_fetch(
            context,
            fetch::Arguments { source, target, overwrite: None, rate: None, without_files: false },
        )
        .await;
    }

    context.same_cluster(source.profile.as_deref(), target.profile.as_deref())?;
    let client = context.client_of(source.profile.as_deref())?;
    let request = v1::CreateCloneRequest {
        source: source.what.scope().to_string(),
        target: target.what.scope().to_string(),
        revision: (&source.revision).into(),
        ttl_ms: ttl.map_or(0, parse::milliseconds),
        grants: grant,
        settings: Some(settings),
        session: None,
    };
    let made = match (client.call(request).await, &source.what, &target.what) {
        (Err(failure), Named::Collection(source), Named::Collection(target)) => {
            return Err(suggest_namespace(&client, source, target, failure).await.into());
        }
        (made, ..) => made?,
    };

    let mut shown = match &target.what {
        Named::Collection(name) => format!("cloned {} into {name}", source.what),
        Named::Namespace(name) => {
            let many = text::counted(made.collections, "collection");
            let index = made.source_index;
            format!("cloned {many} of {} as of index {index} into {name}/", source.what)
        }
    };
    if let Some(ttl) = ttl {
        shown += &format!("; it expires in {}", text::duration(parse::milliseconds(ttl)));
    }
    context.output.response(&made, &shown)
}

/// Adds a hint to a failed clone if its source may have been meant as a namespace. Without a slash,
/// `alpha` is a collection in the default namespace.
async fn suggest_namespace(
    client: &Client,
    source: &CollectionName,
    target: &CollectionName,
    failure: Failure,
) -> Failure {
    let is_unreachable = matches!(
        failure.code,
        Code::CollectionNotFound | Code::NamespaceNotFound | Code::PermissionDenied
    );
    let may_be_bare = address::collection_name(source.name.as_str()).as_ref() == Ok(source);
    if !is_unreachable || !may_be_bare {
        return failure;
    }
    // If this fails too, the user still gets the first failure.
    let namespaces = client.list_namespaces().await.unwrap_or_default();
    let source = &source.name;
    if !namespaces.iter().any(|namespace| namespace.name == source.as_str()) {
        return failure;
    }
    let target = &target.name;
    failure.hint(format!("{source} is a namespace; to clone it, write `{source}/` and `{target}/`"))
}
