//! Tests that apply commands to a state in memory.
#![allow(clippy::unwrap_used)]

mod accounting;
mod loans;
mod quotas;
