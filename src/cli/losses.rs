//! What a command would destroy for good. Such a command asks first, and `--dry-run` prints the same list.
//!
//! Commands that can be undone need no preview, and say how instead: see `undo.rs`. Those that need
//! `--force` or `--overwrite ID` have already asked, by their refusal without that flag.

use std::fmt::Display;
use std::io::{IsTerminal, Write as _};
use std::time::Duration;

use bytes::Bytes;
use ratoon_api::types::{DeleteRange, KeyBounds, Name, Revision};
use ratoon_api::v1;
use serde_json::json;

use super::address::{Address, Location, Scoped};
use super::arguments::Verb;
use super::backup::{self, Destination};
use super::context::Context;
use super::delete::{self, Deletion};
use super::failure::CliError;
use super::{
    client, collection, describe, import, mirror, namespace, parse, tag, text, undo, watch,
};

/// One thing that a command deletes.
struct Loss {
    /// Continues "it would".
    what: String,
    is_final: bool,
}

/// Prints what a command would delete. Fails if it has no preview, so that no command can ignore the flag.
pub async fn preview(context: &Context, verb: &Verb) -> Result<(), CliError> {
    let Some(losses) = losses(context, verb).await? else {
        return Err(CliError::usage(
            "--dry-run only works with merge, restore, revert, import, and commands that can delete \
             data for good; nothing was done",
            "run the command without it",
        ));
    };

    let is_final = losses.iter().any(|loss| loss.is_final);
    let mut lines = Vec::from_iter(losses.iter().map(|loss| format!("would {}", loss.what)));
    lines.push(
        if is_final { "this cannot be undone" } else { "nothing would be lost for good" }.into(),
    );
    let listed = Vec::from_iter(losses.iter().map(|loss| &loss.what));
    let document = json!({"dry_run": true, "losses": listed, "can_be_undone": !is_final});
    context.output.result(document, &(lines.join("\n") + "; nothing was changed"))
}

/// Fails unless the command can be undone, or the user agrees.
pub async fn confirm(context: &Context, verb: &Verb) -> Result<(), CliError> {
    if context.global.yes {
        return Ok(());
    }
    let losses = losses(context, verb).await?.unwrap_or_default();
    if !losses.iter().any(|loss| loss.is_final) {
        return Ok(());
    }

    let listed: String = losses.iter().map(|loss| format!("\n  {}", loss.what)).collect();
    require_consent(context, format!("this cannot be undone. It would{listed}")).await
}

/// Asks on a terminal, and otherwise fails with the warning.
pub async fn require_consent(context: &Context, warning: String) -> Result<(), CliError> {
    if !(context.output.is_watched() && std::io::stdin().is_terminal()) {
        return Err(CliError::refused("not_confirmed", warning, "pass --yes if you mean it"));
    }
    context.output.note(&warning);
    if !tokio::task::spawn_blocking(ask).await.map_err(CliError::defect)? {
        return Err(CliError::refused("not_confirmed", "nothing was changed", ""));
    }
    Ok(())
}

fn ask() -> bool {
    let mut answer = String::new();
    let asked = write!(std::io::stderr(), "Continue? [y/N] ");
    let answered = asked.and_then(|()| std::io::stdin().read_line(&mut answer));
    answered.is_ok() && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
}

