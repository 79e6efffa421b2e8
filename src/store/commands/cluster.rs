//! Commands on the cluster itself: join tokens, nodes, pins, the clock and the feature level.

use std::time::Duration;

use bytes::Bytes;
use ratoon_model::limits::ADDRESS_BYTES_MAX;
use ratoon_model::proto::internal::v1 as internal;
use ratoon_model::proto::keyring::decode_keyring;
use ratoon_model::proto::{DecodeError, addresses_from, node_id, v1};
use ratoon_model::types::{Digest, MembershipChange, ScrubCommand, TokenId};

use super::hash_from;
use crate::cluster::{feature_level, incarnations, keyring, membership, pins, rivals, tokens};
use crate::transaction::audit::{self, Audit};
use crate::transaction::plan::{Effect, Planned, Rules};

/// A node's leader priority is at most this far from 0.
const PRIORITY_MAX: u32 = 100;
/// Size of one key of a node, or of the cluster secret when it is encrypted for the node.
const NODE_KEY_BYTES_MAX: usize = 128;
const FORK_TEXT_BYTES_MAX: usize = 2_048;

/// Stores a join token by the hash of its secret. The secret itself is in no log.
pub fn create_token(message: internal::CreateToken) -> Planned<()> {
    let secret_hash = hash_from("secret hash", &message.secret_hash)?;
    let internal::CreateToken { ttl_ms, learner, host, .. } = message;
    let ttl = Duration::from_millis(ttl_ms);
    if host.len() > ADDRESS_BYTES_MAX {
        return Err(DecodeError::refused(format!("the host has {} bytes", host.len())));
    }
    Ok(Rules::admin()
        .audit(Audit::access("create token", TokenId::of(&secret_hash)))
        .call(move |tx| tokens::create_token(tx, &secret_hash, ttl, learner, &host)))
}

pub fn revoke_token(message: internal::RevokeToken) -> Planned<()> {
    let Ok(id) = <[u8; 8]>::try_from(&message.id[..]).map(TokenId) else {
        return Err(DecodeError::refused("the id of a token does not have 8 bytes"));
    };
    Ok(Rules::admin()
        .audit(Audit::access("revoke token", id))
        .call(move |tx| tokens::revoke_token(tx, id)))
}

/// Enrolls a new node, and marks its join token as used.
pub fn redeem_token(message: internal::RedeemToken) -> Planned<internal::RedeemTokenResponse> {
    let keys = message.keys.unwrap_or_default();
    let parts = [&keys.key, &keys.encryption_key, &keys.encrypted_secret];
    if parts.iter().any(|part| part.len() > NODE_KEY_BYTES_MAX) {
        return Err(DecodeError::refused("a key of the joining node is too large"));
    }
    let secret_hash = hash_from("secret hash", &message.secret_hash)?;
    let addresses = addresses_from(message.addresses)?;
    let levels = message.levels.unwrap_or_default();
    Ok(Rules::admin().call(move |tx| {
        let node = tokens::redeem_token(tx, &secret_hash, &addresses, &keys, levels)?;
        let token = TokenId::of(&secret_hash);
        audit::audit(tx, Audit::access("join node", format!("{node} with token {token}")))?;
        Ok(internal::RedeemTokenResponse { node: node.0 })
    }))
}

pub fn raise_feature_level(message: internal::RaiseFeatureLevel) -> Planned<()> {
    let internal::RaiseFeatureLevel { level, confirmed } = message;
    Ok(Rules::admin().call(move |tx| feature_level::raise_feature_level(tx, level, &confirmed)))
}

/// Replaces the certificate authority and the cluster secret with those of an encoded keyring.
pub fn rotate_authority(encoded: Bytes) -> Planned<()> {
    let keyring = decode_keyring(&encoded)?;
    Ok(Rules::admin()
        .audit(Audit::access("rotate ca", Digest::of(&keyring.ca_certificate)))
        .call(move |tx| keyring::rotate_authority(tx, &keyring)))
}

pub fn record_rival(message: internal::RecordRival) -> Planned<()> {
    Ok(Rules::admin().call(move |tx| rivals::record_rival(tx, message.epoch)))
}

pub fn record_fork(message: internal::RecordFork) -> Planned<()> {
    let fork = message.fork.unwrap_or_default();
    if fork.url.len().max(fork.other.len()) > FORK_TEXT_BYTES_MAX {
        return Err(DecodeError::refused("the description of a fork is too long"));
    }
    Ok(Rules::admin().call(move |tx| rivals::record_fork(tx, fork)))
}

