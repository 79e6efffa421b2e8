//! Generated protobuf messages, and their conversions to and from the types of this crate.
//!
//! A conversion from a message validates it. The API converts requests, and every node converts the
//! entries of the log.

mod changes;
mod commands;
mod common;
mod entry;
mod error;
mod failure;
pub mod fields;
mod json;
mod membership;
mod reads;
mod records;
mod reply;

#[cfg(test)]
mod tests;

pub use changes::decode_bounded;
pub use commands::{WriteRequest, client_from, namespace_from};
pub use common::{
    collection_from, consistency_from, cursor_from, moment_from, session_from, settings_from,
};
pub use error::DecodeError;
pub use failure::{failure_from_proto, failure_to_proto};
pub use membership::{addresses_from, check_address};
pub use records::keys_from;

/// Messages of the public API.
#[allow(missing_docs, clippy::all)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/ratoon.v1.rs"));
}

/// Messages between nodes, and entries of the log.
pub mod internal {
    #[allow(missing_docs, clippy::all)]
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/ratoon.internal.v1.rs"));
    }
}
