//! Stores the content of files outside the Raft log. docs/internals/packs.md explains the design.
//!
//! `ratoon_api::files`, which is re-exported here, cuts a file into *chunks*. Nodes keep these in
//! *packs*: immutable objects of several chunks.
//!
//! | to | see |
//! |---|---|
//! | store chunks | `replica.rs`, `replication.rs` |
//! | read chunks | `reading.rs` |
//! | make sure that reused chunks exist | `proof.rs` |
//! | put lost chunks back | `repair.rs` |
//! | notice that an object store is down | `stores.rs` |
//! | fetch, repair and delete packs in the background | `upkeep/` |
//! | upload or download within a node | `local.rs` |

pub mod commands;
mod conditions;
pub mod hooks;
mod local;
mod notes;
mod pipeline;
pub mod prefixes;
mod proof;
mod reading;
mod repair;
pub mod replica;
mod replication;
pub mod state;
mod stores;
pub mod tables;
pub mod upkeep;

pub use ratoon_api::files::*;

pub use local::LocalChunks;
pub use notes::PackNotes;
pub use replica::{Packs, User};
pub use state::*;
pub use stores::StoreProbes;
pub use upkeep::Upkeep;
