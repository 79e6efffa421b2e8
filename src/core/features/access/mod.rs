//! Who may do what: clients, their credentials and grants, and the guests of clones.

pub mod access_tokens;
pub mod clients;
pub(crate) mod commands;
pub mod guests;
pub(super) mod hooks;
pub mod isolation;
pub mod s3_keys;
#[cfg(test)]
mod tests;

pub use access_tokens::access_tokens;
pub use s3_keys::s3_client;
