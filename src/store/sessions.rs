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
use ratoon_model::types::Name;

use super::key::Key;
use super::stored::{self, Session};
use super::table::{AnyTable, Table};
use super::tables::{KEYED_ANSWERS, SESSIONS};
use super::transaction::Transaction;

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

/// Moves a session to the end of the eviction order.
pub fn touch(tx: &mut Transaction<'_>, id: u64, session: &mut stored::Session) {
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
    let (_, client) = counts.max()?;
    let client = client.clone();
    let uses = tx.state.session_uses.get_mut(&client)?;
    let (_, oldest) = uses.pop_first()?;
    if uses.is_empty() {
        tx.state.session_uses.remove(&client);
    }
    Some(oldest)
}

/// The part of a value that must be equal on all replicas.
pub fn compared<'a>(family: Family, key: &[u8], value: &'a [u8]) -> Cow<'a, [u8]> {
    let is_session = SESSIONS.has_key(family, key) || KEYED_ANSWERS.has_key(family, key);
    let session = is_session.then(|| stored::decode::<Session>(value).ok()).flatten();
    session.and_then(|it| it.without_wording()).map_or(value.into(), Cow::Owned)
}

/// Replicas of different releases may word a failure differently, so the hash chain omits the wording.
pub fn put_session<K: Key>(
    tx: &mut Transaction<'_>,
    table: &Table<K, stored::Session>,
    key: &K,
    session: &stored::Session,
) {
    let value = table.encode_value(session);
    tx.rows.put_compared(table.encode_key(key), value, session.without_wording());
}
