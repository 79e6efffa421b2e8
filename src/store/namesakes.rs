//! A namespace inherits nothing from a *namesake*: an earlier namespace that had its name.
//!
//! A grant for a pattern outlasts its namespaces, and names are reused: `pr-1` is a clone of `prod`
//! today, and a clone of `demo` with other guests tomorrow. So a grant covers only what has happened
//! since the current namespace was created. Anything older is for administrators.
//!
//! Slots, replications, guests, the TTL and the file store are deleted with their namespace. Tags
//! and commit histories belong to the id of a collection. These things outlive a
//! namespace under its name:
//!
//! | what | dated by | reached through |
//! |---|---|---|
//! | dropped collections | their drop | restore, revert, the log, disk usage |
//! | earlier content | its index | a clone of the namespace at that index |
//! | events of collections | their index | a watch, which never crosses a namesake |
//! | the permission to use a chunk | its upload | reads by digest, files that name it, deduplication |
//! | the outcome of a merge | its start | its status |

use ratoon_model::kv::View;
use ratoon_model::types::{Index, Name, RegisteredClient};

use super::error::StateError;
use super::tables::NAMESPACES;
use super::transaction::Transaction;

/// The index at which the namespace that now has this name was created; None if there is no such
/// namespace.
pub fn created_index(view: &dyn View, namespace: &Name) -> Result<Option<Index>, StateError> {
    let row = NAMESPACES.get(view, namespace)?;
    Ok(row.map(|row| row.created_index))
}

/// Whether the namespace that has this name now already had it at an index.
pub fn existed_at(view: &dyn View, namespace: &Name, index: Index) -> Result<bool, StateError> {
    Ok(created_index(view, namespace)?.is_some_and(|created| created <= index))
}

/// Whether a client's permissions for a name extend back to an index. A `client` of None is a node.
pub fn reaches(
    view: &dyn View,
    client: Option<&RegisteredClient>,
    namespace: &Name,
    index: Index,
) -> Result<bool, StateError> {
    Ok(client.is_none_or(|client| client.grants.admin) || existed_at(view, namespace, index)?)
}

/// [`reaches`], for the client of this entry.
pub fn client_reaches(
    tx: &Transaction<'_>,
    namespace: &Name,
    index: Index,
) -> Result<bool, StateError> {
    reaches(tx, tx.client.as_deref(), namespace, index)
}
