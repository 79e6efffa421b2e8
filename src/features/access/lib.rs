//! Who may do what: clients, their credentials and grants, and the guests of clones.

pub mod access_tokens;
pub(crate) mod clients;
pub mod commands;
pub(crate) mod ended_grants;
pub mod enrollment;
pub mod guests;
pub mod hooks;
pub(crate) mod isolation;
pub mod revocations;
pub mod s3_keys;
pub mod tables;

pub use access_tokens::access_tokens;
pub use clients::describe_client;
pub use s3_keys::s3_client;
