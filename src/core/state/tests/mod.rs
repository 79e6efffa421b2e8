//! Tests of the state machine on an in-memory store.
#![allow(clippy::unwrap_used)]

mod access_tokens;
mod branches;
mod changes;
mod chunks;
mod clients;
mod clock;
mod clone_life;
mod clones;
mod collections;
mod damage;
mod describe;
mod diffs;
mod digest;
mod disposal;
mod entries;
mod feeds;
mod gc;
mod gc_model;
mod history;
mod idempotency;
mod keyring;
mod links;
mod loads;
mod log;
mod materialize;
mod membership;
mod merges;
mod planner;
mod quotas;
mod records;
mod scans;
mod sessions;
mod space;
mod staging;
mod tokens;
