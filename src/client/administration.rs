//! Nodes, join tokens, snapshots and transfers.

use bytes::Bytes;
use ratoon_api::types::{Code, Failure, Grants, Index, Name, NodeId, SnapshotId, TokenId};
use ratoon_api::v1;

use super::Client;
use super::call::{Kind, missing};
use super::rpc;

impl Client {
    /// The status of every node that responds; with `local`, only that of the called node.
    pub async fn status(&self, local: bool) -> Result<v1::StatusResponse, Failure> {
        self.call(Kind::Read, v1::StatusRequest { local, events: false }, rpc::cluster::status)
            .await
    }

    /// Recent elections, restarts, joins and health conditions, the oldest first. Each node keeps
    /// its last 100, and those of an unreachable node are missing. With `local`, only the called
    /// node is asked.
    pub async fn events(&self, local: bool) -> Result<Vec<v1::ClusterEvent>, Failure> {
        let request = v1::StatusRequest { local, events: true };
        Ok(self.call(Kind::Read, request, rpc::cluster::status).await?.events)
    }

    /// All nodes with their addresses and roles.
    pub async fn list_nodes(&self) -> Result<Vec<v1::Node>, Failure> {
        let request = v1::ListNodesRequest {};
        Ok(self.call(Kind::Read, request, rpc::cluster::list_nodes).await?.nodes)
    }

    /// Creates a single-use join token that expires after `ttl_ms` milliseconds (0: an hour). A
    /// node that joins with a `learner` token does not vote until it is promoted. If `host` is not
    /// empty, only a node that advertises this host can join.
    ///
    /// After an unknown outcome, an unused token may remain until it expires.
    pub async fn create_token(
        &self,
        ttl_ms: u64,
        learner: bool,
        host: &str,
    ) -> Result<v1::CreateTokenResponse, Failure> {
        let host = host.to_owned();
        let request = v1::CreateTokenRequest { ttl_ms, learner, host };
        self.call_in_order(Kind::Once, request, rpc::cluster::create_token).await
    }

    /// The join tokens that can still be used, by expiry. Only an administrator sees any.
    pub async fn list_tokens(&self) -> Result<Vec<v1::Token>, Failure> {
        let request = v1::ListNodesRequest {};
        Ok(self.call(Kind::Read, request, rpc::cluster::list_nodes).await?.tokens)
    }

    /// Revokes an unused join token. Returns the log index.
    ///
    /// # Errors
    ///
    /// [`Code::TokenUnknown`] if there is no unused token with this id.
    pub async fn revoke_token(&self, id: TokenId) -> Result<Index, Failure> {
        let request = v1::RemoveNodeRequest { token: id.to_string(), ..Default::default() };
        Ok(self.call(Kind::Once, request, rpc::cluster::remove_node).await?.index)
    }

    /// Redeems a join token. The profile needs no client certificate. If the outcome is unknown,
    /// retry the same request at any node: a used token is accepted again for the same key.
    pub async fn join(&self, request: v1::JoinRequest) -> Result<v1::JoinResponse, Failure> {
        let joined = self.call(Kind::Once, request, rpc::enrollment::join).await;
        joined.map_err(|failure| match failure.code {
            Code::OutcomeUnknown => failure.hint("run the same command again"),
            _ => failure,
        })
    }

    /// Asks for a join token with a proof of the bootstrap secret. The profile needs no client certificate.
    #[doc(hidden)]
    pub async fn request_token(
        &self,
        request: v1::RequestTokenRequest,
    ) -> Result<v1::RequestTokenResponse, Failure> {
        self.call(Kind::Once, request, rpc::enrollment::request_token).await
    }

    /// Tells a node that its cluster has been taken over. A node of the old cluster then stops. A
    /// node of another takeover exchanges lineages with the caller instead. Only the nodes of the
    /// new cluster have valid notices. The profile needs no client certificate.
    ///
    /// # Errors
    ///
    /// [`Code::Unauthenticated`] if the node does neither.
    pub async fn announce_take_over(
        &self,
        request: v1::AnnounceTakeOverRequest,
    ) -> Result<v1::AnnounceTakeOverResponse, Failure> {
        self.call(Kind::Read, request, rpc::enrollment::announce_take_over).await
    }

    /// Registers a client of the cluster, and returns its certificates for the key of
    /// `certificate_request` (PKCS#10, DER).
    ///
    /// # Errors
    ///
    /// [`Code::AlreadyExists`] if there is a client `name` with another key or other grants.
    pub async fn create_client(
        &self,
        name: &Name,
        grants: &Grants,
        certificate_request: &[u8],
    ) -> Result<v1::Certificates, Failure> {
        let request = v1::CreateClientRequest {
            name: name.to_string(),
            grants: grants.to_texts(),
            certificate_request: Bytes::copy_from_slice(certificate_request),
        };
        // The request is idempotent.
        let answer =
            self.call_in_order(Kind::Session, request, rpc::clients::create_client).await?;
        answer.certificates.ok_or_else(|| missing("certificates"))
    }

