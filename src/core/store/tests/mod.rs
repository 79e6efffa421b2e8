//! Tests of the state machine on an in-memory store.
#![allow(clippy::unwrap_used)]

mod bounds;
mod changes;
mod clock;
mod clone_life;
mod clones;
mod collections;
mod corruption;
mod describe;
mod disposal;
mod entries;
mod expiries;
mod floods;
mod gc;
mod gc_model;
mod history;
mod idempotency;
mod keyring;
pub mod keys;
mod log;
mod materialize;
mod membership;
mod namesakes;
mod numbers;
mod planner;
mod records;
mod scans;
mod sessions;
mod sources;
mod staging;
mod tokens;
pub(crate) mod visibility;
