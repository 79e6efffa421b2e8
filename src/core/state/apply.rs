//! Applies one committed entry: its time, its command, and the rows that every entry changes.
//!
//! If a command is refused, its writes are rolled back. The entry then stores only the applied
//! index, the time, and the refusal in the client's session.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;

use crate::codec::stored::{self, Applied, CommitTime, OwnedRow};
use crate::codec::{DecodeError, decode_entry, decode_request};
use crate::types::{
    ChangeCommand, Code, CollectCommand, CollectionCommand, CollectionName, Command, Committed,
    Failure, Index, Moment, NamespaceCommand, Payload, RegisteredClient, Reply, Request,
    RetentionCommand,
};

use super::commits::time_row;
use super::error::{RequestError, StateError};
use super::key::Key;
use super::rows;
use super::transaction::Transaction;
use super::{Outcome, State};

/// The entry being applied. Other modules add methods for their commands.
pub struct Execution<'a> {
    /// `applied` already refers to this entry.
    pub state: &'a mut State,
    pub transaction: Transaction<'a>,
    pub pins_changed: bool,
    pub nodes_changed: bool,
    /// The entry asks for a content digest.
    pub digest_due: bool,
    /// The client whose command is executed; None: a node's own command, which may do everything.
    pub client: Option<Arc<RegisteredClient>>,
    /// Bytes of old values that the entry has read and parsed.
    pub work_bytes: Cell<usize>,
}

/// Applies the entry that follows the last applied one.
pub fn apply(
    state: &mut State,
    mut transaction: Transaction<'_>,
    committed: &Committed,
) -> Result<Outcome, StateError> {
    let applied = &mut state.applied;
    if committed.index != applied.index.saturating_add(1) || committed.term < applied.term {
        return Err(StateError::OutOfOrder {
            index: committed.index,
            term: committed.term,
            applied: applied.index,
            applied_term: applied.term,
        });
    }
    transaction.chain = applied.chain;
    applied.index = committed.index;
    applied.term = committed.term;
    let counters = state.counters.clone();
    let (pins_changed, nodes_changed, digest_due) = (false, false, false);
    let mut execution = Execution {
        state,
        transaction,
        pins_changed,
        nodes_changed,
        digest_due,
        client: None,
        work_bytes: Cell::new(0),
    };
    let (index, reply) = match &committed.payload {
        Payload::Empty => (committed.index, Ok(Reply::Done)),
        Payload::Command(entry) => match execution.open(entry)? {
            Ok(Some((request, bytes))) => {
                let executed = execution.run(&request, &bytes)?;
                execution.charge_work(bytes.len());
                executed
            }
            Ok(None) => {
                // The only purpose of an entry without a request is to end leases and to expire
                // records.
                execution.end_leases()?;
                (committed.index, Ok(Reply::Done))
            }
            Err(failure) => (committed.index, Err(failure)),
        },
        Payload::ConfChange { context, conf_state } => {
            (committed.index, execution.change_membership(context, conf_state)?)
        }
    };
    execution.close(&counters);
    let Execution { pins_changed, nodes_changed, digest_due, .. } = execution;
    Ok(Outcome { index, reply, pins_changed, nodes_changed, digest_due })
}