pub fn advance_incarnation(
    message: internal::AdvanceIncarnation,
) -> Planned<internal::Incarnation> {
    Ok(Rules::admin().call(move |tx| incarnations::advance(tx, message)))
}

pub fn dismiss_copy(request: v1::DismissCopyRequest) -> Planned<v1::DismissCopyResponse> {
    let Ok(id) = u64::from_str_radix(&request.id, 16) else {
        return Err(DecodeError::refused("the id of a copy has 16 hexadecimal digits"));
    };
    Ok(Rules::admin().audit(Audit::access("dismiss copy", format!("{id:016x}"))).call(move |tx| {
        rivals::dismiss_copy(tx, id);
        Ok(v1::DismissCopyResponse { index: tx.index() })
    }))
}

pub fn update_node(message: internal::UpdateNode) -> Planned<()> {
    let node = node_id(message.node)?;
    let addresses =
        message.addresses.map(|addresses| addresses_from(Some(addresses))).transpose()?;
    let priority = message.priority;
    if priority.is_some_and(|priority| priority.unsigned_abs() > PRIORITY_MAX) {
        let problem = format!("a priority is between -{PRIORITY_MAX} and {PRIORITY_MAX}");
        return Err(DecodeError::refused(problem));
    }

    // Nodes update their addresses by themselves, which is not worth a line.
    let audit = priority
        .map(|priority| Audit::access("set priority", format!("{priority} of node {node}")));
    Ok(Rules::admin().audit(audit).call(move |tx| {
        if let Some(addresses) = addresses {
            tokens::set_node_addresses(tx, node, &addresses)?;
        }
        if let Some(priority) = priority {
            membership::set_priority(tx, node, priority)?;
        }
        Ok(())
    }))
}

pub fn change_membership(message: internal::ChangeMembership) -> Planned<()> {
    let change = MembershipChange::try_from(message)?;
    let audit = match change {
        MembershipChange::AddLearner(_) => None,
        MembershipChange::Promote(node) => {
            Some(Audit::access("promote node", node).routine_for_nodes())
        }
        MembershipChange::Remove(node) => Some(Audit::access("remove node", node)),
    };
    Ok(Rules::admin().audit(audit).effect(Effect::Membership(change)))
}

pub fn set_pin(message: internal::SetPin) -> Planned<()> {
    let receiver = node_id(message.receiver)?;
    let index = message.index;
    let snapshot = match (&message.snapshot_id[..], message.source) {
        ([], 0) => None,
        ([], _) => return Err(DecodeError::refused("a pin names a source but no snapshot")),
        (id, source) => {
            Some((ratoon_snapshot_proto::Digest(hash_from("snapshot id", id)?), node_id(source)?))
        }
    };
    Ok(Rules::admin().call(move |tx| pins::set_pin(tx, receiver, index, snapshot)))
}

pub fn release_pin(message: internal::ReleasePin) -> Planned<()> {
    let receiver = node_id(message.receiver)?;
    Ok(Rules::admin().call(move |tx| {
        pins::release_pin(tx, receiver);
        Ok(())
    }))
}

/// Steps the time of day. Only a leader proposes steps; an operator may confirm earlier ones.
pub fn step_clock(step: internal::StepClock) -> Planned<v1::ConfirmClockResponse> {
    let audit = step.is_confirmed.then(|| Audit::access("confirm clock", "").routine_for_nodes());
    Ok(Rules::admin().audit(audit).call(move |tx| {
        // Before the first collection, there is nothing that could expire.
        let is_confirmed = step.is_confirmed || tx.state.counters.next_layer == 1;
        let confirmed_ms = crate::clock::step(tx, step.by_ms, is_confirmed)?;
        Ok(v1::ConfirmClockResponse { confirmed_ms, index: tx.index() })
    }))
}

pub fn describe_scrub(command: &ScrubCommand) -> Option<(&'static str, String)> {
    let scope =
        |collection: &str| if collection.is_empty() { "all data" } else { collection }.to_owned();
    Some(match command {
        ScrubCommand::Start(request) => ("start scrub", scope(&request.collection)),
        ScrubCommand::Advance(progress) => {
            let scrub = progress.scrub.as_ref()?;
            ("end scrub", format!("{}: {}", scope(&scrub.collection), scrub.outcome()))
        }
        ScrubCommand::Repair(repair) => {
            ("repair node", format!("{} {}: {}", repair.node, repair.event, repair.reason))
        }
    })
}
