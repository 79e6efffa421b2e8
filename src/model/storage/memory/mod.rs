//! In-memory fakes of the storage, for the simulation.
//!
//! They do what real storage may do in the worst case: flush early, or lose all or a part of what
//! was not flushed or synced. Every choice comes from a seed that the caller passes. Otherwise they
//! behave exactly like the real implementations; one test suite runs against both.

mod fuse;
mod log;
mod map;
mod state;
mod storage;

pub use fuse::Fuse;
pub use log::MemoryLog;
pub use state::{Flip, MemoryCheckpoint, MemoryState};
pub use storage::{MemoryDirectory, MemoryStorage};
