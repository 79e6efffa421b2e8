//! Tests that apply commands to a state in memory.
#![allow(clippy::unwrap_used)]

mod access_tokens;
mod clients;
mod credentials;
mod ended_grants;
mod enrollment;
mod isolation;
mod revocations;
