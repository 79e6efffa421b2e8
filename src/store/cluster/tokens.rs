//! Join tokens: each admits one node until it expires. They are stored by the hash of their secret.
//!
//! Used and expired tokens are kept for a while, so that a later attempt fails with the real
//! reason. The commit time decides whether a token has expired, so all replicas agree. A token is
//! refused as soon as one of the two clocks passes its expiry, but deleted only by the monotonic
//! clock: if the time of day was wrong, the token is valid again.

use std::time::Duration;

use ratoon_model::kv::View;
use ratoon_model::limits::{ADDRESS_BYTES_MAX, NODES_MAX, TOKEN_TTL_MAX, TOKENS_MAX};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Addresses, Code, CommitTime, Failure, FeatureLevels, JoinKeys, Name, Node, NodeId, Retry,
    ShownDuration, TokenId,
};

use super::keyring;
use crate::error::{RequestError, StateError};
use crate::stored::{self, Token};
use crate::tables::{JOIN_TOKENS, NODES};
use crate::transaction::Transaction;

const NEW_TOKEN: &str = "create a new token on any node: ratoon node add";
/// All join tokens, including used and expired ones. These are kept so that the rejection of such a
/// token can state the reason.
pub const TOKENS_REMEMBERED_MAX: usize = 4 * TOKENS_MAX;

pub fn create_token(
    tx: &mut Transaction<'_>,
    secret_hash: &[u8; 32],
    ttl: Duration,
    learner: bool,
    host: &str,
) -> Result<(), RequestError> {
    if ttl.is_zero() || ttl > TOKEN_TTL_MAX {
        let longest = ShownDuration(TOKEN_TTL_MAX);
        let message = format!("a join token expires after 1 ms to {longest}");
        return Err(Failure::new(Code::InvalidArgument, message).into());
    }
    if JOIN_TOKENS.get(tx, secret_hash)?.is_some() {
        return Err(Failure::new(Code::AlreadyExists, "the join token exists already").into());
    }
    forget_old_tokens(tx)?;
    let expiry = tx.time().after(ttl);
    let token = Token {
        expires: expiry.monotonic,
        expires_at: expiry.unix,
        learner,
        used_by: None,
        host: host.to_owned(),
        client: tx.client_name().to_owned(),
    };
    JOIN_TOKENS.put(tx, secret_hash, &token);
    Ok(())
}

pub fn revoke_token(tx: &mut Transaction<'_>, id: TokenId) -> Result<(), RequestError> {
    let mut tokens = JOIN_TOKENS.scan().all(tx)?.into_iter();
    match tokens.find(|(hash, token)| TokenId::of(hash) == id && token.used_by.is_none()) {
        Some((hash, _)) => {
            JOIN_TOKENS.delete(tx, &hash);
            Ok(())
        }
        None => {
            let message = format!("there is no unused join token {id}");
            Err(Failure::new(Code::TokenUnknown, message)
                .hint("`ratoon node list` shows the tokens")
                .into())
        }
    }
}

/// Revokes the unused join tokens that a client has created; None revokes the unused tokens of
/// all clients.
pub fn revoke_tokens(tx: &mut Transaction<'_>, of: Option<&Name>) -> Result<(), StateError> {
    for (hash, token) in JOIN_TOKENS.scan().all(tx)? {
        if token.used_by.is_none() && of.is_none_or(|client| client.as_str() == token.client) {
            JOIN_TOKENS.delete(tx, &hash);
        }
    }
    Ok(())
}

/// Deletes join tokens that expired long ago, and the oldest expired ones if there are still
/// too many. There are few tokens, so all of them are read.
fn forget_old_tokens(tx: &mut Transaction<'_>) -> Result<(), RequestError> {
    let now = tx.time();
    let mut tokens = JOIN_TOKENS.scan().all(tx)?;
    let usable =
        tokens.iter().filter(|(_, token)| token.used_by.is_none() && !has_expired(token, now));
    if usable.count() >= TOKENS_MAX {
        return Err(too_many_tokens(TOKENS_MAX).into());
    }
    tokens.sort_by_key(|(hash, token)| (token.expires, *hash));
    let mut left = tokens.len();
    for (hash, token) in tokens {
        let expired = token.expires <= now.monotonic;
        let long_expired = token.expires + TOKEN_TTL_MAX <= now.monotonic;
        if long_expired || (expired && left >= TOKENS_REMEMBERED_MAX) {
            JOIN_TOKENS.delete(tx, &hash);
            left -= 1;
        }
    }
    if left >= TOKENS_REMEMBERED_MAX {
        return Err(too_many_tokens(TOKENS_REMEMBERED_MAX).into());
    }
    Ok(())
}

pub fn redeem_token(
    tx: &mut Transaction<'_>,
    secret_hash: &[u8; 32],
    addresses: &Addresses,
    keys: &JoinKeys,
    levels: FeatureLevels,
) -> Result<NodeId, RequestError> {
    validate_addresses(addresses)?;
    let joined = check_token(tx, secret_hash, addresses, &keys.key, tx.time());
    if let Some(node) = joined? {
        return Ok(node);
    }

    levels.require("the new node", "the cluster", tx.state.feature_level())?;
    let token = JOIN_TOKENS.require(tx, secret_hash)?;
    if tx.state.nodes.len() >= NODES_MAX {
        let message = format!("the cluster has reached its limit of {NODES_MAX} nodes");
        return Err(Failure::new(Code::LimitReached, message).hint("remove a node first").into());
    }

    let id = keyring::add_node_keys(tx, keys)?;
    JOIN_TOKENS.put(tx, secret_hash, &Token { used_by: Some(id.0), ..token });
    put_node(
        tx,
        Node {
            id,
            addresses: addresses.clone(),
            learner: token.learner,
            lacks_packs: false,
            priority: 0,
        },
    );
    Ok(id)
}

