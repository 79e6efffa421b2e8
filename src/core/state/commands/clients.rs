//! Commands on the registered clients.

use super::{Plan, Rules, hash_from};
use crate::proto::internal::v1::{CreateClient, DropClient, UpdateClient};
use crate::proto::{DecodeError, client_from};
use crate::state::audit::Audit;
use crate::types::{Grants, RegisteredClient};

pub fn create_client(message: CreateClient) -> Result<Plan, DecodeError> {
    let client = RegisteredClient {
        name: client_from(&message.name)?,
        key: hash_from("key's hash", &message.key)?,
        grants: Grants::parse(&message.grants)?,
        disabled: false,
    };
    Ok(Rules::admin()
        .audit(Audit::access("create client", format!("{} with {}", client.name, client.grants)))
        .call(move |execution| execution.create_client(client)))
}

pub fn update_client(message: UpdateClient) -> Result<Plan, DecodeError> {
    let name = client_from(&message.name)?;
    let key = message.key.map(|key| hash_from("key's hash", &key)).transpose()?;
    let grants = message.grants.map(|list| Grants::parse(&list.grants)).transpose()?;
    let disabled = message.disabled;

    let new_grants = grants.as_ref().map(|grants| format!(" with {grants}")).unwrap_or_default();
    let new_key = if key.is_some() { " with a new key" } else { "" };
    let new_state = match disabled {
        Some(true) => " disabled",
        Some(false) => " enabled",
        None => "",
    };
    Ok(Rules::admin()
        .audit(Audit::access("update client", format!("{name}{new_grants}{new_key}{new_state}")))
        .call(move |execution| execution.update_client(&name, key, grants, disabled)))
}

pub fn drop_client(message: DropClient) -> Result<Plan, DecodeError> {
    let name = client_from(&message.name)?;
    Ok(Rules::admin()
        .audit(Audit::access("drop client", &name))
        .call(move |execution| execution.drop_client(&name)))
}
