//! State shared by all parts of a running node.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use ratoon_core::admin::CertificateCache;
use ratoon_core::features::files::PackNotes;
use ratoon_core::host::JobState;
use ratoon_core::replica::{AddressBook, CommitClock, Live, Probes, SeenTransfers, Task};
use ratoon_model::proto::internal::v1::LineageRecord;
use ratoon_model::types::{Failure, Index, Instant, Keyring, Node, NodeId, Term};
use ratoon_net::{ApiCertificate, Identity, ServedCertificate};
use ratoon_raft::{Core, RaftStatus};
use ratoon_storage::StateDb;
use slog::Logger;
use tokio::sync::{mpsc, watch};

use super::channels::Channels;
use super::digests::Digests;
use super::inbox::{Clock, Inbox};
use super::peers::Peers;
use super::pending::PendingRequests;
use super::storage::NodeStorage;
use super::{NodeError, Options};
use crate::bulk::Transport;
use crate::meters::{Requests, Timeline};
use crate::snapshot_io::Snapshots;

pub(super) use ratoon_core::replica::not_ready;

/// The shared state of a node. There is one per node, behind an `Arc`.
pub(super) struct Shared {
    pub logger: Logger,
    pub options: Options,
    pub identity: Identity,
    pub identity_files: ratoon_storage::PinnedFiles,
    pub storage: NodeStorage,
    pub databases: ratoon_storage::Shared,
    pub live: Arc<Live<StateDb>>,
    pub digests: Arc<Digests>,
    pub commit_clock: Arc<CommitClock>,
    pub jobs: JobState,
    pub files: super::files::Files,
    pub salvage: super::salvage::Salvage,
    pub pending: PendingRequests,
    pub requests: Arc<Requests>,
    pub timeline: Timeline,
    pub inbox: Inbox,
    pub peers: Peers,
    pub bulk: Arc<Transport>,
    pub channels: Channels,
    pub snapshots: Snapshots,
    pub seen_transfers: parking_lot::Mutex<SeenTransfers>,
    pub probes: parking_lot::Mutex<Probes>,
    /// Whether the node has announced a planned stop.
    pub is_stopping: AtomicBool,
    pub published: watch::Sender<Published>,
    /// The applied index of `published`, whose other fields change with every read. Long polls wait here.
    pub applied_index: watch::Sender<Index>,
    pub nodes: watch::Sender<Vec<Node>>,
    /// `Core::lineage`, as of the last tick.
    pub lineage: watch::Sender<LineageRecord>,
    pub addresses: Arc<AddressBook>,
    /// The keyring of `live`, for the endpoints.
    pub keyring: watch::Sender<Arc<Keyring>>,
    /// The certificates of the listeners for HTTP and S3.
    pub certificates: parking_lot::Mutex<Vec<Arc<ServedCertificate>>>,
    pub api_certificate: CertificateCache<ApiCertificate>,
    /// The first error sent here stops the node.
    pub failures: mpsc::UnboundedSender<NodeError>,
    pub runtime: tokio::runtime::Handle,
    pub clock: Clock,
}

/// The part of the core's status that the Raft thread publishes.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Published {
    pub raft_status: RaftStatus,
    pub first_index: Index,
    pub last_index: Index,
    pub commit_index: Index,
    /// The index and the term of the last committed entry.
    pub last_committed: (Index, Term),
    pub applied_index: Index,
    pub flushed_index: Index,
    pub log_bytes: u64,
    /// This node's data may grow by this many bytes before its disk reaches the reserve.
    pub spare_disk_bytes: u64,
    /// See `Core::caught_up_at`.
    pub caught_up_at: Option<Instant>,
    /// Highest log index known to be replicated to each member; empty unless this node leads.
    pub matched: Vec<(NodeId, Index)>,
    /// See `Core::silent_members`.
    pub silent_members: Vec<NodeId>,
    /// See `Core::sync_latency`.
    pub sync_latency: Option<Duration>,
    /// See `Core::clock_ahead_ms`.
    pub clock_ahead_ms: i64,
}

impl Published {
    pub fn of(core: &Core) -> Self {
        let (first_index, last_index) = core.log_range();
        Published {
            raft_status: core.status().clone(),
            first_index,
            last_index,
            commit_index: core.commit_index(),
            last_committed: core.last_committed(),
            applied_index: core.applied_index(),
            flushed_index: core.flushed_index(),
            log_bytes: core.log_bytes(),
            spare_disk_bytes: core.spare_disk_bytes(),
            caught_up_at: core.caught_up_at(),
            matched: core.matched_indexes(),
            silent_members: core.silent_members(),
            sync_latency: core.sync_latency(),
            clock_ahead_ms: core.clock_ahead_ms(),
        }
    }
}

impl Shared {
    pub fn pack_notes(&self) -> &PackNotes {
        self.jobs.notes.get()
    }

    pub fn id(&self) -> NodeId {
        self.identity.node()
    }

    /// Fails if a peer was removed. Its connections are closed, but its messages may still be queued.
    pub fn refuse_removed(&self, peer: NodeId) -> Result<(), Failure> {
        self.keyring.borrow().refuse_removed(peer)
    }

    /// Runs a task for the core and reports its result. Blocks.
    pub fn run(&self, task: &Task) {
        let replica = &self.snapshots.replica;
        let now = self.clock.now().instant;
        match task.run(&self.storage, &self.live, replica, now) {
            Ok(Some(input)) => self.inbox.report(input),
            Ok(None) => {}
            Err(error) => self.fail(error),
        }
    }

    /// Stops the node because the cluster has removed it.
    pub fn end_removed(&self) {
        if let Err(error) = self.storage.data.mark_removed() {
            // The next start learns of the removal from the other nodes.
            slog::warn!(self.logger, "the removal could not be recorded"; "error" => %error);
        }
        self.fail(NodeError::Removed);
    }

    /// Stops the node because of `error`.
    pub fn fail(&self, error: impl Into<NodeError>) {
        if self.failures.send(error.into()).is_err() {
            // The node is already stopping.
        }
    }
}
