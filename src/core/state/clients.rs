//! The registered clients, and the authorization of their commands. Permissions are checked when an
//! entry is applied, so no write of a client takes effect after it was disabled, or after its key
//! was replaced.

use std::sync::Arc;

use ratoon_model::limits::CLIENTS_MAX;
use ratoon_model::types::{Code, Failure, Grants, Name, Principal, RegisteredClient};

use super::apply::Execution;
use super::commands::Plan;
use super::error::RequestError;
use super::key::Key;
use super::stored;

impl Execution<'_> {
    /// Fails unless the client may execute the command now. From then on, the entry runs with the
    /// permissions of this client.
    pub fn authorize(&mut self, sender: &Principal, plan: &Plan) -> Result<(), Failure> {
        let Principal { name, key } = sender;
        let register = &self.state.register;
        let known = register.clients.get(name).ok_or_else(|| client_not_found(name))?;
        let client = register.sender(known, key)?;
        plan.permit(&client)?;
        self.transaction.reader = Some(client.clone());
        self.client = Some(client);
        Ok(())
    }

    /// The name of the client whose command is executed; empty for a node.
    pub fn client_name(&self) -> &str {
        self.client.as_ref().map_or("", |client| client.name.as_str())
    }

    /// Registers a client. Registering an identical client again succeeds, so a retry is safe.
    pub fn create_client(&mut self, client: RegisteredClient) -> Result<(), RequestError> {
        let name = &client.name;
        match self.state.register.clients.get(name) {
            // The response to the first attempt was lost.
            Some(known) if **known == client => {}
            Some(_) => {
                let message = format!("there is already a client {name}");
                return Err(Failure::new(Code::AlreadyExists, message).into());
            }
            // A node can always register an administrator from its data directory.
            None if self.client.is_some() && self.state.register.clients.len() >= CLIENTS_MAX => {
                let message = format!("the cluster has its limit of {CLIENTS_MAX} clients");
                return Err(Failure::new(Code::LimitReached, message).into());
            }
            None => self.put_client(client)?,
        }
        Ok(())
    }

    /// Changes the fields that are not None. The old key is refused from then on.
    pub fn update_client(
        &mut self,
        name: &Name,
        key: Option<[u8; 32]>,
        grants: Option<Grants>,
        disabled: Option<bool>,
    ) -> Result<(), RequestError> {
        let known = self.state.register.clients.get(name).ok_or_else(|| client_not_found(name))?;
        let mut client = RegisteredClient::clone(known);
        client.key = key.unwrap_or(client.key);
        client.grants = grants.unwrap_or(client.grants);
        client.disabled = disabled.unwrap_or(client.disabled);
        // An attacker must not keep access through tokens that were made with the stolen key.
        let has_new_key = client.key != known.key;
        let becomes_disabled = client.disabled && !known.disabled;
        if !client.is_administrator() || has_new_key {
            self.revoke_tokens(Some(name))?;
        }
        self.put_client(client)?;
        if becomes_disabled {
            self.evict_client(name)?;
        } else if has_new_key {
            self.revoke_credentials(name);
        }
        Ok(())
    }

    pub fn drop_client(&mut self, name: &Name) -> Result<(), RequestError> {
        if !self.state.register.clients.contains_key(name) {
            return Err(client_not_found(name).into());
        }
        self.require_other_administrator(name)?;
        // A later client with this name inherits nothing.
        self.evict_client(name)?;
        self.forget_idempotency_keys(name)?;
        self.revoke_tokens(Some(name))?;
        self.end_invitations_of(name);
        self.transaction.delete(&Key::Client(name.clone()));
        Arc::make_mut(&mut self.state.register).clients.remove(name);
        Ok(())
    }

    /// Revokes all credentials of a client except its key.
    pub(super) fn revoke_credentials(&mut self, client: &Name) {
        self.remove_access_tokens(client, |_| true);
        self.revoke_s3_key(client);
    }

    fn put_client(&mut self, client: RegisteredClient) -> Result<(), Failure> {
        if !client.is_administrator() {
            self.require_other_administrator(&client.name)?;
        }
        let key = Key::Client(client.name.clone());
        self.transaction.put(&key, &stored::Client::from(&client));
        Arc::make_mut(&mut self.state.register)
            .clients
            .insert(client.name.clone(), Arc::new(client));
        Ok(())
    }

    /// Fails if no other client is an administrator: only administrators can change clients.
    fn require_other_administrator(&self, than: &Name) -> Result<(), Failure> {
        let mut others = self.state.register.clients.values().filter(|client| client.name != *than);
        match others.any(|client| client.is_administrator()) {
            true => Ok(()),
            false => Err(Failure::new(
                Code::InvalidArgument,
                format!("{than} is the last administrator of the cluster"),
            )
            .hint("give another client the grant admin first")),
        }
    }
}

pub fn client_not_found(name: &Name) -> Failure {
    Failure::new(Code::ClientNotFound, format!("there is no client {name}"))
}
