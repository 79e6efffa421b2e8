//! Previews of commands on replication, backups and nodes. They read neither another cluster nor an
//! object store, so they report the worst-case loss.

use std::time::Duration;

use super::{Loss, Preview, Rehearsed, refusal_of};
use crate::address::Scoped;
use crate::backup::{self, Destination};
use crate::context::Context;
use crate::failure::CliError;
use crate::node::{Removal, RemoveArguments};
use crate::node_commands::RestoreArguments;
use crate::{describe, fetch, mirror, parse, text};
use ratoon_api::limits::BACKUP_KEEP_MS_DEFAULT;
use ratoon_api::types::{Code, Failure, ReplicationAction, Scope};
use ratoon_api::v1::{self, BackupAction};
use ratoon_client::Client;

/// Previews `fetch` or `mirror create`.
pub async fn receive(
    context: &Context,
    arguments: &fetch::Arguments,
    mirror: bool,
) -> Result<Preview, CliError> {
    let request = v1::StartReplicationRequest { mirror, ..arguments.request(&arguments.source)? };
    let client = context.client_of(arguments.target.prefix.as_deref())?;
    let source = format!("{}:{}", request.remote, request.source);
    let losses = replaced(&client, &arguments.target.scope, &source).await?;
    Preview::of(&client, Rehearsed::StartReplication(request), losses).await
}

pub async fn push(context: &Context, arguments: &fetch::Arguments) -> Result<Preview, CliError> {
    let v1::StartReplicationRequest { remote, scope, source, .. } =
        arguments.request(&arguments.target)?;
    let client = context.client_of(arguments.source.prefix.as_deref())?;
    if client.list_remotes().await?.iter().all(|known| known.name != remote) {
        return Err(
            Failure::new(Code::RemoteNotFound, format!("there is no remote {remote}")).into()
        );
    }
    let condition = match arguments.overwrite {
        Some(id) => format!("if it has the id {id}"),
        None => "only if it is an earlier copy that was not written since".to_owned(),
    };
    let kind = if arguments.target.scope.name.is_some() { "collection" } else { "namespace" };
    let note = format!("with {source}, {condition}; the other cluster was not asked");
    let loss = Loss::new("overwrite", kind, format!("{remote}:{scope}")).note(note);
    Ok(Preview { losses: vec![loss], refusal: None })
}

pub async fn restore(context: &Context, arguments: RestoreArguments) -> Result<Preview, CliError> {
    let RestoreArguments { backup, source, target, overwrite, .. } = arguments;
    let client = context.client_of(target.prefix.as_deref())?;
    let losses = replaced(&client, &target.scope, &format!("{source} in {}", backup.url)).await?;
    // Without --overwrite, a namespace gets its collections one by one, and loses none.
    if losses.is_empty() || (overwrite.is_none() && target.scope.name.is_none()) {
        return Ok(Preview::default());
    }
    let request = v1::StartReplicationRequest {
        scope: target.scope.to_string(),
        source: source.to_string(),
        overwrite: overwrite.unwrap_or_default(),
        ..Default::default()
    };
    Preview::of(&client, Rehearsed::StartReplication(request), losses).await
}

/// The collections that may be overwritten when a collection or namespace is made equal to
/// `source`.
async fn replaced(client: &Client, scope: &Scope, source: &str) -> Result<Vec<Loss>, Failure> {
    let collections = match client.list_collections(Some(&scope.namespace)).await {
        Err(failure) if failure.code == Code::NamespaceNotFound => Vec::new(),
        listed => listed?,
    };
    let wanted = scope.collection().map(|name| v1::CollectionName::from(&name));
    let inside = collections.iter().filter(|found| wanted.is_none() || found.name == wanted);
    let note = format!("whatever differs from {source}");
    Ok(inside.map(|found| Loss::of_content("overwrite", "collection", found).note(&note)).collect())
}

pub async fn promote(
    context: &Context,
    target: &Scoped,
    action: ReplicationAction,
) -> Result<Preview, CliError> {
    let client = context.client_of(target.prefix.as_deref())?;
    let replication = client.replication(&target.scope).await?;
    let is_lossy = action == ReplicationAction::ForcePromote
        && replication.state() != v1::ReplicationState::Promoted;
    let loss = is_lossy.then(|| {
        let received = describe::revision(replication.source_index, replication.source_unix_ms);
        Loss::new("drop", "writes", format!("{}:{}", replication.remote, replication.source))
            .note(format!("{} would lack those after {received}", replication.scope))
    });
    Preview::of(&client, change_replication(&target.scope, action), loss.into_iter().collect())
        .await
}

