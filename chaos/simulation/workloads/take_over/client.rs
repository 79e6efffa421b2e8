//! A client that has the addresses of both epochs, and calls any of their nodes. It follows the rules of
//! `src/client/renewal.rs`; the names of `cluster/keys.rs` stand for certificates.

use anyhow::{Result, ensure};
use bytes::Bytes;
use ratoon_history::random::Random;
use ratoon_model::types::{Index, Keyring, UnixTime};

pub struct Client {
    /// The only authority that it trusts. The same authority has issued its certificate.
    authority: Bytes,
    /// The epoch of the node that has served it last.
    pub epoch: Index,
}

impl Client {
    pub fn new(keyring: &Keyring) -> Client {
        Client { authority: keyring.ca_certificate.clone(), epoch: keyring.epoch() }
    }

    /// Whether a node with this keyring passes the handshake.
    pub fn trusts(&self, node: &Keyring) -> bool {
        node.ca_certificate == self.authority || node.cross_certificates.contains(&self.authority)
    }

    /// Calls a node that has this keyring and this time of day.
    pub fn call(&mut self, node: &Keyring, now_unix_ms: u64, random: &mut Random) -> Result<()> {
        if !self.trusts(node) {
            return Ok(());
        }
        let issuer = node.accepted_issuer(UnixTime::from_millis(now_unix_ms), |authority| {
            self.authority == authority
        });
        if issuer.is_some() {
            let seen = self.epoch;
            let epoch = node.epoch();
            ensure!(epoch >= seen, "a client goes back from epoch {seen} to epoch {epoch}");
            self.epoch = epoch;
        }
        // The node demands or advises a renewal. That is another call, which may be lost.
        if issuer != Some(node.rotations) && random.chance(500) {
            self.authority = node.ca_certificate.clone();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ratoon_model::proto::internal::v1::TakeOver;

    use super::*;

    #[test]
    fn only_a_successor_that_serves_before_the_renewal_lets_a_client_go_back() {
        let old = Keyring { rotations: 1, ca_certificate: "old".into(), ..Keyring::default() };
        let goes_back = |grace_ends_unix_ms| {
            let take_over = TakeOver { epoch: 9, ..TakeOver::default() };
            let new = Keyring {
                ca_certificate: "new".into(),
                cross_certificates: vec!["old".into()],
                grace_ends_unix_ms,
                ..old.taken_over(Keyring::default(), take_over)
            };
            (0..20).any(|seed| {
                let mut client = Client::new(&old);
                let mut random = Random::new(seed);
                [&new, &old, &new, &old]
                    .iter()
                    .any(|node| client.call(node, 5, &mut random).is_err())
            })
        };
        assert!(!goes_back(0) && goes_back(10));
    }
}
