//! `mirror`: asynchronous, read-only replicas of another cluster's data, with failover and failback.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::address::{self, Scoped};
use super::context::Context;
use super::failure::CliError;
use super::output::document;
use super::{fetch, parse, text};
use ratoon_api::types::{Code, Name, ReplicationAction};
use ratoon_api::v1::{self, ReplicationState};

const CREATE_EXAMPLES: &str = "\
The mirror always shows a state that its source had. The command waits for the initial sync; if you
interrupt it, the sync continues in the cluster.

Run the command again to change the options, or to switch to another source after a promotion. If
the target is a former source that a promotion has fenced (made read-only), the command starts the
failback.

If the target is in the remote, this cluster is the source, and pushes its changes. The other
cluster then needs no way to connect to this cluster. If its owner first creates the mirror there with
--pushed-by, this cluster can feed it, but cannot drop or overwrite it.

Examples:
  ratoon mirror create central:prod/catalog shop/catalog
  ratoon mirror create eu:prod prod --max-lag 1m     a whole namespace
  ratoon mirror create shop/sales central:sales/shop-7 --keep-deleted
  ratoon mirror create shop/sales sales/shop-7 --keep-deleted --pushed-by shop-7
  ratoon get shop/catalog@within=30s apples          read only if it is that fresh
  ratoon get shop/catalog@source=4711 apples         wait for a write of the source";

const PROMOTE_EXAMPLES: &str = "\
The source stops accepting writes, the mirror receives the remaining changes, and then the mirror
accepts writes itself. Nothing is lost.

--force can lose writes. The mirror accepts writes immediately, and lacks the changes that it has
not received yet. The source also keeps accepting writes until it can be reached and fenced (made
read-only). A failback keeps the source's unreplicated writes in a clone.";

const DROP_EXAMPLES: &str = "\
The command also dismisses a fetch or a push that has failed. A push has two ends, so drop it in
both clusters.

Examples:
  ratoon mirror drop shop/catalog --force
  ratoon mirror drop central:sales/shop-7 --force    at the cluster that pushes";

const PAUSE_EXAMPLES: &str = "\
Run it in the cluster that has the remote.

Examples:
  ratoon mirror pause shop/catalog
  ratoon mirror pause central:sales/shop-7    a mirror that this cluster pushes";

