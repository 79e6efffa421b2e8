//! Nodes, membership, join tokens and content digests.

use std::time::Duration;

use data_encoding::HEXLOWER;
use ratoon_core::{FEATURES, admin};
use ratoon_model::limits;
use ratoon_model::proto::invalid;
use ratoon_model::proto::v1::*;
use ratoon_model::types::{self, Code, Command, Failure, MembershipChange, NodeId};

use super::Services;
use crate::grpc::Cluster;
use crate::pipeline::Caller;

const TOKEN_TTL_DEFAULT: Duration = Duration::from_hours(1);
/// Time after a rotation in which client certificates of the previous CA may stay in use.
const ROTATION_GRACE_MAX: Duration = Duration::from_hours(30 * 24);

/// Validates a node id; 0 means that the caller set none.
pub(super) fn node(id: u64) -> Result<NodeId, Failure> {
    if id == 0 {
        return Err(Failure::new(Code::InvalidArgument, "the request names no node")
            .hint("`ratoon node list` shows the ids"));
    }
    Ok(NodeId(id))
}

/// Validates the lifetime of a join token.
pub(super) fn token_ttl(ttl_ms: u64) -> Result<Duration, Failure> {
    match Duration::from_millis(ttl_ms) {
        Duration::ZERO => Ok(TOKEN_TTL_DEFAULT),
        ttl if ttl <= limits::TOKEN_TTL_MAX => Ok(ttl),
        _ => Err(Failure::new(
            Code::InvalidArgument,
            format!("ttl_ms is {ttl_ms}, the limit is {}", limits::TOKEN_TTL_MAX.as_millis()),
        )
        .hint("a token is valid for at most 7 days")),
    }
}

#[tonic::async_trait]
impl Cluster for Services {
    async fn status(&self, _: Caller, request: StatusRequest) -> Result<StatusResponse, Failure> {
        self.handle.status(request).await
    }

    async fn list_nodes(
        &self,
        client: Caller,
        _: ListNodesRequest,
    ) -> Result<ListNodesResponse, Failure> {
        let tokens = if client.grants.admin { self.handle.join_tokens() } else { Vec::new() };
        Ok(ListNodesResponse { nodes: self.handle.nodes(), tokens })
    }

    async fn create_token(
        &self,
        client: Caller,
        request: CreateTokenRequest,
    ) -> Result<CreateTokenResponse, Failure> {
        let ttl = token_ttl(request.ttl_ms)?;
        let created = self
            .handle
            .create_token(&client, client.session, ttl, request.learner, request.host)
            .await;
        let (token, expires_unix_ms) = created?;
        Ok(CreateTokenResponse {
            id: token.id().to_string(),
            token: token.to_string(),
            expires_unix_ms,
            ca_fingerprint: HEXLOWER.encode(&token.ca_fingerprint),
            endpoints: token.endpoints,
        })
    }

    async fn configure_node(
        &self,
        client: Caller,
        request: ConfigureNodeRequest,
    ) -> Result<ConfigureNodeResponse, Failure> {
        let node = node(request.id)?;
        // Validate the priority first: a promotion is an entry of its own, and cannot be undone.
        let priority = request.priority.map(|priority| Command::set_priority(node, priority));
        let priority = priority.map(|command| FEATURES.admit(command, &client)).transpose()?;

        let mut index = None;
        if request.promote {
            let change = MembershipChange::Promote(node);
            index = Some(admin::change_membership(&self.handle.host(), &client, change).await?);
        }
        if let Some(admitted) = priority {
            index = Some(self.commit(&client, admitted.command).await?);
        }

        let index = index.ok_or_else(|| invalid("the request has no settings to change"))?;
        Ok(ConfigureNodeResponse { index })
    }

