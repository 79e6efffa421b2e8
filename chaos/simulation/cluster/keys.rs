//! The keys of nodes, without cryptography: a key is the number of the node's join token, and an
//! encrypted secret is the number of the rotation that made it. The certificate of an authority is its name,
//! and a cross certificate is the name of the authority that has signed it.

use anyhow::{Result, ensure};
use bytes::Bytes;
use ratoon_core::store::read;
use ratoon_model::limits::CROSS_CERTIFICATES_MAX;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{Admission, JoinKeys, Keyring, NodeId, NodeKey, UnixTime};

use super::Cluster;
use super::boot::FOUNDER;

/// A node that the cluster never enrolls.
const INTRUDER: NodeKey = (NodeId(999), [0xff; 32]);

pub fn key(number: u64) -> [u8; 32] {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&number.to_be_bytes());
    key
}

fn secret(rotations: u64) -> Bytes {
    rotations.to_string().into()
}

pub fn first_keyring() -> Keyring {
    with_new_authority(Keyring::of_node((FOUNDER, key(0))).rotated(UnixTime::ZERO))
}

/// Completes a keyring that was rotated.
pub fn with_new_authority(mut next: Keyring) -> Keyring {
    next.ca_certificate = format!("{}.{}", next.epoch(), next.rotations).into();
    next.cross_certificates.insert(0, next.previous_ca_certificate.clone());
    next.cross_certificates.truncate(CROSS_CERTIFICATES_MAX);
    next.nodes.iter_mut().for_each(|node| node.encrypted_secret = secret(next.rotations));
    next
}

pub fn join_keys(sponsor: NodeId, keyring: &Keyring, number: u64) -> JoinKeys {
    JoinKeys {
        sponsor: sponsor.0,
        rotations: keyring.rotations,
        key: key(number).to_vec().into(),
        encryption_key: Bytes::new(),
        encrypted_secret: secret(keyring.rotations),
    }
}

impl Cluster {
    /// Checks the keys of a running node against its state. It must have the current secret, accept every
    /// node that was not removed, and accept nothing that is made with the disk of a removed node.
    pub(super) fn check_keys(&self, node: NodeId) -> Result<()> {
        let Some(process) = &self.machine(node).process else { return Ok(()) };
        if self.machine(node).disk.taint.differs {
            return Ok(());
        }
        let Some((_, db)) = process.live.current() else {
            return Ok(());
        };
        let keyring = &process.live.register().keyring;
        let view = db.latest();
        ensure!(**keyring == read::cluster(&view)?.1, "it does not use the keyring of its state");
        let current = secret(keyring.rotations);
        for (peer, machine) in &self.machines {
            let chain = &machine.disk.chain;
            let own = keyring.admit(chain);
            if read::removed_at(&view, *peer)?.is_some() {
                ensure!(own == Admission::Removed, "the removed node {peer} is {own:?}");
                let forged = keyring.admit(&[&[INTRUDER], &chain[..]].concat());
                ensure!(forged != Admission::Accepted, "node {peer} returns with another id");
            } else {
                ensure!(own == Admission::Accepted, "the enrolled node {peer} is {own:?}");
                let is_current =
                    keyring.node(*peer).is_none_or(|it| it.encrypted_secret == current);
                ensure!(is_current, "node {peer} cannot decrypt the certificate authority");
            }
        }
        Ok(())
    }
}
