//! Checks the permissions of the client whose command is applied. So no write of a client takes
//! effect after it was disabled, or after its key was replaced.

use ratoon_model::types::{Code, Failure, Name, Permission, Principal};

use super::Transaction;
use super::plan::Plan;

/// Fails unless the client may change what `creator` keeps in a namespace.
pub fn require_creator_or_owner(
    tx: &Transaction<'_>,
    creator: &str,
    namespace: &Name,
) -> Result<(), Failure> {
    match &tx.client {
        Some(client) if client.name.as_str() != creator => client
            .require(namespace, Permission::Own)
            .map_err(|failure| failure.hint(format!("it belongs to the client {creator}"))),
        _ => Ok(()),
    }
}

/// Fails unless the client may execute the command now. From then on, the entry runs with the
/// permissions of this client.
pub fn authorize(tx: &mut Transaction<'_>, sender: &Principal, plan: &Plan) -> Result<(), Failure> {
    let Principal { name, key } = sender;
    let register = &tx.state.register;
    let known = register.clients.get(name).ok_or_else(|| client_not_found(name))?;
    let client = register.sender(known, key)?;
    plan.permit(&client)?;
    tx.rows.reader = Some(client.clone());
    tx.client = Some(client);
    Ok(())
}

pub fn client_not_found(name: &Name) -> Failure {
    Failure::new(Code::ClientNotFound, format!("there is no client {name}"))
}
