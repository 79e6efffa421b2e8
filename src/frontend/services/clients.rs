//! The clients of the cluster and their permissions.

use std::time::Duration;

use ratoon_core::features::access;
use ratoon_core::store::read;
use ratoon_model::proto::internal::v1::UpdateClient;
use ratoon_model::proto::v1::*;
use ratoon_model::proto::{client_from, consistency_from};
use ratoon_model::types::{self, BearerToken, Command, Failure, Grants, TokenId};
use ratoon_net::PublicKey;
use ratoon_node::StateView;

use super::Services;
use crate::grpc::Clients;
use crate::pipeline::Caller;

fn own_or_named(caller: &types::RegisteredClient, name: &str) -> Result<types::Name, Failure> {
    if name.is_empty() { Ok(caller.name.clone()) } else { Ok(client_from(name)?) }
}

#[tonic::async_trait]
impl Clients for Services {
    async fn create_client(
        &self,
        caller: Caller,
        request: CreateClientRequest,
    ) -> Result<CreateClientResponse, Failure> {
        let CreateClientRequest { name, grants, certificate_request } = request;
        let name = client_from(&name)?;
        let grants = Grants::parse(&grants)?;
        let key = PublicKey::of_request(&certificate_request)?;
        let certificates = Some(self.handle.issue_client(&name, &key)?);
        let key = key.hash();
        let index = self.commit(&caller, Command::create_client(name, key, grants)).await?;
        Ok(CreateClientResponse { certificates, index })
    }

    async fn update_client(
        &self,
        caller: Caller,
        request: UpdateClientRequest,
    ) -> Result<UpdateClientResponse, Failure> {
        let UpdateClientRequest {
            name,
            grants,
            disabled,
            certificate_request,
            expected_absence_ms,
        } = request;
        let name = client_from(&name)?;
        let (certificates, key) = if certificate_request.is_empty() {
            (None, None)
        } else {
            let key = PublicKey::of_request(&certificate_request)?;
            (Some(self.handle.issue_client(&name, &key)?), Some(key.hash()))
        };
        let key = key.map(|key| key.to_vec().into());
        let command = Command::UpdateClient(UpdateClient {
            name: name.to_string(),
            key,
            grants,
            disabled,
            expected_absence_ms,
        });
        let index = self.commit(&caller, command).await?;
        Ok(UpdateClientResponse { certificates, index })
    }

    async fn renew_certificate(
        &self,
        caller: Caller,
        _: RenewCertificateRequest,
    ) -> Result<RenewCertificateResponse, Failure> {
        let own = caller.connection.certificate()?;
        let certificates = Some(self.handle.issue_client(&own.name, &own.key)?);
        Ok(RenewCertificateResponse { certificates })
    }

    async fn create_access_token(
        &self,
        caller: Caller,
        request: CreateAccessTokenRequest,
    ) -> Result<CreateAccessTokenResponse, Failure> {
        let client = own_or_named(&caller, &request.client)?;
        let token = BearerToken { client, secret: rand::random() };
        let ttl = Duration::from_millis(request.ttl_ms);
        let command = Command::create_access_token(&token, ttl, request.grants);
        let response = self.admit_and_propose(&caller, caller.session, command).await?.response;
        Ok(CreateAccessTokenResponse { token: token.to_string(), ..response.decode()? })
    }

    async fn revoke_access_token(
        &self,
        caller: Caller,
        mut request: RevokeAccessTokenRequest,
    ) -> Result<RevokeAccessTokenResponse, Failure> {
        if let ("", "", Some(own)) = (&*request.client, &*request.id, caller.token_id()) {
            request.client = caller.name.to_string();
            request.id = own.to_string();
        }
        self.execute(&caller, request).await
    }

    async fn list_access_tokens(
        &self,
        caller: Caller,
        request: ListAccessTokensRequest,
    ) -> Result<ListAccessTokensResponse, Failure> {
        let consistency = request.consistency;
        self.reads
            .answer(caller, request, consistency, |request, state, caller| {
                let client = own_or_named(caller, &request.client)?;
                caller.require_self_or_admin(&client)?;
                let mut tokens = access::access_tokens(&*state.view, &client)?;
                tokens.retain(|token| !token.has_expired(state.now));
                let listed = tokens.iter().map(|token| AccessToken {
                    id: TokenId::of(&token.hash).to_string(),
                    expires_unix_ms: token.expires.unix.as_millis(),
                    grants: token.restriction.as_deref().map(Grants::to_texts).unwrap_or_default(),
                });
                Ok(ListAccessTokensResponse { tokens: listed.collect() })
            })
            .await
    }

    async fn list_clients(
        &self,
        caller: Caller,
        request: ListClientsRequest,
    ) -> Result<ListClientsResponse, Failure> {
        let consistency = consistency_from(request.consistency)?;
        let reading = |state: &StateView, caller: &types::RegisteredClient| {
            let clients = if caller.grants.admin {
                read::clients(state.view.as_ref())?
            } else {
                Vec::from_iter(read::client(state.view.as_ref(), &caller.name)?)
            };
            clients
                .iter()
                .map(|client| Ok(access::describe_client(&*state.view, client)?))
                .collect()
        };
        let found = self.reads.read(caller, consistency, reading).await;
        let (clients, index) = found?;
        Ok(ListClientsResponse { clients, index })
    }
}
