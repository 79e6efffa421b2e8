//! Tests of the state machine on an in-memory store.
#![allow(clippy::unwrap_used)]

mod change_log;
mod clock;
mod clone_life;
mod clones;
mod collections;
mod corruption;
mod deleted_ranges;
mod describe;
mod disposal;
mod entries;
mod expiries;
mod feature_level;
mod gc;
mod gc_model;
mod hiding;
mod history;
mod idempotency;
mod keyring;
mod materialize;
mod membership;
mod planner;
mod records;
mod scans;
mod sessions;
mod shortcuts;
mod tokens;
mod windows;
