//! Tests that apply commands to a state in memory.
#![allow(clippy::unwrap_used)]

pub(crate) mod accounting;
pub(crate) mod quotas;
