//! The secrets, keys and certificates of an enrollment. `ratoon_core::admin` decides about it.

use std::net::IpAddr;

use bytes::Bytes;

use super::{Handle, status};
use crate::net::{PublicKey, is_own_address};
use ratoon_core::admin::{self, Enrolled, Enrollment, NewToken, TokenFacts};
use ratoon_core::codec::keys::encode_join_register;
use ratoon_core::proto::v1;
use ratoon_core::types::{Addresses, Digest, Failure, FeatureLevels, JoinToken, RegisteredClient};

/// A join request, validated as far as possible without the state.
pub struct Joining {
    pub secret: [u8; 32],
    pub addresses: Addresses,
    pub certificate_request: Bytes,
    pub encryption_key: Bytes,
    pub levels: FeatureLevels,
}

impl Handle {
    /// Creates a single-use join token valid for `ttl_ms`; returns it with its expiry (Unix ms).
    pub async fn create_token(
        &self,
        client: &RegisteredClient,
        ttl_ms: u64,
        learner: bool,
        host: String,
    ) -> Result<(JoinToken, u64), Failure> {
        let shared = &self.shared;
        let secret: [u8; 32] = rand::random();
        let token = NewToken { secret_hash: Digest::of(&secret).0, ttl_ms, learner, host };
        let TokenFacts { ca_fingerprint, expires_unix_ms } =
            admin::create_token(&self.host(), client, token).await?;
        let mut endpoints = vec![shared.options.addresses.api.clone()];
        let nodes = shared.nodes.borrow();
        let others = nodes.iter().filter(|node| node.id != shared.id());
        endpoints.extend(others.map(|node| node.addresses.api.clone()));
        Ok((
            JoinToken { cluster: self.cluster(), ca_fingerprint, secret, endpoints },
            expires_unix_ms,
        ))
    }

    /// Redeems a token, and signs the new node's certificate. `caller`: the address from which the
    /// machine calls.
    pub async fn enroll(
        &self,
        caller: IpAddr,
        joining: Joining,
    ) -> Result<v1::JoinResponse, Failure> {
        let shared = &self.shared;
        let key = PublicKey::of_request(&joining.certificate_request)?;
        let enrollment = Enrollment {
            secret_hash: Digest::of(&joining.secret).0,
            key_hash: key.hash(),
            addresses: joining.addresses,
            is_from_other_machine: !is_own_address(caller),
            levels: joining.levels,
        };
        let Enrolled { node, is_repeated } = admin::enroll(&self.host(), enrollment, |keyring| {
            Ok(self.authority(keyring)?.join_keys(shared.id(), &key, joining.encryption_key)?)
        })
        .await?;
        if !is_repeated {
            slog::info!(shared.logger, "enrolled a node"; "node" => node.0, "from" => %caller);
        }
        let chain = shared.identity.sponsor(node, &key)?;
        Ok(v1::JoinResponse {
            node_id: node.0,
            certificates_der: chain.into_iter().map(Bytes::from).collect(),
            register: encode_join_register(&shared.live.register()).into(),
            nodes: status::nodes(shared),
            feature_level: status::feature_level(shared),
        })
    }
}
