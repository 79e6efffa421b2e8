//! Dry runs: finds out whether a command would be refused, without changing anything.
//!
//! The command is applied by the code that applies committed entries, to a state machine and a
//! batch that are then discarded. So a dry run has no copy of the rules that could get out of sync.

use crate::codec::{encode_entry, encode_request};
use crate::kv::{Batch, View};
use crate::proto::v1::rehearse_request::Command as Rehearsed;
use crate::proto::{node_id, v1};
use crate::types::{
    BackupCommand, Command, CommitTime, Committed, Failure, Payload, RegisteredClient, Request,
};

use super::error::RequestError;
use super::membership::node_not_found;
use super::{State, admit, files, read};

/// The refusal that the command would get as the next entry after `view`; None if it would succeed.
/// Fails if the command is invalid, or if the client lacks a permission that its plan names.
pub fn rehearse(
    view: &dyn View,
    now: CommitTime,
    client: &RegisteredClient,
    command: Rehearsed,
) -> Result<Option<Failure>, Failure> {
    let command: Command = match command {
        Rehearsed::Write(write) => {
            v1::BatchRequest { writes: vec![write], ..Default::default() }.into()
        }
        Rehearsed::DeleteRange(request) => request.into(),
        Rehearsed::TruncateCollection(request) => request.into(),
        Rehearsed::ConfigureCollection(request) => request.into(),
        Rehearsed::MaterializeCollection(request) => request.into(),
        Rehearsed::DropCollection(request) => request.into(),
        Rehearsed::DropNamespace(request) => request.into(),
        Rehearsed::ConfigureNamespace(request) => request.into(),
        Rehearsed::DropTag(request) => request.into(),
        Rehearsed::CloseHold(request) => request.into(),
        Rehearsed::DropSlot(request) => request.into(),
        Rehearsed::Merge(request) => request.into(),
        Rehearsed::Revert(request) => request.into(),
        Rehearsed::ResetRange(request) => request.into(),
        Rehearsed::StartReplication(request) => request.into(),
        Rehearsed::ChangeReplication(request) => request.into(),
        Rehearsed::SetBackup(request) => BackupCommand::Set(request).into(),
        Rehearsed::RemoveNode(request) => return rehearse_removal(view, client, request),
    };
    let command = admit(command, client)?;
    let request = Request { session: None, client: Some(client.principal()), command };
    let payload = Payload::Command(encode_entry(now.monotonic_ms, &encode_request(&request)));
    let mut state = State::load(view)?;
    let next = Committed { index: state.applied() + 1, term: state.applied_term(), payload };
    Ok(state.apply(view, &mut Batch::default(), &next)?.reply.err())
}

/// Like `rehearse`, for the removal of a node. Raft decides about a removal before it is applied,
/// so only the checks of the state are repeated.
fn rehearse_removal(
    view: &dyn View,
    client: &RegisteredClient,
    request: v1::RemoveNodeRequest,
) -> Result<Option<Failure>, Failure> {
    client.require_admin()?;
    let node = node_id(request.id)?;
    let is_enrolled = read::nodes(view)?.iter().any(|enrolled| enrolled.id == node);
    if !is_enrolled && read::removed_at(view, node)?.is_none() {
        return Ok(Some(node_not_found(node)));
    }
    match files::require_removable(view, node) {
        Ok(()) => Ok(None),
        Err(RequestError::Refused(refusal)) => Ok((!request.force).then_some(refusal)),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::state::testing::*;

    fn rehearsed(
        replica: &Replica,
        client: &str,
        command: Rehearsed,
    ) -> Result<Option<Code>, Code> {
        let client = &replica.state.register().clients[&name(client)];
        let refusal = rehearse(&replica.view(), replica.state.time(), client, command);
        refusal.map(|refusal| refusal.map(|refusal| refusal.code)).map_err(|failure| failure.code)
    }

    fn drop_of(name: &str) -> Rehearsed {
        let collection = Some((&collection(name)).into());
        Rehearsed::DropCollection(v1::DropCollectionRequest { collection, ..Default::default() })
    }

    #[test]
    fn a_rehearsal_has_the_outcome_of_the_command_and_changes_no_row() {
        let mut replica = Replica::with_collection();
        replica.put("k", "v");
        replica.run(clone_now("c", "d")).unwrap();
        let before = replica.all_rows();
        assert_eq!(rehearsed(&replica, "admin", drop_of("c")), Ok(Some(Code::HasDependants)));
        assert_eq!(rehearsed(&replica, "admin", drop_of("d")), Ok(None));
        assert_eq!(replica.all_rows(), before);
    }

    #[test]
    fn a_rehearsal_needs_the_permissions_of_its_command() {
        let mut replica = Replica::with_collection();
        let grants = Grants::parse(&["default=write"]).unwrap();
        replica.run(Command::create_client(name("app"), [0; 32], grants)).unwrap();
        let removal =
            || Rehearsed::RemoveNode(v1::RemoveNodeRequest { id: 9, ..Default::default() });
        assert_eq!(rehearsed(&replica, "app", drop_of("c")), Err(Code::PermissionDenied));
        assert_eq!(rehearsed(&replica, "app", removal()), Err(Code::PermissionDenied));
        assert_eq!(rehearsed(&replica, "admin", removal()), Ok(Some(Code::NodeNotFound)));
    }
}
