//! The keys of the nodes, and the rule by which a node accepts another node.
//!
//! A node is identified by its key, which never changes. Its certificate is signed by its *sponsor*:
//! the node that enrolled it. A lagging node does not know the keys of newer nodes, but it knows
//! their sponsor, or the sponsor of their sponsor. Neither the certificate authority nor a clock
//! takes part in this decision.

use bytes::Bytes;

use super::{Code, Failure, NodeId};
use crate::messages::internal::v1::TakeOver;
pub use crate::messages::internal::v1::{JoinKeys, Keyring, NodeKeys};
use crate::types::UnixTime;

/// What the certificate of a node states: its id, and the hash of its public key.
pub type NodeKey = (NodeId, [u8; 32]);

/// Whether a node accepts a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admission {
    Accepted,
    /// The peer was removed from the cluster, and must stop.
    Removed,
    /// The cluster has never enrolled this key.
    Unregistered,
}

impl Keyring {
    /// A keyring with one node, and without a certificate authority yet.
    pub fn of_node((node, key): NodeKey) -> Keyring {
        let key = Bytes::copy_from_slice(&key);
        let nodes = vec![NodeKeys { node: node.0, key, ..NodeKeys::default() }];
        Keyring { nodes, last_node: node.0, ..Keyring::default() }
    }

    /// The keyring after a rotation, for which the caller still has to make the new authority.
    /// Until `grace_ends_at`, client certificates of the current authority need no renewal.
    pub fn rotated(&self, grace_ends_at: UnixTime) -> Keyring {
        let rotations = self.rotations + 1;
        let previous_ca_certificate = self.ca_certificate.clone();
        let mut next = Keyring {
            rotations,
            previous_ca_certificate,
            grace_ends_unix_ms: grace_ends_at.as_millis(),
            ..self.clone()
        };
        if let Some(take_over) = &mut next.take_over {
            // These keys derive from earlier secrets, which a rotation must make worthless.
            take_over.lineage_keys.clear();
        }
        next
    }

    /// The keyring after a takeover, with only the nodes of `first`. It is a rotation without a
    /// grace period: a client is served only after it has switched to the new authority, which no
    /// old node has.
    pub fn taken_over(&self, first: Keyring, take_over: TakeOver) -> Keyring {
        let Keyring { nodes, last_node, .. } = first;
        let take_over = Some(take_over);
        Keyring { nodes, last_node, take_over, fork: None, ..self.rotated(UnixTime::ZERO) }
    }

    /// Returns the authority that has signed a client's certificate, as the number of rotations
    /// before that authority. Returns `None` if no accepted authority has signed it, so that the
    /// certificate must be renewed. `is_signed_by` gets the certificate of an authority.
    pub fn accepted_issuer(
        &self,
        now: UnixTime,
        is_signed_by: impl Fn(&[u8]) -> bool,
    ) -> Option<u64> {
        let has_grace = now < UnixTime::from_millis(self.grace_ends_unix_ms);
        if is_signed_by(&self.ca_certificate) {
            Some(self.rotations)
        } else if has_grace && is_signed_by(&self.previous_ca_certificate) {
            self.rotations.checked_sub(1)
        } else {
            None
        }
    }

    /// The first index after the last takeover; 0 if there was none.
    pub fn epoch(&self) -> u64 {
        self.take_over.as_ref().map_or(0, |take_over| take_over.epoch)
    }

    pub fn node(&self, node: NodeId) -> Option<&NodeKeys> {
        self.nodes.iter().find(|keys| keys.node == node.0)
    }

    pub fn is_removed(&self, node: NodeId) -> bool {
        node.0 <= self.last_node && self.node(node).is_none()
    }

    /// Fails if the node was removed.
    pub fn refuse_removed(&self, node: NodeId) -> Result<(), Failure> {
        if !self.is_removed(node) {
            return Ok(());
        }
        let message = format!("node {node} was removed from this cluster");
        Err(Failure::new(Code::Unauthenticated, message)
            .hint("to use the machine again, empty its data directory and join as a new node"))
    }

    /// Decides about a peer. `chain` is the peer, its sponsor, the sponsor of that node, and so on.
    /// The caller has verified that each of them has signed the key before it.
    ///
    /// The first node of the chain that is not newer than this keyring decides. If that is a
    /// removed sponsor, the chain is forged: a sponsor enrolls nodes only before its removal, so
    /// this keyring would know these nodes.
    pub fn admit(&self, chain: &[NodeKey]) -> Admission {
        if chain.first().is_some_and(|(peer, _)| self.is_removed(*peer)) {
            return Admission::Removed;
        }
        let known = chain.iter().find(|(node, _)| node.0 <= self.last_node);
        match known.and_then(|(node, key)| self.node(*node).filter(|keys| keys.key == key[..])) {
            Some(_) => Admission::Accepted,
            None => Admission::Unregistered,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Admission::*;
    use super::*;

    #[test]
    fn the_previous_authority_counts_during_a_grace_time_and_never_after_a_take_over() {
        let old = Keyring { rotations: 3, ca_certificate: "old".into(), ..Keyring::default() };
        let issuer = |keyring: Keyring, now| {
            let new = Keyring { ca_certificate: "new".into(), ..keyring };
            [b"old", b"new"].map(|signer| new.accepted_issuer(now, |ca| ca == signer))
        };
        assert_eq!(
            issuer(old.rotated(UnixTime::from_millis(10)), UnixTime::from_millis(9)),
            [Some(3), Some(4)]
        );
        assert_eq!(
            issuer(old.rotated(UnixTime::from_millis(10)), UnixTime::from_millis(10)),
            [None, Some(4)]
        );
        let in_grace = Keyring { grace_ends_unix_ms: 10, ..old };
        let successor = in_grace.taken_over(Keyring::default(), TakeOver::default());
        assert_eq!(issuer(successor, UnixTime::from_millis(9)), [None, Some(4)]);
    }

    #[test]
    fn a_peer_needs_a_registered_key_or_a_registered_sponsor() {
        let real = |node: u8| (NodeId(node.into()), [node; 32]);
        let forged = |node: u8| (NodeId(node.into()), [0xff; 32]);
        // Node 2 was removed, and nodes from 3 on are newer.
        let keyring = Keyring { last_node: 2, ..Keyring::of_node(real(1)) };
        for (chain, expected) in [
            (&[real(1)][..], Accepted),
            (&[real(3), real(1)], Accepted),
            (&[real(4), real(3), real(1)], Accepted),
            (&[real(2), real(1)], Removed),
            (&[forged(1), real(1)], Unregistered),
            (&[forged(9), real(2), real(1)], Unregistered),
            (&[forged(9), forged(1)], Unregistered),
            (&[forged(9)], Unregistered),
            (&[], Unregistered),
        ] {
            assert_eq!(keyring.admit(chain), expected, "{chain:?}");
        }
    }
}
