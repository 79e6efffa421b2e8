//! `tag create|list|drop`: tags, which name revisions of a collection and keep them readable.

use std::time::Duration;

use clap::Subcommand;

use super::address::{self, Location};
use super::context::Context;
use super::failure::CliError;
use super::log::NoteFlags;
use super::{describe, parse, text};
use ratoon_api::proto::scope_fields;
use ratoon_api::types::{Name, Note};
use ratoon_api::v1;

const CREATE_EXAMPLES: &str = "\
Tags need the grant `own`, except temporary tags, whose names begin with tmp-. These need only `read`
and a TTL of at most a day, and expire early if a quota needs their space.

Examples:
  ratoon tag create prod/users before-import
  ratoon get prod/users@before-import alice
  ratoon tag create prod/users@-10m good        a tag for an earlier revision
  ratoon tag create prod/ v1 -m 'First release' all collections, at one index
  ratoon tag create prod/users tmp-report --ttl 1h
  ratoon tag create prod/users@tmp-report tmp-report --ttl 1h    renew it";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a tag, which keeps a revision of a collection readable until it is dropped or expires.
    #[command(after_help = CREATE_EXAMPLES)]
    Create {
        /// The collection or a whole namespace (NS/), at its current or an earlier revision.
        #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::location_with_revision)]
        target: Location,
        /// Name of the tag, unique in its collection.
        #[arg(value_parser = address::tag)]
        tag: Name,
        /// The tag expires after this time, unless it is created again at the same revision.
        #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
        ttl: Option<Duration>,
        #[command(flatten)]
        note: NoteFlags,
    },
    /// List the tags of a collection.
    List {
        /// The collection, or a whole namespace: NS/.
        #[arg(value_name = "NS/NAME", value_parser = address::location)]
        target: Location,
    },
    /// Remove a tag. Its revision then remains readable only as long as the history reaches back to
    /// it.
    Drop {
        /// The collection, or a whole namespace: NS/.
        #[arg(value_name = "NS/NAME", value_parser = address::location)]
        target: Location,
        /// Name of the tag.
        #[arg(value_parser = address::tag)]
        tag: Name,
    },
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let output = context.output;
    match verb {
        Verb::Create { target: Location { profile, what, revision }, tag, ttl, note } => {
            let client = context.client_of(profile.as_deref())?;
            let note = note.note()?;
            let (collection, namespace) = scope_fields(&what.scope());
            let request = v1::CreateTagRequest {
                collection,
                namespace,
                tag: tag.to_string(),
                revision: (&revision).into(),
                note: Some(note.clone()),
                ttl_ms: ttl.map_or(0, |ttl| parse::milliseconds(ttl).max(1)),
                session: None,
            };
            let response = client.call(request).await?;

            let made = response.tag.clone().unwrap_or_default();
            require_note(&made, &note)?;
            let shown =
                format!("tagged {what}@{tag}: {}", describe::revision(made.index, made.unix_ms));
            output.response(&response, &shown)
        }
        Verb::List { target } => {
            let (collection, namespace) = scope_fields(&target.what.scope());
            let request = v1::ListTagsRequest { collection, namespace, consistency: None };
            let listed = context.client_of(target.profile.as_deref())?.call(request).await?;

            let rows = listed.tags.iter().map(|tag| {
                let subject =
                    text::printable(tag.message.lines().next().unwrap_or_default().as_bytes());
                let expires = tag.expires_unix_ms.map(text::time).unwrap_or_default();
                let time = text::time(tag.unix_ms);
                vec![
                    tag.name.clone(),
                    tag.index.to_string(),
                    time,
                    tag.client.clone(),
                    expires,
                    subject,
                ]
            });

            let header = ["TAG", "INDEX", "TIME", "CLIENT", "EXPIRES", "MESSAGE"];
            let table = text::table(&header, &[1], rows.collect());
            output.response(&listed, &table)
        }
        Verb::Drop { target: Location { profile, what, .. }, tag } => {
            let (collection, namespace) = scope_fields(&what.scope());
            let request =
                v1::DropTagRequest { collection, namespace, tag: tag.to_string(), session: None };
            let response = context.client_of(profile.as_deref())?.call(request).await?;
            output.response(&response, &format!("dropped tag {what}@{tag}"))
        }
    }
}

/// Fails if the tag lacks the message or the author of `note`. Creating a tag that exists at the same
/// revision succeeds, but changes neither.
fn require_note(found: &v1::Tag, note: &Note) -> Result<(), CliError> {
    let differs = |given: &str, stored: &str| !given.is_empty() && given != stored;
    if differs(&note.message, &found.message) || differs(&note.author, &found.author) {
        let message = format!("the tag {} exists, with another message or author", found.name);
        return Err(CliError::refused("already_exists", message, "drop it first, to replace it"));
    }
    Ok(())
}
