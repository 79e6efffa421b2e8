//! Access tokens, with which HTTP requests act as a client. Only the hash of a secret is stored.
//!
//! The register has a copy of all rows, so that a request needs no read. A refusal does not roll that copy
//! back, so every check here comes before the first change.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::codec::stored;
use crate::kv::View;
use crate::limits::{ACCESS_TOKENS_MAX, ACCESS_TOKENS_OF_CLIENT_MAX};
use crate::types::{AccessToken, Code, Failure, Name, Reply, TokenId};

use super::apply::Execution;
use super::clients::client_not_found;
use super::error::{RequestError, StateError};
use super::key::Key;
use super::rows;

type AccessTokens = BTreeMap<(Name, TokenId), AccessToken>;

pub fn load(view: &dyn View) -> Result<AccessTokens, StateError> {
    rows::access_tokens().rows(view).map(|row| row.map(|(key, row)| (key, row.into()))).collect()
}

/// Those of one client, expired or not.
pub fn access_tokens(view: &dyn View, client: &Name) -> Result<Vec<AccessToken>, RequestError> {
    super::read::client(view, client)?.ok_or_else(|| client_not_found(client))?;
    let [first, last] =
        [0, u8::MAX].map(|byte| Key::AccessToken(client.clone(), TokenId([byte; 8])));
    let rows = rows::access_tokens().starting_at(&first).up_to(&last).all(view)?;
    Ok(rows.into_iter().map(|(_, row)| row.into()).collect())
}

impl From<stored::AccessToken> for AccessToken {
    fn from(stored::AccessToken { hash, expires }: stored::AccessToken) -> AccessToken {
        AccessToken { hash, expires }
    }
}

impl Execution<'_> {
    /// Also deletes the expired tokens of the client. Returns the time of the expiry.
    pub fn create_access_token(
        &mut self,
        client: &Name,
        hash: [u8; 32],
        ttl_ms: u64,
    ) -> Result<Reply, RequestError> {
        let register = &self.state.register;
        let now = self.time();
        if !register.clients.contains_key(client) {
            return Err(client_not_found(client).into());
        }
        // Only the monotonic clock deletes a token: a wrong time of day may still be corrected.
        let is_over = |token: &AccessToken| token.expires.monotonic_ms <= now.monotonic_ms;
        let over = register.access_tokens_of(client).filter(|token| is_over(token)).count();
        if register.access_tokens_of(client).count() - over >= ACCESS_TOKENS_OF_CLIENT_MAX
            || register.access_tokens.len() - over >= ACCESS_TOKENS_MAX
        {
            let message = format!(
                "a client has at most {ACCESS_TOKENS_OF_CLIENT_MAX} access tokens, and a cluster \
                 {ACCESS_TOKENS_MAX}"
            );
            let hint = "revoke some: `ratoon client token list CLIENT` shows them";
            return Err(Failure::new(Code::LimitReached, message).hint(hint).into());
        }
        self.remove_access_tokens(client, is_over);
        let id = TokenId::of(&hash);
        let expires = now.after(ttl_ms);
        let row = stored::AccessToken { hash, expires };
        self.transaction.put(&Key::AccessToken(client.clone(), id), &row);
        self.access_tokens_mut().insert((client.clone(), id), row.into());
        Ok(Reply::Moment { lease: 0, index: self.index(), time_unix_ms: expires.unix_ms })
    }

    pub fn revoke_access_token(
        &mut self,
        client: &Name,
        id: TokenId,
    ) -> Result<Reply, RequestError> {
        if !self.state.register.access_tokens.contains_key(&(client.clone(), id)) {
            let message = format!("the client {client} has no access token {id}");
            let hint = format!("`ratoon client token list {client}` shows its tokens");
            return Err(Failure::new(Code::TokenUnknown, message).hint(hint).into());
        }
        self.remove_access_tokens(client, |token| TokenId::of(&token.hash) == id);
        Ok(Reply::Done)
    }

    pub fn remove_access_tokens(
        &mut self,
        client: &Name,
        is_chosen: impl Fn(&AccessToken) -> bool,
    ) {
        let chosen = self.state.register.access_tokens_of(client).filter(|token| is_chosen(token));
        let ids: Vec<TokenId> = chosen.map(|token| TokenId::of(&token.hash)).collect();
        for id in ids {
            self.transaction.delete(&Key::AccessToken(client.clone(), id));
            self.access_tokens_mut().remove(&(client.clone(), id));
        }
    }

    fn access_tokens_mut(&mut self) -> &mut AccessTokens {
        Arc::make_mut(&mut Arc::make_mut(&mut self.state.register).access_tokens)
    }
}
