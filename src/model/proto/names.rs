//! Converts the names of namespaces and clients.

use crate::types::{Failure, Name};

pub fn namespace_from(text: &str) -> Result<Name, Failure> {
    Name::parse("namespace", text)
}

pub fn client_from(text: &str) -> Result<Name, Failure> {
    Name::parse("client", text)
}
