//! Takes from a restored state the access that a later state of the same cluster no longer gives.
//!
//! The result permits only what both states permit. Access that was *given* later is left out, because
//! a thief may have given it, and the restore is meant to undo that. For the same reason, a client
//! whose key was replaced keeps neither key.
//!
//! The drop of a namespace is not a revocation: it is what the restore undoes.

use std::collections::BTreeMap;
use std::sync::Arc;

use ratoon_model::kv::View;
use ratoon_model::limits::GRANTS_MAX;
use ratoon_model::types::{Grants, Name, Register, RegisteredClient, TokenId};
use ratoon_store::StateError;
use ratoon_store::transaction::Transaction;

use crate::tables::{
    ENDED_GRANTS, ENROLLMENT_TOKENS, EndedGrants, Holder, TokenRow, stored_name, stored_permission,
};
use crate::{access_tokens, clients, ended_grants, guests, s3_keys};

/// The key of a client that waits for a new one. No public key has this hash.
pub const NO_KEY: [u8; 32] = [u8::MAX; 32];

/// The access that the later state gives.
pub struct LaterAccess {
    /// It includes the grants and invitations that have only ended with their namespace.
    pub register: Register,
    enrollment_tokens: BTreeMap<Name, TokenRow>,
}

impl LaterAccess {
    /// `register` must be that of `view`.
    pub fn read(view: &dyn View, mut register: Register) -> Result<LaterAccess, StateError> {
        for (name, EndedGrants(all)) in ENDED_GRANTS.scan().all(view)? {
            let Some(client) = register.clients.get_mut(&name) else { continue };
            let invitations = Arc::make_mut(&mut register.invitations).entry(name).or_default();
            for ended in all {
                let permissions = match ended.holder {
                    Holder::Grants => &mut Arc::make_mut(client).grants.namespaces,
                    Holder::Invitation => Arc::make_mut(invitations),
                    Holder::Token(_) => continue,
                };
                let permission = stored_permission(&ended.permission)?;
                permissions.insert(stored_name(&ended.namespace)?, permission);
            }
        }
        let enrollment_tokens = ENROLLMENT_TOKENS.scan().all(view)?.into_iter().collect();
        Ok(LaterAccess { register, enrollment_tokens })
    }

    /// Revokes all that this does not permit. That may leave no administrator.
    pub fn impose(&self, tx: &mut Transaction<'_>) -> Result<(), StateError> {
        for (name, known) in &tx.state.register.clone().clients {
            let Some(later) = self.register.clients.get(name) else {
                clients::remove_client(tx, name)?;
                continue;
            };
            let client = RegisteredClient {
                key: if later.key == known.key { known.key } else { NO_KEY },
                grants: common_grants(&known.grants, &later.grants)?,
                disabled: known.disabled || later.disabled,
                ..RegisteredClient::clone(known)
            };
            if client != **known {
                clients::replace_client(tx, known, client)?;
            }
            self.revoke_credentials(tx, name)?;
            self.revoke_permissions(tx, later)?;
        }
        Ok(())
    }

    fn revoke_credentials(&self, tx: &mut Transaction<'_>, name: &Name) -> Result<(), StateError> {
        let Register { access_tokens, s3_keys, .. } = &self.register;
        access_tokens::remove_access_tokens(tx, name, |token| {
            !access_tokens.contains_key(&(name.clone(), TokenId::of(&token.hash)))
        })?;
        if tx.state.register.s3_keys.get(name).is_some_and(|key| s3_keys.get(name) != Some(key)) {
            s3_keys::revoke_s3_key(tx, name);
        }
        let token = ENROLLMENT_TOKENS.get(tx, name)?;
        if token.is_some_and(|token| self.enrollment_tokens.get(name) != Some(&token)) {
            ENROLLMENT_TOKENS.delete(tx, name);
        }
        Ok(())
    }

    /// Revokes the permissions that are not among the grants of the client.
    fn revoke_permissions(
        &self,
        tx: &mut Transaction<'_>,
        later: &RegisteredClient,
    ) -> Result<(), StateError> {
        let name = &later.name;
        let invited = self.register.invitations.get(name).cloned().unwrap_or_default();
        let known = tx.state.register.invitations.get(name).cloned().unwrap_or_default();
        for namespace in known.keys().filter(|namespace| !invited.contains_key(namespace)) {
            guests::end_invitation(tx, name, namespace);
        }

        ended_grants::retain(tx, name, |ended| {
            let (Ok(namespace), Ok(permission)) =
                (stored_name(&ended.namespace), stored_permission(&ended.permission))
            else {
                return false;
            };
            match ended.holder {
                Holder::Grants => later.grants.permission_in(&namespace) >= Some(permission),
                Holder::Invitation => invited.contains_key(&namespace),
                Holder::Token(_) => true,
            }
        })?;

        // The grants must fit their limit even after all ended ones have returned.
        let granted = tx.state.register.clients[name].grants.to_texts().len();
        let EndedGrants(ended) = ENDED_GRANTS.get(tx, name)?.unwrap_or_default();
        if granted + ended.iter().filter(|it| it.holder == Holder::Grants).count() > GRANTS_MAX {
            ended_grants::retain(tx, name, |ended| ended.holder != Holder::Grants)?;
        }
        Ok(())
    }
}

fn common_grants(known: &Grants, later: &Grants) -> Result<Grants, StateError> {
    if later.includes(known) {
        return Ok(known.clone());
    }
    // The intersection of two lists can be longer than either.
    let mut texts = known.intersection(later).to_texts();
    texts.truncate(GRANTS_MAX);
    Grants::parse(&texts).map_err(|failure| StateError::corrupt(failure.message))
}