    async fn remove_node(
        &self,
        client: Caller,
        request: RemoveNodeRequest,
    ) -> Result<RemoveNodeResponse, Failure> {
        let RemoveNodeRequest { id, force, token } = request;
        if token.is_empty() {
            let index = self.handle.remove_node(&client, node(id)?, force).await?;
            return Ok(RemoveNodeResponse { index });
        }
        if id != 0 {
            return Err(invalid("the request names both a node and a join token"));
        }

        // Do not echo the text: it may be a whole join token.
        let token = token.parse().map_err(|_| {
            invalid("this is not the id of a join token")
                .hint("`ratoon node list` shows the ids: 16 hexadecimal digits")
        })?;
        let index = self.commit(&client, Command::revoke_token(token)).await?;
        Ok(RemoveNodeResponse { index })
    }

    async fn transfer_leader(
        &self,
        _: Caller,
        request: TransferLeaderRequest,
    ) -> Result<TransferLeaderResponse, Failure> {
        let to = node(request.to)?;
        let leader = admin::transfer_leader(&self.handle.host(), to).await?;
        Ok(TransferLeaderResponse { leader: leader.0 })
    }

    async fn digest(&self, _: Caller, _: DigestRequest) -> Result<DigestResponse, Failure> {
        Ok(self.handle.digest().await?)
    }

    async fn start_scrub(
        &self,
        client: Caller,
        request: ScrubRequest,
    ) -> Result<ScrubResponse, Failure> {
        if !request.collection.is_empty() {
            request.collection.parse::<types::CollectionName>()?;
        }
        let index = self.commit(&client, types::ScrubCommand::Start(request).into()).await?;
        Ok(ScrubResponse { index })
    }

    async fn trust_node(
        &self,
        client: Caller,
        request: TrustNodeRequest,
    ) -> Result<TrustNodeResponse, Failure> {
        let trusted = node(request.id)?;
        Ok(TrustNodeResponse { nodes: self.handle.trust(&client.name, trusted).await? })
    }

    async fn rotate_authority(
        &self,
        client: Caller,
        request: RotateAuthorityRequest,
    ) -> Result<RotateAuthorityResponse, Failure> {
        let grace = Duration::from_millis(request.grace_ms);
        if grace > ROTATION_GRACE_MAX {
            return Err(Failure::new(Code::InvalidArgument, "the grace period is at most 30 days"));
        }
        Ok(self.handle.rotate_authority(&client, client.session, grace).await?)
    }

    async fn finalize_upgrade(
        &self,
        client: Caller,
        _: FinalizeUpgradeRequest,
    ) -> Result<FinalizeUpgradeResponse, Failure> {
        let host = self.handle.host();
        admin::finalize_upgrade(&host, &client).await
    }

    async fn dismiss_copy(
        &self,
        client: Caller,
        request: DismissCopyRequest,
    ) -> Result<DismissCopyResponse, Failure> {
        client.require_admin()?;
        self.require_capability(types::Capability::Incarnations).await?;
        self.execute(&client, request).await
    }

    async fn confirm_clock(
        &self,
        client: Caller,
        _: ConfirmClockRequest,
    ) -> Result<ConfirmClockResponse, Failure> {
        let command = Command::step_clock(0, true);
        let response = self.admit_and_propose(&client, client.session, command).await?.response;
        response.decode()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use ratoon_api::parse::milliseconds;

    use super::*;

    #[test]
    fn a_token_is_valid_for_an_hour_by_default_and_a_week_at_most() {
        assert_eq!(token_ttl(0).unwrap(), TOKEN_TTL_DEFAULT);
        assert_eq!(token_ttl(milliseconds(limits::TOKEN_TTL_MAX)).unwrap(), limits::TOKEN_TTL_MAX);
        let failure = token_ttl(milliseconds(limits::TOKEN_TTL_MAX) + 1).unwrap_err();
        assert_eq!(failure.code, Code::InvalidArgument);
    }

    #[test]
    fn node_zero_is_refused() {
        assert_eq!(node(0).unwrap_err().code, Code::InvalidArgument);
        assert_eq!(node(3).unwrap(), NodeId(3));
    }
}
