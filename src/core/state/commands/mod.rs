//! All replicated commands. A command is one protobuf message, from the API to the Raft log and the
//! state machine.
//!
//! Each command has one function, which validates its message and returns a [`Plan`]. These functions
//! never read the state: whether a collection exists is checked by the effect of the plan.

mod changes;
mod clients;
mod cluster;
mod collections;
mod files;
mod gc;
mod locks;
mod plan;
#[cfg(test)]
mod protection_tests;
mod records;
mod replication;
mod retention;

#[cfg(test)]
mod tests;

use bytes::Bytes;

use crate::codec::{DecodeError, decode_request};
use crate::proto::internal::v1 as internal;
use crate::proto::v1;
use crate::types::{
    Command, Failure, Principal, RegisteredClient, Request, SessionSequence, validate_writes,
};

pub(super) use plan::Effect;
pub use plan::Plan;
use plan::Rules;

/// Generates `Plan::of`, and `From<Message> for Command` for each line that names a message.
macro_rules! commands {
    ($($variant:ident $(($message:ty))? => $plan:path;)*) => {
        $($(impl From<$message> for Command {
            fn from(message: $message) -> Command {
                Command::$variant(message)
            }
        })?)*

        impl Plan {
            /// Validates a command. Every replica comes to the same result.
            pub fn of(command: Command) -> Result<Plan, DecodeError> {
                match command {
                    $(Command::$variant(message) => $plan(message),)*
                }
            }
        }
    };
}

commands! {
    Write(v1::BatchRequest) => records::write;
    DeleteRange(v1::DeleteRangeRequest) => records::delete_range;
    OpenSession(v1::OpenSessionRequest) => records::open_session;

    AcquireLock(v1::AcquireLockRequest) => locks::acquire;
    ReleaseLock(v1::ReleaseLockRequest) => locks::release;

    CreateNamespace(v1::CreateNamespaceRequest) => collections::create_namespace;
    DropNamespace(v1::DropNamespaceRequest) => collections::drop_namespace;
    ConfigureNamespace(v1::ConfigureNamespaceRequest) => collections::configure_namespace;
    CreateCollection(v1::CreateCollectionRequest) => collections::create_collection;
    ConfigureCollection(v1::ConfigureCollectionRequest) => collections::configure_collection;
    RenameCollection(v1::RenameCollectionRequest) => collections::rename_collection;
    DropCollection(v1::DropCollectionRequest) => collections::drop_collection;
    CreateClone(v1::CreateCloneRequest) => collections::create_clone;
    MaterializeCollection(v1::MaterializeCollectionRequest) => collections::materialize_collection;

    CreateTag(v1::CreateTagRequest) => retention::create_tag;
    DropTag(v1::DropTagRequest) => retention::drop_tag;

    SetSlot(internal::SetSlot) => changes::set_slot;
    BeginLoad(v1::BeginLoadRequest) => changes::begin_load;
    Load(v1::LoadRequest) => changes::load;
    EndLoad(v1::EndLoadRequest) => changes::end_load;
    CancelMerge(v1::CancelMergeRequest) => changes::cancel_merge;
    Merge(v1::MergeRequest) => changes::merge;
    Restore(v1::RestoreRequest) => changes::restore;
    Revert(v1::RevertRequest) => changes::revert;

    SetRemote(v1::SetRemoteRequest) => replication::set_remote;
    StartReplication(v1::StartReplicationRequest) => replication::start_replication;
    ChangeReplication(v1::ChangeReplicationRequest) => replication::change_replication;
    ReceivePage(internal::ReceivePage) => replication::receive_page;
    ReplicationProgress(internal::ReplicationProgress) => replication::replication_progress;
    ReportReplicationFailure(internal::ReportReplicationFailure) => replication::report_replication_failure;
    StartPush(v1::StartPushRequest) => replication::start_push;
    DropPush(v1::DropPushRequest) => replication::drop_push;
    ReportPush(internal::ReportPush) => replication::report_push;
    Fence(internal::Fence) => replication::fence;
    Upload(internal::Upload) => replication::upload;

    File(internal::FileCommand) => files::file;
    Backup(internal::BackupCommand) => files::backup;

    Purge(internal::Purge) => gc::purge;
    TrimChanges(internal::TrimChanges) => gc::trim_changes;
    TrimTimes(internal::TrimTimes) => gc::trim_times;
    CopyBelow(internal::CopyBelow) => gc::copy_below;
    EndCopy(internal::EndCopy) => gc::end_copy;
    AdvanceLayer(internal::AdvanceLayer) => gc::advance_layer;
    AdvanceMerge(internal::AdvanceMerge) => gc::advance_merge;
    Expire(internal::Expire) => gc::expire;

    CreateClient(internal::CreateClient) => clients::create_client;
    UpdateClient(internal::UpdateClient) => clients::update_client;
    DropClient(internal::DropClient) => clients::drop_client;
    CreateAccessToken(internal::CreateAccessToken) => clients::create_access_token;
    RevokeAccessToken(v1::RevokeAccessTokenRequest) => clients::revoke_access_token;

    CreateToken(internal::CreateToken) => cluster::create_token;
    RevokeToken(internal::RevokeToken) => cluster::revoke_token;
    RedeemToken(internal::RedeemToken) => cluster::redeem_token;
    RotateAuthority => cluster::rotate_authority;
    RecordRival(internal::RecordRival) => cluster::record_rival;
    UpdateNode(internal::UpdateNode) => cluster::update_node;
    ChangeMembership(internal::ChangeMembership) => cluster::change_membership;
    SetPin(internal::SetPin) => cluster::set_pin;
    ReleasePin(internal::ReleasePin) => cluster::release_pin;
    StepClock(internal::StepClock) => cluster::step_clock;
    RaiseFeatureLevel(internal::RaiseFeatureLevel) => cluster::raise_feature_level;
    ComputeDigest(internal::ComputeDigest) => cluster::compute_digest;
    Scrub(internal::ScrubCommand) => cluster::scrub;
}

