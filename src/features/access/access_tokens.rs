//! Access tokens, with which HTTP requests act as a client. Only the hash of a secret is stored.
//!
//! The register caches all rows, so that authenticating a request needs no read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ratoon_model::kv::View;
use ratoon_model::limits::ACCESS_TOKENS_OF_CLIENT_MAX;
use ratoon_model::proto::v1;
use ratoon_model::types::{AccessToken, Code, Credential, Failure, Grants, Name, TokenId};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::permissions::client_not_found;

use crate::tables::{ACCESS_TOKENS, TOKEN_RESTRICTIONS, TokenRow};

type AccessTokens = BTreeMap<(Name, TokenId), AccessToken>;

pub fn load(view: &dyn View) -> Result<AccessTokens, StateError> {
    let mut tokens = AccessTokens::new();
    for row in ACCESS_TOKENS.scan().rows(view) {
        let ((client, id), row) = row?;
        let token = with_restriction(view, &client, row)?;
        tokens.insert((client, id), token);
    }
    Ok(tokens)
}

/// The access tokens of one client, expired or not.
pub fn access_tokens(view: &dyn View, client: &Name) -> Result<Vec<AccessToken>, RequestError> {
    read::client(view, client)?.ok_or_else(|| client_not_found(client))?;
    let first = (client.clone(), TokenId([0; 8]));
    let last = (client.clone(), TokenId([u8::MAX; 8]));
    let rows = ACCESS_TOKENS.scan().starting_at(&first).up_to(&last).all(view)?;
    rows.into_iter().map(|(_, row)| Ok(with_restriction(view, client, row)?)).collect()
}

fn with_restriction(
    view: &dyn View,
    client: &Name,
    TokenRow { hash, expires }: TokenRow,
) -> Result<AccessToken, StateError> {
    let key = (client.clone(), TokenId::of(&hash));
    let Some(row) = TOKEN_RESTRICTIONS.get(view, &key)? else {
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
    ttl: Duration,
    restriction: Option<Grants>,
) -> Result<v1::CreateAccessTokenResponse, RequestError> {
    let register = &tx.state.register;
    let now = tx.time();
    if !register.clients.contains_key(client) {
        return Err(client_not_found(client).into());
    }
    // Only the monotonic clock deletes an access token: a wrong time of day may still be
    // corrected.
    let is_over = |token: &AccessToken| token.expires.monotonic <= now.monotonic;
    let over = register.access_tokens_of(client).filter(|token| is_over(token)).count();
    if register.access_tokens_of(client).count() - over >= ACCESS_TOKENS_OF_CLIENT_MAX {
        let message = format!("a client has at most {ACCESS_TOKENS_OF_CLIENT_MAX} access tokens");
        let hint = "revoke some: `ratoon client token list CLIENT` shows them";
        return Err(Failure::new(Code::LimitReached, message).hint(hint).into());
    }
    let expires = now.after(ttl);
    if let Some(Credential::Token(parent)) = tx.client.as_ref().map(|it| &it.credential)
        && expires.monotonic > parent.expires.monotonic
    {
        let message = "an access token cannot create one that expires later than itself";
        return Err(Failure::new(Code::PermissionDenied, message).hint("shorten the TTL").into());
    }

    remove_access_tokens(tx, client, is_over);
    let id = TokenId::of(&hash);
    let row = TokenRow { hash, expires };
    ACCESS_TOKENS.put(tx, &(client.clone(), id), &row);
    if let Some(grants) = &restriction {
        let key = (client.clone(), id);
        TOKEN_RESTRICTIONS.put(tx, &key, &v1::Grants::from(grants));
    }
    let token = with_restriction(tx, client, row)?;
    access_tokens_mut(tx).insert((client.clone(), id), token);
    Ok(v1::CreateAccessTokenResponse {
        id: id.to_string(),
        expires_unix_ms: expires.unix.as_millis(),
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
        ACCESS_TOKENS.delete(tx, &(client.clone(), id));
        let removed = access_tokens_mut(tx).remove(&(client.clone(), id));
        if removed.is_some_and(|token| token.restriction.is_some()) {
            TOKEN_RESTRICTIONS.delete(tx, &(client.clone(), id));
        }
    }
}

fn access_tokens_mut<'a>(tx: &'a mut Transaction<'_>) -> &'a mut AccessTokens {
    Arc::make_mut(&mut Arc::make_mut(&mut tx.state.register).access_tokens)
}