    /// Changes a client of the cluster. The response contains the log index of the change, and a
    /// certificate if the request contains a key.
    pub async fn update_client(
        &self,
        request: v1::UpdateClientRequest,
    ) -> Result<v1::UpdateClientResponse, Failure> {
        // The request is idempotent.
        self.call_in_order(Kind::Session, request, rpc::clients::update_client).await
    }

    /// Removes a client of the cluster. Returns the log index.
    pub async fn drop_client(&self, name: &Name) -> Result<Index, Failure> {
        let request = v1::DropClientRequest { name: name.to_string() };
        Ok(self.call_in_order(Kind::Once, request, rpc::clients::drop_client).await?.index)
    }

    /// The clients of the cluster, by name. A client that is not an administrator sees only itself.
    pub async fn list_clients(&self) -> Result<Vec<v1::Client>, Failure> {
        let request = v1::ListClientsRequest { consistency: Some(self.consistency.into()) };
        Ok(self.call(Kind::Read, request, rpc::clients::list_clients).await?.clients)
    }

    /// Creates an access token with which HTTP requests have the grants of `client` for `ttl_ms`
    /// milliseconds, at most 365 days. The response is the only copy of its secret. Only
    /// administrators may name another client.
    pub async fn create_access_token(
        &self,
        client: &Name,
        ttl_ms: u64,
    ) -> Result<v1::CreateAccessTokenResponse, Failure> {
        let request =
            v1::CreateAccessTokenRequest { client: client.to_string(), ttl_ms, grants: Vec::new() };
        self.create_access_token_with(request).await
    }

    /// Like `create_access_token`, with all options. The token may have fewer permissions than its client.
    pub async fn create_access_token_with(
        &self,
        request: v1::CreateAccessTokenRequest,
    ) -> Result<v1::CreateAccessTokenResponse, Failure> {
        // If a response is lost, no one knows its access token, which then expires unused.
        self.call_in_order(Kind::Session, request, rpc::clients::create_access_token).await
    }

    /// Revokes an access token, also for its requests in flight. Returns the log index.
    pub async fn revoke_access_token(&self, client: &Name, id: TokenId) -> Result<Index, Failure> {
        let request =
            v1::RevokeAccessTokenRequest { client: client.to_string(), id: id.to_string() };
        Ok(self.call_in_order(Kind::Once, request, rpc::clients::revoke_access_token).await?.index)
    }

    /// The access tokens of a client that have not expired, without their secrets.
    pub async fn list_access_tokens(&self, client: &Name) -> Result<Vec<v1::AccessToken>, Failure> {
        let consistency = Some(self.consistency.into());
        let request = v1::ListAccessTokensRequest { client: client.to_string(), consistency };
        Ok(self.call(Kind::Read, request, rpc::clients::list_access_tokens).await?.tokens)
    }

    /// Replaces the certificate authority and the cluster secret, and revokes the unused join tokens.
    /// For `grace_ms` milliseconds (at most 30 days), clients need not renew their certificates.
    pub async fn rotate_authority(
        &self,
        grace_ms: u64,
    ) -> Result<v1::RotateAuthorityResponse, Failure> {
        let request = v1::RotateAuthorityRequest { grace_ms };
        self.call_in_order(Kind::Once, request, rpc::cluster::rotate_authority).await
    }

    /// Makes a learner a voter, or sets a node's leader priority. Returns the log index.
    ///
    /// # Errors
    ///
    /// [`Code::NotCaughtUp`] if the learner is not near the commit index yet.
    pub async fn configure_node(
        &self,
        request: v1::ConfigureNodeRequest,
    ) -> Result<Index, Failure> {
        // The request is idempotent.
        Ok(self.call_in_order(Kind::Session, request, rpc::cluster::configure_node).await?.index)
    }

    /// Removes a node from the cluster permanently. Returns the log index, also if the node was
    /// removed before. A node that removes itself may stop before it responds; then the call fails
    /// over to another endpoint.
    pub async fn remove_node(&self, node: NodeId) -> Result<Index, Failure> {
        self.remove(v1::RemoveNodeRequest { id: node.0, ..Default::default() }).await
    }

    /// Like [`remove_node`](Client::remove_node), even if content of files is lost with the node.
    pub async fn remove_node_by_force(&self, node: NodeId) -> Result<Index, Failure> {
        self.remove(v1::RemoveNodeRequest { id: node.0, force: true, ..Default::default() }).await
    }

    async fn remove(&self, request: v1::RemoveNodeRequest) -> Result<Index, Failure> {
        // The request is idempotent, because ids are never reused.
        Ok(self.call(Kind::Session, request, rpc::cluster::remove_node).await?.index)
    }

