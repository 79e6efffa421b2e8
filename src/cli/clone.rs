//! `clone`: clones a collection, or all collections of a namespace.

use clap::Args;
use serde_json::json;

use super::address::{self, Location, Named};
use super::context::Context;
use super::failure::CliError;
use super::settings_flags::SettingsFlags;
use super::{fetch, text};
use ratoon_api::types::{CloneCollection, SettingsChange};

const EXAMPLES: &str = "\
Cloning takes constant time, because it copies no records. Source and clone are both writable, and
neither sees the writes of the other. The clone has the settings of the source, except those given
here.

Examples:
  ratoon clone prod/users lab/users
  ratoon clone prod/users@-10m lab/users          as it was ten minutes ago
  ratoon clone prod/users@before-import lab/users as it was at a tag
  ratoon clone prod/ lab/                         all into a new namespace
  ratoon clone central:prod/users lab/users       from a remote: `ratoon fetch`";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// The collection to clone, or a whole namespace: NS/.
    #[arg(value_name = "NS/NAME[@MOMENT]", value_parser = address::location_with_moment)]
    source: Location,
    /// The name of the clone, which must not exist.
    #[arg(value_name = "NS/NAME", value_parser = address::location)]
    target: Location,
    #[command(flatten)]
    settings: SettingsFlags,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let Arguments { source, target, settings } = arguments;
    let settings = settings.change();
    if fetch::is_remote(context, &source.profile, &target.profile).await? {
        if settings != SettingsChange::default() {
            let hint = "change it afterwards with `ratoon collection set`";
            return Err(CliError::usage("a clone from a remote takes no settings", hint));
        }
        let (source, target) = (source.into(), target.into());
        return fetch::run_fetch(
            context,
            fetch::Arguments { source, target, overwrite: None, rate: None },
        )
        .await;
    }
    context.same_cluster(source.profile.as_deref(), target.profile.as_deref())?;
    let client = context.client_of(source.profile.as_deref())?;
    let moment = source.moment;
    match (source.what, target.what) {
        (Named::Collection(source), Named::Collection(target)) => {
            let clone = CloneCollection { source, moment, target, settings };
            let made = client.clone_collection(&clone).await?;
            let CloneCollection { source, target, .. } = clone;
            let document = json!({
                "source": source.to_string(),
                "collection": target.to_string(),
                "collection_id": made.collection_id,
                "created_unix_ms": made.created_unix_ms,
                "index": made.index,
            });
            context.output.result(document, &format!("cloned {source} into {target}"))
        }
        (Named::Namespace(source), Named::Namespace(target)) => {
            if settings != SettingsChange::default() {
                return Err(CliError::usage(
                    "the clone of a whole namespace takes no settings",
                    "change its collections afterwards with `ratoon collection set`",
                ));
            }
            let made = client.clone_namespace(&source, &target, &moment).await?;
            let document = json!({
                "source": source.as_str(),
                "namespace": target.as_str(),
                "collections": made.collections,
                "source_index": made.source_index,
                "index": made.index,
            });
            let many = text::counted(made.collections, "collection");
            let shown = format!(
                "cloned {many} of {source}/ as of index {} into {target}/",
                made.source_index
            );
            context.output.result(document, &shown)
        }
        (Named::Namespace(_), Named::Collection(_))
        | (Named::Collection(_), Named::Namespace(_)) => Err(CliError::usage(
            "a collection can only be cloned into a collection, and a namespace into a namespace",
            "end both names with a slash, or none",
        )),
    }
}
