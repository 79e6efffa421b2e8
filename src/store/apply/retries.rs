//! Executes a command once, however often its session sends it. See `sessions.rs`.

use ratoon_model::proto::v1;
use ratoon_model::types::{Code, EncodedResponse, Failure, Index, SessionSequence};
use twox_hash::XxHash3_128;

use super::{Reply, execute_unless_protected, idempotency};
use crate::commands::PlannedRequest;
use crate::error::{RequestError, StateError};
use crate::sessions::{put_session, touch};
use crate::stored::{self, Answer};
use crate::tables::{KEYED_ANSWERS, SESSIONS};
use crate::transaction::Transaction;

/// Executes a request, or returns its earlier reply.
pub(super) fn execute_once(
    tx: &mut Transaction<'_>,
    request: PlannedRequest,
) -> Result<Reply, RequestError> {
    let index = tx.index();
    let Some(position) = request.session else {
        return Ok(Reply::at(index, execute_unless_protected(tx, request.plan))?);
    };
    if let Some((client, key)) = idempotency::idempotency_key(tx, position) {
        return idempotency::execute_once(tx, client, key, request);
    }

    let session = SESSIONS.get(tx, &position.session)?;
    let Some(mut session) = session.filter(|it| it.client == tx.client_name()) else {
        let message = format!("session {} was never opened, or was evicted", position.session);
        let failure = Failure::new(Code::SessionExpired, message)
            .hint("check what the command did, then open a new session");
        return Err(failure.into());
    };

    touch(tx, position.session, &mut session);
    let reply = if position.sequence > session.sequence {
        let result = if request.opens_session {
            // It only uses up its sequence number; see `OpenSessionRequest`.
            Ok(EncodedResponse::of(&v1::OpenSessionResponse { session: position.session }))
        } else {
            execute_unless_protected(tx, request.plan)
        };
        let reply = Reply::at(index, result)?;
        if !reply.result.as_ref().is_err_and(is_passing) {
            session.sequence = position.sequence;
            let command = fingerprint(&request.encoded);
            session.outcome = Some(Answer { index, command, outcome: (&reply.result).into() });
        }
        reply
    } else if position.sequence == session.sequence {
        repeat(index, position, &session, &request.encoded)?
    } else {
        let message = format!(
            "session {} is at sequence {}, the command has {}",
            position.session, session.sequence, position.sequence
        );
        Reply { index, result: Err(Failure::new(Code::SequenceStale, message)) }
    };

    // A client that has dropped itself has no sessions any more.
    if tx.state.session_uses.contains_key(&session.client) {
        put_session(tx, &SESSIONS, &position.session, &session);
    }
    Ok(reply)
}

/// Whether the session has already used this sequence number. Such a request is not executed.
pub(super) fn is_repeated(
    tx: &Transaction<'_>,
    request: &PlannedRequest,
) -> Result<bool, StateError> {
    let Some(position) = request.session else { return Ok(false) };
    let session = match idempotency::idempotency_key(tx, position) {
        Some(key) => KEYED_ANSWERS.get(tx, &key)?,
        None => SESSIONS.get(tx, &position.session)?,
    };
    Ok(session.is_some_and(|session| position.sequence <= session.sequence))
}

fn repeat(
    index: Index,
    position: SessionSequence,
    session: &stored::Session,
    bytes: &[u8],
) -> Result<Reply, StateError> {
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
        return Ok(Reply { index, result: Err(failure) });
    }
    Reply::at(answer.index, answer.outcome.into_result())
}

/// Whether a refusal is transient. It is not cached, because the client retries the same request
/// until the cause is gone.
pub fn is_passing(failure: &Failure) -> bool {
    matches!(failure.code, Code::CollectionBusy | Code::MirrorBehind)
}

/// A hash of a command, which distinguishes a retry from a different command. A client that
/// constructs a collision deceives only itself, so a fast hash is enough.
pub fn fingerprint(bytes: &[u8]) -> [u8; 16] {
    XxHash3_128::oneshot(bytes).to_le_bytes()
}
