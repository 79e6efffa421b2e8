//! A machine: its disk, which survives crashes, and its process, which does not.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use ratoon_core::admin::CertificateCache;
use ratoon_core::features::integrity::ScrubAnswer;
use ratoon_core::replica::calls::{Forwarding, Known};
use ratoon_core::replica::{
    AddressBook, CommitClock, Dialler, Dispatcher, Live, MembershipWatch, PeerChannels, SeedKeeper,
    Snapshots, Task,
};
use ratoon_model::storage::memory::{MemoryCheckpoint, MemoryState, MemoryStorage};
use ratoon_model::storage::{Generations, Storage};
use ratoon_model::types::{
    Index, Instant, Issued, Node, NodeId, NodeKey, Now, Pin, Register, SnapshotId, UnixTime,
};
use ratoon_raft::{Condition, Core, Input, Offer, RequestId};
use ratoon_snapshot_io::store::{Catalog, DigestCache, MemorySnapshotStore};
use ratoon_snapshot_proto::manifest::Manifest;
use ratoon_snapshot_proto::staging::DiskQueue;

use super::bulk_receiver::BulkReceiver;
use super::bulk_sender::BulkSender;
use super::calls::Origin;
use super::jobs::Jobs;
use super::old_disks::OldDisk;
use super::rot::Taint;
use super::staging::Staging;
use super::workers::{Worker, Workers};
use super::{Ask, EPOCH_MS};
use crate::world::Reply;

pub struct Machine {
    pub disk: Disk,
    pub old_disk: Option<OldDisk>,
    pub process: Option<Process>,
    /// Number of boots so far, which identifies the current process.
    pub life: u64,
    /// Number of times that its address has changed.
    pub moves: u64,
    /// The process is suspended until this time.
    pub paused_until_us: u64,
    /// Number of requests that arrived during the pause. They are delivered together at its end.
    pub delayed_requests: u64,
    /// When the delayed requests arrive. Unlike the pause, this is not cancelled by a crash.
    pub delayed_until_us: u64,
    /// Until this time, each write to the log takes much longer.
    pub slow_until_us: u64,
    /// The extra time of each write of entries to the log.
    pub slow_append_us: u64,
    /// Offset of the wall clock.
    pub skew_ms: i64,
    /// Microseconds between two ticks of this machine.
    pub tick_us: u64,
    /// The node has learned that it was removed from the cluster, or the machine is lost: it never
    /// boots again.
    pub is_retired: bool,
    /// The machine was destroyed with all its data.
    pub is_lost: bool,
    /// The node has learned that another cluster has taken over.
    pub is_replaced: bool,
    /// Time of the next boot, if one is scheduled.
    pub boots_at_us: Option<u64>,
}

/// The data that survives a crash.
pub struct Disk {
    /// The Raft log, and the generations of the state.
    pub data: MemoryStorage,
    pub store: Arc<Catalog>,
    pub store_content: Arc<MemorySnapshotStore>,
    /// Content of the snapshots in the store.
    pub snapshots: BTreeMap<SnapshotId, Arc<Stored>>,
    /// Digests of files in earlier snapshots.
    pub digests: DigestCache,
    /// Corrupt bytes of stored snapshots: snapshot, part, and offset in the part.
    pub flipped_bits: BTreeSet<(SnapshotId, u32, u64)>,
    pub staging: Staging,
    /// The members that this node last knew of.
    pub seeds: BTreeSet<NodeId>,
    /// The keys that it knew then.
    pub seed_keys: Arc<Register>,
    /// Its own key, and the keys of its sponsors.
    pub chain: Vec<NodeKey>,
    pub taint: Taint,
    /// The disk was rolled back, and its node does not know that yet.
    pub is_old_copy: bool,
}

pub struct Stored {
    pub offer: Offer,
    pub manifest: Manifest,
    pub encoded: bytes::Bytes,
    /// Contents of the parts.
    pub parts: Vec<bytes::Bytes>,
    pub checkpoint: MemoryCheckpoint,
}

