//! A *protected* namespace changes only by merges and reverts, so its commit history is complete.
//! It also keeps its tags. This applies to every client, including its owners and the
//! administrators.
//!
//! The check is deny by default: a command that needs `write` or `own` in a protected namespace
//! fails, unless its plan says `despite_protection`. So a new command cannot open a hole by
//! omission. A few changes reach a namespace without naming a permission in it:
//!
//! | change | is prevented by |
//! |---|---|
//! | a drop that cascades to clones; a fetch or mirror by an administrator | a check in its effect |
//! | a running load, restore or replication | the refusal to protect until it has ended |
//! | the expiry of a clone | the removal of its TTL |
//! | a merge that drops a collection with tags | `branches/compare/arrangement.rs`, and again in its last entry |

use ratoon_model::types::{Code, CollectionName, Failure, Name};

use super::error::{RequestError, StateError};
use super::key::Expiring;
use super::stored::Namespace;
use super::tables::{COLLECTIONS, NAMESPACES};
use super::transaction::Transaction;
use super::transaction::plan::Plan;
use super::visibility::require_idle;
use super::{catalog, deadlines};
use crate::transaction::hooks::{self, Proposal};

impl Namespace {
    pub fn is_protected(&self) -> bool {
        self.protected_index > 0
    }
}

pub fn set_protection(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    is_protected: bool,
) -> Result<(), RequestError> {
    let mut row = catalog::require_namespace(tx, namespace)?;
    if row.is_protected() == is_protected {
        return Ok(());
    }
    if is_protected {
        rule_out_pending_changes(tx, namespace)?;
        row.protected_index = tx.index();
        tx.state.counters.protected_namespaces += 1;
    } else {
        row.protected_index = 0;
        let count = &mut tx.state.counters.protected_namespaces;
        *count = count.saturating_sub(1);
    }
    NAMESPACES.put(tx, namespace, &row);
    Ok(())
}

/// Refuses a command that would change a protected namespace.
pub fn check_protection(tx: &Transaction<'_>, plan: &Plan) -> Result<(), RequestError> {
    // Without a protected namespace, writes pay nothing for the check.
    if tx.state.counters.protected_namespaces == 0 {
        return Ok(());
    }
    plan.changed_namespaces().iter().try_for_each(|namespace| require_unprotected(tx, namespace))
}

pub fn require_unprotected(tx: &Transaction<'_>, namespace: &Name) -> Result<(), RequestError> {
    if is_protected(tx, namespace)? {
        return Err(refusal(namespace).into());
    }
    Ok(())
}

/// Fails if one of these clones is in a protected namespace. The refusal does not name the
/// namespace, because the client may have no permission to know it.
pub fn require_unprotected_clones<'a>(
    tx: &Transaction<'_>,
    clones: impl Iterator<Item = &'a CollectionName>,
) -> Result<(), RequestError> {
    for clone in clones {
        if is_protected(tx, &clone.namespace)? {
            let failure = Failure::new(Code::ReadOnly, "a clone is in a protected namespace");
            return Err(failure.hint("--detach leaves the clones as they are").into());
        }
    }
    Ok(())
}

pub fn is_protected(tx: &Transaction<'_>, namespace: &Name) -> Result<bool, StateError> {
    let row = NAMESPACES.get(tx, namespace)?;
    Ok(row.is_some_and(|row| row.is_protected()))
}

fn rule_out_pending_changes(
    tx: &mut Transaction<'_>,
    namespace: &Name,
) -> Result<(), RequestError> {
    hooks::check(tx, Proposal::CloseNamespace(namespace))?;
    for (name, entry) in COLLECTIONS.with_prefix(namespace).all(tx)? {
        require_idle(&name, &tx.layer(entry.layer)?)?;
        deadlines::set_deadline(tx, Expiring::Collection(entry.collection_id), None)?;
    }
    Ok(deadlines::set_deadline(tx, Expiring::Namespace(namespace.clone()), None)?)
}

fn refusal(namespace: &Name) -> Failure {
    let message =
        format!("the namespace {namespace} is protected: only merges and reverts change it");
    let hint = format!(
        "change a clone and merge it, or ask an administrator for `ratoon namespace set {namespace} --protected false`"
    );
    Failure::new(Code::ReadOnly, message).hint(hint)
}