impl Execution<'_> {
    /// This entry's index.
    pub fn index(&self) -> Index {
        self.state.applied.index
    }

    /// This entry's commit time.
    pub fn time(&self) -> CommitTime {
        self.state.applied.time
    }

    /// Resolves a time since the previous entry, and a duration before now. The rows of the state
    /// do not contain the time of this entry yet.
    pub fn earlier(&self, moment: &Moment) -> Result<Moment, StateError> {
        let now_unix_ms = self.time().unix_ms;
        let unix_ms = match moment {
            Moment::Time(time) if *time <= now_unix_ms => *time,
            Moment::Ago(ms) => now_unix_ms.saturating_sub(*ms),
            Moment::Within(ms) => {
                let passed = self.time().since(super::read::time(&self.transaction)?);
                return Ok(Moment::Within(ms.saturating_sub(passed.ms)));
            }
            other => return Ok(other.clone()),
        };
        let previous: Applied = rows::required(&self.transaction, &Key::Applied)?;
        Ok(match unix_ms >= previous.time.unix_ms {
            true => Moment::Index(previous.index),
            false => Moment::Time(unix_ms),
        })
    }

    /// The row after all earlier writes, including those of this entry.
    pub fn find<T: OwnedRow>(&self, key: &Key) -> Result<Option<T>, StateError> {
        rows::find(&self.transaction, key)
    }

    /// Sets the commit time, and returns the entry's request, decoded and encoded; None if the
    /// entry only advances the time.
    ///
    /// Every replica refuses malformed bytes in the same way. If only a newer release can read the
    /// bytes, this node halts, because other nodes may have executed them.
    pub fn open(
        &mut self,
        entry: &Bytes,
    ) -> Result<Result<Option<(Request, Bytes)>, Failure>, StateError> {
        let (monotonic_ms, request) = match decode_entry(entry.clone()) {
            Ok(entry) => entry,
            Err(error) => return self.refuse(error),
        };
        self.state.applied.pass_time(monotonic_ms);
        if request.is_empty() {
            return Ok(Ok(None));
        }
        match decode_request(request.clone()) {
            Ok(decoded) => Ok(Ok(Some((decoded, request)))),
            Err(error) => self.refuse(error),
        }
    }

    fn refuse<T>(&self, error: DecodeError) -> Result<Result<T, Failure>, StateError> {
        match error {
            DecodeError::Unknown { .. } => {
                Err(StateError::TooOld { problem: format!("entry {}: {error}", self.index()) })
            }
            DecodeError::Malformed { .. } | DecodeError::Refused(_) => Ok(Err(error.into())),
        }
    }

    /// Executes a command, regardless of its session.
    pub fn execute(&mut self, command: &Command) -> Result<Result<Reply, Failure>, StateError> {
        let (savepoint, counters) = (self.transaction.savepoint(), self.state.counters.clone());
        match self.dispatch(command) {
            Ok(reply) => {
                self.audit(command, &reply)?;
                Ok(Ok(reply))
            }
            Err(RequestError::State(error)) => Err(error),
            Err(refusal) => {
                self.transaction.roll_back(savepoint);
                self.state.counters = counters;
                Ok(Err(refusal.into()))
            }
        }
    }

    fn dispatch(&mut self, command: &Command) -> Result<Reply, RequestError> {
        match command {
            Command::Namespace(command) => self.namespace_command(command),
            Command::Collection(command) => self.collection_command(command),
            Command::Retention(command) => self.retention_command(command),
            Command::Client(command) => self.client_command(command),
            Command::Collect(CollectCommand::Purge(purge)) => self.purge(purge),
            Command::Collect(CollectCommand::Trim(trim)) => self.trim(trim),
            Command::Collect(CollectCommand::Copy(step)) => self.copy_below(step),
            Command::Collect(CollectCommand::EndCopy { layer, proved }) => {
                self.end_copy(*layer, *proved)
            }
            Command::Collect(CollectCommand::Advance(step)) => self.advance_layer(step),
            Command::Change(command) => self.change_command(command),
            Command::Link(scope, command) => self.link_command(scope, command),
            Command::SetRemote { name, remote, replace } => self.set_remote(name, remote, *replace),
            Command::ResumeRemote(name) => self.resume_remote(name),
            Command::File(command) => self.file_command(command),
            Command::Backup(command) => self.backup_command(command),
            Command::Scrub(command) => self.scrub_command(command),
            Command::DeleteRange(range) => self.delete_range(range),
            Command::Write(batch) => self.write(batch),
            Command::OpenSession => Ok(self.open_session()),
            Command::CreateToken { secret_hash, ttl_ms, learner, host } => {
                self.create_token(secret_hash, *ttl_ms, *learner, host)
            }
            Command::RevokeToken(id) => self.revoke_token(*id),
            Command::RedeemToken { secret_hash, addresses, keys } => {
                self.redeem_token(secret_hash, addresses, keys)
            }
            Command::RotateAuthority(keyring) => self.rotate_authority(keyring),
            Command::SetNodeAddresses { node, addresses } => {
                self.set_node_addresses(*node, addresses)
            }
            Command::AddLearner(_) | Command::PromoteNode(_) | Command::RemoveNode(_) => {
                // An ordinary command would change this state, but not raft's membership.
                Err(Failure::new(
                    Code::InvalidArgument,
                    "a membership change must be in a conf change entry",
                )
                .into())
            }
            Command::SetPin { receiver, index, snapshot } => {
                self.set_pin(*receiver, *index, *snapshot)
            }
            Command::ReleasePin(receiver) => Ok(self.release_pin(*receiver)),
            Command::ComputeDigest => {
                self.digest_due = true;
                Ok(Reply::Done)
            }
            Command::StepClock { by_ms, is_confirmed } => {
                // Before the first collection, there is nothing that could expire.
                let is_confirmed = *is_confirmed || self.state.counters.next_layer == 1;
                Ok(Reply::ClockConfirmed(self.state.applied.step(*by_ms, is_confirmed)))
            }
        }
    }

    fn namespace_command(&mut self, command: &NamespaceCommand) -> Result<Reply, RequestError> {
        match command {
            NamespaceCommand::Create(name) => self.create_namespace(name),
            NamespaceCommand::Drop(name) => self.drop_namespace(name),
            NamespaceCommand::Clone { source, target, moment } => {
                self.clone_namespace(source, target, moment)
            }
        }
    }

    fn collection_command(&mut self, command: &CollectionCommand) -> Result<Reply, RequestError> {
        match command {
            CollectionCommand::Create { name, settings } => self.create_collection(name, settings),
            CollectionCommand::Configure { name, settings } => {
                self.configure_collection(name, settings)
            }
            CollectionCommand::Rename { from, to } => self.rename_collection(from, to),
            CollectionCommand::Drop { name, dependants } => self.drop_collection(name, *dependants),
            CollectionCommand::Undrop { name, collection_id } => {
                self.undrop_collection(name, *collection_id)
            }
            CollectionCommand::Truncate(name) => self.truncate_collection(name),
            CollectionCommand::Clone(clone) => self.clone_collection(clone),
            CollectionCommand::Materialize { name, wanted } => self.materialize(name, *wanted),
        }
    }

    fn change_command(&mut self, command: &ChangeCommand) -> Result<Reply, RequestError> {
        match command {
            ChangeCommand::SetSlot(slot) => self.set_slot(slot),
            ChangeCommand::DropSlot { namespace, name } => {
                self.drop_slot(CollectionName { namespace: namespace.clone(), name: name.clone() })
            }
            ChangeCommand::Merge { clone, on_conflict, step_rows } => {
                self.merge(clone, *on_conflict, *step_rows)
            }
            ChangeCommand::Reset { collection, moment, step_rows } => {
                self.reset(collection, moment, *step_rows)
            }
        }
    }

    fn retention_command(&mut self, command: &RetentionCommand) -> Result<Reply, RequestError> {
        match command {
            RetentionCommand::CreateTag(tag) => self.create_tag(tag),
            RetentionCommand::DropTag { collection, tag } => self.drop_tag(collection, tag),
            RetentionCommand::OpenLease(lease) => self.open_lease(lease),
            RetentionCommand::RenewLease { lease, ttl_ms } => self.renew_lease(*lease, *ttl_ms),
            RetentionCommand::CloseLease(lease) => self.close_lease(*lease),
        }
    }

    /// Writes the rows that every entry changes.
    fn close(&mut self, counters_before: &stored::Counters) {
        if self.state.counters != *counters_before {
            self.transaction.put(&Key::Counters, &self.state.counters);
        }
        let (key, row) = time_row(&self.state.applied);
        self.transaction.put(&key, &row);
        self.state.applied.chain = self.transaction.chain;
        self.transaction.put(&Key::Applied, &self.state.applied);
    }
}
