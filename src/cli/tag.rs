//! `tag create|list|drop`: tags, which name moments of a collection and keep them readable.

use clap::Subcommand;
use serde_json::json;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::{describe, text};
use ratoon_api::types::{CreateTag, Name};

const CREATE_EXAMPLES: &str = "\
Examples:
  ratoon tag create prod/users before-import
  ratoon get prod/users@before-import alice
  ratoon tag create prod/users@-10m good        a tag for an earlier moment";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a tag, which keeps a moment of a collection readable until the tag is dropped.
    #[command(after_help = CREATE_EXAMPLES)]
    Create {
        /// The collection, as it is now or at an earlier moment.
        #[arg(value_name = "NS/NAME[@MOMENT]", value_parser = address::collection_with_moment)]
        target: Address,
        /// Name of the tag, unique in its collection.
        #[arg(value_parser = address::tag)]
        tag: Name,
    },
    /// List the tags of a collection.
    List {
        /// The collection.
        #[arg(value_name = "NS/NAME", value_parser = address::collection)]
        target: Address,
    },
    /// Remove a tag. Its moment then remains readable only as long as the history reaches back to
    /// it.
    Drop {
        /// The collection.
        #[arg(value_name = "NS/NAME", value_parser = address::collection)]
        target: Address,
        /// Name of the tag.
        #[arg(value_parser = address::tag)]
        tag: Name,
    },
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let output = context.output;
    match verb {
        Verb::Create { target, tag } => {
            let client = context.client(&target)?;
            let Address { collection, moment, .. } = target;
            let create = CreateTag { collection, tag, moment };
            let made = client.create_tag(&create).await?;
            let shown = format!(
                "tagged {}@{}: {}",
                create.collection,
                made.name,
                describe::moment(made.index, made.unix_ms)
            );
            output.result(json!(made), &shown)
        }
        Verb::List { target } => {
            let client = context.client(&target)?;
            let tags = client.list_tags(&target.collection).await?;
            let rows = tags
                .iter()
                .map(|tag| vec![tag.name.clone(), tag.index.to_string(), text::time(tag.unix_ms)]);
            let table = text::table(&["TAG", "INDEX", "TIME"], &[1], rows.collect());
            output.result(json!({"tags": tags}), &table)
        }
        Verb::Drop { target, tag } => {
            let client = context.client(&target)?;
            let index = client.drop_tag(&target.collection, &tag).await?;
            let document = json!({
                "collection": target.collection.to_string(),
                "tag": tag.as_str(),
                "index": index,
            });
            output.result(document, &format!("dropped tag {}@{tag}", target.collection))
        }
    }
}
