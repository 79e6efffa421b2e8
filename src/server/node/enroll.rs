//! Join tokens, and the enrollment of new nodes. Any node with state can do both.

use std::net::IpAddr;

use bytes::Bytes;

use super::{Handle, status};
use crate::net::{PublicKey, is_own_address};
use ratoon_core::codec::keys::encode_join_register;
use ratoon_core::kv::View;
use ratoon_core::proto::v1;
use ratoon_core::replica::refuse_loopback;
use ratoon_core::state::read;
use ratoon_core::types::{
    Addresses, Code, Command, Consistency, Digest, Failure, JoinToken, NodeId, RegisteredClient,
    Reply, Request,
};

/// A join request, validated as far as possible without the state.
pub struct Joining {
    pub secret: [u8; 32],
    pub addresses: Addresses,
    pub certificate_request: Bytes,
    pub encryption_key: Bytes,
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
        let secret_hash = Digest::of(&secret).0;
        let command = Command::create_token(secret_hash, ttl_ms, learner, host);
        // Afterwards this node knows the authority that the token must name.
        self.execute_here(Request { session: None, client: Some(client.principal()), command })
            .await?;
        let ca_fingerprint = Digest::of(&shared.live.register().keyring.ca_certificate).0;
        let expires_unix_ms = shared.commit_clock.now(shared.clock.now()).after(ttl_ms).unix_ms;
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
        let node = match self.check_token(&joining, &key).await? {
            Some(enrolled) => enrolled,
            None => self.redeem_token(caller, joining, &key).await?,
        };
        let chain = shared.identity.sponsor(node, &key)?;
        Ok(v1::JoinResponse {
            node_id: node.0,
            certificates_der: chain.into_iter().map(Bytes::from).collect(),
            register: encode_join_register(&shared.live.register()).into(),
            nodes: status::nodes(shared),
        })
    }

    async fn redeem_token(
        &self,
        caller: IpAddr,
        joining: Joining,
        key: &PublicKey,
    ) -> Result<NodeId, Failure> {
        let Joining { secret, addresses, encryption_key, .. } = joining;
        let (shared, secret_hash) = (&self.shared, Digest::of(&secret).0);
        if !is_own_address(caller) {
            // From now on the cluster extends over several machines.
            refuse_loopback("the new node", &addresses)?;
            for node in &*shared.nodes.borrow() {
                refuse_loopback(&format!("node {}", node.id), &node.addresses)?;
            }
        }
        let keys = self.authority()?.join_keys(shared.id(), key, encryption_key)?;
        let command = Command::redeem_token(secret_hash, addresses, keys);
        // Afterwards the register of this node contains the new node.
        let node = match self.execute_here(command.into()).await? {
            (_, Reply::Node(node)) => node,
            (_, other) => {
                return Err(Failure::new(Code::Internal, format!("unexpected reply {other:?}")));
            }
        };
        slog::info!(shared.logger, "enrolled a node"; "node" => node.0, "from" => %caller);
        Ok(node)
    }

    /// Anonymous clients may ask to join, so neither an invalid token nor a repeated request may cost
    /// a log entry.
    async fn check_token(
        &self,
        joining: &Joining,
        key: &PublicKey,
    ) -> Result<Option<NodeId>, Failure> {
        let (secret_hash, key) = (Digest::of(&joining.secret).0, key.hash());
        let check = |view: &dyn View| {
            let now = self.shared.commit_clock.now(self.shared.clock.now());
            read::check_token(view, &secret_hash, &joining.addresses, &key, now)
        };
        if let Ok(None) = check(&*self.view(Consistency::Stale { min_index: 0 }).await?.view) {
            return Ok(None);
        }
        // This node may lag behind: the newest state decides.
        Ok(check(&*self.view(Consistency::Linearizable).await?.view)?)
    }
}
