//! All integration tests are in one binary, because each binary that links RocksDB is large.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod cluster;
mod data;
mod docs;
mod durability;
mod formats;
mod interfaces;
mod operations;
mod replication;
mod security;
mod snapshots;
mod support;
