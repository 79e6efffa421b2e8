//! The options with which a node starts.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ratoon_core::host::JobOptions;
use ratoon_model::types::{Addresses, Node as EnrolledNode, Register};

use crate::snapshot_io;

#[derive(Clone, Debug)]
pub struct Options {
    pub data: PathBuf,
    /// UDP listen address of the Raft endpoint.
    pub listen_raft: SocketAddr,
    /// UDP listen address of the bulk endpoint.
    pub listen_bulk: SocketAddr,
    /// Addresses at which others reach this node. The hosts `0.0.0.0` and `[::]` stand for the
    /// address that the node detects.
    pub addresses: Addresses,
    /// The seeds: the members that this node last knew of. It uses them while it has no state, or
    /// has lost its log.
    pub seeds: Vec<EnrolledNode>,
    /// The keys of the seeds.
    pub seed_keys: Arc<Register>,
    /// More addresses where nodes of the cluster may be, `host:port`.
    pub peers: Vec<String>,
    /// The file with the bootstrap secret. Machines that have the same secret get join tokens.
    pub bootstrap_secret_file: Option<PathBuf>,
    pub raft: RaftOptions,
    pub storage: ratoon_storage::Options,
    pub snapshots: snapshot_io::Options,
    pub jobs: JobOptions,
    /// Disk space for chunks from object stores.
    pub cache_bytes: u64,
    /// See `Readiness::is_starting`.
    pub catch_up_wait: Duration,
    /// See `Requests::new`.
    pub slow_request: Option<Duration>,
    pub memory: crate::MemoryPlan,
    /// The URL of the HTTP API. It is only shown in the status.
    pub http_url: String,
}

/// Timeouts and budgets of consensus; see `raft::Config`.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// The time between ticks.
    pub tick: Duration,
    /// Minimum election timeout in ticks.
    pub election_ticks: usize,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// A client's request fails with an unknown outcome after this time.
    pub request_timeout: Duration,
    /// A receiver that reports no progress for this long loses its lease.
    pub lease: Duration,
    /// A pin that is not renewed for this long is released.
    pub pin_age_max: Duration,
    /// Pins retain at most this many bytes of the log, or the size of the state if that is larger.
    pub pin_bytes_max: u64,
    /// Above this size, the log is compacted up to the entries that live followers need.
    pub log_bytes_soft: u64,
    /// Above this size, the log is compacted even if live followers still need the entries.
    pub log_bytes_hard: u64,
    /// The state is flushed after this many bytes of applied entries.
    pub flush_bytes: u64,
    /// Promote learners automatically.
    pub promote: bool,
}
