//! Converts the names of namespaces, and clients.

use super::v1;
use crate::types::{Failure, Name, RegisteredClient};

pub fn namespace_from(text: &str) -> Result<Name, Failure> {
    Name::parse("namespace", text)
}

pub fn client_from(text: &str) -> Result<Name, Failure> {
    Name::parse("client", text)
}

impl From<&RegisteredClient> for v1::Client {
    fn from(client: &RegisteredClient) -> Self {
        let name = client.name.to_string();
        let grants = client.grants.to_texts();
        v1::Client { name, grants, disabled: client.disabled }
    }
}
