//! Nodes, membership, join tokens and content digests.

use data_encoding::HEXLOWER;
use tonic::{Request, Response, Status};

use super::reads::Reads;
use super::{client_of, propose, refuse};
use crate::grpc::cluster_server::Cluster;
use ratoon_core::proto::consistency_from;
use ratoon_core::proto::v1::*;
use ratoon_core::state::read;
use ratoon_core::types::{self, Code, Command, Failure, MembershipChange, NodeId, Reply};
use ratoon_core::{admin, limits};
use ratoon_node::{Handle, StateView};

pub(crate) struct ClusterService {
    pub(super) handle: Handle,
    pub(super) reads: Reads,
}

/// Validates a node id; 0 means that the caller set none.
pub(super) fn node(id: u64) -> Result<NodeId, Failure> {
    if id == 0 {
        return Err(Failure::new(Code::InvalidArgument, "the request names no node")
            .hint("`ratoon node list` shows the ids"));
    }
    Ok(NodeId(id))
}

/// Validates the lifetime of a token.
pub(super) fn token_ttl(ttl_ms: u64) -> Result<u64, Failure> {
    match ttl_ms {
        0 => Ok(limits::TOKEN_TTL_MS_DEFAULT),
        ms if ms <= limits::TOKEN_TTL_MS_MAX => Ok(ms),
        ms => Err(Failure::new(
            Code::InvalidArgument,
            format!("ttl_ms is {ms}, the limit is {}", limits::TOKEN_TTL_MS_MAX),
        )
        .hint("a token is valid for at most 7 days")),
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let status = self.handle.status(request.into_inner().local).await.map_err(refuse)?;
        Ok(Response::new(status))
    }

    async fn list_nodes(
        &self,
        _request: Request<ListNodesRequest>,
    ) -> Result<Response<ListNodesResponse>, Status> {
        Ok(Response::new(ListNodesResponse { nodes: self.handle.nodes() }))
    }

    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Result<Response<CreateTokenResponse>, Status> {
        let client = client_of(&request)?;
        let request = request.into_inner();
        let ttl_ms = token_ttl(request.ttl_ms).map_err(refuse)?;
        let created =
            self.handle.create_token(&client, ttl_ms, request.learner, request.host).await;
        let (token, expires_unix_ms) = created.map_err(refuse)?;
        Ok(Response::new(CreateTokenResponse {
            id: token.id().to_string(),
            token: token.to_string(),
            expires_unix_ms,
            ca_fingerprint: HEXLOWER.encode(&token.ca_fingerprint),
            endpoints: token.endpoints,
        }))
    }

    async fn list_tokens(
        &self,
        request: Request<ListTokensRequest>,
    ) -> Result<Response<ListTokensResponse>, Status> {
        let client = client_of(&request)?;
        let reading =
            |state: &StateView, _: &types::RegisteredClient| Ok(read::tokens(state.view.as_ref())?);
        let found = self.reads.read(client, types::Consistency::Linearizable, reading).await;
        let (tokens, _) = found.map_err(refuse)?;
        Ok(Response::new(ListTokensResponse { tokens }))
    }

    async fn revoke_token(
        &self,
        request: Request<RevokeTokenRequest>,
    ) -> Result<Response<RevokeTokenResponse>, Status> {
        let client = Some(client_of(&request)?.principal());
        // The text is not repeated: it may be a whole token.
        let id = request.get_ref().id.parse().map_err(|_| {
            refuse(
                Failure::new(Code::InvalidArgument, "this is not the id of a join token")
                    .hint("`ratoon token list` shows the ids: 16 hexadecimal digits"),
            )
        })?;
        let command = Command::revoke_token(id);
        let request = types::Request { session: None, client, command };
        propose(&self.handle, request, |index, _| Ok(RevokeTokenResponse { index })).await
    }

    async fn list_audit(
        &self,
        request: Request<ListAuditRequest>,
    ) -> Result<Response<ListAuditResponse>, Status> {
        let client = client_of(&request)?;
        let ListAuditRequest { after, consistency } = request.into_inner();
        let consistency = consistency_from(consistency).map_err(refuse)?;
        let reading = move |state: &StateView, _: &types::RegisteredClient| {
            Ok(read::audit(state.view.as_ref(), after)?)
        };
        let found = self.reads.read(client, consistency, reading).await;
        let (entries, index) = found.map_err(refuse)?;
        Ok(Response::new(ListAuditResponse { entries, index }))
    }

    async fn promote_node(
        &self,
        request: Request<PromoteNodeRequest>,
    ) -> Result<Response<PromoteNodeResponse>, Status> {
        let client = client_of(&request)?;
        let change = MembershipChange::Promote(node(request.into_inner().id).map_err(refuse)?);
        let index = self.handle.change_membership(&client, change).await.map_err(refuse)?;
        Ok(Response::new(PromoteNodeResponse { index }))
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        let client = client_of(&request)?;
        let RemoveNodeRequest { id, force } = request.into_inner();
        let index = self
            .handle
            .remove_node(&client, node(id).map_err(refuse)?, force)
            .await
            .map_err(refuse)?;
        Ok(Response::new(RemoveNodeResponse { index }))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        let to = node(request.into_inner().to).map_err(refuse)?;
        let leader = self.handle.transfer_leader(to).await.map_err(refuse)?;
        Ok(Response::new(TransferLeaderResponse { leader: leader.0 }))
    }

    async fn digest(
        &self,
        _request: Request<DigestRequest>,
    ) -> Result<Response<DigestResponse>, Status> {
        Ok(Response::new(self.handle.digest().await.map_err(refuse)?))
    }

    async fn start_scrub(
        &self,
        request: Request<ScrubRequest>,
    ) -> Result<Response<ScrubResponse>, Status> {
        let client = Some(client_of(&request)?.principal());
        let scrub = request.into_inner();
        if !scrub.collection.is_empty() {
            scrub.collection.parse::<types::CollectionName>().map_err(refuse)?;
        }
        let command = Command::from(types::ScrubCommand::Start(scrub));
        let request = types::Request { session: None, client, command };
        propose(&self.handle, request, |index, _| Ok(ScrubResponse { index })).await
    }

    async fn trust_node(
        &self,
        request: Request<TrustNodeRequest>,
    ) -> Result<Response<TrustNodeResponse>, Status> {
        let client = client_of(&request)?;
        let trusted = node(request.get_ref().id).map_err(refuse)?;
        Ok(Response::new(TrustNodeResponse {
            nodes: self.handle.trust(&client.name, trusted).await.map_err(refuse)?,
        }))
    }

    async fn rotate_authority(
        &self,
        request: Request<RotateAuthorityRequest>,
    ) -> Result<Response<RotateAuthorityResponse>, Status> {
        let client = client_of(&request)?;
        let grace_ms = request.get_ref().grace_ms;
        if grace_ms > limits::ROTATION_GRACE_MS_MAX {
            return Err(refuse(Failure::new(
                Code::InvalidArgument,
                "the grace period is at most 30 days",
            )));
        }
        Ok(Response::new(self.handle.rotate_authority(&client, grace_ms).await.map_err(refuse)?))
    }

    async fn finalize_upgrade(
        &self,
        request: Request<FinalizeUpgradeRequest>,
    ) -> Result<Response<FinalizeUpgradeResponse>, Status> {
        let host = self.handle.host();
        let client = client_of(&request)?;
        admin::finalize_upgrade(&host, &client).await.map(Response::new).map_err(refuse)
    }

    async fn confirm_clock(
        &self,
        request: Request<ConfirmClockRequest>,
    ) -> Result<Response<ConfirmClockResponse>, Status> {
        let command = Command::step_clock(0, true);
        let client = Some(client_of(&request)?.principal());
        let request = types::Request { session: None, client, command };
        propose(&self.handle, request, |index, reply| match reply {
            Reply::ClockConfirmed(confirmed_ms) => Ok(ConfirmClockResponse { confirmed_ms, index }),
            other => Err(other),
        })
        .await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_valid_for_an_hour_by_default_and_a_week_at_most() {
        assert_eq!(token_ttl(0).unwrap(), limits::TOKEN_TTL_MS_DEFAULT);
        assert_eq!(token_ttl(limits::TOKEN_TTL_MS_MAX).unwrap(), limits::TOKEN_TTL_MS_MAX);
        let failure = token_ttl(limits::TOKEN_TTL_MS_MAX + 1).unwrap_err();
        assert_eq!(failure.code, Code::InvalidArgument);
    }

    #[test]
    fn node_zero_is_refused() {
        assert_eq!(node(0).unwrap_err().code, Code::InvalidArgument);
        assert_eq!(node(3).unwrap(), NodeId(3));
    }
}