pub async fn drop_replication(
    context: &Context,
    target: &Scoped,
    force: bool,
) -> Result<Preview, CliError> {
    if let Some(push) = mirror::push_to(context, target).await? {
        let loss = Loss::new("drop", "replication", format!("{}:{}", push.remote, push.scope))
            .note(format!("it is {}; what it lacks would not be sent", push.state().name()));
        return Ok(Preview {
            losses: vec![loss],
            refusal: mirror::require_push_droppable(&push, force).err(),
        });
    }
    let client = context.client_of(target.prefix.as_deref())?;
    let replication = client.replication(&target.scope).await?;
    let loss = Loss::new("drop", "replication", &replication.scope).note(format!(
        "it is {}; the visible records stay and accept writes, and what is not visible yet is discarded",
        replication.state().name()
    ));
    let refusal = match mirror::require_droppable(&replication, force) {
        Ok(()) => {
            refusal_of(&client, change_replication(&target.scope, ReplicationAction::Drop)).await?
        }
        Err(refusal) => Some(refusal),
    };
    Ok(Preview { losses: vec![loss], refusal })
}

fn change_replication(scope: &Scope, action: ReplicationAction) -> Rehearsed {
    let scope = scope.to_string();
    let action = action.into();
    Rehearsed::ChangeReplication(v1::ChangeReplicationRequest { scope, action, session: None })
}

/// Previews `backup create`, `schedule` or `prune`. Restore points are deleted by `prune` or by a
/// scheduled backup.
pub async fn back_up(
    context: &Context,
    destination: Destination,
    prunes: bool,
    every: Option<Duration>,
) -> Result<Preview, CliError> {
    let action = if prunes { BackupAction::Prune } else { backup::action_of_schedule(every) };
    let request = destination.request(action, every)?;
    let client = context.default_client()?;
    let known = client.list_backups().await?.into_iter().find(|known| known.url == request.url);
    let known =
        known.unwrap_or(v1::Backup { keep_ms: BACKUP_KEEP_MS_DEFAULT, ..Default::default() });
    let is_scheduled = every.map_or(known.every_ms, parse::milliseconds) > 0;
    let keep = text::duration(request.keep_ms.unwrap_or(known.keep_ms));
    let expired = if prunes || is_scheduled {
        format!("those older than {keep}, and ")
    } else {
        String::new()
    };
    let loss = Loss::new("delete", "restore_points", &request.url).note(format!(
        "{expired}scheduled ones that become too dense with age; never the newest. `ratoon backup list \
         URL --key-file FILE` lists them"
    ));
    // Stopping a schedule starts no backup, so nothing is deleted.
    let losses = if action == BackupAction::Unspecified { Vec::new() } else { vec![loss] };
    Preview::of(&client, Rehearsed::SetBackup(request), losses).await
}

pub async fn remove_node(
    context: &Context,
    arguments: &RemoveArguments,
) -> Result<Preview, CliError> {
    // Revoking a join token destroys nothing.
    let Removal::Node(node) = arguments.removal()? else { return Ok(Preview::default()) };
    let client = context.default_client()?;
    let request = v1::RemoveNodeRequest { id: node.0, ..Default::default() };
    let (note, mut refusal) = match client.rehearse(Rehearsed::RemoveNode(request)).await? {
        Some(packs) if arguments.force && packs.code == Code::MembershipRefused => {
            (format!("{}; {}", packs.message, packs.hint), None)
        }
        refusal => ("its data directory could not be used again".to_owned(), refusal),
    };
    if refusal.is_none() && client.status(true).await?.leader == node.0 {
        let leads = Failure::new(Code::MembershipRefused, format!("node {node} is the leader"));
        refusal = Some(leads.hint("transfer leadership first: `ratoon node transfer-leader ID`"));
    }
    let losses = vec![Loss::new("drop", "node", node).note(note)];
    Ok(Preview { losses, refusal: refusal.map(CliError::from) })
}
