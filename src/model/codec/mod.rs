//! Encoding of the domain types: protobuf for other nodes, bincode with a version byte for this
//! node. Decoding never trusts lengths and never panics.

pub mod bulk;
mod entry;
pub mod frame;
mod install_plan;
pub mod keys;
pub mod local;
pub mod peer;
pub mod rows;
pub mod versions;

#[cfg(test)]
mod fuzz;

pub use crate::proto::DecodeError;
pub use entry::{
    changes_client, decode_entry, decode_request, encode_entry, encode_request, sender_of,
};
pub use install_plan::{INSTALL_PLAN_BYTES_MAX, decode_install_plan, encode_install_plan};