/// What a command deletes; `None` if it never deletes anything for good.
async fn losses(context: &Context, verb: &Verb) -> Result<Option<Vec<Loss>>, CliError> {
    Ok(Some(match verb {
        Verb::Delete(arguments) => match arguments.deletion()? {
            Deletion::Range(range) => deleted_range(context, &arguments.target, &range).await?,
            Deletion::One(_) => return Ok(None),
        },
        Verb::Collection(collection::Verb::Drop(arguments)) => dropped(
            &arguments.affected(&context.client(&arguments.target)?).await?,
            arguments.purge,
        ),
        Verb::Namespace(namespace::Verb::Drop(arguments)) => {
            dropped(&arguments.affected(&context.default_client()?).await?, arguments.purge)
        }
        Verb::Collection(collection::Verb::Set(arguments)) => {
            shortened_lifetimes(context, &arguments.target, arguments.request()?).await?
        }
        Verb::Namespace(namespace::Verb::Set(arguments)) => {
            expiring_namespace(context, arguments.request()).await?
        }
        Verb::Copy(arguments) | Verb::Move(arguments) => match arguments.target_directory()? {
            Some((target, prefix)) => {
                overwritten(context, target, prefix, v1::CollectionSettings::history_ms).await?
            }
            None => return Ok(None),
        },
        Verb::Import(arguments) => match arguments.replaced_prefix()? {
            Some(prefix) => {
                let kept_ms = |settings: &_| arguments.kept_ms(settings);
                overwritten(context, &arguments.target, prefix, kept_ms).await?
            }
            None => return Ok(None),
        },
        Verb::Watch(watch::Arguments { name: Some(name), drop: true, .. }) => {
            vec![for_good(format!("drop the watch {name}, with the changes that it has not read"))]
        }
        Verb::Client(client::Verb::Drop { name }) => {
            vec![for_good(format!("drop the client {name}, and end all its credentials"))]
        }
        Verb::Tag(tag::Verb::Drop { target, tag }) => dropped_tag(context, target, tag).await?,
        Verb::Mirror(mirror::Verb::Promote { target, force: true, .. }) => {
            unreceived_writes(context, &target.target).await?
        }
        Verb::Backup(backup::Verb::Prune(to)) => restore_points(context, to, true).await?,
        Verb::Backup(backup::Verb::Create(to) | backup::Verb::Schedule { destination: to, .. }) => {
            restore_points(context, to, false).await?
        }
        _ => return Ok(None),
    }))
}

fn for_good(what: String) -> Loss {
    Loss { what, is_final: true }
}

async fn deleted_range(
    context: &Context,
    target: &Address,
    range: &DeleteRange,
) -> Result<Vec<Loss>, CliError> {
    let client = context.client(target)?;
    let is_final = undo::is_final(undo::history(&client, &range.collection).await?);
    if !is_final && !context.global.dry_run {
        return Ok(Vec::new());
    }
    let count = delete::count(&client, range, Revision::Now).await?;
    Ok(vec![Loss { what: format!("delete {count} in {}", range.collection), is_final }])
}

/// The records with a prefix, which a command may replace. `kept_ms` says how long they are kept then.
async fn overwritten(
    context: &Context,
    target: &Address,
    prefix: Bytes,
    kept_ms: impl Fn(&v1::CollectionSettings) -> u64,
) -> Result<Vec<Loss>, CliError> {
    let client = context.client(target)?;
    let name = &target.collection;
    let found = match client.describe_collection(name).await {
        Err(failure) if import::is_missing(&failure) => return Ok(Vec::new()),
        found => found?.collection.unwrap_or_default(),
    };
    let is_final =
        undo::is_final(Duration::from_millis(kept_ms(&found.settings.unwrap_or_default())));
    if !is_final && !context.global.dry_run {
        return Ok(Vec::new());
    }

    let KeyBounds { start, end } = KeyBounds::of_prefix(prefix);
    let range = DeleteRange { collection: name.clone(), start, end };
    let count = delete::count(&client, &range, Revision::Now).await?;
    let loss = Loss { what: format!("replace some or all of {count} in {name}"), is_final };
    Ok(if count.records == 0 { Vec::new() } else { vec![loss] })
}

fn dropped(collections: &[v1::Collection], is_purged: bool) -> Vec<Loss> {
    let loss = |collection: &v1::Collection| Loss {
        what: format!("drop {}", describe::with_records(collection)),
        is_final: is_purged || undo::is_final(Duration::from_millis(collection.history_ms())),
    };
    collections.iter().map(loss).collect()
}

