//! All integration tests are in one binary, because each binary that links RocksDB is large.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod addresses;
mod attacks;
mod backups;
mod bad_input;
mod channels;
mod clients;
mod cluster;
mod collections;
mod command_line;
mod command_line_rules;
mod corruption;
mod cuts;
mod documents;
mod faults;
mod files;
mod full_disk;
mod guide;
mod keys;
mod links;
mod logging;
mod merges;
mod proxy;
mod replication;
mod resume;
mod scrub;
