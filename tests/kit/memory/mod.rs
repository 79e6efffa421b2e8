//! In-memory clusters, for unit tests and for drills of the simulation. Their entries are applied
//! immediately, and their clock jumps to the next timer.

mod machine;
mod node;
mod objects;

pub use machine::{Executor, Machine};
pub use node::MemoryHost;
pub use objects::{MemoryObjects, Outage};
