//! The clients of the cluster and their permissions.

use std::time::Duration;

use bytes::Bytes;
use ratoon_core::features::access;
use ratoon_core::store::read;
use ratoon_model::proto::internal::v1::{CreateClient, UpdateClient};
use ratoon_model::proto::v1::*;
use ratoon_model::proto::{client_from, consistency_from};
use ratoon_model::types::{self, BearerToken, Code, Command, Failure, Grants, TokenId};
use ratoon_net::PublicKey;
use ratoon_node::StateView;

use super::Services;
use crate::grpc::Clients;
use crate::pipeline::Caller;

fn own_or_named(caller: &types::RegisteredClient, name: &str) -> Result<types::Name, Failure> {
    if name.is_empty() { Ok(caller.name.clone()) } else { Ok(client_from(name)?) }
}

/// The restriction of an access token. An empty list would mean that it has none.
fn listed_grants(grants: &Grants) -> Vec<String> {
    if *grants == Grants::default() { vec![grants.to_string()] } else { grants.to_texts() }
}

/// The key that an administrator gives to a client, or the enrollment token that stands in for it.
struct NewKey {
    hash: Bytes,
    token_ttl_ms: Option<u64>,
    certificates: Option<Certificates>,
}

impl Services {
    fn new_key(
        &self,
        client: &str,
        certificate_request: &[u8],
        token: Option<EnrollmentToken>,
    ) -> Result<NewKey, Failure> {
        let client = client_from(client)?;
        match token {
            Some(_) if !certificate_request.is_empty() => {
                let message = "send either a certificate request or an enrollment token";
                Err(Failure::new(Code::InvalidArgument, message))
            }
            Some(token) => {
                let hash = access::enrollment::token_hash(&token.secret)?.to_vec().into();
                Ok(NewKey { hash, token_ttl_ms: Some(token.ttl_ms), certificates: None })
            }
            None => {
                let key = PublicKey::of_request(certificate_request)?;
                let certificates = Some(self.handle.issue_client(&client, &key)?);
                Ok(NewKey { hash: key.hash().to_vec().into(), token_ttl_ms: None, certificates })
            }
        }
    }
}

#[tonic::async_trait]
impl Clients for Services {
    async fn create_client(
        &self,
        caller: Caller,
        request: CreateClientRequest,
    ) -> Result<CreateClientResponse, Failure> {
        let CreateClientRequest { name, grants, certificate_request, token } = request;
        let NewKey { hash, token_ttl_ms, certificates } =
            self.new_key(&name, &certificate_request, token)?;
        let grants = Grants::parse(&grants)?.to_texts();
        let command = CreateClient { name, key: hash, grants, token_ttl_ms };
        let index = self.commit(&caller, command.into()).await?;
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
            token,
        } = request;
        let mut command =
            UpdateClient { name, grants, disabled, expected_absence_ms, ..Default::default() };
        let mut certificates = None;
        if token.is_some() || !certificate_request.is_empty() {
            let key = self.new_key(&command.name, &certificate_request, token)?;
            command.key = Some(key.hash);
            command.token_ttl_ms = key.token_ttl_ms;
            certificates = key.certificates;
        }
        let index = self.commit(&caller, command.into()).await?;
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
                    grants: token.restriction.as_deref().map(listed_grants).unwrap_or_default(),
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
