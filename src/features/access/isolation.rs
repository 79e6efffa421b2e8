//! A client that has only `read` or `write` is not trusted. What it keeps alive must not stop other
//! clients, and ends when it is disabled or dropped. SECURITY.md has the threat model.
//!
//! | it can keep | limit for each client | yields to a quota | ends with the client |
//! |---|---|---|---|
//! | temporary tags | `TEMPORARY_TAGS_OF_CLIENT_MAX` | see `temporary_tags.rs` | yes |
//! | named watches (`slots.rs`) | `SLOTS_OF_CLIENT_MAX` | beyond the allowance for changes | yes |
//! | locks | `LOCKS_OF_CLIENT_MAX` | no: they count like writes | yes |
//! | loads | `LOADS_OF_CLIENT_MAX` | no: they count like writes | yes |
//! | sessions | whoever has the most loses one | they are not charged | yes |
//! | access tokens | `ACCESS_TOKENS_OF_CLIENT_MAX` | they are not charged | yes |
//! | uploads | none | once they are idle | they become idle |
//!
//! None of these has a limit for the whole cluster, because a few clients could use that up. Clones
//! and ordinary tags need `own`, whose holders are trusted with the cluster's shared limits. A clone
//! needs only `read` on its source, so it pays for what it keeps there (`store/gc/loans.rs`).

use ratoon_model::types::Name;
use ratoon_store::error::StateError;
use ratoon_store::history::temporary_tags;
use ratoon_store::sessions;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{self, Event};

use super::clients;

/// Ends all that a client keeps alive, because it is disabled or dropped.
pub fn evict_client(tx: &mut Transaction<'_>, client: &Name) -> Result<(), StateError> {
    temporary_tags::remove_temporary_tags_of(tx, client)?;
    hooks::announce(tx, Event::ClientEvicted(client))?;
    sessions::end_sessions_of(tx, client);
    clients::revoke_credentials(tx, client)
}
