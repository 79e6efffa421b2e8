//! Enrollment of new nodes and clients, and the notices that stop old nodes after a takeover. This is the
//! only service open to anonymous clients. They authenticate with a secret in the request, which
//! must not be logged.

use std::sync::Arc;

use ratoon_core::admin;
use ratoon_core::features::access::enrollment::{Redemption, token_hash};
use ratoon_core::features::recovery;
use ratoon_model::limits;
use ratoon_model::proto::v1::*;
use ratoon_model::proto::{addresses_from, client_from};
use ratoon_model::types::{ClusterId, Code, Failure};
use ratoon_net::PublicKey;
use ratoon_node::Joining;

use super::Services;
use crate::grpc::Enrollment;
use crate::pipeline::Connection;

pub(super) fn joining(request: JoinRequest, cluster: ClusterId) -> Result<Joining, Failure> {
    let invalid = |message: &str| {
        Failure::new(Code::InvalidArgument, message)
            .hint("join with the command that `ratoon node add` printed")
    };
    let theirs: ClusterId = request
        .cluster_id
        .parse()
        .map_err(|_| invalid("cluster_id is not 32 hexadecimal digits"))?;
    if theirs != cluster {
        return Err(Failure::new(
            Code::WrongCluster,
            format!("the token is for cluster {theirs}, but this is cluster {cluster}"),
        )
        .hint("create a token on the cluster to join"));
    }
    let secret =
        request.secret.as_ref().try_into().map_err(|_| invalid("secret is not 32 bytes"))?;
    let bytes = request.certificate_request.len();
    if bytes == 0 || bytes > limits::CERTIFICATE_REQUEST_BYTES_MAX {
        return Err(invalid(&format!("certificate_request has {bytes} bytes")));
    }
    Ok(Joining {
        secret,
        addresses: addresses_from(request.addresses)?,
        certificate_request: request.certificate_request,
        encryption_key: request.encryption_key,
        levels: request.supported_levels.unwrap_or_default(),
    })
}

#[tonic::async_trait]
impl Enrollment for Services {
    async fn join(
        &self,
        connection: Arc<Connection>,
        request: JoinRequest,
    ) -> Result<JoinResponse, Failure> {
        let caller = connection.address.ip();
        let request = joining(request, self.handle.cluster())?;
        let enrolled = self.handle.enroll(caller, request).await?;
        Ok(enrolled)
    }

    async fn enroll_client(
        &self,
        _: Arc<Connection>,
        request: EnrollClientRequest,
    ) -> Result<EnrollClientResponse, Failure> {
        let client = client_from(&request.name)?;
        let token = token_hash(&request.secret)?;
        let key = PublicKey::of_request(&request.certificate_request)?;

        let redemption = Redemption { client: client.clone(), token, key: key.hash() };
        admin::enroll_client(&self.handle.host(), redemption).await?;
        Ok(EnrollClientResponse { certificates: Some(self.handle.issue_client(&client, &key)?) })
    }

    async fn request_token(
        &self,
        _: Arc<Connection>,
        request: RequestTokenRequest,
    ) -> Result<RequestTokenResponse, Failure> {
        self.handle.grant_token(&request).await
    }

    async fn announce_take_over(
        &self,
        connection: Arc<Connection>,
        request: AnnounceTakeOverRequest,
    ) -> Result<AnnounceTakeOverResponse, Failure> {
        let host = self.handle.host();
        let answer = recovery::answer_announcement(&host, request).await?;
        if answer.lineage.is_none() {
            slog::warn!(host.logger(), "another cluster has taken over"; "from" => %connection.address);
        }
        Ok(answer)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn request() -> JoinRequest {
        let address = |port: u16| format!("10.0.0.2:{port}");
        JoinRequest {
            secret: vec![1; 32].into(),
            cluster_id: CLUSTER.to_string(),
            addresses: Some(Addresses {
                raft: address(7400),
                bulk: address(7401),
                api: address(7402),
                ..Addresses::default()
            }),
            certificate_request: vec![0x30; 200].into(),
            encryption_key: vec![9; 32].into(),
            supported_levels: None,
        }
    }

    #[test]
    fn a_valid_request_passes_and_each_invalid_field_is_refused() {
        let whole = joining(request(), CLUSTER).unwrap();
        assert_eq!((whole.secret, whole.addresses.bulk.as_str()), ([1; 32], "10.0.0.2:7401"));
        assert_eq!(whole.certificate_request.len(), 200);

        let other = ClusterId([8; 16]).to_string();
        let huge = vec![0; limits::CERTIFICATE_REQUEST_BYTES_MAX + 1];
        let cases = [
            (JoinRequest { cluster_id: other, ..request() }, Code::WrongCluster),
            (JoinRequest { cluster_id: "x".into(), ..request() }, Code::InvalidArgument),
            (JoinRequest { secret: vec![1; 31].into(), ..request() }, Code::InvalidArgument),
            (JoinRequest { addresses: None, ..request() }, Code::InvalidArgument),
            (
                JoinRequest { certificate_request: vec![].into(), ..request() },
                Code::InvalidArgument,
            ),
            (JoinRequest { certificate_request: huge.into(), ..request() }, Code::InvalidArgument),
        ];
        for (request, code) in cases {
            assert_eq!(joining(request, CLUSTER).err().map(|failure| failure.code), Some(code));
        }
    }
}
