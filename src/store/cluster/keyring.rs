//! Changes of the keyring: nodes join and leave, and the certificate authority is rotated.
//!
//! Every enrolled node must be able to decrypt the current cluster secret, and no other node. The
//! node that proposes a command encrypts the secret, for the keyring that it has. The command is
//! refused if that keyring is out of date.

use std::sync::Arc;

use ratoon_model::codec::keys;
use ratoon_model::types::{Code, Failure, JoinKeys, Keyring, NodeId, NodeKeys};

use super::tokens;
use crate::error::{RequestError, StateError};
use crate::stored;
use crate::tables::CLUSTER;
use crate::transaction::Transaction;
use crate::transaction::hooks::{self, Event};

/// Registers the keys of a joining node, and assigns its id.
pub fn add_node_keys(tx: &mut Transaction<'_>, keys: &JoinKeys) -> Result<NodeId, RequestError> {
    let JoinKeys { sponsor, rotations, key, encryption_key, encrypted_secret } = keys.clone();
    let mut keyring = Keyring::clone(&tx.state.register.keyring);
    if rotations != keyring.rotations || keyring.node(NodeId(sponsor)).is_none() {
        return Err(outdated());
    }
    let node = keyring.last_node.checked_add(1);
    let node = node.ok_or_else(|| StateError::corrupt("the counter of node ids overflows"))?;
    keyring.last_node = node;
    keyring.nodes.push(NodeKeys { node, key, encryption_key, encrypted_secret });
    put_keyring(tx, keyring)?;
    Ok(NodeId(node))
}

pub fn remove_node_keys(tx: &mut Transaction<'_>, node: NodeId) -> Result<(), StateError> {
    let mut keyring = Keyring::clone(&tx.state.register.keyring);
    keyring.nodes.retain(|keys| keys.node != node.0);
    put_keyring(tx, keyring)
}

/// Installs the next keyring. It also revokes the unused join tokens, because they tell a
/// machine to trust the old CA. Only a planned rotation, which has a grace period, keeps the S3
/// keys.
pub fn rotate_authority(tx: &mut Transaction<'_>, next: &Keyring) -> Result<(), RequestError> {
    let current = &tx.state.register.keyring;
    let nodes = |keyring: &Keyring| {
        let keys = keyring.nodes.iter().cloned().map(|it| (it.node, it.key, it.encryption_key));
        (keyring.last_node, keys.collect::<Vec<_>>())
    };
    let is_next = current.rotations.checked_add(1) == Some(next.rotations);
    let has_same_splits = next.rivals() == current.rivals() && next.fork == current.fork;
    if !is_next || nodes(next) != nodes(current) || !has_same_splits {
        return Err(outdated());
    }
    tokens::revoke_tokens(tx, None)?;
    if next.grace_ends_unix_ms == 0 {
        hooks::announce(tx, Event::AuthorityRevoked)?;
    }
    put_keyring(tx, next.clone())?;
    Ok(())
}

pub(super) fn put_keyring(tx: &mut Transaction<'_>, keyring: Keyring) -> Result<(), StateError> {
    let mut row: stored::Cluster = CLUSTER.read(tx)?;
    row.keyring = keys::encode_keyring(&keyring);
    CLUSTER.put(tx, &(), &row);
    Arc::make_mut(&mut tx.state.register).keyring = Arc::new(keyring);
    Ok(())
}

fn outdated() -> RequestError {
    let message = "the nodes or the certificate authority changed during the request";
    Failure::new(Code::MembershipBusy, message).hint("try again").into()
}
