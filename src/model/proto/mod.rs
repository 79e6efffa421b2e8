//! Converts between protobuf messages and the types of this crate. It includes `ratoon_api::proto`.
//!
//! A conversion from a message validates it. Commands stay messages: `store/commands` validates them.

mod bounded;
mod builders;
mod commands;
pub mod fields;
pub mod keyring;
mod membership;
mod names;

#[cfg(test)]
mod tests;

pub use ratoon_api::proto::*;

pub use crate::messages::internal;
pub use bounded::decode_bounded;
pub use membership::addresses_from;
pub use names::{client_from, namespace_from};
