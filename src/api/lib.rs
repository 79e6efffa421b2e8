//! What the clients and the nodes of ratoon share: messages, names, failures, limits, and the
//! chunks of files. It performs no I/O, and depends on neither Raft nor a database.

pub mod backoff;
pub mod diff;
pub mod documents;
pub mod fault;
pub mod files;
pub mod in_flight;
pub mod limits;
pub mod objects;
pub mod panics;
pub mod parse;
pub mod proto;
pub mod retry;
pub mod rpc;
#[doc(hidden)]
pub mod testing;
pub mod types;

/// Messages of the public API, generated from `proto/ratoon/v1`.
#[allow(missing_docs, clippy::all)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/ratoon.v1.rs"));
}
