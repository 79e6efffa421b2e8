//! Applies one committed entry: its time, its command, and the rows that every entry changes.
//!
//! If a command is refused, its writes are rolled back. The entry then stores only the applied
//! index, the time, and the refusal in the client's session.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;
use ratoon_model::codec::{DecodeError, decode_entry, decode_request};
use ratoon_model::proto::internal::v1::{LoggedEntry, change_membership};
use ratoon_model::types::{
    Code, Command, CommitTime, Committed, ConfState, EncodedResponse, Failure, Index, Payload,
    Purged, RegisteredClient, Revision, TEST_LEVEL,
};

use super::commands::{Effect, Plan, PlannedRequest, plan_request};
use super::commits::time_row;
use super::error::{RequestError, StateError};
use super::key::Key;
use super::quotas::Ledger;
use super::stored::{self, Applied, OwnedRow};
use super::transaction::Transaction;
use super::{Outcome, State, rows};

/// The entry being applied. Other modules add methods for their commands.
pub struct Execution<'a> {
    /// The state machine. Its `applied` already refers to this entry.
    pub state: &'a mut State,
    pub transaction: Transaction<'a>,
    pub pins_changed: bool,
    pub nodes_changed: bool,
    /// Whether the entry asks for a content digest.
    pub digest_due: bool,
    /// Whether the entry gives the jobs of the leader new work.
    pub starts_work: bool,
    /// The garbage that the entry has deleted.
    pub purged: Purged,
    /// The client whose command is executed; None: a node's own command, which has all permissions.
    pub client: Option<Arc<RegisteredClient>>,
    /// Bytes of old values that the entry has read and parsed.
    pub work_bytes: Cell<usize>,
    pub ledger: Ledger,
}

/// Applies the entry that follows the last applied one.
pub fn apply(
    state: &mut State,
    transaction: Transaction<'_>,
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
    applied.term = committed.term;
    let counters = state.counters.clone();
    let mut execution = Execution::at(state, transaction, committed.index);
    let (index, reply) = match &committed.payload {
        Payload::Empty => (committed.index, Ok(EncodedResponse::default())),
        Payload::Command(entry) => match execution.open(entry)? {
            Ok(Some((request, bytes))) => {
                let executed = execution.run(request, &bytes)?;
                execution.charge_work(bytes.len());
                executed
            }
            // The only purpose of an entry without a request is to expire records.
            Ok(None) => (committed.index, Ok(EncodedResponse::default())),
            Err(failure) => (committed.index, Err(failure)),
        },
        Payload::ConfChange { context, conf_state } => {
            let result = execution.change_membership(context, conf_state)?;
            (committed.index, result.map(|()| EncodedResponse::default()))
        }
    };
    execution.close(&counters);
    let Execution { pins_changed, nodes_changed, digest_due, starts_work, purged, .. } = execution;
    Ok(Outcome { index, reply, pins_changed, nodes_changed, digest_due, starts_work, purged })
}

impl<'a> Execution<'a> {
    /// Begins the entry with this index. It must end with `close`.
    pub fn at(state: &'a mut State, mut transaction: Transaction<'a>, index: Index) -> Self {
        transaction.chain = state.applied.chain;
        state.applied.index = index;
        Execution {
            state,
            transaction,
            pins_changed: false,
            nodes_changed: false,
            digest_due: false,
            starts_work: false,
            purged: Purged::default(),
            client: None,
            work_bytes: Cell::new(0),
            ledger: Ledger::default(),
        }
    }

    /// This entry's index.
    pub fn index(&self) -> Index {
        self.state.applied.index
    }

    /// This entry's commit time.
    pub fn time(&self) -> CommitTime {
        self.state.applied.time
    }

    /// Resolves the revisions that depend on the time of this entry, which the rows of the state do
    /// not contain yet. A duration before now becomes a time, and a time since the previous entry
    /// becomes the index of that entry.
    pub fn earlier(&self, revision: &Revision) -> Result<Revision, StateError> {
        let now_unix_ms = self.time().unix_ms;
        let unix_ms = match revision {
            Revision::Time(time) if *time <= now_unix_ms => *time,
            Revision::Ago(ms) => now_unix_ms.saturating_sub(*ms),
            Revision::Within(ms) => {
                let passed = self.time().since(super::read::time(&self.transaction)?);
                return Ok(Revision::Within(ms.saturating_sub(passed.ms)));
            }
            other => return Ok(other.clone()),
        };
        let previous: Applied = rows::required(&self.transaction, &Key::Applied)?;
        Ok(match unix_ms >= previous.time.unix_ms {
            true => Revision::Index(previous.index),
            false => Revision::Time(unix_ms),
        })
    }

