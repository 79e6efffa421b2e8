//! Client sessions, which deduplicate retries: a command sent twice is executed once.
//!
//! A session stores the sequence number, a digest and the outcome of its last command, even if the
//! command was refused. Another command with the same number is refused: its caller would mistake
//! the old outcome for its own.
//!
//! There are at most `SESSIONS_MAX` sessions; a new one evicts the least recently used session of
//! the client that has the most. Uses are ordered by log index, so every replica evicts the same
//! session. A command of an evicted session is refused, because it may already have been executed.

use std::borrow::Cow;
use std::collections::BTreeSet;

use ratoon_model::kv::Family;
use ratoon_model::limits::SESSIONS_MAX;
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, EncodedResponse, Failure, Index, Name, SessionSequence};
use twox_hash::XxHash3_128;

use super::commands::PlannedRequest;
use super::error::StateError;
use super::key::Key;
use super::stored::{self, Answer, Session};
use super::table::{AnyTable, Table};
use super::tables::{KEYED_ANSWERS, SESSIONS};
use super::transaction::Transaction;
use super::{apply, idempotency, permissions, work};

/// The index at which a command was executed, and its outcome.
pub(super) type Executed = (Index, Result<EncodedResponse, Failure>);

impl stored::Session {
    /// The row by which replicas are compared, if it is not the stored one. A newer release may word a
    /// refusal differently, or have more fields in a response.
    pub(crate) fn without_wording(&self) -> Option<Vec<u8>> {
        let mut session = self.clone();
        match &mut session.outcome.as_mut()?.outcome {
            stored::Outcome::Succeeded(response) => response.clear(),
            stored::Outcome::Failed { message, hint, .. } => {
                message.clear();
                hint.clear();
            }
        }
        Some(stored::encode(&session))
    }
}

/// Executes a request, or returns its earlier outcome. `bytes` is the request as encoded in the
/// log.
pub fn admit_and_execute(
    tx: &mut Transaction<'_>,
    request: PlannedRequest,
    bytes: &[u8],
) -> Result<Executed, StateError> {
    let index = tx.index();
    // A refusal is not the outcome of a command: with more permissions, the client may retry
    // it.
    if let Some(client) = &request.client
        && let Err(failure) = permissions::authorize(tx, client, &request.plan)
    {
        return Ok((index, Err(failure)));
    }

    if !request.runs_despite_rivals
        && let Err(failure) = tx.state.register.keyring.require_no_rival()
        && !is_repeated(tx, &request)?
    {
        return Ok((index, Err(failure)));
    }
    if let Err(failure) = work::require_work_left(tx, &request.plan)
        && !is_repeated(tx, &request)?
    {
        return Ok((index, Err(failure)));
    }

    let Some(position) = request.session else {
        return Ok((index, apply::execute(tx, request.plan)?));
    };
    if let Some((client, key)) = idempotency::idempotency_key(tx, position) {
        return idempotency::run_keyed(tx, client, key, request.plan, bytes);
    }

    let session = SESSIONS.get(tx, &position.session)?;
    let Some(mut session) = session.filter(|it| it.client == tx.client_name()) else {
        let message = format!("session {} was never opened, or was evicted", position.session);
        let failure = Failure::new(Code::SessionExpired, message)
            .hint("check what the command did, then open a new session");
        return Ok((index, Err(failure)));
    };

    touch(tx, position.session, &mut session);
    let executed = if position.sequence > session.sequence {
        let result = if request.opens_session {
            // It only uses up its sequence number; see `OpenSessionRequest`.
            Ok(EncodedResponse::of(&v1::OpenSessionResponse { session: position.session }))
        } else {
            apply::execute(tx, request.plan)?
        };
        if !result.as_ref().is_err_and(is_passing) {
            session.sequence = position.sequence;
            let command = fingerprint(bytes);
            session.outcome = Some(Answer { index, command, outcome: (&result).into() });
        }
        (index, result)
    } else if position.sequence == session.sequence {
        repeat(index, position, &session, bytes)?
    } else {
        let message = format!(
            "session {} is at sequence {}, the command has {}",
            position.session, session.sequence, position.sequence
        );
        (index, Err(Failure::new(Code::SequenceStale, message)))
    };

    // A client that has dropped itself has no sessions any more.
    if tx.state.session_uses.contains_key(&session.client) {
        put_session(tx, &SESSIONS, &position.session, &session);
    }
    Ok(executed)
}

