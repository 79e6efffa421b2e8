//! What a node stores: the state, the Raft log, snapshots and packs, in its data directory.
//!
//! Besides the migration, it is the only crate that uses RocksDB. `StateDb` implements `StateStorage`, and `RaftLog` implements
//! `LogStorage`; `ratoon_model::storage::memory` contains in-memory fakes of both for the
//! simulation. Their calls block and belong on the log, apply and blocking threads. This crate does
//! not interpret the content of Raft entries, and knows only the few rows of `ratoon_model::codec`.

pub mod checkpoint;
mod data_dir;
mod database_files;
pub mod durable_file;
mod join_records;
mod lineage_file;
mod migrated;
mod newest_versions;
pub mod objects;
mod open_files;
mod options;
mod pinned_files;
mod raft_log;
mod recovery;
mod remains;
mod reserve;
mod rocksdb_error;
mod salvage;
pub mod set_aside;
mod shared_view;
mod state_db;
mod state_view;
mod value_files;
mod values;
mod witness;

#[cfg(test)]
mod tests;

pub use data_dir::{DataDir, LAYOUT_LEVEL, free_bytes};
pub use join_records::JoinRecords;
pub use open_files::{open_files_max, raise_open_files_max};
pub use options::{Options, Shared};
pub use pinned_files::PinnedFiles;
pub use raft_log::{RaftLog, TORN_FILE, replace as corrupt_log};
pub use recovery::{
    RecoveryDirectory, is_swap_due, is_undo_due, last_old_node, last_undone_node, mark_as_node,
    undo_recovery,
};
pub use remains::Remains;
pub use reserve::Reserve;
pub use rocksdb_error::rocksdb_error;
pub use state_db::{LiveFile, MemoryUse, StateDb};
pub use state_view::LatestView;
pub use witness::Witness;