async fn shortened_lifetimes(
    context: &Context,
    target: &Address,
    request: v1::ConfigureCollectionRequest,
) -> Result<Vec<Loss>, CliError> {
    let new = request.settings.unwrap_or_default();
    if new.history_ms.or(new.undo_ms).or(request.ttl_ms).is_none() {
        return Ok(Vec::new());
    }
    let name = &target.collection;
    let found = context.client(target)?.describe_collection(name).await?;
    let found = found.collection.unwrap_or_default();
    let old = found.settings.unwrap_or_default();

    let periods = [
        (new.history_ms, old.history_ms, "the versions that were replaced"),
        (new.undo_ms, old.undo_ms, "the content before the merges, imports and restores of"),
    ];
    let losses = periods.into_iter().filter_map(|(new_ms, old_ms, what)| {
        let age = text::duration(new_ms.filter(|ms| Some(*ms) < old_ms)?);
        Some(for_good(format!("delete in {name} {what} more than {age} ago")))
    });
    Ok(losses.chain(first_ttl(name, found.expires_unix_ms, request.ttl_ms)).collect())
}

async fn expiring_namespace(
    context: &Context,
    request: v1::ConfigureNamespaceRequest,
) -> Result<Vec<Loss>, CliError> {
    if request.ttl_ms.is_none() {
        return Ok(Vec::new());
    }
    let namespaces = context.default_client()?.list_namespaces().await?;
    let found = namespaces.iter().find(|found| found.name == request.namespace);
    let loss =
        found.and_then(|found| first_ttl(&found.name, found.expires_unix_ms, request.ttl_ms));
    Ok(loss.into_iter().collect())
}

/// A clone that expires anyway may get another TTL without a question.
fn first_ttl(clone: impl Display, expiry: Option<u64>, ttl_ms: Option<u64>) -> Option<Loss> {
    let ttl = text::duration(ttl_ms.filter(|ms| *ms > 0 && expiry.is_none())?);
    Some(for_good(format!("purge {clone} in {ttl}")))
}

async fn dropped_tag(
    context: &Context,
    target: &Location,
    tag: &Name,
) -> Result<Vec<Loss>, CliError> {
    let tags = context.client_of(target.profile.as_deref())?.list_tags(target.what.scope()).await?;
    let found = tags.iter().find(|found| found.name == tag.as_str() && !tag.is_temporary_tag());
    let loss = found.map(|found| {
        let revision = describe::revision(found.index, found.unix_ms);
        for_good(format!("drop the tag {}@{tag}, which keeps {revision} readable", target.what))
    });
    Ok(loss.into_iter().collect())
}

async fn unreceived_writes(context: &Context, target: &Scoped) -> Result<Vec<Loss>, CliError> {
    let mirror = context.client_of(target.prefix.as_deref())?.replication(&target.scope).await?;
    if mirror.state() == v1::ReplicationState::Promoted {
        return Ok(Vec::new());
    }
    let received = describe::revision(mirror.source_index, mirror.source_unix_ms);
    let source = format!("{}:{}", mirror.remote, mirror.source);
    Ok(vec![for_good(format!("give up the writes to {source} after {received}"))])
}

/// The restore points that are deleted by a pruning, or because they are now kept for a shorter time.
async fn restore_points(
    context: &Context,
    Destination { url, keep, .. }: &Destination,
    prunes: bool,
) -> Result<Vec<Loss>, CliError> {
    if keep.is_none() && !prunes {
        return Ok(Vec::new());
    }
    let backups = context.default_client()?.list_backups().await?;
    let Some(known) = backups.into_iter().find(|known| known.url == *url) else {
        return Ok(Vec::new());
    };

    let keep_ms = keep.map_or(known.keep_ms, parse::milliseconds);
    let age = text::duration(keep_ms);
    let loss = for_good(format!("delete the restore points in {url} that are older than {age}"));
    Ok(if prunes || keep_ms < known.keep_ms { vec![loss] } else { Vec::new() })
}
