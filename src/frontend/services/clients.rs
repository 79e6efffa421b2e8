//! The clients of the cluster and their rights.

use ratoon_core::proto::v1::*;
use ratoon_core::proto::{client_from, consistency_from};
use ratoon_core::state::{admit, read};
use ratoon_core::types::{self, BearerToken, Command, Grants, Index, Reply, TokenId};
use tonic::{Request, Response, Status};

use super::reads::Reads;
use super::{client_of, propose, refuse};
use crate::grpc::clients_server::Clients;
use crate::listener::connection_of;
use ratoon_net::PublicKey;
use ratoon_node::{Handle, StateView};

pub(super) struct ClientsService {
    pub(super) handle: Handle,
    pub(super) reads: Reads,
}

impl ClientsService {
    /// Executes a command about a client, in the name of the caller.
    async fn change(
        &self,
        caller: &types::RegisteredClient,
        command: Command,
    ) -> Result<Index, Status> {
        let request = types::Request { session: None, client: Some(caller.principal()), command };
        let changed = propose(&self.handle, request, |index, _| Ok(index)).await?;
        Ok(changed.into_inner())
    }
}

#[tonic::async_trait]
impl Clients for ClientsService {
    async fn create_client(
        &self,
        request: Request<CreateClientRequest>,
    ) -> Result<Response<CreateClientResponse>, Status> {
        let caller = client_of(&request)?;
        let CreateClientRequest { name, grants, certificate_request } = request.into_inner();
        let name = client_from(&name).map_err(refuse)?;
        let grants = Grants::parse(&grants).map_err(refuse)?;
        let key = PublicKey::of_request(&certificate_request).map_err(refuse)?;
        let certificates = Some(self.handle.issue_client(&name, &key).map_err(refuse)?);
        let key = key.hash();
        let index = self.change(&caller, Command::create_client(name, key, grants)).await?;
        Ok(Response::new(CreateClientResponse { certificates, index }))
    }

    async fn update_client(
        &self,
        request: Request<UpdateClientRequest>,
    ) -> Result<Response<UpdateClientResponse>, Status> {
        let caller = client_of(&request)?;
        let UpdateClientRequest { name, grants, disabled, certificate_request } =
            request.into_inner();
        let name = client_from(&name).map_err(refuse)?;
        let grants = grants.map(|it| Grants::parse(&it.grants)).transpose().map_err(refuse)?;
        let (certificates, key) = match certificate_request.is_empty() {
            true => (None, None),
            false => {
                let key = PublicKey::of_request(&certificate_request).map_err(refuse)?;
                (Some(self.handle.issue_client(&name, &key).map_err(refuse)?), Some(key.hash()))
            }
        };
        let command = Command::update_client(name, key, grants, disabled);
        let index = self.change(&caller, command).await?;
        Ok(Response::new(UpdateClientResponse { certificates, index }))
    }

    async fn renew_certificate(
        &self,
        request: Request<RenewCertificateRequest>,
    ) -> Result<Response<RenewCertificateResponse>, Status> {
        let own = connection_of(request.extensions()).certificate().map_err(refuse)?;
        let certificates = Some(self.handle.issue_client(&own.name, &own.key).map_err(refuse)?);
        Ok(Response::new(RenewCertificateResponse { certificates }))
    }

    async fn drop_client(
        &self,
        request: Request<DropClientRequest>,
    ) -> Result<Response<DropClientResponse>, Status> {
        let caller = client_of(&request)?;
        let name = client_from(&request.into_inner().name).map_err(refuse)?;
        let index = self.change(&caller, Command::drop_client(name)).await?;
        Ok(Response::new(DropClientResponse { index }))
    }

    async fn create_access_token(
        &self,
        request: Request<CreateAccessTokenRequest>,
    ) -> Result<Response<CreateAccessTokenResponse>, Status> {
        let caller = client_of(&request)?;
        let request = request.into_inner();
        let client = match &*request.client {
            "" => caller.name.clone(),
            name => client_from(name).map_err(refuse)?,
        };
        let token = BearerToken { client, secret: rand::random() };
        let command = Command::create_access_token(&token, request.ttl_ms);
        let command = admit(command, &caller).map_err(refuse)?;
        let request = types::Request { session: None, client: Some(caller.principal()), command };
        propose(&self.handle, request, |_, reply| match reply {
            Reply::Moment { time_unix_ms: expires_unix_ms, .. } => {
                let id = token.id().to_string();
                let token = token.to_string();
                Ok(CreateAccessTokenResponse { token, id, expires_unix_ms })
            }
            other => Err(other),
        })
        .await
    }

    async fn revoke_access_token(
        &self,
        request: Request<RevokeAccessTokenRequest>,
    ) -> Result<Response<RevokeAccessTokenResponse>, Status> {
        let caller = client_of(&request)?;
        let command = admit(request.into_inner().into(), &caller).map_err(refuse)?;
        let index = self.change(&caller, command).await?;
        Ok(Response::new(RevokeAccessTokenResponse { index }))
    }

    async fn list_access_tokens(
        &self,
        request: Request<ListAccessTokensRequest>,
    ) -> Result<Response<ListAccessTokensResponse>, Status> {
        let consistency = request.get_ref().consistency;
        self.reads
            .answer(request, consistency, |request, state, caller| {
                let client = client_from(&request.client)?;
                caller.require_self_or_admin(&client)?;
                let mut tokens = read::access_tokens(&*state.view, &client)?;
                tokens.retain(|token| !token.has_expired(state.now));
                let listed = tokens.iter().map(|token| AccessToken {
                    id: TokenId::of(&token.hash).to_string(),
                    expires_unix_ms: token.expires.unix_ms,
                });
                Ok(ListAccessTokensResponse { tokens: listed.collect() })
            })
            .await
    }

    async fn list_clients(
        &self,
        request: Request<ListClientsRequest>,
    ) -> Result<Response<ListClientsResponse>, Status> {
        let caller = client_of(&request)?;
        let consistency = consistency_from(request.into_inner().consistency).map_err(refuse)?;
        let reading = |state: &StateView, caller: &types::RegisteredClient| {
            Ok(match caller.grants.admin {
                true => read::clients(state.view.as_ref())?,
                false => Vec::from_iter(read::client(state.view.as_ref(), &caller.name)?),
            })
        };
        let found = self.reads.read(caller, consistency, reading).await;
        let (clients, index) = found.map_err(refuse)?;
        let clients = clients.iter().map(Into::into).collect();
        Ok(Response::new(ListClientsResponse { clients, index }))
    }
}
