//! Applies one committed entry: its time, its command, and the rows that every entry changes.
//!
//! If a command is refused, its writes are rolled back. The entry then stores only the applied
//! index, the time, and the refusal in the client's session.

pub mod conf_change;
pub mod idempotency;
pub mod retries;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use ratoon_model::codec::{DecodeError, decode_entry, decode_request};
use ratoon_model::kv::{Batch, View};
use ratoon_model::proto::internal::v1::{LoggedEntry, change_membership};
use ratoon_model::types::{
    Capability, Code, Command, Committed, ConfState, EncodedResponse, Failure, Index, Payload,
    Purged, Register, Term,
};

use super::collections::disposal;
use super::commands::PlannedRequest;
use super::commits::put_time;
use super::error::{RequestError, StateError};
use super::tables::{APPLIED, COUNTERS, SESSIONS};
use super::transaction::audit::{self, Audit, AuditPart};
use super::transaction::hooks::Features;
use super::transaction::overlay::Overlay;
use super::transaction::plan::{Effect, Plan};
use super::transaction::state::State;
use super::transaction::{Transaction, permissions, work};
use super::{clock, protection, read, stored, write};
use crate::transaction::hooks;

/// What the client gets for its command.
struct Reply {
    /// See `Outcome::index`.
    index: Index,
    result: Result<EncodedResponse, Failure>,
}

impl Reply {
    /// Fails if the error is not a refusal.
    fn at(
        index: Index,
        result: Result<EncodedResponse, RequestError>,
    ) -> Result<Reply, StateError> {
        let result = match result {
            Ok(response) => Ok(response),
            Err(error) => Err(error.into_refusal()?),
        };
        Ok(Reply { index, result })
    }

    fn empty(tx: &Transaction<'_>) -> Reply {
        Reply { index: tx.index(), result: Ok(EncodedResponse::default()) }
    }
}

impl State {
    /// The state machine at the applied index of `view`, at any feature level. A node uses
    /// `load_supported`.
    pub fn load(view: &dyn View, features: &'static Features) -> Result<State, StateError> {
        let mut session_uses: BTreeMap<String, BTreeSet<(Index, u64)>> = BTreeMap::new();
        for row in SESSIONS.scan().rows(view) {
            let (id, session) = row?;
            session_uses.entry(session.client).or_default().insert((session.last_use, id));
        }
        let clients = read::clients(view)?.into_iter();
        let clients = clients.map(|client| (client.name.clone(), Arc::new(client))).collect();
        let (cluster, keyring) = read::cluster(view)?;
        let mut register = Register { keyring: Arc::new(keyring), clients, ..Register::default() };
        features.all.iter().try_for_each(|feature| feature.load_register(view, &mut register))?;

        Ok(State {
            features,
            cluster,
            applied: APPLIED.read(view)?,
            conf_state: read::conf_state(view)?,
            counters: COUNTERS.read(view)?,
            nodes: read::nodes(view)?.into_iter().map(|node| (node.id, node)).collect(),
            pins: read::pins(view)?.into_iter().map(|pin| (pin.receiver, pin)).collect(),
            register: Arc::new(register),
            session_uses,
        })
    }

    /// Applies the next committed entry: adds its writes to `batch`, which the caller writes to the
    /// store behind `view` at any time.
    ///
    /// Several entries may share a batch, and any batch may be the last before a crash: each entry
    /// also writes its own index. `batch` must contain exactly the writes of earlier entries that
    /// are not yet in `view`.
    pub fn apply(
        &mut self,
        view: &dyn View,
        batch: &mut Batch,
        committed: &Committed,
    ) -> Result<Outcome, StateError> {
        apply(self, Overlay::new(view, batch), committed)
    }
}

/// Applies the entry that follows the last applied one.
fn apply(
    state: &mut State,
    rows: Overlay<'_>,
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
    let tx = &mut Transaction::at(state, rows, committed.index);

    let result = match &committed.payload {
        Payload::Empty => Ok(Reply::empty(tx)),
        Payload::Command(entry) => apply_command(tx, entry),
        Payload::ConfChange { context, conf_state } => {
            conf_change::change_membership(tx, context, conf_state).map(|()| Reply::empty(tx))
        }
    };
    let Reply { index, result: reply } =
        result.or_else(|error| Reply::at(committed.index, Err(error)))?;

    close(tx, &counters);
    let Transaction { pins_changed, nodes_changed, digest_due, starts_work, purged, .. } = *tx;
    Ok(Outcome { index, reply, pins_changed, nodes_changed, digest_due, starts_work, purged })
}

fn apply_command(tx: &mut Transaction<'_>, entry: &Bytes) -> Result<Reply, RequestError> {
    // The only purpose of an entry without a request is to expire records.
    let Some(request) = open(tx, entry)? else { return Ok(Reply::empty(tx)) };

    let request_bytes = request.encoded.len();
    let reply = admit(tx, &request).and_then(|()| retries::execute_once(tx, request));
    work::charge_work(tx, request_bytes);
    reply
}