#[derive(Debug, Args)]
pub struct Target {
    /// The namespace or collection in this cluster.
    #[arg(value_name = "NS[/NAME]", value_parser = address::scope)]
    pub target: Scoped,
}

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Mirror a collection or namespace of a remote, or push one to a mirror there.
    #[command(after_help = CREATE_EXAMPLES)]
    Create {
        #[command(flatten)]
        replication: fetch::Arguments,
        /// Make the source reject writes while this mirror lags by more than this; at least 5s. 0s
        /// removes the limit.
        #[arg(long, value_name = "DURATION", value_parser = parse::duration_or_none)]
        max_lag: Option<Duration>,
        /// In a pushed mirror, keep every record that is deleted or expires in the source.
        #[arg(long)]
        keep_deleted: bool,
        /// Let a --keep-deleted mirror continue without the records that `mirror list` reports as lost.
        #[arg(long, requires = "keep_deleted")]
        accept_loss: bool,
        /// Create a mirror here that this client pushes to from its cluster, which has SOURCE. It needs only `write`.
        #[arg(long, value_name = "CLIENT", value_parser = parse::client, conflicts_with_all = ["max_lag", "accept_loss", "rate"])]
        pushed_by: Option<Name>,
        /// Do not wait for the initial sync.
        #[arg(long)]
        no_wait: bool,
    },
    /// List this cluster's mirrors, fenced sources and fetched copies, and its mirrors in other
    /// clusters.
    List,
    /// Fail over: make a mirror writable, and its source read-only.
    #[command(after_help = PROMOTE_EXAMPLES)]
    Promote {
        #[command(flatten)]
        target: Target,
        /// Do not wait for the source; writes may be lost.
        #[arg(long, conflicts_with = "cancel")]
        force: bool,
        /// Stop trying to fence the source. A fence that was already set stays.
        #[arg(long)]
        cancel: bool,
    },
    /// Fence a source (make it read-only) by hand, if its promoted mirror cannot do that.
    Fence(Target),
    /// Compare a mirror with its source, and repair what differs. This also happens once a day.
    Verify(Target),
    /// Stop the traffic of a mirror, until `mirror resume`. It stays read-only, and keeps its position.
    #[command(after_help = PAUSE_EXAMPLES)]
    Pause(Target),
    /// Continue a paused mirror.
    Resume(Target),
    /// Stop a mirror, fetch or push, or lift a fence. The content stays, and becomes writable.
    #[command(after_help = DROP_EXAMPLES)]
    Drop {
        #[command(flatten)]
        target: Target,
        /// Confirm that the target may accept writes independently of the other cluster.
        #[arg(long)]
        force: bool,
    },
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let (Target { target }, action) = match verb {
        Verb::Create { replication, keep_deleted, pushed_by: Some(client), .. } => {
            return create_for(context, &replication, keep_deleted, &client).await;
        }
        Verb::Create {
            replication,
            max_lag,
            keep_deleted,
            accept_loss,
            no_wait,
            pushed_by: None,
        } => {
            if max_lag.is_none() && !replication.is_outgoing() {
                require_no_lag_limit(context, &replication.target).await?;
            }
            let request = creation(&replication, max_lag, keep_deleted)?;
            return create(context, &replication, request, accept_loss, no_wait).await;
        }
        Verb::Pause(Target { target }) => {
            return pause(context, &target, ReplicationAction::Pause).await;
        }
        Verb::Resume(Target { target }) => {
            return pause(context, &target, ReplicationAction::Resume).await;
        }
        Verb::List => return list(context).await,
        Verb::Drop { target, force } => {
            return drop_replication(context, &target.target, force).await;
        }
        Verb::Promote { target, force, cancel } => (target, promotion(force, cancel)),
        Verb::Fence(target) => (target, ReplicationAction::Fence),
        Verb::Verify(target) => (target, ReplicationAction::Verify),
    };

    let client = context.client_of(target.prefix.as_deref())?;
    let scope = &target.scope;
    let before = match client.replication(scope).await {
        // A source has no replication state before it is fenced.
        Err(failure) if failure.code == Code::ReplicationNotFound => v1::Replication::default(),
        before => before?,
    };
    client.change_replication(scope, action).await?;

    let replication = match action {
        ReplicationAction::Promote => {
            fetch::follow(context, &client, scope, |it| {
                !it.fencing || it.state() == ReplicationState::Promoted
            })
            .await?
        }
        ReplicationAction::Verify => {
            fetch::follow(context, &client, scope, |it| !it.verifying && it.lag_entries == 0)
                .await?
        }
        _ => client.replication(scope).await?,
    };

    let source = match replication.remote.as_str() {
        "" => format!("its source {}", replication.source),
        remote => format!("{remote}:{}", replication.source),
    };
    let fenced = if replication.remote.is_empty() {
        "you run `ratoon mirror fence` there"
    } else {
        "it can be reached and fenced"
    };
    let repaired =
        |replication: &v1::Replication| replication.received.unwrap_or_default().repaired_ranges;

    let shown = match action {
        ReplicationAction::Promote if replication.state() != ReplicationState::Promoted => {
            return Err(CliError::refused("cancelled", "the promotion was cancelled", "try again"));
        }
        ReplicationAction::Promote | ReplicationAction::ForcePromote
            if before.state() == ReplicationState::Promoted =>
        {
            format!("{scope} was already promoted")
        }
        ReplicationAction::Promote if !replication.was_forced => {
            format!("promoted {scope}; {source} is fenced, and no write was lost")
        }
        ReplicationAction::Promote => {
            let message = format!("{scope} was promoted by force meanwhile, so writes may be lost");
            return Err(CliError::refused(
                "forced",
                message,
                "`ratoon mirror list` shows the state",
            ));
        }
        ReplicationAction::ForcePromote => format!(
            "promoted {scope}; it lacks the writes of {source} after index {} ({}), at most those of \
             the last {}\n{source} accepts writes until {fenced}",
            replication.source_index,
            text::time(replication.source_unix_ms),
            text::seconds(before.age_ms),
        ),
        ReplicationAction::Verify => {
            let repaired =
                text::counted(repaired(&replication).saturating_sub(repaired(&before)), "range");
            format!("{scope} equals {source}; {repaired} repaired")
        }
        _ => format!("the state of {scope} is {}", replication.state().name()),
    };

    context.output.response(&replication, &shown)
}

fn promotion(force: bool, cancel: bool) -> ReplicationAction {
    match (force, cancel) {
        (true, _) => ReplicationAction::ForcePromote,
        (_, true) => ReplicationAction::CancelPromotion,
        _ => ReplicationAction::Promote,
    }
}

