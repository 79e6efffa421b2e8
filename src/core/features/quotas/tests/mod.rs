//! Tests that apply commands to a state in memory.
#![allow(clippy::unwrap_used)]

pub mod accounting;
pub mod quotas;
