//! Commands on the cluster itself: join tokens, nodes, pins, the clock, the feature level and
//! scrubs.

use bytes::Bytes;

use super::{Effect, Plan, Rules, hash_from, known};
use crate::limits::{ADDRESS_BYTES_MAX, NODE_KEY_BYTES_MAX, PRIORITY_MAX};
use crate::proto::internal::v1 as internal;
use crate::proto::keyring::decode_keyring;
use crate::proto::{DecodeError, addresses_from, node_id};
use crate::state::audit::Audit;
use crate::state::key::AuditPart;
use crate::types::{Digest, MembershipChange, Reply, ScrubCommand, TokenId};

/// Stores a join token by the hash of its secret. The secret itself is in no log.
pub fn create_token(message: internal::CreateToken) -> Result<Plan, DecodeError> {
    let secret_hash = hash_from("secret hash", &message.secret_hash)?;
    let internal::CreateToken { ttl_ms, learner, host, .. } = message;
    if host.len() > ADDRESS_BYTES_MAX {
        return Err(DecodeError::refused(format!("the host has {} bytes", host.len())));
    }
    Ok(Rules::admin()
        .audit(Audit::access("create token", TokenId::of(&secret_hash)))
        .call(move |execution| execution.create_token(&secret_hash, ttl_ms, learner, &host)))
}

pub fn revoke_token(message: internal::RevokeToken) -> Result<Plan, DecodeError> {
    let Ok(id) = <[u8; 8]>::try_from(&message.id[..]).map(TokenId) else {
        return Err(DecodeError::refused("the id of a token does not have 8 bytes"));
    };
    Ok(Rules::admin()
        .audit(Audit::access("revoke token", id))
        .call(move |execution| execution.revoke_token(id)))
}

/// Enrolls a new node, and marks its join token as used.
pub fn redeem_token(message: internal::RedeemToken) -> Result<Plan, DecodeError> {
    let keys = message.keys.unwrap_or_default();
    let parts = [&keys.key, &keys.encryption_key, &keys.encrypted_secret];
    if parts.iter().any(|part| part.len() > NODE_KEY_BYTES_MAX) {
        return Err(DecodeError::refused("a key of the joining node is too large"));
    }
    let secret_hash = hash_from("secret hash", &message.secret_hash)?;
    let addresses = addresses_from(message.addresses)?;
    let audit = Audit::by_reply(AuditPart::Access, "join node", move |reply| match reply {
        Reply::Node(node) => Some(format!("{node} with token {}", TokenId::of(&secret_hash))),
        _ => None,
    });
    let levels = message.levels.unwrap_or_default();
    Ok(Rules::admin()
        .audit(audit)
        .call(move |execution| execution.redeem_token(&secret_hash, &addresses, &keys, levels)))
}

pub fn raise_feature_level(message: internal::RaiseFeatureLevel) -> Result<Plan, DecodeError> {
    let internal::RaiseFeatureLevel { level, confirmed } = message;
    let audit = Audit::by_reply(AuditPart::Access, "finalize upgrade", move |reply| {
        (*reply == Reply::Started).then(|| format!("feature level {level}"))
    });
    Ok(Rules::admin()
        .audit(audit)
        .call(move |execution| execution.raise_feature_level(level, &confirmed)))
}

/// Replaces the certificate authority and the cluster secret with those of an encoded keyring.
pub fn rotate_authority(encoded: Bytes) -> Result<Plan, DecodeError> {
    let keyring = decode_keyring(&encoded)?;
    Ok(Rules::admin()
        .audit(Audit::access("rotate ca", Digest::of(&keyring.ca_certificate)))
        .call(move |execution| execution.rotate_authority(&keyring)))
}

pub fn record_rival(message: internal::RecordRival) -> Result<Plan, DecodeError> {
    let epoch = message.epoch;
    let audit = Audit::by_reply(AuditPart::Access, "meet rival", move |reply| {
        (*reply == Reply::Started).then(|| format!("epoch {epoch}"))
    });
    Ok(Rules::admin().audit(audit).call(move |execution| execution.record_rival(epoch)))
}

pub fn update_node(message: internal::UpdateNode) -> Result<Plan, DecodeError> {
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
    Ok(Rules::admin().audit(audit).call(move |execution| {
        if let Some(addresses) = addresses {
            execution.set_node_addresses(node, &addresses)?;
        }
        if let Some(priority) = priority {
            execution.set_priority(node, priority)?;
        }
        Ok(Reply::Done)
    }))
}

pub fn change_membership(message: internal::ChangeMembership) -> Result<Plan, DecodeError> {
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

pub fn set_pin(message: internal::SetPin) -> Result<Plan, DecodeError> {
    let receiver = node_id(message.receiver)?;
    let index = message.index;
    let snapshot = match (&message.snapshot_id[..], message.source) {
        ([], 0) => None,
        ([], _) => return Err(DecodeError::refused("a pin names a source but no snapshot")),
        (id, source) => {
            Some((ratoon_snapshot::Digest(hash_from("snapshot id", id)?), node_id(source)?))
        }
    };
    Ok(Rules::admin().call(move |execution| execution.set_pin(receiver, index, snapshot)))
}

pub fn release_pin(message: internal::ReleasePin) -> Result<Plan, DecodeError> {
    let receiver = node_id(message.receiver)?;
    Ok(Rules::admin().call(move |execution| Ok(execution.release_pin(receiver))))
}

/// Steps the time of day. Only a leader proposes steps; an operator may confirm earlier ones.
pub fn step_clock(step: internal::StepClock) -> Result<Plan, DecodeError> {
    let audit = step.is_confirmed.then(|| Audit::access("confirm clock", "").routine_for_nodes());
    Ok(Rules::admin().audit(audit).call(move |execution| {
        // Before the first collection, there is nothing that could expire.
        let is_confirmed = step.is_confirmed || execution.state.counters.next_layer == 1;
        Ok(Reply::ClockConfirmed(execution.state.applied.step(step.by_ms, is_confirmed)))
    }))
}

/// Changes nothing, but fixes the index at which replicas compute a content digest.
pub fn compute_digest(_: internal::ComputeDigest) -> Result<Plan, DecodeError> {
    Ok(Rules::operator().call(|execution| {
        execution.digest_due = true;
        Ok(Reply::Done)
    }))
}

pub fn scrub(message: internal::ScrubCommand) -> Result<Plan, DecodeError> {
    let command = known(message.kind)?;
    let audit = describe_scrub(&command).map(|(action, object)| {
        // Audited in the part for data, because an operator must not be able to displace changes of
        // access. The reply is `Started` only if the command has changed something.
        Audit::by_reply(AuditPart::Data, action, |reply| {
            (*reply == Reply::Started).then_some(object)
        })
    });
    Ok(Rules::operator().audit(audit).call(move |execution| execution.scrub_command(&command)))
}

fn describe_scrub(command: &ScrubCommand) -> Option<(&'static str, String)> {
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