/// The state that a crash destroys.
pub struct Process {
    pub core: Core,
    pub inbox: VecDeque<Input>,
    pub wake_pending: bool,
    pub workers: Workers,
    pub live: Arc<Live<MemoryState>>,
    pub snapshots: Arc<Snapshots<MemoryStorage>>,
    /// The dispatcher; `None` while it runs.
    pub dispatcher: Option<Dispatcher<MemoryStorage>>,
    pub nodes: Vec<Node>,
    /// The pins that were last reported to the core.
    pub known_pins: Vec<Pin>,
    /// The nodes that were last reported to the core. They are ahead of `nodes` while a repaired
    /// state waits for the log.
    pub known_nodes: Vec<Node>,
    pub book: Arc<AddressBook>,
    /// Where the transport connects to each node.
    pub addresses: BTreeMap<NodeId, String>,
    pub connections: BTreeMap<NodeId, Connection>,
    pub channels: BTreeMap<NodeId, PeerChannels>,
    pub seed_keeper: SeedKeeper,
    pub pending: BTreeMap<RequestId, Waiting>,
    pub next_request_id: RequestId,
    /// Calls in progress: the called node, and what its response is for.
    pub calls: BTreeMap<u64, (NodeId, CallFor)>,
    pub membership: MembershipWatch,
    pub commit_clock: CommitClock,
    /// Pulls snapshots from other nodes.
    pub bulk: BulkReceiver,
    /// Serves snapshots to other nodes.
    pub source: BulkSender,
    /// Retention runs in progress.
    pub retentions: u32,
    pub api: Api,
    /// The background jobs; `None` only during the boot.
    pub jobs: Option<Jobs>,
}

/// Per-process state for the operator's requests.
#[derive(Default)]
pub struct Api {
    pub certificate: CertificateCache<Issued>,
    pub has_issued: bool,
    /// The last attempt that has arrived.
    pub attempt: Option<u64>,
}

/// The transport to one peer. Only a change of its address closes the connection: crashes and
/// partitions just lose messages.
#[derive(Default)]
pub struct Connection {
    pub dialler: Dialler,
    /// The address at which the peer has responded, and since when.
    pub established: Option<(String, u64)>,
    pub next_attempt_us: u64,
}

/// A request that waits for the core's response.
pub struct Waiting {
    pub origin: Origin,
    pub ask: Ask,
    /// For a read: the last entry that any node knew as committed when the core got the read.
    pub committed: u64,
}

/// What the response to a call is for.
pub enum CallFor {
    /// Requests that this node has forwarded.
    Clients(Forwarding),
    /// This node's maintenance of its own membership.
    Membership,
    Scrub(Reply<ScrubAnswer>),
}

/// An event inside a process.
#[derive(Debug)]
pub enum MachineEvent {
    Tick,
    Wake,
    /// `Core::wake_at` is due, unless the core has changed it.
    Timeout(Instant),
    Step(Worker),
    Task(Task),
    BuildSnapshot,
    PrepareSnapshot(SnapshotId),
    CallTimeout(u64),
    WatchMembership,
    ReceiverTimer,
    SenderTimer,
    StagingDone(DiskQueue),
    OpenStored(SnapshotId),
    CheckStored(SnapshotId, u32),
}

impl Machine {
    /// The time shown by this machine's clock.
    pub fn now(&self, now_us: u64) -> Now {
        let monotonic_ms = now_us / 1000;
        let unix_ms = (EPOCH_MS + monotonic_ms).saturating_add_signed(self.skew_ms);
        Now { instant: Instant::from_millis(monotonic_ms), unix: UnixTime::from_millis(unix_ms) }
    }

    /// The end of the current pause, if there is one.
    pub fn paused_until(&self, now_us: u64) -> Option<u64> {
        (self.paused_until_us > now_us).then_some(self.paused_until_us)
    }

    /// Whether the node waits for a refill, or will once it has heard from another.
    pub fn needs_refill(&self) -> bool {
        self.disk.is_old_copy || matches!(self.disk.data.directory().log_loss(), Ok(Some(_)))
    }

    /// The process, which must be running.
    pub fn alive(&mut self) -> &mut Process {
        self.process.as_mut().expect("events of a dead process are dropped")
    }
}

impl Process {
    /// What the node reports to others while it knows no leader.
    pub fn known(&self) -> Known {
        Known { addresses: self.book.all(), committed: self.core.last_committed() }
    }

    /// Like `known`, for an exchange that this node begins.
    pub fn known_with_candidate(&self) -> Known {
        Known { addresses: self.book.all_with_candidate(), ..self.known() }
    }

    /// The applied index; None if the node drops the entries that it has yet to apply.
    pub fn applying(&self) -> Option<Index> {
        (self.live.health.condition() != Condition::Frozen).then(|| self.core.applied_index())
    }

    /// Registers a request for which the core will return a response.
    pub fn add_request(&mut self, origin: Origin, ask: Ask) -> RequestId {
        self.next_request_id += 1;
        self.pending.insert(self.next_request_id, Waiting { origin, ask, committed: 0 });
        self.next_request_id
    }
}
