//! Converts between protobuf messages and the types of this crate. It includes `ratoon_api::proto`.
//!
//! A conversion from a message validates it. Commands stay messages: `store/commands` validates them.

mod bounded;
mod builders;
mod commands;
pub mod fields;
pub mod keyring;
mod names;
mod node_messages;

#[cfg(test)]
mod tests;

pub use ratoon_api::proto::*;

pub use crate::messages::internal;
pub use bounded::decode_bounded;
pub use names::{client_from, namespace_from};
pub use node_messages::addresses_from;
