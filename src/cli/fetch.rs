//! `fetch` and `push`: copies between clusters.

use std::time::{Duration, Instant};

use clap::Args;
use tokio::sync::watch;

use super::address::{self, Scoped};
use super::context::Context;
use super::failure::CliError;
use super::progress::Progress;
use super::{parse, text};
use ratoon_api::proto::failure_from_proto;
use ratoon_api::types::{Code, Failure, ReplicationAction, Retry, Scope};
use ratoon_api::v1::{self, ReplicationState};
use ratoon_client::Client;

const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(250);

pub const FETCH_EXAMPLES: &str = "\
The copy becomes visible atomically, when it is complete and verified. Then it is writable. Another
fetch sends only what has changed; during it, the copy is read-only and shows its old content.

The fetch runs in the cluster, and resumes after restarts and outages, even if you interrupt the
command. Run the same command to wait for the fetch again. `ratoon mirror list` shows the fetch, and
`ratoon mirror drop` cancels it.

Examples:
  ratoon fetch central:prod/users lab/users
  ratoon fetch central:prod/users@release-7 lab/users --rate 1MB
  ratoon fetch central:prod prod                a whole namespace";

pub const PUSH_EXAMPLES: &str = "\
Like `ratoon fetch`, but this cluster is the source, and opens the connection. To push continuously,
use `ratoon mirror create`.

The push runs only as long as the command does; run the same command to resume it. Until the push
completes, an existing target is read-only. `ratoon mirror drop` in the other cluster cancels the
push.

A push that has failed or stopped is a warning in `ratoon status` until it succeeds, or until
`ratoon mirror drop REMOTE:TARGET` dismisses it.

Examples:
  ratoon push shop/sales central:sales/shop-7
  ratoon push prod backup:prod --rate 1MB       a whole namespace";

#[derive(Debug, Args)]
pub struct Arguments {
    /// What to copy: [REMOTE:]NS[/NAME][@REVISION].
    #[arg(value_parser = address::scope_with_revision)]
    pub source: Scoped,
    /// The destination: [REMOTE:]NS[/NAME].
    #[arg(value_parser = address::scope)]
    pub target: Scoped,
    /// Replace the content of the existing target with this id. Run without the flag to see the id.
    #[arg(long, value_name = "ID")]
    pub overwrite: Option<u64>,
    /// Rate limit on the wire, in bytes per second, for example 500KB.
    #[arg(long, value_parser = parse::byte_rate)]
    pub rate: Option<u64>,
    /// Copy only the records that are not files. Such a mirror cannot be promoted.
    #[arg(long)]
    pub without_files: bool,
}

impl Arguments {
    /// Makes source and target the same kind: if one is a collection, a name without a slash on the
    /// other side is a collection too.
    pub fn match_kinds(&mut self) -> Result<(), String> {
        if self.source.scope.name.is_some() || self.target.scope.name.is_some() {
            self.source.prefer_collection()?;
            self.target.prefer_collection()?;
        }
        Ok(())
    }

    /// Whether only the target names another cluster.
    pub fn is_outgoing(&self) -> bool {
        self.source.prefix.is_none() && self.target.prefix.is_some()
    }

    /// Builds the request that starts the replication. `far` is whichever of source and target is
    /// in the other cluster.
    pub fn request(&self, far: &Scoped) -> Result<v1::StartReplicationRequest, CliError> {
        let remote = far.prefix.clone().ok_or_else(|| {
            let hint =
                format!("write REMOTE:{}; `ratoon remote list` shows the remotes", far.scope);
            CliError::usage(format!("{} names no remote", far.scope), hint)
        })?;
        Ok(v1::StartReplicationRequest { remote, ..self.options() })
    }

    /// The request without its remote.
    pub fn options(&self) -> v1::StartReplicationRequest {
        v1::StartReplicationRequest {
            scope: self.target.scope.to_string(),
            source: self.source.scope.to_string(),
            revision: (&self.source.revision).into(),
            overwrite: self.overwrite.unwrap_or(0),
            rate: self.rate.unwrap_or(0),
            without_files: self.without_files,
            ..Default::default()
        }
    }
}

/// Whether the prefix of one address names a remote of the cluster of the other address, and not a
/// profile.
pub async fn is_remote(
    context: &Context,
    far: &Option<String>,
    near: &Option<String>,
) -> Result<bool, CliError> {
    let near = near.as_ref().unwrap_or(&context.global.profile);
    let Some(far) = far.as_ref().filter(|far| *far != near) else { return Ok(false) };
    if context.find_profile(near)?.is_none() {
        return Ok(false);
    }
    if context.find_profile(far)?.is_none() {
        return Ok(true);
    }
    match context.client_of(Some(near))?.list_remotes().await {
        Ok(remotes) => Ok(remotes.iter().any(|remote| remote.name == *far)),
        Err(failure) if failure.code == Code::PermissionDenied => Ok(false),
        Err(failure) => Err(failure.into()),
    }
}

