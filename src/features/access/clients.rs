//! The registered clients. `store/transaction/permissions.rs` authorizes their commands.

use std::sync::Arc;

use ratoon_model::kv::View;
use ratoon_model::limits::{CLIENTS_MAX, GRANTS_MAX};
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Failure, Grants, Name, RegisteredClient};
use ratoon_store::apply::idempotency;
use ratoon_store::cluster::tokens;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::tables::CLIENTS;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::permissions::client_not_found;
use ratoon_store::{read, stored};

use super::tables::{ENROLLMENT_TOKENS, Holder};
use super::{access_tokens, ended_grants, enrollment, guests, isolation, s3_keys};

/// Registers a client. Registering an identical client again succeeds, so a retry is safe.
pub fn create_client(
    tx: &mut Transaction<'_>,
    client: RegisteredClient,
) -> Result<(), RequestError> {
    let name = &client.name;
    match tx.state.register.clients.get(name) {
        // The response to the first attempt was lost.
        Some(known) if **known == client => {}
        Some(_) => {
            let message = format!("there is already a client {name}");
            return Err(Failure::new(Code::AlreadyExists, message).into());
        }
        // A node can always register an administrator from its data directory.
        None if tx.client.is_some() && tx.state.register.clients.len() >= CLIENTS_MAX => {
            let message = format!("the cluster has its limit of {CLIENTS_MAX} clients");
            return Err(Failure::new(Code::LimitReached, message).into());
        }
        None => {
            require_administrator_with(tx, &client)?;
            put_client(tx, client)?;
        }
    }
    Ok(())
}

/// Changes the fields that are not None. The old key is refused from then on.
pub fn update_client(
    tx: &mut Transaction<'_>,
    name: &Name,
    key: Option<[u8; 32]>,
    grants: Option<Grants>,
    disabled: Option<bool>,
) -> Result<(), RequestError> {
    let known = tx.state.register.clients.get(name).ok_or_else(|| client_not_found(name))?;
    let known = known.clone();
    let mut client = RegisteredClient::clone(&known);
    client.key = key.unwrap_or(client.key);
    client.disabled = disabled.unwrap_or(client.disabled);
    if let Some(grants) = grants {
        client.grants = grants;
        // The new list is complete, so no restore may add to it.
        ended_grants::retain(tx, name, |ended| ended.holder != Holder::Grants)?;
    }
    require_administrator_with(tx, &client)?;
    Ok(replace_client(tx, &known, client)?)
}

/// Stores the changes of a client, and revokes what they end.
pub(super) fn replace_client(
    tx: &mut Transaction<'_>,
    known: &RegisteredClient,
    client: RegisteredClient,
) -> Result<(), StateError> {
    let name = &known.name;
    // An attacker must not keep access through tokens that were made with the stolen key.
    let has_new_key = client.key != known.key;
    let becomes_disabled = client.disabled && !known.disabled;
    if !client.is_administrator() || has_new_key {
        tokens::revoke_tokens(tx, Some(name))?;
    }
    if known.grants.admin && !client.grants.admin {
        access_tokens::remove_tokens_for_others(tx, name)?;
    }
    put_client(tx, client)?;
    if becomes_disabled {
        isolation::evict_client(tx, name)?;
        ENROLLMENT_TOKENS.delete(tx, name);
    } else if has_new_key {
        revoke_credentials(tx, name)?;
    }
    Ok(())
}

pub fn expect_absence(
    tx: &mut Transaction<'_>,
    name: &Name,
    expected_absence_ms: u64,
) -> Result<(), RequestError> {
    let row = CLIENTS.get(tx, name)?.ok_or_else(|| client_not_found(name))?;
    CLIENTS.put(tx, name, &stored::Client { expected_absence_ms, ..row });
    Ok(())
}

pub fn drop_client(tx: &mut Transaction<'_>, name: &Name) -> Result<(), RequestError> {
    if !tx.state.register.clients.contains_key(name) {
        return Err(client_not_found(name).into());
    }
    require_other_administrator(tx, name)?;
    Ok(remove_client(tx, name)?)
}

/// Removes all that belongs to a client, so that a later one with this name inherits nothing.
pub(super) fn remove_client(tx: &mut Transaction<'_>, name: &Name) -> Result<(), StateError> {
    isolation::evict_client(tx, name)?;
    idempotency::forget_idempotency_keys(tx, name)?;
    tokens::revoke_tokens(tx, Some(name))?;
    guests::end_invitations_of(tx, name);
    ended_grants::retain(tx, name, |_| false)?;
    ENROLLMENT_TOKENS.delete(tx, name);
    CLIENTS.delete(tx, name);
    Arc::make_mut(&mut tx.state.register).clients.remove(name);
    Ok(())
}

/// Revokes all credentials of a client except its key.
pub(super) fn revoke_credentials(
    tx: &mut Transaction<'_>,
    client: &Name,
) -> Result<(), StateError> {
    access_tokens::remove_access_tokens(tx, client, |_| true)?;
    s3_keys::revoke_s3_key(tx, client);
    Ok(())
}

pub(super) fn put_client(
    tx: &mut Transaction<'_>,
    client: RegisteredClient,
) -> Result<(), StateError> {
    let expected_absence_ms = read::expected_absence_ms(tx, client.name.as_str())?;
    CLIENTS.put(tx, &client.name, &stored::Client { expected_absence_ms, ..(&client).into() });
    Arc::make_mut(&mut tx.state.register).clients.insert(client.name.clone(), Arc::new(client));
    Ok(())
}

/// Fails unless the cluster has an administrator once this client is stored.
fn require_administrator_with(
    tx: &Transaction<'_>,
    client: &RegisteredClient,
) -> Result<(), Failure> {
    if client.is_administrator() { Ok(()) } else { require_other_administrator(tx, &client.name) }
}

/// Fails if no other client is an administrator: only administrators can change clients.
fn require_other_administrator(tx: &Transaction<'_>, than: &Name) -> Result<(), Failure> {
    let mut others = tx.state.register.clients.values().filter(|client| client.name != *than);
    if others.any(|client| client.is_administrator()) {
        return Ok(());
    }
    Err(Failure::new(
        Code::InvalidArgument,
        format!("{than} is the last administrator of the cluster"),
    )
    .hint("give another client the grant admin first"))
}

/// Describes a client for a listing. Other clients decide how many invitations it has, so only its
/// first invitations are shown.
pub fn describe_client(
    view: &dyn View,
    client: &RegisteredClient,
) -> Result<v1::Client, StateError> {
    let namespaces =
        guests::invitations_of(view, &client.name).take(GRANTS_MAX).collect::<Result<_, _>>()?;
    Ok(v1::Client {
        name: client.name.to_string(),
        grants: client.grants.to_texts(),
        disabled: client.disabled,
        guest_grants: Grants { namespaces, ..Grants::default() }.to_texts(),
        expected_absence_ms: read::expected_absence_ms(view, client.name.as_str())?,
        token_expires_unix_ms: enrollment::token_expiry(view, client)?
            .map_or(0, |at| at.as_millis()),
    })
}
