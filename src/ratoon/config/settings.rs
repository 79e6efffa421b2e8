//! All settings in one table: meaning, type, default and range.
//!
//! The table generates the sections of [`Config`] and [`SETTINGS`]. The comments in the
//! configuration file, the environment variables and the suggestions for misspelt names derive from
//! these. `load.rs` validates settings that depend on each other.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use ratoon_model::limits::{self, GIB, MIB};
use ratoon_model::types::{Code, Failure, FeatureLevel, Release};
use serde::{Deserialize, Serialize};

pub struct Setting {
    /// `section.name`, as in the file.
    pub key: &'static str,
    /// Its meaning, with the unit.
    pub meaning: &'static str,
    /// The valid range of a number.
    pub range: Option<RangeInclusive<u64>>,
}

impl Setting {
    /// Environment variable: `RATOON_SECTION_NAME`.
    pub fn environment_name(&self) -> String {
        format!("RATOON_{}", self.key.replace('.', "_").to_uppercase())
    }
}

macro_rules! settings {
    ($(
        $(#[doc = $about:literal])* $field:ident: $Section:ident {
            $($(#[doc = $meaning:literal])* $name:ident: $type:ty = $default:expr $(, in $range:expr)?;)*
        }
    )*) => {
        $(
            $(#[doc = $about])*
            #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
            pub struct $Section {
                $($(#[doc = $meaning])* pub $name: $type,)*
            }

            impl Default for $Section {
                fn default() -> Self {
                    $Section { $($name: $default,)* }
                }
            }
        )*

        #[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
        pub struct Config {
            /// The node's data directory. Not in the file, which is inside this directory.
            #[serde(skip)]
            pub data: PathBuf,
            $($(#[doc = $about])* pub $field: $Section,)*
        }

        /// All settings, by section.
        pub static SETTINGS: &[Setting] = &[$($(Setting {
            key: concat!(stringify!($field), ".", stringify!($name)),
            meaning: concat!($($meaning),*),
            range: settings!(@range $($range)?),
        },)*)*];
    };
    (@range) => { None };
    (@range $range:expr) => { Some($range) };
}

/// Largest number of bytes in a setting; TOML integers are signed.
const BYTES_MAX: u64 = 1 << 50;

settings! {
    /// Local socket addresses.
    listen: Listen {
        /// Raft between nodes: UDP address and port.
        raft: SocketAddr = SocketAddr::from(([0, 0, 0, 0], 7400));
        /// Bulk data between nodes: UDP address and port.
        bulk: SocketAddr = SocketAddr::from(([0, 0, 0, 0], 7401));
        /// gRPC for clients: TCP address and port.
        api: SocketAddr = SocketAddr::from(([0, 0, 0, 0], 7402));
        /// The HTTP API, metrics and probes: TCP address and port. Beyond loopback, the API needs the
        /// section `http`.
        http: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7403));
        /// Idle timeout of client connections, milliseconds. HTTP and S3 get 25% more, so that a load
        /// balancer with the same timeout closes first.
        idle_ms: u64 = 60_000, in 4_000..=3_600_000;
    }

    /// The node's name, and the addresses at which others reach it. What is empty is detected.
    advertise: Advertise {
        /// host:port at which other nodes reach listen.raft.
        raft: String = String::new();
        /// host:port at which other nodes reach listen.bulk.
        bulk: String = String::new();
        /// host:port at which clients reach listen.api.
        api: String = String::new();
        /// The name that `status` shows beside the node's number; empty: the host name.
        name: String = String::new();
    }

    /// The server log.
    log: Log {
        /// critical, error, warning, info, debug or trace.
        level: LogLevel = LogLevel::Info;
        /// text or json.
        format: LogFormat = LogFormat::Text;
        /// A request that takes this long is logged with its client and its stages, milliseconds;
        /// 0: off.
        slow_request_ms: u64 = 500, in 0..=3_600_000;
    }

    /// Consensus and the Raft log.
    raft: Raft {
        /// Length of a tick, milliseconds. Must be the same on all nodes.
        tick_ms: u64 = 50, in 1..=10_000;
        /// Ticks without a message from the leader before an election.
        election_ticks: u64 = 20, in 2..=10_000;
        /// Ticks between heartbeats of the leader.
        heartbeat_ticks: u64 = 3, in 1..=10_000;
        /// Raft log kept for lagging followers, bytes. Beyond this size, the node deletes the oldest
        /// entries until about half is left. The leader keeps up to four times as much for a connected
        /// follower. For a large state, all nodes keep up to 64 times as much for an absent member.
        log_bytes_kept: u64 = 64 * MIB as u64, in 0..=BYTES_MAX;
        /// Maximum Raft log kept for nodes that receive a snapshot, bytes; the state's size if that
        /// is larger.
        pinned_log_bytes_max: u64 = GIB as u64, in MIB as u64..=BYTES_MAX;
        /// A node that receives a snapshot loses its pin after this long without progress: the Raft
        /// log is no longer kept for it. Milliseconds.
        pin_ms_max: u64 = 600_000, in 1_000..=7 * 24 * 3600 * 1000;
        /// After its start, a node refuses stale reads until it has caught up, or has run this long
        /// and knows no leader. Milliseconds; 0: it serves them immediately.
        catch_up_ms: u64 = 5_000, in 0..=365 * 24 * 3600 * 1000;
    }

    /// Snapshots and their transfer.
    snapshot: Snapshot {
        /// streaming (over the bulk channel) or embedded (small states are sent together with the
        /// Raft message).
        mode: SnapshotMode = SnapshotMode::Streaming;
        /// How this node pulls a snapshot: files (of one node), ranges (the rows that it lacks, from all
        /// members), or auto.
        method: SnapshotMethod = SnapshotMethod::Auto;
        /// Bytes of a chunk, 1 MiB to 4 MiB.
        chunk_bytes: u32 = limits::CHUNK_BYTES_DEFAULT, in limits::CHUNK_BYTES_MIN as u64..=limits::CHUNK_BYTES_MAX as u64;
        /// Snapshots kept in addition to those in use, as long as the Raft log continues from them.
        keep: usize = 2, in 1..=1_000;
        /// Parallel streams per transfer.
        streams: usize = limits::PULL_STREAMS_DEFAULT, in 1..=limits::PULL_STREAMS_MAX as u64;
    }

    /// Bulk data between nodes.
    bulk: Bulk {
        /// Limit on bulk data this node sends and receives, bytes per second; 0: none. It covers
        /// snapshots, packs, repairs, and what is sent to other clusters.
        /// `ratoon cluster transfer limit` changes it on a running node.
        bytes_per_second_max: u64 = 0, in 0..=BYTES_MAX;
    }

    /// The memory of the process.
    memory: Memory {
        /// The node sizes its caches and buffers so that it stays below this, bytes.
        bytes_max: u64 = GIB as u64, in 128 * MIB as u64..=BYTES_MAX;
    }

    /// RocksDB.
    storage: Storage {
        /// Memory for unflushed writes of the state, bytes; 0: a share of memory.bytes_max.
        memtable_bytes: usize = 0, in 0..=64 * GIB as u64;
        /// Block cache of all databases, bytes; 0: a share of memory.bytes_max.
        block_cache_bytes: usize = 0, in 0..=1024 * GIB as u64;
        /// The state is flushed when a restart would replay more Raft log than this, bytes.
        flush_log_bytes: u64 = 64 * MIB as u64, in MIB as u64..=BYTES_MAX;
        /// Disk space reserved for the Raft log: transfers and snapshots stop when less is free,
        /// bytes.
        disk_reserve_bytes: u64 = limits::DISK_RESERVE_BYTES_DEFAULT, in MIB as u64..=BYTES_MAX;
    }

    /// The content of files.
    files: Files {
        /// Content is deleted this long after its last version has left the history, milliseconds.
        grace_ms: u64 = 600_000, in 100..=7 * 24 * 3600 * 1000;
        /// An interrupted upload can be resumed for this long, milliseconds.
        upload_ms: u64 = 24 * 3600 * 1000, in 1_000..=365 * 24 * 3600 * 1000;
        /// Disk space for a cache of files that are in object stores, bytes.
        cache_bytes: u64 = 4 * GIB as u64, in 0..=BYTES_MAX;
    }

    /// The check of all replicas for corruption. The leader's settings apply.
    scrub: Scrub {
        /// From the end of one full cycle to the next, milliseconds; 0: only on request.
        every_ms: u64 = 7 * 24 * 3600 * 1000, in 0..=365 * 24 * 3600 * 1000;
        /// Limit on what each node reads, bytes per second. It also never reads for more than 5% of
        /// the time.
        bytes_per_second_max: u64 = 16 * MIB as u64, in MIB as u64..=BYTES_MAX;
    }

    /// Health conditions.
    health: Health {
        /// Upper limit on the time for which a problem must last before it is reported, or be absent
        /// before it is cleared, milliseconds.
        delay_ms_max: u64 = 30_000, in 0..=30_000;
    }

    /// The HTTP API. Its address is `listen.http`.
    http: Http {
        /// Certificate chain for HTTPS, a PEM file that is reloaded when it changes; empty: plain HTTP,
        /// which accepts access tokens only from this machine.
        certificate_file: String = String::new();
        /// Private key of that certificate, a PEM file.
        key_file: String = String::new();
        /// A proxy terminates TLS in front of this node, so HTTP and S3 serve other machines without a certificate.
        behind_tls_proxy: bool = false;
        /// The origins of the web pages that may call the API and S3, separated by commas.
        cors_origins: String = String::new();
    }

    /// The S3 endpoint.
    s3: S3 {
        /// TCP address and port; empty: there is no S3 endpoint.
        listen: String = String::new();
        /// Certificate chain for HTTPS, a PEM file; empty: plain HTTP, which serves only this machine.
        certificate_file: String = String::new();
        /// Private key of that certificate, a PEM file.
        key_file: String = String::new();
    }

    /// Membership of the cluster.
    membership: Membership {
        /// Promote learners to voters automatically once they have caught up.
        promote: bool = true;
    }

    /// How a cluster forms without `init` and join tokens, as in Kubernetes.
    bootstrap: Bootstrap {
        /// A file with a random secret that all nodes share. Anyone who has it can join, and so
        /// gets all data.
        secret_file: String = String::new();
        /// The advertise.api of all nodes, separated by commas. A listed machine without data joins the
        /// others; if all have none, the first creates the cluster.
        peers: String = String::new();
        /// The feature level of a cluster that this node creates; 0: the highest that it supports.
        feature_level: u32 = 0, in 0..=Release::THIS.levels.highest as u64;
    }
}

impl Bootstrap {
    /// The items of `peers`.
    pub fn peers(&self) -> impl Iterator<Item = &str> {
        self.peers.split(',').map(str::trim).filter(|peer| !peer.is_empty())
    }

    /// The feature level of a new cluster.
    pub fn first_level(&self) -> Result<FeatureLevel, Failure> {
        let levels = Release::THIS.levels;
        match self.feature_level {
            0 => Ok(levels.highest),
            level if levels.contains(level) => Ok(level),
            level => {
                let message = format!(
                    "bootstrap.feature_level is {level}, but this release supports {levels}"
                );
                Err(Failure::new(Code::InvalidArgument, message).hint("remove the setting"))
            }
        }
    }
}

impl Http {
    /// The items of `cors_origins`.
    pub fn origins(&self) -> impl Iterator<Item = &str> {
        self.cors_origins.split(',').map(str::trim).filter(|origin| !origin.is_empty())
    }
}

/// Minimum severity of logged messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum LogLevel {
    Critical,
    Error,
    Warning,
    Info,
    Debug,
    Trace,
}

/// Format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    Text,
    /// One JSON object per line.
    Json,
}

/// How receivers get snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SnapshotMode {
    /// Pulled over the bulk channel.
    Streaming,
    /// Small states are sent with `MsgSnapshot`.
    Embedded,
}

/// What a receiver pulls.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SnapshotMethod {
    /// The receiver chooses for each snapshot.
    Auto,
    Files,
    Ranges,
}