/// Shows the progress of a replication, and why it waits.
struct Display<'a> {
    context: &'a Context,
    bar: Option<Progress>,
    waits_for: Option<String>,
}

impl Display<'_> {
    fn show(&mut self, replication: &v1::Replication) {
        let output = self.context.output;
        let code = replication.failure.as_ref().map(|failure| failure.code.clone());
        if code != self.waits_for
            && let Some(failure) = &replication.failure
        {
            output.note(&format!("waiting: {}", failure.message));
        }
        self.waits_for = code;
        let (arrived_bytes, total_bytes) = replication.copied_bytes();
        if matches!(
            replication.state(),
            ReplicationState::Bootstrapping | ReplicationState::CatchingUp
        ) && total_bytes > 0
        {
            let bar = self.bar.get_or_insert_with(|| match replication.source_index {
                0 => Progress::bytes(output, "copying", total_bytes),
                _ => Progress::unbounded(output, "copying"),
            });
            bar.set_total(total_bytes);
            bar.set(arrived_bytes);
        }
    }
}

/// Polls a replication until `is_done`, or until it fails permanently. `--timeout` limits the time
/// without any progress.
pub async fn follow(
    context: &Context,
    client: &Client,
    scope: &Scope,
    is_done: impl Fn(&v1::Replication) -> bool,
) -> Result<v1::Replication, Failure> {
    let client = context.patient(client);
    follow_by(context, async || client.replication(scope).await, is_done).await
}

async fn follow_by(
    context: &Context,
    read_replication: impl AsyncFn() -> Result<v1::Replication, Failure>,
    is_done: impl Fn(&v1::Replication) -> bool,
) -> Result<v1::Replication, Failure> {
    let began = Instant::now();
    let mut display = Display { context, bar: None, waits_for: None };
    let mut progress = ((None, None), began);

    loop {
        let replication = read_replication().await?;
        if (replication.received, replication.awaited) != progress.0 {
            progress = ((replication.received, replication.awaited), Instant::now());
        }

        match replication.failure.clone().map(failure_from_proto) {
            Some(failure) if failure.retry == Retry::Never => return Err(failure),
            _ if is_done(&replication) => return Ok(replication),
            failure if context.global.timeout.is_some_and(|limit| progress.1.elapsed() > limit) => {
                let reason = failure
                    .map_or_else(|| silence_of(&replication.remote), |failure| failure.message);
                let hint = if replication.fencing {
                    "the promotion happens as soon as the source answers, unless you run it with --cancel"
                } else {
                    "the cluster keeps trying; `ratoon mirror list` shows the state"
                };
                return Err(Failure::new(Code::Unavailable, reason).hint(hint));
            }
            _ => display.show(&replication),
        }

        tokio::time::sleep((began.elapsed() / 8).clamp(POLL_MIN, POLL_MAX)).await;
    }
}

/// Starts a replication and shows its progress. A new replication that its source rejects is
/// removed again.
pub async fn start(
    context: &Context,
    client: &Client,
    request: v1::StartReplicationRequest,
    is_done: impl Fn(&v1::Replication) -> bool,
) -> Result<v1::Replication, Failure> {
    let scope = request.scope.parse()?;
    let is_new = client
        .replication(&scope)
        .await
        .is_err_and(|failure| failure.code == Code::ReplicationNotFound);
    client.start_replication(request).await?;
    match follow(context, client, &scope, is_done).await {
        Err(failure) if is_new && failure.retry == Retry::Never => {
            // If this fails too, `mirror list` shows the replication with the first failure.
            let _dropped = client.change_replication(&scope, ReplicationAction::Drop).await;
            Err(failure)
        }
        ended => ended,
    }
}