fn creation(
    arguments: &fetch::Arguments,
    max_lag: Option<Duration>,
    keep_deleted: bool,
) -> Result<v1::StartReplicationRequest, CliError> {
    let far = if arguments.is_outgoing() { &arguments.target } else { &arguments.source };
    let lag_ms_max = max_lag.map_or(0, parse::milliseconds);
    Ok(v1::StartReplicationRequest {
        mirror: true,
        lag_ms_max,
        keep_deleted,
        ..arguments.request(far)?
    })
}

/// Fails if the mirror has a maximum lag. `mirror create` replaces all options, and a forgotten
/// flag must not remove this bound on lost writes.
async fn require_no_lag_limit(context: &Context, target: &Scoped) -> Result<(), CliError> {
    let replication =
        match context.client_of(target.prefix.as_deref())?.replication(&target.scope).await {
            Err(failure) if failure.code == ratoon_client::Code::ReplicationNotFound => {
                return Ok(());
            }
            found => found?,
        };
    if replication.lag_ms_max == 0 {
        return Ok(());
    }
    let message = format!(
        "{} has a --max-lag of {}",
        replication.scope,
        text::seconds(replication.lag_ms_max)
    );
    Err(CliError::usage(message, "pass it again, or end it with --max-lag 0s"))
}

async fn create(
    context: &Context,
    arguments: &fetch::Arguments,
    request: v1::StartReplicationRequest,
    accept_loss: bool,
    no_wait: bool,
) -> Result<(), CliError> {
    let is_done = |replication: &v1::Replication| {
        let has_received = replication.received.is_some_and(|received| received.wire_bytes > 0);
        no_wait || (replication.state() == ReplicationState::Following && has_received)
    };

    let v1::StartReplicationRequest { remote, scope, source, .. } = request.clone();
    let (replication, what) = if arguments.is_outgoing() {
        let replication = fetch::start_pushing(
            context,
            &context.default_client()?,
            request,
            accept_loss,
            is_done,
        )
        .await?;
        (replication, format!("{remote}:{scope} mirrors {source}"))
    } else {
        let client = context.client_of(arguments.target.prefix.as_deref())?;
        let replication = fetch::start(context, &client, request, is_done).await?;
        (replication, format!("{scope} mirrors {remote}:{source}"))
    };

    let mut shown = format!("{what}: {}", replication.state().name());
    if !replication.lost.is_empty() {
        shown +=
            &format!("\nthe clone {} has the writes that the new source lacks", replication.lost);
    }
    context.output.response(&replication, &shown)
}

/// Creates a mirror that waits for the pushes of a client.
async fn create_for(
    context: &Context,
    arguments: &fetch::Arguments,
    keep_deleted: bool,
    client: &Name,
) -> Result<(), CliError> {
    let fetch::Arguments { source, target, .. } = arguments;
    if source.prefix.is_some() {
        let hint = format!("write {}, as the cluster of {client} calls it", source.scope);
        return Err(CliError::usage("with --pushed-by, the source names no remote", hint));
    }

    let request = v1::StartReplicationRequest {
        mirror: true,
        keep_deleted,
        pushed_by: client.to_string(),
        ..arguments.options()
    };
    let hub = context.client_of(target.prefix.as_deref())?;
    let response = match hub.call(request.clone()).await {
        // Each site has a namespace of its own, and this is usually the first thing in it.
        Err(failure) if failure.code == Code::NamespaceNotFound => {
            hub.create_namespace(&target.scope.namespace).await?;
            context.output.note(&format!("created namespace {}", target.scope.namespace));
            hub.call(request).await?
        }
        response => response?,
    };

    let flags = [(keep_deleted, " --keep-deleted"), (arguments.without_files, " --without-files")];
    let flags: String =
        flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect();
    let (source, target) = (&source.scope, &target.scope);
    let shown = format!(
        "{target} waits for {client}; there, pass --push to `ratoon remote add`, or run \
         `ratoon mirror create {source} REMOTE:{target}{flags}`"
    );
    context.output.response(&response, &shown)
}

async fn pause(
    context: &Context,
    target: &Scoped,
    action: ReplicationAction,
) -> Result<(), CliError> {
    let (client, remote) = match push_to(context, target).await? {
        Some(push) => (context.default_client()?, push.remote),
        None => (context.client_of(target.prefix.as_deref())?, String::new()),
    };
    let scope = target.scope.to_string();
    let done = if action == ReplicationAction::Pause { "paused" } else { "resumed" };
    let shown = format!("{done} the mirror {scope}");
    let request =
        v1::ChangeReplicationRequest { scope, action: action.into(), remote, session: None };
    context.output.response(&client.call(request).await?, &shown)
}

