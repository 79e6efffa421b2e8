//! Nodes, join tokens, snapshots and transfers.

use std::time::Duration;

use bytes::Bytes;
use ratoon_api::parse::milliseconds;
use ratoon_api::types::{Code, Failure, Grants, Index, Name, NodeId, SnapshotId, TokenId};
use ratoon_api::v1;

use super::Client;
use super::call::{Kind, missing};
use super::rpc;

impl Client {
    /// The status of every node that responds; with `local`, only that of the called node.
    pub async fn status(&self, local: bool) -> Result<v1::StatusResponse, Failure> {
        self.call(v1::StatusRequest { local, events: false }).await
    }

    /// All nodes with their addresses and roles.
    pub async fn list_nodes(&self) -> Result<Vec<v1::Node>, Failure> {
        let request = v1::ListNodesRequest {};
        Ok(self.call(request).await?.nodes)
    }

    /// Creates a single-use join token that expires after `ttl` (zero: an hour). A node that joins
    /// with a `learner` token does not vote until it is promoted. If `host` is not empty, only a
    /// node that advertises this host can join.
    ///
    /// After an unknown outcome, an unused token may remain until it expires.
    pub async fn create_token(
        &self,
        ttl: Duration,
        learner: bool,
        host: &str,
    ) -> Result<v1::CreateTokenResponse, Failure> {
        let host = host.to_owned();
        let request = v1::CreateTokenRequest { ttl_ms: milliseconds(ttl), learner, host };
        self.call(request).await
    }

    /// Revokes an unused join token.
    ///
    /// # Errors
    ///
    /// [`Code::TokenUnknown`] if there is no unused token with this id.
    pub async fn revoke_token(&self, id: TokenId) -> Result<v1::RemoveNodeResponse, Failure> {
        let request = v1::RemoveNodeRequest { token: id.to_string(), ..Default::default() };
        self.call_as(Kind::Once, request, rpc::unary).await
    }

    /// Redeems a join token. The profile needs no client certificate. If the outcome is unknown,
    /// retry the same request at any node: a used token is accepted again for the same key.
    pub async fn join(&self, request: v1::JoinRequest) -> Result<v1::JoinResponse, Failure> {
        let joined = self.call(request).await;
        joined.map_err(|failure| match failure.code {
            Code::OutcomeUnknown => failure.hint("run the same command again"),
            _ => failure,
        })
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
        self.call_as(Kind::Read, request, rpc::unary).await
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
            token: None,
        };
        let answer = self.call(request).await?;
        answer.certificates.ok_or_else(|| missing("certificates"))
    }

    /// The clients of the cluster, by name. A client that is not an administrator sees only itself.
    pub async fn list_clients(&self) -> Result<Vec<v1::Client>, Failure> {
        Ok(self.call(v1::ListClientsRequest::default()).await?.clients)
    }

    /// Creates an access token with which HTTP requests have the grants of `client` for `ttl`, at
    /// most 365 days. The response is the only copy of its secret. Only administrators may name
    /// another client.
    pub async fn create_access_token(
        &self,
        client: &Name,
        ttl: Duration,
    ) -> Result<v1::CreateAccessTokenResponse, Failure> {
        let request = v1::CreateAccessTokenRequest {
            client: client.to_string(),
            ttl_ms: milliseconds(ttl),
            grants: Vec::new(),
        };
        // If a response is lost, no one knows its access token, which then expires unused.
        self.call(request).await
    }

    /// Removes a node from the cluster permanently. Returns the log index, also if the node was
    /// removed before. A node that removes itself may stop before it responds; then the call fails
    /// over to another endpoint.
    pub async fn remove_node(&self, node: NodeId) -> Result<Index, Failure> {
        Ok(self.call(v1::RemoveNodeRequest { id: node.0, ..Default::default() }).await?.index)
    }

    /// Transfers leadership to a voter. Returns the leader.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<NodeId, Failure> {
        let request = v1::TransferLeaderRequest { to: to.0 };
        Ok(NodeId(self.call(request).await?.leader))
    }

    /// Content digests of all nodes at one index. Takes as long as reading the whole state.
    pub async fn digest(&self) -> Result<v1::DigestResponse, Failure> {
        self.call(v1::DigestRequest {}).await
    }

    /// The snapshots stored on the called node.
    pub async fn list_snapshots(&self) -> Result<Vec<v1::Snapshot>, Failure> {
        let request = v1::ListSnapshotsRequest {};
        Ok(self.call(request).await?.snapshots)
    }

    /// Builds a snapshot of the called node's state.
    pub async fn create_snapshot(&self) -> Result<v1::Snapshot, Failure> {
        let request = v1::CreateSnapshotRequest {};
        let answer = self.call(request).await?;
        answer.snapshot.ok_or_else(|| missing("snapshot"))
    }

    /// Reads and verifies every byte of a snapshot stored on the called node.
    pub async fn verify_snapshot(
        &self,
        id: SnapshotId,
    ) -> Result<v1::VerifySnapshotResponse, Failure> {
        let request = v1::VerifySnapshotRequest { id: id.to_string() };
        self.call(request).await
    }

    /// Compacts the Raft log of the called node as far as followers and pins allow.
    pub async fn compact_log(&self) -> Result<v1::CompactLogResponse, Failure> {
        self.call(v1::CompactLogRequest {}).await
    }

    /// Snapshot transfers in progress in the cluster, and the last finished ones.
    pub async fn list_transfers(&self) -> Result<Vec<v1::Transfer>, Failure> {
        let nodes = self.status(false).await?.nodes;
        Ok(nodes.into_iter().flat_map(|node| node.transfers).collect())
    }
}
