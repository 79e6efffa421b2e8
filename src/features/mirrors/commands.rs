//! Commands on remotes and replications.
//!
//! A `step` is the index of the replication's last change: as in a compare-and-swap, the command is
//! refused if there was a later change.

use prost::Message;
use ratoon_api::limits::{KIB, REPLICATION_HEARTBEAT};
use ratoon_api::parse::milliseconds;
use ratoon_model::limits::{EPOCHS_MAX, NODES_MAX};
use ratoon_model::proto::internal::v1 as internal;
use ratoon_model::proto::{
    DecodeError, check_address, client_from, failure_from_proto, invalid, revision_from, v1,
};
use ratoon_model::types::{ClusterId, Name, Permission, ReplicationAction, Revision, Scope};
use ratoon_store::commands::enumerated;
use ratoon_store::transaction::audit::Audit;
use ratoon_store::transaction::plan::{Planned, Rules};

use super::state::{self, PushTarget, failover, pushes, start, upload};

/// The lowest maximum lag: several heartbeats.
const LAG_MS_MIN: u64 = 5 * milliseconds(REPLICATION_HEARTBEAT);
const REMOTE_BYTES_MAX: usize = 16 * KIB;
/// The lowest rate limit of a replication, bytes per second.
const REPLICATION_RATE_MIN: u64 = KIB as u64;

/// Adds, changes or replaces a remote. It also removes a remote that has no endpoints, and lets a restored
/// cluster call a remote again.
pub fn set_remote(request: v1::SetRemoteRequest) -> Planned<v1::SetRemoteResponse> {
    let remote = request.remote.unwrap_or_default();
    let endpoints = || remote.endpoints.split_terminator(',');
    if remote.encoded_len() > REMOTE_BYTES_MAX || endpoints().count() > NODES_MAX {
        return Err(invalid("the profile of the remote is too large").into());
    }
    endpoints()
        .try_for_each(check_address)
        .map_err(|problem| invalid(format!("endpoint {problem}")))?;
    let heartbeat_ms = remote.heartbeat_ms;
    if heartbeat_ms != 0 && heartbeat_ms != milliseconds(state::heartbeat_of(heartbeat_ms)) {
        return Err(invalid("the heartbeat must be from 1s to 10m").into());
    }
    let name = Name::parse("remote", &remote.name)?;

    let action = match (request.resume, remote.endpoints.is_empty() && !request.update) {
        (true, _) => "resume remote",
        (false, true) => "drop remote",
        (false, false) => "set remote",
    };
    Ok(Rules::admin().audit(Audit::access(action, &name)).call(move |tx| {
        if request.resume {
            state::resume_remote(tx, &name)?;
        } else if request.update {
            state::update_remote(tx, &name, remote)?;
        } else {
            state::set_remote(tx, &name, &remote, request.replace)?;
        }
        Ok(v1::SetRemoteResponse { index: tx.index() })
    }))
}

pub fn start_replication(
    request: v1::StartReplicationRequest,
) -> Planned<v1::StartReplicationResponse> {
    // The replication stores its options, and a session is not one of them.
    let options = v1::StartReplicationRequest { session: None, ..request };
    let scope = validate_options(&options)?;
    let rules = if options.remote.is_empty() && options.mirror {
        feeder_of(&scope).audit(Audit::data("receive mirror", &scope))
    } else if options.remote.is_empty() {
        owner_of(&scope).audit(Audit::data("receive push", &scope))
    } else {
        let action = if options.mirror { "create mirror" } else { "fetch" };
        let object = format!("{}:{} to {scope}", options.remote, options.source);
        // A remote has permissions in another cluster, which the owner of a namespace may lack.
        Rules::admin().metered().audit(Audit::data(action, object))
    };
    Ok(rules.call(move |tx| {
        start::start_replication(tx, &scope, &options)?;
        tx.starts_work = true;
        Ok(v1::StartReplicationResponse { index: tx.index() })
    }))
}

