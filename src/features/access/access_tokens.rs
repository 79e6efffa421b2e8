//! Access tokens, with which HTTP requests act as a client. Only the hash of a secret is stored.
//!
//! The register caches all rows, so that authenticating a request needs no read.
//!
//! A token that was made with another one is its *child*. It expires no later than its parent, and
//! is removed with it. A token makes no other kind of credential; see `core/admin/clients.rs`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ratoon_model::kv::View;
use ratoon_model::limits::ACCESS_TOKENS_OF_CLIENT_MAX;
use ratoon_model::proto::v1;
use ratoon_model::types::{
    AccessToken, Capability, Code, Credential, Failure, Grants, Name, TokenId,
};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::permissions::client_not_found;

use crate::tables::{
    ACCESS_TOKENS, TOKEN_PARENTS, TOKEN_RESTRICTIONS, TokenParent, TokenRow, stored_name,
};

type TokenKey = (Name, TokenId);
type AccessTokens = BTreeMap<TokenKey, AccessToken>;
/// By parent.
type Children = BTreeMap<TokenKey, Vec<TokenKey>>;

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
    let mut expires = now.after(ttl);
    let mut parent_row = None;
    if let Some(Credential::Token(parent)) = tx.client.as_ref().map(|it| &it.credential) {
        if expires.monotonic > parent.expires.monotonic {
            let message = "an access token cannot create one that expires later than itself";
            return Err(Failure::new(Code::PermissionDenied, message)
                .hint("shorten the TTL")
                .into());
        }
        if tx.state.has(Capability::TokenParents) {
            // The time of day may have stepped forward since the parent was made.
            expires.unix = expires.unix.min(parent.expires.unix);
            let client = tx.client_name().to_owned();
            parent_row = Some(TokenParent { client, id: TokenId::of(&parent.hash).0 });
        }
    }

    remove_access_tokens(tx, client, is_over)?;
    let id = TokenId::of(&hash);
    if let Some(parent) = parent_row {
        TOKEN_PARENTS.put(tx, &(client.clone(), id), &parent);
    }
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
    Ok(remove_access_tokens(tx, client, |token| TokenId::of(&token.hash) == id)?)
}

/// Removes some access tokens of a client, and all that descend from them.
pub fn remove_access_tokens(
    tx: &mut Transaction<'_>,
    client: &Name,
    is_chosen: impl Fn(&AccessToken) -> bool,
) -> Result<(), StateError> {
    let chosen = tx.state.register.access_tokens_of(client).filter(|token| is_chosen(token));
    let chosen: Vec<_> = chosen.map(|token| (client.clone(), TokenId::of(&token.hash))).collect();
    if chosen.is_empty() {
        return Ok(());
    }
    let children = children_under(tx, client)?;
    remove_trees(tx, chosen, children)
}

/// Removes what the access tokens of an administrator have made for other clients. Call it before
/// the client loses the grant `admin`: those tokens would exceed their parents.
pub fn remove_tokens_for_others(tx: &mut Transaction<'_>, client: &Name) -> Result<(), StateError> {
    let children = children_under(tx, client)?;
    let made = children.iter().filter(|((parent, _), _)| parent == client);
    let made = made.flat_map(|(_, made)| made).filter(|(owner, _)| owner != client);
    remove_trees(tx, made.cloned().collect(), children)
}

/// The children of all access tokens that may descend from those of a client. Only an
/// administrator's can belong to other clients, so nobody else causes a scan of the whole table.
fn children_under(tx: &Transaction<'_>, client: &Name) -> Result<Children, StateError> {
    let is_admin = tx.state.register.clients.get(client).is_some_and(|it| it.grants.admin);
    let rows = if is_admin { TOKEN_PARENTS.scan() } else { TOKEN_PARENTS.with_prefix(client) };
    let mut children = Children::new();
    for row in rows.rows(tx) {
        let (child, parent) = row?;
        let parent = (stored_name(&parent.client)?, TokenId(parent.id));
        children.entry(parent).or_default().push(child);
    }
    Ok(children)
}

fn remove_trees(
    tx: &mut Transaction<'_>,
    roots: Vec<TokenKey>,
    mut children: Children,
) -> Result<(), StateError> {
    let mut waiting = VecDeque::from(roots);
    while let Some(key) = waiting.pop_front() {
        // One root may descend from another.
        let Some(token) = access_tokens_mut(tx).remove(&key) else { continue };
        waiting.extend(children.remove(&key).unwrap_or_default());

        ACCESS_TOKENS.delete(tx, &key);
        if token.restriction.is_some() {
            TOKEN_RESTRICTIONS.delete(tx, &key);
        }
        if TOKEN_PARENTS.get(tx, &key)?.is_some() {
            TOKEN_PARENTS.delete(tx, &key);
        }
    }
    Ok(())
}

/// Changes the grants of a restricted access token, if it still exists.
pub fn change_restriction(
    tx: &mut Transaction<'_>,
    key: &TokenKey,
    change: impl FnOnce(&mut Grants),
) {
    let token = access_tokens_mut(tx).get_mut(key);
    let Some(grants) = token.and_then(|token| token.restriction.as_mut()) else { return };
    change(Arc::make_mut(grants));
    let row = v1::Grants::from(&**grants);
    TOKEN_RESTRICTIONS.put(tx, key, &row);
}

fn access_tokens_mut<'a>(tx: &'a mut Transaction<'_>) -> &'a mut AccessTokens {
    Arc::make_mut(&mut Arc::make_mut(&mut tx.state.register).access_tokens)
}