/// Like `start`, for a mirror in `request.remote` to which this cluster pushes.
pub async fn start_pushing(
    context: &Context,
    client: &Client,
    request: v1::StartReplicationRequest,
    accept_loss: bool,
    is_done: impl Fn(&v1::Replication) -> bool,
) -> Result<v1::Replication, Failure> {
    let remote = request.remote.clone();
    let scope = request.scope.parse()?;
    let is_new = match find_push(client, &remote, &scope).await {
        Err(failure) if failure.code == Code::ReplicationNotFound => true,
        found => found.map(|_| false)?,
    };

    // A --keep-deleted mirror may already hold the only copy of records that were deleted since its
    // start.
    let holds_history = request.keep_deleted;
    let start = v1::StartPushRequest {
        remote: remote.clone(),
        replication: Some(request),
        accept_loss,
        session: None,
    };
    client.call(start).await?;

    let client = context.patient(client);
    let read_replication = async || find_push(&client, &remote, &scope).await;
    match follow_by(context, read_replication, is_done).await {
        Err(failure) if failure.retry == Retry::Never => {
            let has_begun = read_replication().await?.received.is_some();
            if is_new && !has_begun && !holds_history {
                let scope = scope.to_string();
                let request = v1::DropPushRequest { remote: remote.clone(), scope, session: None };
                // If this fails too, `mirror list` shows the mirror with the first failure.
                let _dropped = client.call(request).await;
            } else {
                context
                    .output
                    .note("the cluster keeps trying; `ratoon mirror list` shows the state");
            }
            Err(failure)
        }
        ended => ended,
    }
}

pub async fn find_push(
    client: &Client,
    remote: &str,
    scope: &Scope,
) -> Result<v1::Replication, Failure> {
    let scope = scope.to_string();
    let mut pushes = client.call(v1::ListReplicationsRequest::default()).await?.pushes.into_iter();
    pushes.find(|push| push.remote == remote && push.scope == scope).ok_or_else(|| {
        Failure::new(
            Code::ReplicationNotFound,
            format!("this cluster pushes nothing to {remote}:{scope}"),
        )
    })
}

fn silence_of(remote: &str) -> String {
    match remote {
        "" => "the source sends nothing".to_owned(),
        remote => format!("remote {remote} does not answer"),
    }
}

pub async fn fetch(
    context: &Context,
    client: &Client,
    request: v1::StartReplicationRequest,
) -> Result<v1::Replication, Failure> {
    start(context, client, request, |replication| replication.state() == ReplicationState::Copied)
        .await
}

pub async fn run_fetch(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let request = arguments.request(&arguments.source)?;
    let client = context.client_of(arguments.target.prefix.as_deref())?;
    let replication = fetch(context, &client, request).await?;
    report(
        context,
        &format!(
            "fetched {}:{} into {}",
            replication.remote, replication.source, replication.scope
        ),
        &replication,
    )
}

pub async fn run_push(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let replication = arguments.request(&arguments.target)?;
    let client = context.client_of(arguments.source.prefix.as_deref())?;
    let remote = replication.remote.clone();
    let mut display = Display { context, bar: None, waits_for: None };
    let request = v1::PushRequest { remote: remote.clone(), replication: Some(replication) };
    let client = context.patient(&client);
    let (reports, reported) = watch::channel(v1::Replication::default());
    let pushing = client.push(request, move |replication| {
        display.show(replication);
        reports.send_replace(replication.clone());
    });
    let replication = tokio::select! {
        pushed = pushing => pushed?,
        Some(failure) = stall(reported, &remote, context.global.timeout) => return Err(failure.into()),
    };
    report(
        context,
        &format!("pushed {} to {remote}:{}", replication.source, replication.scope),
        &replication,
    )
}

/// Returns once the node has reported no progress of a push for the time `limit`. If the node
/// itself does not respond, there are no reports, and the call fails with its address instead.
async fn stall(
    mut reported: watch::Receiver<v1::Replication>,
    remote: &str,
    limit: Option<Duration>,
) -> Option<Failure> {
    let limit = limit?;
    let mut progress = (None, None);
    let mut progressed_at = Instant::now();
    loop {
        reported.changed().await.ok()?;
        let replication = reported.borrow().clone();
        if (replication.received, replication.awaited) != progress {
            progress = (replication.received, replication.awaited);
            progressed_at = Instant::now();
        } else if progressed_at.elapsed() > limit {
            let reason =
                replication.failure.map_or_else(|| silence_of(remote), |failure| failure.message);
            let hint = "the push has stopped; the same command continues it";
            return Some(Failure::new(Code::Unavailable, reason).hint(hint));
        }
    }
}

fn report(context: &Context, what: &str, replication: &v1::Replication) -> Result<(), CliError> {
    let v1::Received { records, wire_bytes, .. } = replication.received.unwrap_or_default();
    let (bytes, _) = replication.copied_bytes();
    let records = text::counted(records, "record");
    let bytes = text::size(bytes);
    let wire = text::size(wire_bytes);
    context
        .output
        .response(replication, &format!("{what}: {records} changed, {bytes} ({wire} on the wire)"))
}
