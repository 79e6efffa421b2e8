//! The clocks of a machine and of the cluster.

pub use crate::codec::stored::CommitTime;

/// The current time of a machine. The runtime reads it and passes it to the core.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Now {
    /// Milliseconds since an arbitrary start; never decreases. For timers.
    pub monotonic_ms: u64,
    /// Milliseconds since 1970 by the local clock; may jump. For commit times and reports.
    pub unix_ms: u64,
}
