//! All replicated commands. A command is one protobuf message, from the API to the Raft log and the
//! state machine.
//!
//! Each command has a function of the same name in one of these modules or in the `commands.rs` of
//! its feature. That validates the message and returns a [`Plan`]; the core generates the dispatch.
//! These functions never read the state: whether a collection exists is checked by the effect of the
//! plan.

pub mod cluster;
pub mod collections;
pub mod gc;
pub mod records;
pub mod retention;

use bytes::Bytes;
use ratoon_model::codec::{DecodeError, decode_request};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Command, Failure, Principal, RegisteredClient, Request, SessionSequence, validate_writes,
};

use super::transaction::hooks::Features;
use crate::transaction::plan::{Effect, Plan};

/// A request whose command is valid.
#[derive(Debug)]
pub struct PlannedRequest {
    pub session: Option<SessionSequence>,
    pub client: Option<Principal>,
    pub plan: Plan,
    /// The request as the log contains it.
    pub(super) encoded: Bytes,
    pub(super) runs_despite_rivals: bool,
    pub(super) opens_session: bool,
}

/// A client's command that may be proposed.
#[derive(Debug)]
pub struct Admitted {
    /// The command as it goes into the Raft log.
    pub command: Command,
    /// See [`Plan::stores_data`].
    pub stores_data: bool,
}

impl Features {
    /// Decodes and validates a request. A leader also calls this before it proposes the request of
    /// another node, so that it never commits an entry that it cannot apply.
    pub fn plan_request(&self, encoded: Bytes) -> Result<PlannedRequest, DecodeError> {
        let Request { session, client, command } = decode_request(encoded.clone())?;
        let runs_despite_rivals = super::cluster::rivals::runs_despite_rivals(&command);
        let opens_session = matches!(command, Command::OpenSession(_));
        let plan = (self.plan)(command)?;
        Ok(PlannedRequest { session, client, plan, encoded, runs_despite_rivals, opens_session })
    }

    /// Checks that the command of a client is valid and permitted. The state repeats these checks,
    /// but a refusal here costs no log entry.
    pub fn admit(&self, command: Command, client: &RegisteredClient) -> Result<Admitted, Failure> {
        let plan = (self.plan)(command.clone())?;
        plan.permit(client)?;
        if let Effect::Write(batch) = &plan.effect {
            validate_writes(batch)?;
        }
        Ok(Admitted { command: normalized(command), stores_data: plan.stores_data() })
    }

    /// [`Plan::stores_data`], for a caller that has no plan. An invalid command stores nothing.
    pub fn stores_data(&self, command: &Command) -> bool {
        match command {
            // Writes are too frequent to copy and parse them for this question.
            Command::Batch(batch) => records::stores_values(batch),
            Command::Load(run) => run.record_count() > 0,
            other => (self.plan)(other.clone()).is_ok_and(|plan| plan.stores_data()),
        }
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
pub fn known<T>(kind: Option<T>) -> Result<T, DecodeError> {
    kind.ok_or_else(|| DecodeError::unknown("a command", "of this kind"))
}

pub fn enumerated<T: TryFrom<i32>>(what: &'static str, number: i32) -> Result<T, DecodeError> {
    T::try_from(number).map_err(|_| DecodeError::unknown(what, number))
}

pub fn hash_from(what: &'static str, bytes: &[u8]) -> Result<[u8; 32], DecodeError> {
    <[u8; 32]>::try_from(bytes).map_err(|_| {
        DecodeError::refused(format!("the {what} has {} bytes, expected 32", bytes.len()))
    })
}
