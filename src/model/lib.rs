//! What all parts of a node share: ids, commands, the formats of stored data and of messages, and the
//! traits of storage. It decides nothing, and performs no I/O.

mod clock;
pub mod codec;
pub mod empty_ranges;
pub mod hasher;
pub mod kv;
pub mod limits;
pub mod log;
pub mod log_bounds;
pub mod manifest;
mod messages;
pub mod pack;
pub mod proto;
pub mod row_range;
pub mod storage;
pub mod types;
