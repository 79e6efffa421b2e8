//! Enrollment tokens, with which a client registers a key that it has made itself.
//!
//! Until then, the client's key is the hash of the token, which no certificate matches. So a token
//! is unused exactly as long as it is the key, and every new key ends it.

use std::time::Duration;

use ratoon_model::kv::View;
use ratoon_model::types::{Code, CommitTime, Failure, Name, RegisteredClient, UnixTime};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read;
use ratoon_store::transaction::Transaction;

use crate::tables::{ENROLLMENT_TOKENS, TokenRow};

/// Domain separation from the hashes of keys and of access tokens.
const HASH_CONTEXT: &str = "ratoon enrollment token 1";

/// A request to register a key. Token and key are given by their hashes.
#[derive(Clone, Debug)]
pub struct Redemption {
    pub client: Name,
    pub token: [u8; 32],
    pub key: [u8; 32],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Attempt {
    First,
    /// The token has already registered this key, and the response was lost.
    Repeated,
}

/// The hash of the secret of a token. Fails unless the secret has 32 bytes.
pub fn token_hash(secret: &[u8]) -> Result<[u8; 32], Failure> {
    if secret.len() != 32 {
        let message = "the secret of an enrollment token has 32 bytes";
        return Err(Failure::new(Code::InvalidArgument, message));
    }
    Ok(blake3::derive_key(HASH_CONTEXT, secret))
}

/// Records that the new key of a client is a token.
pub(crate) fn issue_token(
    tx: &mut Transaction<'_>,
    client: &Name,
    hash: [u8; 32],
    ttl: Duration,
) -> Result<(), Failure> {
    // The last administrator must not be left with only a token.
    if tx.client_name() == client.as_str() {
        let message = "a client cannot replace its own key with an enrollment token";
        return Err(Failure::new(Code::InvalidArgument, message).hint("omit --token"));
    }
    let expires = tx.time().after(ttl);
    ENROLLMENT_TOKENS.put(tx, client, &TokenRow { hash, expires });
    Ok(())
}

/// When the unused token of a client expires.
pub(crate) fn token_expiry(
    view: &dyn View,
    client: &RegisteredClient,
) -> Result<Option<UnixTime>, StateError> {
    let token = ENROLLMENT_TOKENS.get(view, &client.name)?;
    Ok(token.filter(|token| token.hash == client.key).map(|token| token.expires.unix))
}

impl Redemption {
    /// Fails unless the token admits the key at the time `now`. Without the right token, a caller
    /// does not learn whether the client exists.
    pub fn check(&self, view: &dyn View, now: CommitTime) -> Result<Attempt, RequestError> {
        let name = &self.client;
        let refused = |code, problem: &str| {
            let hint = format!(
                "each machine needs its own client and token; `ratoon client renew {name} --token \
                 7d` makes a new token, and locks out the machine that has used the last one"
            );
            let message = format!("the enrollment token of the client {name} {problem}");
            Err(Failure::new(code, message).hint(hint).into())
        };

        let token = ENROLLMENT_TOKENS.get(view, name)?.filter(|token| token.hash == self.token);
        let (Some(TokenRow { expires, .. }), Some(client)) = (token, read::client(view, name)?)
        else {
            return refused(Code::TokenUnknown, "is unknown, or was revoked");
        };
        client.require_enabled()?;

        if client.key == self.key {
            Ok(Attempt::Repeated)
        } else if client.key != self.token {
            refused(Code::TokenUsed, "is used up: the client has a key")
        } else if expires.monotonic <= now.monotonic || expires.unix <= now.unix {
            refused(Code::TokenExpired, "has expired")
        } else {
            Ok(Attempt::First)
        }
    }
}
