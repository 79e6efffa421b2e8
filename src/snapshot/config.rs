//! The settings of [`Transfers`](crate::Transfers).

use std::fmt::{self, Display};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ratoon_snapshot_proto::limits::{
    CHUNK_BYTES_DEFAULT, CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, DISK_RESERVE_BYTES_DEFAULT,
    PIN_IDLE_MAX, PULL_STALL_TIMEOUT, PULL_STREAMS_DEFAULT, PULL_STREAMS_MAX,
    SNAPSHOTS_KEPT_DEFAULT, SOURCE_GRACE,
};

use crate::store::SnapshotStore;
use crate::{ClusterId, Limiter};

/// The address of a source has 255 bytes at most, and includes a ticket.
const ADDRESS_BYTES_MAX: usize = 200;

/// How the data of a snapshot reaches its receiver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum TransferMode {
    /// The receiver pulls it. An offer is under 4 KiB.
    #[default]
    Streaming,
    /// A small snapshot travels inside its first offer. Larger snapshots, and those in a bucket,
    /// are still pulled.
    Embedded {
        /// The most bytes of files to embed. More than 4 MiB are never embedded.
        bytes_max: u64,
    },
}

/// What [`Transfers::restore`](crate::Transfers::restore) does with the files that are not immutable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum RestoreMode {
    /// It copies them, and the snapshot stays in the store. A pull waits until the disk has room for
    /// that copy, too.
    #[default]
    Copy,
    /// It moves them, and the snapshot leaves the store. The restored files are then its only copy.
    /// Also choose this if you never restore, and only read snapshots with
    /// [`Snapshot::open`](crate::Snapshot::open): a pull then needs no room for a copy.
    Move,
}

/// The settings of one node in one Raft group. Begin with [`Config::new`], and change its fields.
#[derive(Clone)]
#[non_exhaustive]
pub struct Config {
    /// This node. See [`node_id`] if your ids are not numbers.
    pub node: u64,
    /// The address at which other nodes reach this node. Their connectors get it with each offer.
    pub address: String,
    /// The directory for unfinished pulls, and by default for the stored snapshots. It is created, and
    /// must not be shared. It belongs to the Raft log: if you delete the log, delete this directory too.
    pub directory: PathBuf,
    /// Where finished snapshots are kept. Default: in `directory`.
    pub store: Option<Arc<dyn SnapshotStore>>,
    /// The id of the Raft group. Offers with another id are refused. Set it if groups could be
    /// mixed up.
    pub cluster: ClusterId,
    /// How snapshots reach their receivers. Default: streaming.
    pub mode: TransferMode,
    /// How snapshots become the live state. Default: by a copy.
    pub restore: RestoreMode,
    /// Whether the state machine never changes the file with this name, like an SST file. Such
    /// files are hard-linked instead of copied, and hashed once. Default: no file is immutable.
    pub is_immutable: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    /// The directory of the live state. What a file there has in common with the file of the same name
    /// in a snapshot is not pulled. It may change at any time.
    ///
    /// A hostile leader can find out what these files contain, so keep nothing here that is not the
    /// state of this group. Only [`directory`](Self::directory) is left out.
    pub reuse_from: Option<PathBuf>,
    /// Limits what this node sends. Default: no limit.
    pub sending: Limiter,
    /// Limits what this node receives. Default: no limit.
    pub receiving: Limiter,
    /// How many snapshots are kept besides those in use, at least 1. Those that the log no longer
    /// continues are removed anyway. Default: 2.
    pub keep: usize,
    /// How long a receiver that takes no new data keeps its snapshot and the log. Default: 10 minutes.
    pub idle_timeout: Duration,
    /// Disk space to leave free, bytes. Default: 256 MiB.
    pub reserve_bytes: u64,
    /// The unit of checksums in new snapshots, 1 to 4 MiB. Default: 1 MiB.
    pub chunk_bytes: u32,
    /// Parallel streams of a pull, 1 to 16. Default: 4.
    pub streams: usize,
    /// How long a connection may be silent before it is replaced. Default: 15 s.
    pub stall_timeout: Duration,
    /// How long a pull waits for an unreachable source if a change to another snapshot would lose most
    /// of its data. Otherwise it changes after two seconds. Default: 60 s.
    pub source_timeout: Duration,
}

impl Config {
    /// The defaults, for a node that others reach at `address`.
    pub fn new(node: u64, address: impl Into<String>, directory: impl Into<PathBuf>) -> Config {
        Config {
            node,
            address: address.into(),
            directory: directory.into(),
            store: None,
            cluster: ClusterId::default(),
            mode: TransferMode::default(),
            restore: RestoreMode::default(),
            is_immutable: Arc::new(|_| false),
            reuse_from: None,
            sending: Limiter::default(),
            receiving: Limiter::default(),
            keep: SNAPSHOTS_KEPT_DEFAULT,
            idle_timeout: PIN_IDLE_MAX,
            reserve_bytes: DISK_RESERVE_BYTES_DEFAULT,
            chunk_bytes: CHUNK_BYTES_DEFAULT,
            streams: PULL_STREAMS_DEFAULT,
            stall_timeout: PULL_STALL_TIMEOUT,
            source_timeout: SOURCE_GRACE,
        }
    }

    /// Names the first setting that is out of range.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let timeouts = Duration::from_millis(100)..=Duration::from_secs(365 * 24 * 3600);
        let all = [self.stall_timeout, self.source_timeout, self.idle_timeout];
        if !(1..=ADDRESS_BYTES_MAX).contains(&self.address.len()) {
            Err("address must have 1 to 200 bytes")
        } else if !(CHUNK_BYTES_MIN..=CHUNK_BYTES_MAX).contains(&self.chunk_bytes) {
            Err("chunk_bytes must be 1 to 4 MiB")
        } else if !(1..=PULL_STREAMS_MAX).contains(&self.streams) {
            Err("streams must be 1 to 16")
        } else if self.keep == 0 {
            Err("keep must be at least 1")
        } else if !all.iter().all(|timeout| timeouts.contains(timeout)) {
            Err("a timeout must be between 100 ms and a year")
        } else {
            Ok(())
        }
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("node", &self.node)
            .field("address", &self.address)
            .field("directory", &self.directory)
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

/// The number by which this crate knows a node whose id is of any type: the id itself if it is shown as
/// a number, and otherwise a hash of how it is shown.
///
/// ```
/// use ratoon_snapshot::node_id;
///
/// assert_eq!(node_id(&7_u32), 7);
/// assert_ne!(node_id("paris"), node_id("rome"));
/// ```
pub fn node_id(id: &(impl Display + ?Sized)) -> u64 {
    let shown = id.to_string();
    let number = shown.parse().ok().filter(|number: &u64| number.to_string() == shown);
    number.unwrap_or_else(|| hash(shown.as_bytes()))
}

pub(crate) fn hash(bytes: &[u8]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(bytes).as_bytes();
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}
