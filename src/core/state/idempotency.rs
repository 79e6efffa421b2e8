//! Idempotency keys: exactly-once commands for callers that keep no session, such as HTTP clients.
//!
//! The outcome of each command is stored under its key, as a session with this one command. Refusals are
//! stored, too: otherwise a delayed first attempt could succeed after its caller has seen the second fail.
//!
//! Each client has its own keys, and at most `IDEMPOTENCY_KEYS_MAX`, so that no client can make the
//! cluster evict the keys of another client. A command whose key was evicted is executed again.

use ratoon_model::kv::Family;
use ratoon_model::limits::IDEMPOTENCY_KEYS_MAX;
use ratoon_model::types::{Code, Failure, Name, SessionSequence};

use super::apply::Execution;
use super::commands::Plan;
use super::error::StateError;
use super::key::Key;
use super::rows;
use super::sessions::{Executed, fingerprint, is_passing};
use super::stored::{Answer, Session, UsedKey};

impl Execution<'_> {
    /// The client of this entry, and its idempotency key. None if the request has an ordinary
    /// session.
    pub(super) fn idempotency_key(&self, position: SessionSequence) -> Option<(Name, u64)> {
        let key = position.idempotency_key()?;
        Some((self.client.as_ref()?.name.clone(), key))
    }

    /// Executes a command, or returns its earlier outcome. `bytes` is the request as encoded in the log.
    pub(super) fn run_keyed(
        &mut self,
        client: Name,
        key: u64,
        plan: Plan,
        bytes: &[u8],
    ) -> Result<Executed, StateError> {
        let index = self.index();
        let command = fingerprint(bytes);
        let row = Key::KeyedAnswer(client.clone(), key);
        match self.find::<Session>(&row)?.and_then(|session| session.outcome) {
            Some(answer) if answer.command == command => {
                let result = answer.outcome.into_result();
                let result = result.map_err(|error| StateError::row(Family::Meta, error))?;
                return Ok((answer.index, result));
            }
            Some(answer) => return Ok((index, Err(used_before(&answer)))),
            None => {}
        }
        let result = self.execute(plan)?;
        let has_dropped_itself = !self.state.register.clients.contains_key(&client);
        if !has_dropped_itself && !result.as_ref().is_err_and(is_passing) {
            let outcome = Some(Answer { index, command, outcome: (&result).into() });
            let session =
                Session { client: String::new(), last_use: index, sequence: key, outcome };
            self.transaction.put_session(&row, &session);
            self.note_use(client, key)?;
        }
        Ok((index, result))
    }

    /// Appends a key to the keys of its client, and evicts the oldest key if there are too many.
    fn note_use(&mut self, client: Name, key: u64) -> Result<(), StateError> {
        let last = rows::used_keys(&client).last(&self.transaction)?;
        let number = last.map_or(0, |(number, _)| number + 1);
        self.transaction.put(&Key::AnswerOrder(client.clone(), number), &UsedKey(key));
        let Some(oldest) = number.checked_sub(IDEMPOTENCY_KEYS_MAX) else { return Ok(()) };
        if let Some(used) = self.find(&Key::AnswerOrder(client.clone(), oldest))? {
            self.forget_key(&client, oldest, used);
        }
        Ok(())
    }

    pub(super) fn forget_idempotency_keys(&mut self, client: &Name) -> Result<(), StateError> {
        for (number, used) in rows::used_keys(client).all(&self.transaction)? {
            self.forget_key(client, number, used);
        }
        Ok(())
    }

    fn forget_key(&mut self, client: &Name, number: u64, UsedKey(key): UsedKey) {
        self.transaction.delete(&Key::AnswerOrder(client.clone(), number));
        self.transaction.delete(&Key::KeyedAnswer(client.clone(), key));
    }
}

fn used_before(answer: &Answer) -> Failure {
    let message =
        format!("the idempotency key was used by another request, at index {}", answer.index);
    Failure::new(Code::InvalidArgument, message).hint(
        "give each write its own key, and repeat a write unchanged, with the same credentials",
    )
}