pub fn change_replication(
    request: v1::ChangeReplicationRequest,
) -> Planned<v1::ChangeReplicationResponse> {
    let scope: Scope = request.scope.parse()?;
    let action: ReplicationAction = enumerated("action", request.action)?;
    let admin = || Rules::admin().metered();
    let is_pause = action == ReplicationAction::Pause;
    let is_pause_or_resume = is_pause || action == ReplicationAction::Resume;
    let push = match request.remote.as_str() {
        "" => None,
        remote if is_pause_or_resume => Some(PushTarget::parse(remote, &request.scope)?),
        _ => return Err(invalid("only a pause or a resumption names a remote").into()),
    };

    let object = push.as_ref().map_or(scope.to_string(), PushTarget::to_string);
    let audit = |action| Audit::data(action, &object);
    let rules = match action {
        ReplicationAction::Pause => admin().audit(audit("pause mirror")),
        ReplicationAction::Resume => admin().audit(audit("resume mirror")),
        ReplicationAction::Promote => admin().audit(audit("promote mirror")),
        ReplicationAction::ForcePromote => admin().audit(audit("promote mirror by force")),
        ReplicationAction::CancelPromotion => admin().audit(audit("cancel promotion")),
        ReplicationAction::Drop => owner_of(&scope).audit(audit("drop replication")),
        ReplicationAction::Fence => owner_of(&scope).overdraws_quota().audit(audit("fence")),
        _ => owner_of(&scope),
    };
    Ok(rules.despite_protection().call(move |tx| {
        match (&push, action) {
            (Some(target), _) => pushes::pause_push(tx, target, is_pause)?,
            (None, ReplicationAction::Fence) => failover::fence(tx, &scope, None)?,
            (None, other) => failover::change_replication(tx, &scope, other)?,
        }
        tx.starts_work = true;
        Ok(v1::ChangeReplicationResponse { index: tx.index() })
    }))
}

pub fn receive_page(message: internal::ReceivePage) -> Planned<()> {
    let scope: Scope = message.scope.parse()?;
    Ok(feeder_of(&scope).stores_data().call(move |tx| state::receive_page(tx, &scope, &message)))
}

pub fn replication_progress(message: internal::ReplicationProgress) -> Planned<()> {
    let scope: Scope = message.scope.parse()?;
    Ok(feeder_of(&scope).call(move |tx| state::note_replication_progress(tx, &scope, &message)))
}

pub fn report_replication_failure(message: internal::ReportReplicationFailure) -> Planned<()> {
    let scope: Scope = message.scope.parse()?;
    let step = message.step;
    let failure = failure_from_proto(message.failure.unwrap_or_default());
    Ok(Rules::admin()
        .metered()
        .call(move |tx| state::note_replication_failure(tx, &scope, step, &failure)))
}

pub fn start_push(request: v1::StartPushRequest) -> Planned<v1::StartPushResponse> {
    let replication = request.replication.unwrap_or_default();
    let options =
        v1::StartReplicationRequest { remote: String::new(), session: None, ..replication };
    validate_options(&options)?;
    let target = PushTarget::parse(&request.remote, &options.scope)?;
    let action = if options.mirror { "create mirror" } else { "push" };
    let audit = Audit::data(action, format!("{} to {target}", options.source));
    Ok(sender().audit(audit).call(move |tx| {
        pushes::start_push(tx, &target, options, request.accept_loss)?;
        tx.starts_work = true;
        Ok(v1::StartPushResponse { index: tx.index() })
    }))
}

pub fn drop_push(request: v1::DropPushRequest) -> Planned<v1::DropPushResponse> {
    let target = PushTarget::parse(&request.remote, &request.scope)?;
    Ok(sender().audit(Audit::data("drop replication", &target)).call(move |tx| {
        pushes::drop_push(tx, &target)?;
        tx.starts_work = true;
        Ok(v1::DropPushResponse { index: tx.index() })
    }))
}

