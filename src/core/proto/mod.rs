//! Converts between protobuf messages and the types of this crate. It includes `ratoon_api::proto`.
//!
//! A conversion from a message validates it. The API converts requests, and every node converts the
//! entries of the log.

mod changes;
mod commands;
mod entry;
pub mod fields;
pub(crate) mod keyring;
mod membership;
mod reply;

#[cfg(test)]
mod tests;

pub use ratoon_api::proto::*;

pub use crate::messages::internal;
pub use changes::decode_bounded;
pub use commands::{client_from, namespace_from};
pub use membership::addresses_from;