    /// The row after all earlier writes, including those of this entry.
    pub fn find<T: OwnedRow>(&self, key: &Key) -> Result<Option<T>, StateError> {
        rows::find(&self.transaction, key)
    }

    /// Sets the commit time, and returns the entry's request, planned and encoded; None if the
    /// entry only advances the time.
    ///
    /// Every replica refuses malformed bytes in the same way. If only a newer release can read the
    /// bytes, this node halts, because other nodes may have executed them.
    pub fn open(
        &mut self,
        entry: &Bytes,
    ) -> Result<Result<Option<(PlannedRequest, Bytes)>, Failure>, StateError> {
        let (monotonic_ms, request) = match decode_entry(entry.clone()) {
            Ok(entry) => entry,
            Err(error) => return self.refuse(error),
        };
        self.state.applied.pass_time(monotonic_ms);
        if request.is_empty() {
            return Ok(Ok(None));
        }
        match plan_request(request.clone()) {
            Ok(planned) => Ok(Ok(Some((planned, request)))),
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
    pub fn execute(&mut self, plan: Plan) -> Result<Result<EncodedResponse, Failure>, StateError> {
        if let Err(refusal) = self.check_protection(&plan)? {
            return Ok(Err(refusal));
        }
        let Plan { rules, effect, .. } = plan;
        let audit = rules.audit.map(|audit| self.classify(audit)).transpose()?;
        let result = self.attempt(|execution| {
            let reply = execution.perform(effect)?;
            execution.settle(rules.may_overdraw_quota).map(|()| reply)
        })?;
        if let (Ok(_), Some(audit)) = (&result, audit) {
            self.audit(audit)?;
        }
        Ok(result)
    }

    /// Runs the work atomically: if it is refused, its writes are rolled back.
    pub fn attempt<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, RequestError>,
    ) -> Result<Result<T, Failure>, StateError> {
        let savepoint = self.transaction.savepoint();
        let counters = self.state.counters.clone();
        let register = self.state.register.clone();
        match work(self) {
            Ok(done) => Ok(Ok(done)),
            Err(RequestError::State(error)) => Err(error),
            Err(refusal) => {
                self.transaction.roll_back(savepoint);
                self.state.counters = counters;
                self.state.register = register;
                self.ledger = Ledger::default();
                Ok(Err(refusal.into()))
            }
        }
    }

    fn perform(&mut self, effect: Effect) -> Result<EncodedResponse, RequestError> {
        match effect {
            Effect::Write(batch) => Ok(EncodedResponse::of(&self.write(&batch)?)),
            Effect::Call(call) => call(self),
            Effect::Membership(_) => {
                // An ordinary command would change this state, but not Raft's membership.
                let message = "a membership change must be in a conf change entry";
                Err(Failure::new(Code::InvalidArgument, message).into())
            }
        }
    }

    /// Writes the rows that every entry changes.
    pub fn close(&mut self, counters_before: &stored::Counters) {
        let has_test_level = self.state.feature_level() >= TEST_LEVEL;
        if self.state.counters != *counters_before || has_test_level {
            self.transaction.put(&Key::Counters, &self.state.counters);
        }
        let (key, row) = time_row(&self.state.applied);
        self.transaction.put(&key, &row);
        self.state.applied.chain = self.transaction.chain;
        self.transaction.put(&Key::Applied, &self.state.applied);
    }
}

/// Converts an entry of a log to the form in which it is applied to `state`.
pub fn to_committed(entry: LoggedEntry, state: &State) -> Committed {
    let payload = if entry.is_conf_change {
        let conf_state = members_after(&entry, state.conf_state().clone());
        Payload::ConfChange { context: entry.data, conf_state }
    } else if entry.data.is_empty() {
        Payload::Empty
    } else {
        Payload::Command(entry.data)
    };
    Committed { index: entry.index, term: entry.term, payload }
}

/// The membership after an entry. A replay runs without Raft, which would normally compute
/// it.
fn members_after(entry: &LoggedEntry, mut members: ConfState) -> ConfState {
    let request = decode_entry(entry.data.clone()).and_then(|(_, request)| decode_request(request));
    let Ok(Command::ChangeMembership(change)) = request.map(|request| request.command) else {
        return members;
    };

    members.voters.retain(|id| *id != change.node);
    members.learners.retain(|id| *id != change.node);
    match change.kind() {
        change_membership::Kind::AddLearner => members.learners.push(change.node),
        change_membership::Kind::Promote => members.voters.push(change.node),
        change_membership::Kind::Remove => {}
    }
    members
}
