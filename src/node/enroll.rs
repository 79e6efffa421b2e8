//! The secrets, keys and certificates of an enrollment. `ratoon_core::admin` decides about it.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use ratoon_core::admin::{self, Enrolled, Enrollment, NewToken, TokenFacts};
use ratoon_model::codec::keys::encode_join_register;
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Addresses, Code, Digest, Failure, FeatureLevels, JoinToken, RegisteredClient, SessionSequence,
};
use ratoon_net::{BootstrapSecret, Proof, PublicKey, is_own_address};

use super::{Handle, status};

/// A join request, validated as far as possible without the state.
pub struct Joining {
    pub secret: [u8; 32],
    pub addresses: Addresses,
    pub certificate_request: Bytes,
    pub encryption_key: Bytes,
    pub levels: FeatureLevels,
}

impl Handle {
    /// Creates a single-use join token valid for `ttl`; returns it with its expiry (Unix ms).
    pub async fn create_token(
        &self,
        client: &RegisteredClient,
        session: Option<SessionSequence>,
        ttl: Duration,
        learner: bool,
        host: String,
    ) -> Result<(JoinToken, u64), Failure> {
        let secret: [u8; 32] = rand::random();
        let token = NewToken { secret_hash: Digest::of(&secret).0, ttl, learner, host };
        let TokenFacts { ca_fingerprint, expires_at } =
            admin::create_token(&self.host(), client, session, token).await?;
        Ok((self.token(secret, ca_fingerprint), expires_at.as_millis()))
    }

    /// Creates a join token for a machine that proves that it has the bootstrap secret.
    pub async fn grant_token(
        &self,
        request: &v1::RequestTokenRequest,
    ) -> Result<v1::RequestTokenResponse, Failure> {
        let (bootstrap_secret, proof) = self.verify_request(request)?;
        let host = self.host();
        let secret: [u8; 32] = rand::random();
        let facts = admin::readmit(&host, &request.api_address, Digest::of(&secret).0).await?;
        let token = self.token(secret, facts.ca_fingerprint).to_string();
        let proof = bootstrap_secret.prove_token(proof, &token).to_bytes();
        Ok(v1::RequestTokenResponse { token, proof })
    }

    /// Verifies a request's proof of the bootstrap secret. The secret's file is read for each
    /// request, so that the secret can be replaced without a restart.
    fn verify_request(
        &self,
        request: &v1::RequestTokenRequest,
    ) -> Result<(BootstrapSecret, Proof), Failure> {
        let refusal = || {
            Failure::new(Code::Unauthenticated, "it has another bootstrap secret, or none")
                .hint("give all nodes the same bootstrap.secret_file")
        };
        let path = self.shared.options.bootstrap_secret_file.as_deref().ok_or_else(refusal)?;
        // An anonymous caller learns nothing about the file.
        let secret = BootstrapSecret::read(path).map_err(|_| refusal())?;
        let register = self.shared.live.register();
        let proof = secret.prove_request(&register.keyring.ca_certificate, &request.api_address);
        proof.matches(&request.proof).then_some((secret, proof)).ok_or_else(refusal)
    }

    fn token(&self, secret: [u8; 32], ca_fingerprint: [u8; 32]) -> JoinToken {
        let shared = &self.shared;
        let mut endpoints = vec![shared.addresses.detected().api];
        let nodes = shared.nodes.borrow();
        let others = nodes.iter().filter(|node| node.id != shared.id());
        endpoints.extend(others.map(|node| node.addresses.api.clone()));
        JoinToken { cluster: self.cluster(), ca_fingerprint, secret, endpoints }
    }

    /// Redeems a join token, and signs the new node's certificate. `caller`: the address from which
    /// the machine calls.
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
            slog::info!(shared.logger, "enrolled a node"; "peer" => node.0, "from" => %caller);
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