    /// Transfers leadership to a voter. Returns the leader.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<NodeId, Failure> {
        let request = v1::TransferLeaderRequest { to: to.0 };
        Ok(NodeId(self.call(Kind::Once, request, rpc::cluster::transfer_leader).await?.leader))
    }

    /// Confirms that the clock of the cluster is correct after a large forward jump. Until then,
    /// nothing expires because of that jump. Without such a jump, this changes nothing.
    pub async fn confirm_clock(&self) -> Result<v1::ConfirmClockResponse, Failure> {
        // A confirmation is idempotent, so it may be retried.
        self.call_in_order(Kind::Session, v1::ConfirmClockRequest {}, rpc::cluster::confirm_clock)
            .await
    }

    /// Raises the feature level of the cluster to the highest one that any node supports. Afterwards, releases
    /// without that level refuse the data. If there is no higher level, this changes nothing.
    ///
    /// # Errors
    ///
    /// [`Code::Incompatible`] names the nodes that are unreachable, or do not support the level.
    pub async fn finalize_upgrade(&self) -> Result<v1::FinalizeUpgradeResponse, Failure> {
        // It is idempotent, so it may be retried like a read.
        let request = v1::FinalizeUpgradeRequest {};
        self.call_long(Kind::Read, request, rpc::cluster::finalize_upgrade).await
    }

    /// Content digests of all nodes at one index. Takes as long as reading the whole state.
    pub async fn digest(&self) -> Result<v1::DigestResponse, Failure> {
        self.call_long(Kind::Read, v1::DigestRequest {}, rpc::cluster::digest).await
    }

    /// Starts a scrub, which reads and compares what all nodes store, for one collection or for
    /// all. With `now`, it runs at full speed. Returns a log index: the scrub has completed once
    /// [`Client::status`] lists a scrub of the same collection with a higher `end_index`.
    ///
    /// Fails with `collection_not_found`, or with `limit_reached` while 8 other scrubs run.
    pub async fn scrub(
        &self,
        collection: Option<&crate::CollectionName>,
        now: bool,
    ) -> Result<Index, Failure> {
        let collection = collection.map(ToString::to_string).unwrap_or_default();
        let request = v1::ScrubRequest { collection, now };
        Ok(self.call(Kind::Read, request, rpc::cluster::start_scrub).await?.index)
    }

    /// Settles a dispute between replicas: all other reachable nodes replace their state with the
    /// state of `node`. Returns those nodes once they have begun. If `node` cannot read some of its
    /// own rows, it first repairs itself, and is the only node returned: call this again after that
    /// repair.
    ///
    /// Fails with `condition_failed` if there is no dispute, or if `node` is quarantined or needs a snapshot.
    pub async fn trust_node(&self, node: NodeId) -> Result<Vec<NodeId>, Failure> {
        let request = v1::TrustNodeRequest { id: node.0 };
        let response = self.call(Kind::Once, request, rpc::cluster::trust_node).await?;
        Ok(response.nodes.into_iter().map(NodeId).collect())
    }

    /// The snapshots stored on the called node.
    pub async fn list_snapshots(&self) -> Result<Vec<v1::Snapshot>, Failure> {
        let request = v1::ListSnapshotsRequest {};
        Ok(self.call(Kind::Read, request, rpc::snapshots::list_snapshots).await?.snapshots)
    }

    /// Builds a snapshot of the called node's state.
    pub async fn create_snapshot(&self) -> Result<v1::Snapshot, Failure> {
        let request = v1::CreateSnapshotRequest {};
        let answer = self.call_long(Kind::Once, request, rpc::snapshots::create_snapshot).await?;
        answer.snapshot.ok_or_else(|| missing("snapshot"))
    }

    /// Reads and verifies every byte of a snapshot stored on the called node.
    pub async fn verify_snapshot(
        &self,
        id: SnapshotId,
    ) -> Result<v1::VerifySnapshotResponse, Failure> {
        let request = v1::VerifySnapshotRequest { id: id.to_string() };
        self.call_long(Kind::Read, request, rpc::snapshots::verify_snapshot).await
    }

    /// Compacts the Raft log of the called node as far as followers and pins allow.
    pub async fn compact_log(&self) -> Result<v1::CompactLogResponse, Failure> {
        // Compaction is idempotent, so it may be retried like a read.
        self.call_long(Kind::Read, v1::CompactLogRequest {}, rpc::snapshots::compact_log).await
    }

    /// Snapshot transfers in progress in the cluster, and the last finished ones.
    pub async fn list_transfers(&self) -> Result<Vec<v1::Transfer>, Failure> {
        let nodes = self.status(false).await?.nodes;
        Ok(nodes.into_iter().flat_map(|node| node.transfers).collect())
    }

    /// Cancels the transfer to `receiver`.
    pub async fn cancel_transfer(&self, receiver: NodeId) -> Result<(), Failure> {
        let request = v1::CancelTransferRequest { receiver: receiver.0 };
        self.call(Kind::Once, request, rpc::snapshots::cancel_transfer).await.map(|_empty| ())
    }

    /// Limits how many bytes per second the called node sends and receives in transfers (0: no
    /// limit). The limit applies until the node restarts. Returns the limit; `None` only reads it.
    pub async fn limit_transfers(&self, bytes_per_second: Option<u64>) -> Result<u64, Failure> {
        let request = v1::LimitTransfersRequest { bytes_per_second };
        // Setting a limit is idempotent, so it may be retried like a read.
        let answer = self.call(Kind::Read, request, rpc::snapshots::limit_transfers).await?;
        Ok(answer.bytes_per_second)
    }
}