async fn list(context: &Context) -> Result<(), CliError> {
    let listed = context.default_client()?.call(v1::ListReplicationsRequest::default()).await?;
    let document = document(&listed);
    let v1::ListReplicationsResponse { mut replications, pushes, remote_mirrors, .. } = listed;
    // A push is shown like the replication at its receiver, with the receiver's name before the scope.
    for push in pushes {
        let scope = format!("{}:{}", push.remote, push.scope);
        replications.push(v1::Replication { scope, remote: String::new(), ..push });
    }
    let tables = match (replications.is_empty(), remote_mirrors.is_empty()) {
        (_, true) => replications_table(&replications),
        (true, false) => remote_mirrors_table(&remote_mirrors),
        (false, false) => {
            format!(
                "{}\n\n{}",
                replications_table(&replications),
                remote_mirrors_table(&remote_mirrors)
            )
        }
    };
    context
        .list_result(replications.is_empty() && remote_mirrors.is_empty(), document, &tables)
        .await
}

fn remote_mirrors_table(remote_mirrors: &[v1::NamedWatch]) -> String {
    let ago = |ms| format!("{} ago", text::seconds(ms));
    let rows = remote_mirrors.iter().map(|watch| {
        let mirror = watch.mirror.unwrap_or_default();
        let lag = mirror.lag_ms.map_or("no content yet".to_owned(), lag_text);
        vec![
            watch.client.clone(),
            watch.scope.clone(),
            lag,
            ago(mirror.progress_age_ms),
            ago(mirror.report_age_ms),
            watch.name.clone(),
        ]
    });
    let header = ["MIRROR OF CLIENT", "FOLLOWS", "LAG", "LAST PROGRESS", "LAST REPORT", "WATCH"];
    text::table(&header, &[2, 3, 4], rows.collect())
}

fn lag_text(lag_ms: u64) -> String {
    if lag_ms < 10_000 { format!("{lag_ms}ms") } else { text::seconds(lag_ms) }
}

fn replications_table(replications: &[v1::Replication]) -> String {
    let rows = replications.iter().map(|replication| {
        let source = match (replication.state(), replication.remote.as_str()) {
            (ReplicationState::Fenced, _) => "-".to_owned(),
            (_, "") if replication.pushed_by.is_empty() => format!("pushed {}", replication.source),
            (_, "") => format!("{}, pushed by {}", replication.source, replication.pushed_by),
            (_, remote) => format!("{remote}:{}", replication.source),
        };
        let lag = replication.lag_ms.map_or("-".to_owned(), lag_text);
        let index = replication.source_index.to_string();
        let epoch = replication.epoch.to_string();
        vec![replication.scope.clone(), source, replication.state().name(), lag, index, epoch]
    });
    let header = ["SCOPE", "SOURCE", "STATE", "LAG", "SOURCE INDEX", "EPOCH"];
    let mut shown = text::table(&header, &[3, 4, 5], rows.collect());
    for replication in replications {
        notes(replication).for_each(|note| shown += &format!("\n{}: {note}", replication.scope));
    }
    shown
}

fn notes(replication: &v1::Replication) -> impl Iterator<Item = String> {
    let state = replication.state();
    let received = replication.received.unwrap_or_default();
    let (copied, total) = replication.copied_bytes();
    let awaited = replication.awaited.unwrap_or_default();
    let what = if awaited.is_files { "the content of files" } else { "records" };
    let failure = replication.failure.clone().unwrap_or_default();

    let notes = [
        (replication.keep_deleted && replication.is_mirror, "keeps deleted records".to_owned()),
        (replication.without_files, "leaves files out".to_owned()),
        (
            replication.source_index == 0 && total > 0,
            format!("{} of about {} received", text::size(copied), text::size(total)),
        ),
        (
            awaited.arrived_bytes < awaited.bytes,
            format!(
                "waits for {what}: {} of {} have arrived",
                text::size(awaited.arrived_bytes),
                text::size(awaited.bytes)
            ),
        ),
        (
            replication.fencing && state == ReplicationState::Promoted,
            "the former source is not fenced yet, and may accept writes".into(),
        ),
        (
            replication.fencing && state != ReplicationState::Promoted,
            "a promotion waits for the source".into(),
        ),
        (!failure.message.is_empty(), failure.message),
        (!failure.hint.is_empty() && state != ReplicationState::Disconnected, failure.hint),
        (
            !replication.lost.is_empty(),
            format!("the clone {} has the writes that the source has lost", replication.lost),
        ),
        (
            received.repaired_ranges > 0,
            format!("{} repaired", text::counted(received.repaired_ranges, "range")),
        ),
    ];

    notes.into_iter().filter_map(|(applies, note)| applies.then_some(note))
}

