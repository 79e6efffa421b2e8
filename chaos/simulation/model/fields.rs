//! Reads the fields of a command that is known to be valid.

use std::fmt::Debug;

use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_model::codec::decode_request;
use ratoon_model::proto::{DecodeError, collection_from, revision_from, v1};
use ratoon_model::types::{CollectionName, Name, Request, Revision, Scope};

/// Fails with the error with which every replica refuses the request.
pub fn decode_valid(bytes: Bytes) -> Result<Request, DecodeError> {
    FEATURES.plan_request(bytes.clone())?;
    decode_request(bytes)
}

pub fn valid<T>(parsed: Result<T, impl Debug>) -> T {
    parsed.expect("the command was validated")
}

pub fn name_of(field: &str) -> Name {
    valid(Name::parse("name", field))
}

pub fn collection_in(field: &Option<v1::CollectionName>) -> CollectionName {
    valid(collection_from(field.clone()))
}

pub fn scope_of(field: &str) -> Scope {
    valid(field.parse())
}

pub fn revision_in(field: &Option<v1::Revision>) -> Revision {
    valid(revision_from(field.clone()))
}