/// Sets the commit time, and returns the entry's request; None if the entry only advances the time.
fn open(tx: &mut Transaction<'_>, entry: &Bytes) -> Result<Option<PlannedRequest>, RequestError> {
    let (proposed_at, request) =
        decode_entry(entry.clone()).map_err(|error| undecodable(tx, error))?;
    clock::pass_time(tx, proposed_at)?;
    if request.is_empty() {
        return Ok(None);
    }
    tx.state.features.plan_request(request).map(Some).map_err(|error| undecodable(tx, error))
}

/// Every replica refuses malformed bytes in the same way. If only a newer release can read the
/// bytes, this node halts, because other nodes may have executed them.
fn undecodable(tx: &Transaction<'_>, error: DecodeError) -> RequestError {
    match error {
        DecodeError::Unknown { .. } => {
            StateError::TooOld { problem: format!("entry {}: {error}", tx.index()) }.into()
        }
        DecodeError::Malformed { .. } | DecodeError::Refused(_) => Failure::from(error).into(),
    }
}

/// Checks the permissions of the client, that the cluster has no rival, and the client's rate limit.
/// No session stores these refusals: the client may retry the command once their cause is gone.
fn admit(tx: &mut Transaction<'_>, request: &PlannedRequest) -> Result<(), RequestError> {
    if let Some(client) = &request.client {
        permissions::authorize(tx, client, &request.plan)?;
    }

    if !request.runs_despite_rivals
        && let Err(failure) = tx.state.register.keyring.require_writable()
        && !retries::is_repeated(tx, request)?
    {
        return Err(failure.into());
    }
    if let Err(failure) = work::require_work_left(tx, &request.plan)
        && !retries::is_repeated(tx, request)?
    {
        return Err(failure.into());
    }
    Ok(())
}

/// Executes a command, regardless of its session, unless it would change a protected namespace.
fn execute_unless_protected(
    tx: &mut Transaction<'_>,
    plan: Plan,
) -> Result<EncodedResponse, RequestError> {
    protection::check_protection(tx, &plan)?;

    let Plan { rules, effect, .. } = plan;
    let audit = rules.audit.map(|audit| classify(tx, audit)).transpose()?;
    let response = tx.attempt(|tx| {
        let response = perform(tx, effect)?;
        hooks::settle(tx, rules.may_overdraw_quota).map(|()| response)
    })?;

    if let Some(audit) = audit {
        audit::audit(tx, audit)?;
    }
    Ok(response)
}

fn perform(tx: &mut Transaction<'_>, effect: Effect) -> Result<EncodedResponse, RequestError> {
    match effect {
        Effect::Write(batch) => Ok(EncodedResponse::of(&write::write(tx, &batch)?)),
        Effect::Call(call) => call(tx),
        Effect::Membership(_) => {
            // An ordinary command would change this state, but not Raft's membership.
            let message = "a membership change must be in a conf change entry";
            Err(Failure::new(Code::InvalidArgument, message).into())
        }
    }
}

/// Writes the rows that every entry changes.
pub fn close(tx: &mut Transaction<'_>, counters_before: &stored::Counters) {
    if tx.state.counters != *counters_before || tx.state.has(Capability::CountersInEveryEntry) {
        COUNTERS.put(&mut tx.rows, &(), &tx.state.counters);
    }
    put_time(&mut tx.rows, &tx.state.applied);
    tx.state.applied.chain = tx.rows.chain;
    APPLIED.put(&mut tx.rows, &(), &tx.state.applied);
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
    Committed { index: entry.index, term: Term(entry.term), payload }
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

/// Chooses the part for a line. Call it before the command, which may drop its subject.
pub fn classify(tx: &Transaction<'_>, audit: Audit) -> Result<Audit, StateError> {
    Ok(match &audit.subject {
        Some(scope) if disposal::is_disposable(tx, scope)? => {
            Audit { part: AuditPart::Clones, ..audit }
        }
        _ => audit,
    })
}

#[derive(Clone, PartialEq, Debug)]
pub struct Outcome {
    /// Index at which the command was executed, which is the version of its writes. Lower than the
    /// entry's index if the entry retries a command of a session.
    pub index: Index,
    /// The result of the command, which is the same on every replica.
    pub reply: Result<EncodedResponse, Failure>,
    /// Whether `pins()` may have changed.
    pub pins_changed: bool,
    /// Whether `nodes()` may have changed.
    pub nodes_changed: bool,
    /// Whether a content digest is due. Every replica then keeps a view at this index, so that the
    /// replicas can be compared.
    pub digest_due: bool,
    /// Whether the jobs of the leader have new work.
    pub starts_work: bool,
    /// The garbage that the entry has deleted.
    pub purged: Purged,
}