pub fn set_node_addresses(
    tx: &mut Transaction<'_>,
    node: NodeId,
    addresses: &Addresses,
) -> Result<(), RequestError> {
    validate_addresses(addresses)?;
    let Some(known) = tx.state.nodes.get(&node) else {
        return Err(super::membership::node_not_found(node).into());
    };
    // A delayed request must not replace newer addresses.
    if addresses.version > known.addresses.version {
        put_node(tx, Node { addresses: addresses.clone(), ..known.clone() });
    }
    Ok(())
}

pub fn put_node(tx: &mut Transaction<'_>, node: Node) {
    NODES.put(tx, &node.id, &stored::Node::from(&node));
    tx.state.nodes.insert(node.id, node);
    tx.nodes_changed = true;
}

/// Fails if the join token does not admit a node with these addresses and this key hash at this
/// time.
///
/// Returns the node if it has already joined with this token and key: it retries because the
/// response was lost.
pub fn check_token(
    view: &dyn View,
    secret_hash: &[u8; 32],
    addresses: &Addresses,
    key: &[u8],
    now: CommitTime,
) -> Result<Option<NodeId>, RequestError> {
    let Some(token) = &JOIN_TOKENS.get(view, secret_hash)? else {
        return Err(refused(Code::TokenUnknown, "the join token is unknown, or was revoked"));
    };
    if let Some(node) = token.used_by.map(NodeId) {
        let is_same = crate::read::cluster(view)?.1.node(node).is_some_and(|keys| keys.key == key);
        return if is_same { Ok(Some(node)) } else { Err(token_used(node).into()) };
    }
    if has_expired(token, now) {
        return Err(refused(Code::TokenExpired, "the join token has expired"));
    }
    if let Some(other) = other_host(&token.host, addresses) {
        let message = format!("the join token is for the host {}, not for {other}", token.host);
        return Err(Failure::new(Code::InvalidArgument, message)
            .hint("set advertise.* to that host, or create a token for this one")
            .into());
    }
    Ok(None)
}

fn token_used(node: NodeId) -> Failure {
    let hint = format!(
        "{NEW_TOKEN}; if that was this machine and its data directory is gone, also run: ratoon \
         node remove {node}"
    );
    Failure::new(Code::TokenUsed, format!("the join token was used by node {node}")).hint(hint)
}

/// A host that a node advertises although its join token is for another one.
fn other_host<'a>(host: &str, addresses: &'a Addresses) -> Option<&'a str> {
    let advertised = [&addresses.raft, &addresses.bulk, &addresses.api];
    let hosts = advertised.map(|address| address.rsplit_once(':').map_or(&**address, |it| it.0));
    hosts.into_iter().find(|advertised| !host.is_empty() && *advertised != host)
}

/// The unused join tokens that have not expired, by expiry.
pub fn usable_tokens(view: &dyn View) -> Result<Vec<([u8; 32], Token)>, StateError> {
    let now = crate::read::time(view)?;
    let mut tokens = JOIN_TOKENS.scan().all(view)?;
    tokens.retain(|(_, token)| token.used_by.is_none() && !has_expired(token, now));
    tokens.sort_by_key(|(hash, token)| (token.expires, *hash));
    Ok(tokens)
}

fn has_expired(token: &Token, now: CommitTime) -> bool {
    token.expires <= now.monotonic || token.expires_at <= now.unix
}

fn validate_addresses(addresses: &Addresses) -> Result<(), Failure> {
    let longest = [&addresses.raft, &addresses.bulk, &addresses.api].map(|text| text.len());
    match longest.into_iter().max() {
        Some(bytes) if bytes > ADDRESS_BYTES_MAX => Err(Failure::new(
            Code::InvalidArgument,
            format!("an address has {bytes} bytes, the limit is {ADDRESS_BYTES_MAX}"),
        )),
        _ => Ok(()),
    }
}

fn refused(code: Code, problem: &str) -> RequestError {
    Failure::new(code, problem).hint(NEW_TOKEN).into()
}

fn too_many_tokens(limit: usize) -> Failure {
    let message = format!("the cluster has reached its limit of {limit} join tokens");
    let failure = Failure::new(Code::LimitReached, message).hint("wait until some expire");
    Failure { retry: Retry::Later, ..failure }
}

/// The join tokens that can still be used, by expiry.
pub fn tokens(view: &dyn View) -> Result<Vec<v1::Token>, StateError> {
    let tokens = usable_tokens(view)?.into_iter().map(|(hash, token)| v1::Token {
        id: TokenId::of(&hash).to_string(),
        expires_unix_ms: token.expires_at.as_millis(),
        learner: token.learner,
        host: token.host,
        client: token.client,
    });
    Ok(tokens.collect())
}