/// Whether the session has already used this sequence number. Such a request is not executed.
fn is_repeated(tx: &Transaction<'_>, request: &PlannedRequest) -> Result<bool, StateError> {
    let Some(position) = request.session else { return Ok(false) };
    let session = match idempotency::idempotency_key(tx, position) {
        Some(key) => KEYED_ANSWERS.get(tx, &key)?,
        None => SESSIONS.get(tx, &position.session)?,
    };
    Ok(session.is_some_and(|session| position.sequence <= session.sequence))
}

/// Moves a session to the end of the eviction order.
fn touch(tx: &mut Transaction<'_>, id: u64, session: &mut stored::Session) {
    let last_use = std::mem::replace(&mut session.last_use, tx.state.applied.index);
    if let Some(uses) = tx.state.session_uses.get_mut(&session.client) {
        uses.remove(&(last_use, id));
        uses.insert((session.last_use, id));
    }
}

pub fn open_session(tx: &mut Transaction<'_>) -> v1::OpenSessionResponse {
    let client = tx.client_name().to_owned();
    while tx.state.session_uses.values().map(BTreeSet::len).sum::<usize>() >= SESSIONS_MAX
        && let Some(oldest) = take_oldest_session(tx)
    {
        SESSIONS.delete(tx, &oldest);
    }
    let id = tx.index();
    tx.state.session_uses.entry(client.clone()).or_default().insert((id, id));
    let session = stored::Session { client, last_use: id, sequence: 0, outcome: None };
    SESSIONS.put(tx, &id, &session);
    v1::OpenSessionResponse { session: id }
}

pub fn end_sessions_of(tx: &mut Transaction<'_>, client: &Name) {
    for (_, id) in tx.state.session_uses.remove(client.as_str()).unwrap_or_default() {
        SESSIONS.delete(tx, &id);
    }
}

/// The least recently used session of the client that has the most sessions. So a client cannot
/// evict the sessions of other clients by opening many of its own.
fn take_oldest_session(tx: &mut Transaction<'_>) -> Option<u64> {
    let counts = tx.state.session_uses.iter().map(|(client, uses)| (uses.len(), client));
    let client = counts.max()?.1.clone();
    let uses = tx.state.session_uses.get_mut(&client)?;
    let (_, oldest) = uses.pop_first()?;
    if uses.is_empty() {
        tx.state.session_uses.remove(&client);
    }
    Some(oldest)
}

fn repeat(
    index: Index,
    position: SessionSequence,
    session: &stored::Session,
    bytes: &[u8],
) -> Result<Executed, StateError> {
    let SessionSequence { session: id, sequence } = position;
    let answer = session.outcome.clone().ok_or_else(|| {
        StateError::corrupt(format!("session {id} has no outcome of its last command"))
    })?;
    if answer.command != fingerprint(bytes) {
        let message = format!(
            "sequence {sequence} of session {id} was already used by another command, at index {}",
            answer.index
        );
        let failure = Failure::new(Code::InvalidArgument, message)
            .hint("give each command of a session its own sequence number");
        return Ok((index, Err(failure)));
    }
    let result = answer.outcome.into_result();
    Ok((answer.index, result.map_err(|error| StateError::row(Family::Meta, error))?))
}

/// Whether a refusal is transient. It is not cached, because the client retries the same request
/// until the cause is gone.
pub(super) fn is_passing(failure: &Failure) -> bool {
    matches!(failure.code, Code::CollectionBusy | Code::MirrorBehind)
}

/// A hash of a command, which distinguishes a retry from a different command. A client that
/// constructs a collision deceives only itself, so a fast hash is enough.
pub(super) fn fingerprint(bytes: &[u8]) -> [u8; 16] {
    XxHash3_128::oneshot(bytes).to_le_bytes()
}

/// The part of a value that must be equal on all replicas.
pub fn compared<'a>(family: Family, key: &[u8], value: &'a [u8]) -> Cow<'a, [u8]> {
    let is_session = SESSIONS.has_key(family, key) || KEYED_ANSWERS.has_key(family, key);
    let session = is_session.then(|| stored::decode::<Session>(value).ok()).flatten();
    session.and_then(|it| it.without_wording()).map_or(value.into(), Cow::Owned)
}

/// Replicas of different releases may word a failure differently, so the hash chain omits the wording.
pub(super) fn put_session<K: Key>(
    tx: &mut Transaction<'_>,
    table: &Table<K, stored::Session>,
    key: &K,
    session: &stored::Session,
) {
    let value = table.encode_value(session);
    tx.rows.put_compared(table.encode_key(key), value, session.without_wording());
}
