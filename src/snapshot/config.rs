//! The settings of [`Transfers`](crate::Transfers).

use std::path::PathBuf;
use std::time::Duration;

use slog::{Discard, Logger, o};

use crate::limits::{
    CHUNK_BYTES_DEFAULT, DISK_RESERVE_BYTES_DEFAULT, PULL_STALL_TIMEOUT, PULL_STREAMS_DEFAULT,
    SOURCE_GRACE,
};
use crate::store::PinPolicy;
use crate::{ClusterId, Limiter, NodeId};

/// How the data of a snapshot reaches its receiver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TransferMode {
    /// The receiver pulls it. An offer is under 4 KiB.
    #[default]
    Streaming,
    /// A snapshot of up to 4 MiB travels inside its offer. Larger snapshots are still pulled.
    Embedded,
}

/// The settings of one node in one Raft group. Begin with [`Config::new`], and change its fields.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// The address at which other nodes reach this node. Their connectors get it with each offer.
    pub address: String,
    /// The directory for stored snapshots and unfinished pulls. It is created, and must not be
    /// shared. It belongs to the Raft log: if you delete the log, delete this directory too.
    pub directory: PathBuf,
    /// The id of the Raft group. Offers with another id are refused. Set it if groups could be
    /// mixed up.
    pub cluster: ClusterId,
    /// How snapshots reach their receivers. Default: streaming.
    pub mode: TransferMode,
    /// Whether the state machine never changes the file with this name, like an SST file. Such
    /// files are hard-linked instead of copied, and hashed once. Default: no file is immutable.
    pub is_immutable: fn(&str) -> bool,
    /// The directory of the live state. A file is not pulled if this directory has one with the
    /// same name and content.
    pub reuse_from: Option<PathBuf>,
    /// Limits what this node sends. Default: no limit.
    pub sending: Limiter,
    /// Limits what this node receives. Default: no limit.
    pub receiving: Limiter,
    /// Which snapshots are kept. Default: the two newest, and those that were pulled in the last
    /// ten minutes.
    pub retention: PinPolicy,
    /// Disk space to leave free, bytes. Default: 256 MiB.
    pub reserve_bytes: u64,
    /// The unit of checksums in new snapshots, 1 to 4 MiB. Default: 1 MiB.
    pub chunk_bytes: u32,
    /// Parallel streams of a pull, 1 to 16. Default: 4.
    pub streams: usize,
    /// How long a connection may be silent before it is replaced. Default: 15 s.
    pub stall_timeout: Duration,
    /// How long a pull waits for an unreachable source before it takes another offer. Default: 60 s.
    pub source_timeout: Duration,
    /// The logger. Default: nothing is logged.
    pub logger: Logger,
}

impl Config {
    /// The defaults, for a node that others reach at `address`.
    pub fn new(node: NodeId, address: impl Into<String>, directory: impl Into<PathBuf>) -> Config {
        Config {
            node,
            address: address.into(),
            directory: directory.into(),
            cluster: ClusterId::default(),
            mode: TransferMode::default(),
            is_immutable: |_| false,
            reuse_from: None,
            sending: Limiter::default(),
            receiving: Limiter::default(),
            retention: PinPolicy { pinned_bytes_max: u64::MAX, ..PinPolicy::default() },
            reserve_bytes: DISK_RESERVE_BYTES_DEFAULT,
            chunk_bytes: CHUNK_BYTES_DEFAULT,
            streams: PULL_STREAMS_DEFAULT,
            stall_timeout: PULL_STALL_TIMEOUT,
            source_timeout: SOURCE_GRACE,
            logger: Logger::root(Discard, o!()),
        }
    }

    /// Names the first setting that is out of range.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        use crate::limits::{
            ADDRESS_BYTES_MAX, CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, PULL_STREAMS_MAX,
        };
        let timeouts = Duration::from_millis(100)..=Duration::from_secs(365 * 24 * 3600);
        if !(1..=ADDRESS_BYTES_MAX).contains(&self.address.len()) {
            Err("address must have 1 to 255 bytes")
        } else if !(CHUNK_BYTES_MIN..=CHUNK_BYTES_MAX).contains(&self.chunk_bytes) {
            Err("chunk_bytes must be 1 to 4 MiB")
        } else if !(1..=PULL_STREAMS_MAX).contains(&self.streams) {
            Err("streams must be 1 to 16")
        } else if !timeouts.contains(&self.stall_timeout)
            || !timeouts.contains(&self.source_timeout)
        {
            Err("a timeout must be between 100 ms and a year")
        } else {
            Ok(())
        }
    }
}
