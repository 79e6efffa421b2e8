//! Access tokens, with which HTTP requests act as a client. Only the hash of a secret is stored.
//!
//! The register caches all rows, so that authenticating a request needs no read.

use std::collections::BTreeMap;
use std::sync::Arc;

use ratoon_model::kv::View;
use ratoon_model::limits::ACCESS_TOKENS_OF_CLIENT_MAX;
use ratoon_model::proto::v1;
use ratoon_model::types::{AccessToken, Code, Credential, Failure, Grants, Name, TokenId};

use crate::store::error::{RequestError, StateError};
use crate::store::key::Key;
use crate::store::permissions::client_not_found;
use crate::store::transaction::Transaction;
use crate::store::{read, rows, stored};

type AccessTokens = BTreeMap<(Name, TokenId), AccessToken>;

pub fn load(view: &dyn View) -> Result<AccessTokens, StateError> {
    let mut tokens = AccessTokens::new();
    for row in rows::access_tokens().rows(view) {
        let ((client, id), row) = row?;
        let token = with_restriction(view, &client, row)?;
        tokens.insert((client, id), token);
    }
    Ok(tokens)
}

/// The access tokens of one client, expired or not.
pub fn access_tokens(view: &dyn View, client: &Name) -> Result<Vec<AccessToken>, RequestError> {
    read::client(view, client)?.ok_or_else(|| client_not_found(client))?;
    let first = Key::AccessToken(client.clone(), TokenId([0; 8]));
    let last = Key::AccessToken(client.clone(), TokenId([u8::MAX; 8]));
    let rows = rows::access_tokens().starting_at(&first).up_to(&last).all(view)?;
    rows.into_iter().map(|(_, row)| Ok(with_restriction(view, client, row)?)).collect()
}

fn with_restriction(
    view: &dyn View,
    client: &Name,
    stored::AccessToken { hash, expires }: stored::AccessToken,
) -> Result<AccessToken, StateError> {
    let key = Key::TokenRestriction(client.clone(), TokenId::of(&hash));
    let Some(row) = rows::message::<v1::Grants>(view, &key)? else {
        return Ok(AccessToken { hash, expires, restriction: None });
    };
    let grants =
        Grants::parse(&row.grants).map_err(|failure| StateError::corrupt(failure.message))?;
    Ok(AccessToken { hash, expires, restriction: Some(Arc::new(grants)) })
}

/// Also deletes the expired access tokens of the client. The response lacks the access token
/// itself, whose secret is in no log.
pub fn create_access_token(
    tx: &mut Transaction<'_>,
    client: &Name,
    hash: [u8; 32],
    ttl_ms: u64,
    restriction: Option<Grants>,
) -> Result<v1::CreateAccessTokenResponse, RequestError> {
    let register = &tx.state.register;
    let now = tx.time();
    if !register.clients.contains_key(client) {
        return Err(client_not_found(client).into());
    }
    // Only the monotonic clock deletes an access token: a wrong time of day may still be
    // corrected.
    let is_over = |token: &AccessToken| token.expires.monotonic_ms <= now.monotonic_ms;
    let over = register.access_tokens_of(client).filter(|token| is_over(token)).count();
    if register.access_tokens_of(client).count() - over >= ACCESS_TOKENS_OF_CLIENT_MAX {
        let message = format!("a client has at most {ACCESS_TOKENS_OF_CLIENT_MAX} access tokens");
        let hint = "revoke some: `ratoon client token list CLIENT` shows them";
        return Err(Failure::new(Code::LimitReached, message).hint(hint).into());
    }
    let expires = now.after(ttl_ms);
    if let Some(Credential::Token(parent)) = tx.client.as_ref().map(|it| &it.credential)
        && expires.monotonic_ms > parent.expires.monotonic_ms
    {
        let message = "an access token cannot create one that expires later than itself";
        return Err(Failure::new(Code::PermissionDenied, message).hint("shorten the TTL").into());
    }

    remove_access_tokens(tx, client, is_over);
    let id = TokenId::of(&hash);
    let row = stored::AccessToken { hash, expires };
    tx.put(&Key::AccessToken(client.clone(), id), &row);
    if let Some(grants) = &restriction {
        let key = Key::TokenRestriction(client.clone(), id);
        tx.put_message(&key, &v1::Grants::from(grants));
    }
    let token = with_restriction(tx, client, row)?;
    access_tokens_mut(tx).insert((client.clone(), id), token);
    Ok(v1::CreateAccessTokenResponse {
        id: id.to_string(),
        expires_unix_ms: expires.unix_ms,
        token: String::new(),
    })
}

pub fn revoke_access_token(
    tx: &mut Transaction<'_>,
    client: &Name,
    id: TokenId,
) -> Result<(), RequestError> {
    if !tx.state.register.access_tokens.contains_key(&(client.clone(), id)) {
        let message = format!("the client {client} has no access token {id}");
        let hint = format!("`ratoon client token list {client}` shows its tokens");
        return Err(Failure::new(Code::TokenUnknown, message).hint(hint).into());
    }
    remove_access_tokens(tx, client, |token| TokenId::of(&token.hash) == id);
    Ok(())
}

pub fn remove_access_tokens(
    tx: &mut Transaction<'_>,
    client: &Name,
    is_chosen: impl Fn(&AccessToken) -> bool,
) {
    let chosen = tx.state.register.access_tokens_of(client).filter(|token| is_chosen(token));
    let ids: Vec<TokenId> = chosen.map(|token| TokenId::of(&token.hash)).collect();
    for id in ids {
        tx.delete(&Key::AccessToken(client.clone(), id));
        let removed = access_tokens_mut(tx).remove(&(client.clone(), id));
        if removed.is_some_and(|token| token.restriction.is_some()) {
            tx.delete(&Key::TokenRestriction(client.clone(), id));
        }
    }
}

fn access_tokens_mut<'a>(tx: &'a mut Transaction<'_>) -> &'a mut AccessTokens {
    Arc::make_mut(&mut Arc::make_mut(&mut tx.state.register).access_tokens)
}
