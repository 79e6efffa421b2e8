//! Join tokens, and the enrollment of new nodes. Any node with state can do both.

use std::net::IpAddr;

use bytes::Bytes;

use super::{Handle, status};
use crate::net::{PublicKey, is_own_address};
use ratoon_core::codec::keys::encode_join_register;
use ratoon_core::proto::v1;
use ratoon_core::replica::refuse_loopback;
use ratoon_core::state::read;
use ratoon_core::types::{
    Addresses, Code, Command, Consistency, Digest, Failure, JoinToken, RegisteredClient, Reply,
    Request,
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
        let command = Command::CreateToken { secret_hash, ttl_ms, learner, host };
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
        let Joining { secret, addresses, certificate_request, encryption_key } = joining;
        let (shared, secret_hash) = (&self.shared, Digest::of(&secret).0);
        self.require_token(&secret_hash, &addresses).await?;
        if !is_own_address(caller) {
            // From now on the cluster extends over several machines.
            refuse_loopback("the new node", &addresses)?;
            for node in &*shared.nodes.borrow() {
                refuse_loopback(&format!("node {}", node.id), &node.addresses)?;
            }
        }
        let key = PublicKey::of_request(&certificate_request)?;
        let keys = Box::new(self.authority()?.join_keys(shared.id(), &key, encryption_key)?);
        let command = Command::RedeemToken { secret_hash, addresses, keys };
        // Afterwards the register of this node contains the new node.
        let node = match self.execute_here(command.into()).await? {
            (_, Reply::Node(node)) => node,
            (_, other) => {
                return Err(Failure::new(Code::Internal, format!("unexpected reply {other:?}")));
            }
        };
        let chain = shared.identity.sponsor(node, &key)?;
        slog::info!(shared.logger, "enrolled a node"; "node" => node.0, "from" => %caller);
        Ok(v1::JoinResponse {
            node_id: node.0,
            certificates_der: chain.into_iter().map(Bytes::from).collect(),
            register: encode_join_register(&shared.live.register()).into(),
            nodes: status::nodes(shared),
        })
    }

    /// Anonymous clients may ask to join, so an invalid token must not cost a log entry.
    async fn require_token(
        &self,
        secret_hash: &[u8; 32],
        addresses: &Addresses,
    ) -> Result<(), Failure> {
        let now = || self.shared.commit_clock.now(self.shared.clock.now());
        let here = self.view(Consistency::Stale { min_index: 0 }).await?;
        if read::require_token(&*here.view, secret_hash, addresses, now()).is_err() {
            // This node may lag behind: the newest state decides.
            let newest = self.view(Consistency::Linearizable).await?;
            read::require_token(&*newest.view, secret_hash, addresses, now())?;
        }
        Ok(())
    }
}
