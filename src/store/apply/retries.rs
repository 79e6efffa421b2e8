//! Executes a command once, however often its session sends it. See `sessions.rs`.

use ratoon_model::kv::Family;
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, EncodedResponse, Failure, Index, SessionSequence};
use twox_hash::XxHash3_128;

use super::{execute, idempotency};
use crate::commands::PlannedRequest;
use crate::error::StateError;
use crate::sessions::{put_session, touch};
use crate::stored::{self, Answer};
use crate::tables::{KEYED_ANSWERS, SESSIONS};
use crate::transaction::{Transaction, permissions, work};

/// The index at which a command was executed, and its outcome.
pub type Executed = (Index, Result<EncodedResponse, Failure>);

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
        return Ok((index, execute(tx, request.plan)?));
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
            execute(tx, request.plan)?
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
pub fn is_passing(failure: &Failure) -> bool {
    matches!(failure.code, Code::CollectionBusy | Code::MirrorBehind)
}

/// A hash of a command, which distinguishes a retry from a different command. A client that
/// constructs a collision deceives only itself, so a fast hash is enough.
pub fn fingerprint(bytes: &[u8]) -> [u8; 16] {
    XxHash3_128::oneshot(bytes).to_le_bytes()
}
