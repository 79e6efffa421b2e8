//! Idempotency keys: exactly-once commands for callers that keep no session, such as HTTP clients.
//!
//! The outcome of each command is stored under its key, as a session with this one command. Refusals are
//! stored, too: otherwise a delayed first attempt could succeed after its caller has seen the second fail.
//!
//! Each client has its own keys, and at most `IDEMPOTENCY_KEYS_MAX`, so that no client can make the
//! cluster evict the keys of another client. A command whose key was evicted is executed again.

use ratoon_model::types::{Code, Failure, Name, SessionSequence};

use super::retries::{fingerprint, is_passing};
use super::{Reply, execute_unless_protected};
use crate::commands::PlannedRequest;
use crate::error::{RequestError, StateError};
use crate::stored::{Answer, Session, UsedKey};
use crate::tables::{KEYED_ANSWERS, USED_KEYS};
use crate::transaction::Transaction;

/// Idempotency keys of one client. A new key beyond this evicts the oldest.
pub const IDEMPOTENCY_KEYS_MAX: u64 = 100_000;

/// The client of this entry, and its idempotency key. None if the request has an ordinary
/// session.
pub(super) fn idempotency_key(
    tx: &Transaction<'_>,
    position: SessionSequence,
) -> Option<(Name, u64)> {
    let key = position.idempotency_key()?;
    Some((tx.client.as_ref()?.name.clone(), key))
}

/// Executes a request, or returns the earlier reply to its key.
pub(super) fn execute_once(
    tx: &mut Transaction<'_>,
    client: Name,
    key: u64,
    request: PlannedRequest,
) -> Result<Reply, RequestError> {
    let index = tx.index();
    let command = fingerprint(&request.encoded);
    let row = (client.clone(), key);
    if let Some(answer) = KEYED_ANSWERS.get(tx, &row)?.and_then(|session| session.outcome) {
        if answer.command != command {
            return Err(used_before(&answer).into());
        }
        return Ok(Reply::at(answer.index, answer.outcome.into_result())?);
    }

    let reply = Reply::at(index, execute_unless_protected(tx, request.plan))?;
    let has_dropped_itself = !tx.state.register.clients.contains_key(&client);
    if !has_dropped_itself && !reply.result.as_ref().is_err_and(is_passing) {
        let outcome = Some(Answer { index, command, outcome: (&reply.result).into() });
        let session = Session { client: String::new(), last_use: index, sequence: key, outcome };
        crate::sessions::put_session(tx, &KEYED_ANSWERS, &row, &session);
        note_use(tx, client, key)?;
    }
    Ok(reply)
}

/// Appends a key to the keys of its client, and evicts the oldest key if there are too many.
fn note_use(tx: &mut Transaction<'_>, client: Name, key: u64) -> Result<(), StateError> {
    let last = USED_KEYS.of(&client).last(tx)?;
    let number = last.map_or(0, |(number, _)| number + 1);
    USED_KEYS.put(tx, &(client.clone(), number), &UsedKey(key));
    let Some(oldest) = number.checked_sub(IDEMPOTENCY_KEYS_MAX) else { return Ok(()) };
    if let Some(used) = USED_KEYS.get(tx, &(client.clone(), oldest))? {
        forget_key(tx, &client, oldest, used);
    }
    Ok(())
}

pub fn forget_idempotency_keys(tx: &mut Transaction<'_>, client: &Name) -> Result<(), StateError> {
    for (number, used) in USED_KEYS.of(client).all(tx)? {
        forget_key(tx, client, number, used);
    }
    Ok(())
}

fn forget_key(tx: &mut Transaction<'_>, client: &Name, number: u64, UsedKey(key): UsedKey) {
    USED_KEYS.delete(tx, &(client.clone(), number));
    KEYED_ANSWERS.delete(tx, &(client.clone(), key));
}

fn used_before(answer: &Answer) -> Failure {
    let message =
        format!("the idempotency key was used by another request, at index {}", answer.index);
    Failure::new(Code::InvalidArgument, message).hint(
        "give each write its own key, and repeat a write unchanged, with the same credentials",
    )
}
