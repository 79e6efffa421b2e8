//! A permission that names a namespace ends with it, and returns with its restore.
//!
//! Otherwise a former tenant could read the next namespace of that name. One rule covers the grants
//! of a client, its invitations, and the restrictions of its access tokens. A pattern like `pr-*`
//! is meant for namespaces that come and go, and stays.
//!
//! Each client has one row of what it has lost. The row needs no expiry, because it is bounded: a
//! new list of grants removes the ended ones, those of a token go with the token, and only the
//! newest invitations are kept.

use ratoon_model::limits::GRANTS_MAX;
use ratoon_model::types::{Capability, Grants, Index, Name, RegisteredClient, TokenId};
use ratoon_store::StateError;
use ratoon_store::stored::Namespace;
use ratoon_store::transaction::Transaction;

use crate::tables::{ENDED_GRANTS, EndedGrant, EndedGrants, Holder, stored_permission};
use crate::{access_tokens, clients, guests};

/// Ends the permissions in a namespace that is dropped. Call it before its guests are dismissed.
pub fn end_grants(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    row: &Namespace,
) -> Result<(), StateError> {
    if !tx.state.has(Capability::GrantsEndWithNamespace) {
        return Ok(());
    }
    let register = tx.state.register.clone();
    for (name, client) in &register.clients {
        // Find where this client has the name.
        let invitations = register.invitations.get(name);
        let invited = invitations.and_then(|all| all.get(namespace));
        let granted = client.grants.namespaces.get(namespace);
        let mut held = Vec::from_iter(granted.map(|it| (Holder::Grants, *it)));
        held.extend(invited.map(|it| (Holder::Invitation, *it)));
        for token in register.access_tokens_of(name) {
            let granted = token.restriction.as_ref().and_then(|it| it.namespaces.get(namespace));
            held.extend(granted.map(|it| (Holder::Token(TokenId::of(&token.hash).0), *it)));
        }
        if held.is_empty() {
            continue;
        }

        // Move these permissions to its row.
        let EndedGrants(mut ended) = ENDED_GRANTS.get(tx, name)?.unwrap_or_default();
        for (holder, permission) in held {
            change_grants(tx, client, holder, |grants| {
                grants.namespaces.remove(namespace);
            })?;
            ended.push(EndedGrant {
                namespace: namespace.to_string(),
                created_index: row.created_index,
                dropped_index: tx.index(),
                holder,
                permission: permission.as_str().to_owned(),
            });
        }

        // Keep the row bounded.
        let invitations = ended.iter().filter(|it| it.holder == Holder::Invitation).count();
        if invitations > GRANTS_MAX
            && let Some(oldest) = ended.iter().position(|it| it.holder == Holder::Invitation)
        {
            ended.remove(oldest);
        }
        ended.retain(|it| match it.holder {
            Holder::Token(id) => register.access_tokens.contains_key(&(name.clone(), TokenId(id))),
            Holder::Grants | Holder::Invitation => true,
        });
        ENDED_GRANTS.put(tx, name, &EndedGrants(ended));
    }
    Ok(())
}

/// Gives a restored namespace the permissions of the one that had its name at `index`.
pub fn return_grants(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    index: Index,
) -> Result<(), StateError> {
    let returns = |ended: &EndedGrant| {
        ended.namespace == namespace.as_str()
            && (ended.created_index..ended.dropped_index).contains(&index)
    };
    for client in tx.state.register.clone().clients.values() {
        for ended in retain(tx, &client.name, |ended| !returns(ended))? {
            let permission = stored_permission(&ended.permission)?;
            if ended.holder == Holder::Invitation {
                guests::invite_again(tx, client, namespace, permission)?;
            }
            change_grants(tx, client, ended.holder, |grants| {
                grants.namespaces.insert(namespace.clone(), permission);
            })?;
        }
    }
    Ok(())
}

/// Forgets the ended grants of a client that are not `is_kept`, and returns them.
pub fn retain(
    tx: &mut Transaction<'_>,
    client: &Name,
    is_kept: impl Fn(&EndedGrant) -> bool,
) -> Result<Vec<EndedGrant>, StateError> {
    let EndedGrants(all) = ENDED_GRANTS.get(tx, client)?.unwrap_or_default();
    let (kept, removed): (Vec<_>, Vec<_>) = all.into_iter().partition(is_kept);
    match (removed.is_empty(), kept.is_empty()) {
        (true, _) => {}
        (false, true) => ENDED_GRANTS.delete(tx, client),
        (false, false) => ENDED_GRANTS.put(tx, client, &EndedGrants(kept)),
    }
    Ok(removed)
}

fn change_grants(
    tx: &mut Transaction<'_>,
    client: &RegisteredClient,
    holder: Holder,
    change: impl FnOnce(&mut Grants),
) -> Result<(), StateError> {
    match holder {
        Holder::Grants => {
            let mut client = client.clone();
            change(&mut client.grants);
            clients::put_client(tx, client)?;
        }
        Holder::Token(id) => {
            access_tokens::change_restriction(tx, &(client.name.clone(), TokenId(id)), change);
        }
        // It is in no list of grants.
        Holder::Invitation => {}
    }
    Ok(())
}