pub fn report_push(report: internal::ReportPush) -> Planned<()> {
    let target = PushTarget::parse(&report.remote, &report.scope)?;
    Ok(sender().call(move |tx| pushes::report_push(tx, &target, report)))
}

/// Ends an epoch in favour of the mirror with this slot.
pub fn fence(message: internal::Fence) -> Planned<()> {
    let slot = Name::parse("slot", &message.slot)?;
    let scope: Scope = message.scope.parse()?;
    let epoch = message.epoch.unwrap_or_default();
    let rules = owner_of(&scope).overdraws_quota().audit(Audit::data("fence", &scope));
    Ok(rules.despite_protection().call(move |tx| {
        failover::fence(tx, &scope, Some((&epoch, &slot)))?;
        tx.starts_work = true;
        Ok(())
    }))
}

/// Begins to receive a new collection from a client, or removes the replication row of that upload.
pub fn upload(message: internal::Upload) -> Planned<()> {
    let scope: Scope = message.scope.parse()?;
    let end_step = message.end_step;
    let audit = end_step.is_none().then(|| Audit::data("receive push", &scope));
    Ok(owner_of(&scope).audit(audit).call(move |tx| {
        match end_step {
            None => upload::start_upload(tx, &scope)?,
            Some(step) => upload::end_upload(tx, &scope, Some(step))?,
        }
        tx.starts_work = true;
        Ok(())
    }))
}

/// The rules for the commands of a push's sender. They need an administrator, because a push uses a
/// remote.
fn sender() -> Rules {
    Rules::admin()
}

fn owner_of(scope: &Scope) -> Rules {
    Rules::needs(Permission::Own, &scope.namespace).metered()
}

/// The rules for the commands that feed a pushed mirror. `state/senders.rs` decides which writer may.
fn feeder_of(scope: &Scope) -> Rules {
    Rules::needs(Permission::Write, &scope.namespace).metered()
}

/// Validates the options of a replication, and returns the scope that receives the data.
fn validate_options(options: &v1::StartReplicationRequest) -> Result<Scope, DecodeError> {
    let scope: Scope = options.scope.parse()?;
    let source: Scope = options.source.parse()?;
    let is_earlier = revision_from(options.revision.clone())? != Revision::Now;
    if !options.remote.is_empty() {
        Name::parse("remote", &options.remote)?;
    }
    if !options.pushed_by.is_empty() {
        client_from(&options.pushed_by)?;
    }
    let is_pushed_mirror = options.mirror && options.remote.is_empty();
    let writers_max = if is_pushed_mirror { EPOCHS_MAX } else { 0 };
    let has_valid_writers = options.writers.len() <= writers_max
        && options.writers.iter().all(|id| id.len() <= size_of::<ClusterId>());
    let problem = if scope.name.is_some() != source.name.is_some() {
        "source and target must both be collections, or both be namespaces".to_owned()
    } else if is_earlier && (options.mirror || scope.name.is_none()) {
        "only one copy of one collection can show an earlier revision".to_owned()
    } else if options.keep_deleted && !(is_pushed_mirror && scope.name.is_some()) {
        "only a mirror of one collection, which its source pushes, can keep deleted records"
            .to_owned()
    } else if !options.pushed_by.is_empty() && !is_pushed_mirror {
        "only a mirror without a remote is pushed by a client".to_owned()
    } else if !has_valid_writers {
        format!("only a pushed mirror has writers: at most {EPOCHS_MAX} ids of clusters")
    } else if is_pushed_mirror && options.lag_ms_max > 0 {
        "a mirror that its source pushes has no maximum lag".to_owned()
    } else if options.lag_ms_max > 0 && (!options.mirror || options.lag_ms_max < LAG_MS_MIN) {
        format!("a maximum lag is for mirrors, and at least {} s", LAG_MS_MIN / 1000)
    } else if (1..REPLICATION_RATE_MIN).contains(&options.rate) {
        format!("the rate is at least {REPLICATION_RATE_MIN} bytes per second")
    } else {
        return Ok(scope);
    };
    Err(invalid(problem).into())
}
