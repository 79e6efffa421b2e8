//! The runtime of one node: executes the outputs of the core, and is the host of its jobs.
//!
//! It has three threads (Raft, log, apply), tasks for the network, and the blocking pool for long
//! operations. It decides only what concerns sockets, TLS, RocksDB, the data directory and threads,
//! and how the status is shown; `docs/internals/architecture.md` has the list. Everything else is
//! decided in the core, which the simulation runs.

mod addresses;
mod administrators;
mod bulk;
mod calls;
mod channels;
mod digests;
mod disk;
mod dispatch;
mod enroll;
mod error;
mod events;
mod files;
mod handle;
mod host;
mod inbound;
mod inbox;
mod keys;
mod membership_task;
mod memory;
pub mod meters;
mod metrics;
mod offline;
mod options;
mod own_files;
mod packs;
mod peers;
mod pending;
mod process;
mod raft_thread;
mod range_staging;
mod remote;
mod runner;
mod runtimes;
mod salvage;
mod shared;
mod snapshot_io;
mod start;
mod status;
mod stop;
mod storage;
mod store_access;
mod upkeep;
mod usage;
mod workers;

pub use ratoon_core::replica::StateView;
pub use ratoon_raft::Executed;

pub use enroll::Joining;
pub use error::NodeError;
pub use files::Chunks;
pub use handle::{Handle, Health};
pub use memory::MemoryPlan;
pub use offline::{create_first, create_joiner, make_first, read_state};
pub use options::{Options, RaftOptions};
pub use peers::{CallError, Class, Inbound, Peers};
pub use process::LOST_LOG_LINES;
pub use remote::{ClientRemote, announce};
pub use runtimes::{ChannelRuntimes, spawn};
pub use snapshot_io::Options as SnapshotOptions;
pub use start::Node;
