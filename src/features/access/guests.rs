//! Guests: the clients that the creator of a cloned namespace has *invited* to use it.
//!
//! An invitation belongs to the clone and ends with it (`ended_grants.rs`). It is not part of the
//! guest's grants, so it does not count toward their limit, and replacing them does not affect it.
//! The row of the namespace lists its guests, and each invitation has a row under the name of its
//! guest.

use std::collections::BTreeMap;
use std::sync::Arc;

use ratoon_model::kv::View;
use ratoon_model::types::{Invitations, Name, Permission, RegisteredClient};
use ratoon_store::catalog;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::stored::Namespace;
use ratoon_store::tables::NAMESPACES;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::permissions::client_not_found;

use crate::tables::{INVITATIONS, Invitation, stored_name, stored_permission};

type ByGuest = BTreeMap<Name, Arc<Invitations>>;

pub fn load(view: &dyn View) -> Result<ByGuest, StateError> {
    let mut all = ByGuest::new();
    for row in INVITATIONS.scan().rows(view) {
        let ((guest, namespace), row) = row?;
        Arc::make_mut(all.entry(guest).or_default())
            .insert(namespace, stored_permission(&row.permission)?);
    }
    Ok(all)
}

/// The invitations of a guest, sorted by namespace.
pub fn invitations_of(
    view: &dyn View,
    guest: &Name,
) -> impl Iterator<Item = Result<(Name, Permission), StateError>> {
    INVITATIONS.with_prefix(guest).rows(view).map(|row| {
        let ((_, namespace), row) = row?;
        Ok((namespace, stored_permission(&row.permission)?))
    })
}

/// Gives clients permissions in a new namespace until it is dropped.
pub fn invite(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    guests: &[(Name, Permission)],
) -> Result<(), RequestError> {
    let mut invited = Vec::new();
    for (guest, permission) in guests {
        let known = tx.state.register.clients.get(guest).cloned();
        let known = known.ok_or_else(|| client_not_found(guest))?;
        // An administrator's explicit grant for this name is left unchanged.
        if known.grants.admin || known.grants.namespaces.contains_key(namespace) {
            known.require(namespace, *permission)?;
            continue;
        }
        invited.push((known, *permission));
    }
    if invited.is_empty() {
        return Ok(());
    }
    let row = catalog::require_namespace(tx, namespace)?;
    let guests = invited.iter().map(|(guest, _)| guest.name.to_string()).collect();
    NAMESPACES.put(tx, namespace, &Namespace { guests, ..row });
    for (guest, permission) in invited {
        put_invitation(tx, &guest.name, namespace, permission);
    }
    Ok(())
}

/// Invites a guest again, to a namespace that was restored. As in `invite`, an administrator's
/// explicit grant goes first.
pub(crate) fn invite_again(
    tx: &mut Transaction<'_>,
    guest: &RegisteredClient,
    namespace: &Name,
    permission: Permission,
) -> Result<(), StateError> {
    if guest.grants.namespaces.contains_key(namespace) {
        return Ok(());
    }
    let mut row = NAMESPACES.require(tx, namespace)?;
    row.guests.push(guest.name.to_string());
    NAMESPACES.put(tx, namespace, &row);
    put_invitation(tx, &guest.name, namespace, permission);
    Ok(())
}

pub fn end_invitations_of(tx: &mut Transaction<'_>, guest: &Name) {
    let all = tx.state.register.invitations.get(guest).cloned().unwrap_or_default();
    all.keys().for_each(|namespace| end_invitation(tx, guest, namespace));
}

fn put_invitation(
    tx: &mut Transaction<'_>,
    guest: &Name,
    namespace: &Name,
    permission: Permission,
) {
    let key = (guest.clone(), namespace.clone());
    INVITATIONS.put(tx, &key, &Invitation { permission: permission.as_str().to_owned() });
    let own = invitations_mut(tx).entry(guest.clone()).or_default();
    Arc::make_mut(own).insert(namespace.clone(), permission);
}

pub(crate) fn end_invitation(tx: &mut Transaction<'_>, guest: &Name, namespace: &Name) {
    let key = (guest.clone(), namespace.clone());
    INVITATIONS.delete(tx, &key);
    let all = invitations_mut(tx);
    let Some(own) = all.get_mut(guest) else { return };
    Arc::make_mut(own).remove(namespace);
    if own.is_empty() {
        all.remove(guest);
    }
}

fn invitations_mut<'a>(tx: &'a mut Transaction<'_>) -> &'a mut ByGuest {
    Arc::make_mut(&mut Arc::make_mut(&mut tx.state.register).invitations)
}

/// Revokes what `invite` has granted.
pub fn dismiss_guests(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    row: &Namespace,
) -> Result<(), StateError> {
    for guest in &row.guests {
        end_invitation(tx, &stored_name(guest)?, namespace);
    }
    Ok(())
}