/// A request whose command is valid.
#[derive(Debug)]
pub struct PlannedRequest {
    pub session: Option<SessionSequence>,
    pub client: Option<Principal>,
    pub plan: Plan,
    pub(super) runs_despite_rivals: bool,
    pub(super) opens_session: bool,
}

/// Decodes and validates a request. A leader also calls this before it proposes the request of
/// another node, so that it never commits an entry that it cannot apply.
pub fn plan_request(bytes: Bytes) -> Result<PlannedRequest, DecodeError> {
    let Request { session, client, command } = decode_request(bytes)?;
    let runs_despite_rivals = super::rivals::runs_despite_rivals(&command);
    let opens_session = matches!(command, Command::OpenSession(_));
    let plan = Plan::of(command)?;
    Ok(PlannedRequest { session, client, plan, runs_despite_rivals, opens_session })
}

/// Checks the command of a client, and returns it as it goes into the Raft log. The state repeats
/// these checks, but a refusal here costs no log entry.
pub fn admit(command: Command, client: &RegisteredClient) -> Result<Command, Failure> {
    let plan = Plan::of(command.clone())?;
    plan.permit(client)?;
    if let Effect::Write(batch) = &plan.effect {
        validate_writes(batch)?;
    }
    Ok(normalized(command))
}

/// [`Plan::stores_data`], for a caller that has no plan. An invalid command stores nothing.
pub fn stores_data(command: &Command) -> bool {
    match command {
        // Writes are too frequent to copy and parse them for this question.
        Command::Write(batch) => records::stores_values(batch),
        Command::Load(run) => run.record_count() > 0,
        other => Plan::of(other.clone()).is_ok_and(|plan| plan.stores_data()),
    }
}

/// Canonicalizes a command: equivalent requests get the same bytes, by which a session recognizes a
/// retry.
fn normalized(mut command: Command) -> Command {
    match &mut command {
        Command::CreateCollection(v1::CreateCollectionRequest { settings, .. })
        | Command::CreateClone(v1::CreateCloneRequest { settings, .. }) => {
            settings.get_or_insert_default();
        }
        Command::SetRemote(request) if request.resume => {
            let name = request.remote.take().unwrap_or_default().name;
            request.remote = Some(v1::Remote { name, ..v1::Remote::default() });
            request.replace = false;
        }
        _ => {}
    }
    command
}

/// Unwraps the kind of a command. Fails for None: a kind that only a newer release knows decodes as
/// None.
fn known<T>(kind: Option<T>) -> Result<T, DecodeError> {
    kind.ok_or_else(|| DecodeError::unknown("a command", "of this kind"))
}

fn enumerated<T: TryFrom<i32>>(what: &'static str, number: i32) -> Result<T, DecodeError> {
    T::try_from(number).map_err(|_| DecodeError::unknown(what, number))
}

fn hash_from(what: &'static str, bytes: &[u8]) -> Result<[u8; 32], DecodeError> {
    <[u8; 32]>::try_from(bytes).map_err(|_| {
        DecodeError::refused(format!("the {what} has {} bytes, expected 32", bytes.len()))
    })
}