/// The push of this cluster that `REMOTE:SCOPE` names; `None` if there is no prefix, or if the
/// prefix names a profile.
async fn push_to(context: &Context, target: &Scoped) -> Result<Option<v1::Replication>, CliError> {
    let Some(prefix) = &target.prefix else { return Ok(None) };
    let finding =
        async { Ok(fetch::find_push(&context.default_client()?, prefix, &target.scope).await?) };
    let found: Result<v1::Replication, CliError> = finding.await;
    match found {
        // The cluster of that profile does not depend on this one, which may be down.
        Err(_) if context.client_of(Some(prefix)).is_ok() => Ok(None),
        found => found.map(Some),
    }
}

fn require_push_droppable(push: &v1::Replication, force: bool) -> Result<(), CliError> {
    if force || !push.is_mirror {
        return Ok(());
    }
    let message =
        format!("{}:{} would never get what it lacks of {}", push.remote, push.scope, push.source);
    Err(CliError::refused(
        "needs_force",
        message,
        "check its lag in `ratoon mirror list`, and pass --force",
    ))
}

async fn drop_push(context: &Context, push: &v1::Replication, force: bool) -> Result<(), CliError> {
    require_push_droppable(push, force)?;
    let v1::Replication { remote, scope, .. } = push;
    let request =
        v1::DropPushRequest { remote: remote.clone(), scope: scope.clone(), session: None };
    let response = context.default_client()?.call(request).await?;
    let shown = format!(
        "dropped the push to {remote}:{scope}; `ratoon mirror drop {scope}` there drops its other end"
    );
    context.output.response(&response, &shown)
}

async fn drop_replication(context: &Context, target: &Scoped, force: bool) -> Result<(), CliError> {
    if let Some(push) = push_to(context, target).await? {
        return drop_push(context, &push, force).await;
    }
    let client = context.client_of(target.prefix.as_deref())?;
    let scope = &target.scope;
    let replication = client.replication(scope).await?;
    require_droppable(&replication, force)?;
    let index = client.change_replication(scope, ReplicationAction::Drop).await?;
    context.output.response(
        &v1::ChangeReplicationResponse { index },
        &format!("dropped the replication of {scope}"),
    )
}

fn require_droppable(replication: &v1::Replication, force: bool) -> Result<(), CliError> {
    let scope = &replication.scope;
    if !force
        && (replication.is_mirror
            || matches!(replication.state(), ReplicationState::Fenced | ReplicationState::Promoted))
    {
        return Err(CliError::refused(
            "needs_force",
            format!(
                "{scope} would accept writes independently of the other cluster, without a failback"
            ),
            "`ratoon mirror promote` changes roles safely; --force separates the two",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost::encoding::{WireType, encode_key, encode_varint};

    use super::*;

    /// A message in which every number has this value, whichever fields it has.
    fn filled<M: Message + Default>(number: u64) -> M {
        let mut message = M::default();
        for field in 1..100 {
            let mut encoded = Vec::new();
            encode_key(field, WireType::Varint, &mut encoded);
            encode_varint(number, &mut encoded);
            // A field of another type refuses it.
            let _refused = message.merge(&encoded[..]);
        }
        message
    }

    #[test]
    fn mirrors_are_listed_whatever_numbers_the_other_cluster_states() {
        for number in [0, 1, i64::MAX as u64, u64::MAX - 999, u64::MAX] {
            let replication = v1::Replication {
                scope: "shop/sales".into(),
                received: Some(filled(number)),
                awaited: Some(filled(number)),
                ..filled(number)
            };
            assert_eq!(replication.lag_ms, Some(number));
            let scope = "shop/sales".into();
            let watch = v1::NamedWatch { scope, mirror: Some(filled(number)), ..filled(number) };
            for table in [replications_table(&[replication]), remote_mirrors_table(&[watch])] {
                assert!(
                    table.contains("shop/sales") && table.contains(&lag_text(number)),
                    "{table}"
                );
            }
        }
    }
}
