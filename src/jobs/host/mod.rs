//! What background jobs need of their node. The server implements `Host` with threads, disks and sockets,
//! the simulation with its events, and `ratoon_testkit::memory` for unit tests.
//!
//! Everything in the core that waits is an asynchronous function over a `Host`. It needs no runtime.

mod disk;
pub mod epochs;
pub mod job;
pub mod markers;
mod options;
mod remote;
mod shared;
pub mod task;

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::BoxFuture;
use ratoon_api::backoff::Backoff;
use ratoon_api::objects::Objects;
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::{RangeAnswer, RangeCall, ScrubAnswer, ScrubCall};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    BackupTraffic, Code, CommitTime, Consistency, Failure, Index, Instant, Keyring, NodeId, Now,
    Register, Release, Request, Retry,
};
use ratoon_raft::{Answer, ClientRequest, Condition, Executed, Input, Route};
use ratoon_replica::{LiveState, StateView, calls};
use ratoon_snapshot_proto::receiver;
use ratoon_store::Features;
use ratoon_store::read::contacts::Contacts;
use slog::Logger;

use crate::conditions::{HealthRules, Observation};

pub use disk::{Disk, LostFile};
pub use job::{Assignment, Job, JobBoard, JobKind, JobStep, Runs, Supervised};
pub use options::{FileOptions, JobOptions, PackSizes, ReplicationOptions, ScrubOptions};
pub use remote::{PackedPages, PageStream, Remote, TransferOptions};
pub use shared::{JobState, Notes, Signal};
pub use task::{Priority, Task};

const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

#[async_trait]
pub trait Clock: Send + Sync {
    /// The current time by the clocks of this machine.
    fn local_time(&self) -> Now;

    /// Waits. It lets other tasks run even if the duration is zero.
    async fn sleep(&self, duration: Duration);

    /// The current time by the monotonic clock of this machine.
    fn instant(&self) -> Instant {
        self.local_time().instant
    }
}

/// What a feature runs on a node, besides its commands.
pub trait Service: Sync {
    fn jobs(&self) -> &'static [JobKind] {
        &[]
    }

    /// Creates what the feature keeps in memory while the node runs. `Host::notes` returns it.
    fn new_notes(&self) -> Option<Box<dyn Any + Send + Sync>> {
        None
    }

    fn health_rules(&self) -> Option<&'static dyn HealthRules> {
        None
    }
}

/// One node. Reads of its state and its disk block.
#[async_trait]
pub trait Host: Clock {
    fn id(&self) -> NodeId;
    /// All known nodes, including this one.
    fn nodes(&self) -> Vec<NodeId>;
    /// Whether this node is the leader. A deposed leader still returns true until it hears of its
    /// successor.
    fn leads(&self) -> bool;
    /// An estimate of the commit time. It jumps when the clock of the cluster is set forward, so the
    /// duration of work is measured with `instant`.
    fn now(&self) -> CommitTime;
    fn services(&self) -> &'static [&'static dyn Service];

    fn options(&self) -> &JobOptions;
    fn logger(&self) -> &Logger;
    /// For the supervisor and the node, not for features.
    fn jobs(&self) -> &JobState;
    /// The replica itself, only for the jobs that check or replace its state: pulls of key ranges,
    /// and the feature `integrity`.
    fn live(&self) -> &dyn LiveState;
    fn disk(&self) -> &dyn Disk;

    /// Runs work until it completes, or until the node stops. Jobs call `spawn` instead.
    fn start(&self, priority: Priority, work: BoxFuture<'static, ()>);
    /// Rewrites a corrupt Raft log, and restarts the node with it.
    fn restart(&self);
    /// Stops the node permanently, because the cluster has been taken over in this epoch.
    fn end_replaced(&self, epoch: Index);
    /// Decrypts the secret of a keyring that contains this node.
    fn cluster_secret(&self, keyring: &Keyring) -> Result<[u8; 32], Failure>;

    /// Passes an input that needs no response to the Raft core.
    fn report(&self, input: Input);
    /// Passes an input to the receiver of snapshot files.
    fn tell_receiver(&self, input: receiver::Input);
    /// Passes a request to the Raft core, and returns its response.
    async fn request(&self, request: ClientRequest, route: Route) -> Result<Answer, Failure>;
    /// Returns once this node has applied everything that was committed before the call.
    async fn catch_up(&self) -> Result<(), Failure>;
    /// Fails if this node does not apply the entry within some seconds.
    async fn wait_until_applied(&self, index: Index) -> Result<(), Failure>;
    /// A counter of activity that only grows: the entries that this node has applied, plus the
    /// requests that it has received.
    fn activity(&self) -> u64;
    /// What this node knows about itself, without its health conditions.
    async fn status(&self) -> v1::NodeStatus;

    /// Makes a call for a scrub or a repair. The other node passes it to `integrity::answer`.
    async fn call(&self, node: NodeId, call: ScrubCall) -> Result<ScrubAnswer, Failure>;
    /// Reads key ranges from another node, which passes the call to `ranges::answer`. The response
    /// is bulk data, and `on_arrival` gets the size of each of its pieces. If the same call is
    /// retried, at any node, it resumes after those pieces.
    async fn read_ranges(
        &self,
        node: NodeId,
        call: &RangeCall,
        on_arrival: &(dyn Fn(usize) + Sync),
    ) -> Result<RangeAnswer, Failure>;
    /// Announces a takeover to the node at this API address, which passes the request to
    /// `recovery::answer_announcement`.
    async fn announce(
        &self,
        endpoint: &str,
        request: v1::AnnounceTakeOverRequest,
    ) -> Result<v1::AnnounceTakeOverResponse, Failure>;
    /// A client of another cluster. It connects when it is first used. If the profile has a
    /// heartbeat, the client takes a silence of that length as normal.
    fn connect(&self, profile: &v1::Remote) -> Result<Arc<dyn Remote>, Failure>;
    /// The limit on this node's bulk data, bytes per second; 0: none.
    fn bulk_rate(&self) -> u64;
    /// Waits until the rate limit `bulk_rate` permits sending these bytes to another cluster.
    async fn throttle(&self, bytes: usize);

    fn objects(&self, place: &Place) -> Result<Arc<dyn Objects>, Failure>;
    /// Opens a destination of backups, whose objects are compressed, and encrypted with this key.
    fn destination(
        &self,
        url: &str,
        key: &[u8],
        traffic: Arc<BackupTraffic>,
    ) -> Result<Arc<dyn Objects>, Failure>;
}

/// Where packs and chunks are.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Place {
    /// The packs on the disk of this node, or of another.
    Node(NodeId),
    /// A chain of other nodes, each of which passes a pack on to the next. It supports only writes,
    /// which succeed if all these nodes have the pack.
    Pipeline(Vec<NodeId>),
    /// An object store, by its URL.
    Store(String),
    /// This node's copies of chunks from object stores. The cache may evict any chunk.
    Cache,
}

impl dyn Host {
    pub fn features(&self) -> &'static Features {
        self.live().features()
    }

    /// The release that this node runs.
    pub fn release(&self) -> Release {
        self.live().release()
    }

    /// The keys and clients that this node accepts. They are never older than its state.
    pub fn register(&self) -> Arc<Register> {
        self.live().register()
    }

    /// The number of the live state, which changes when a snapshot is installed; `None` if there is
    /// no state.
    pub fn generation(&self) -> Option<u64> {
        self.live().generation()
    }

    /// Whether the state of this node is intact, as far as the node knows.
    pub fn condition(&self) -> Condition {
        self.live().health().condition()
    }

    /// Why the state of this node may be wrong, even if it still serves reads.
    pub fn doubt(&self) -> Option<String> {
        self.live().doubt()
    }

    /// The index of the last applied entry; `None` if the state is missing or corrupt.
    pub fn applied(&self) -> Option<Index> {
        self.live().health().mark().map(|mark| mark.index)
    }

    /// The last heartbeats of idle mirrors.
    pub fn contacts(&self) -> Contacts {
        self.live().contacts(self.instant())
    }

    /// What a feature keeps in the memory of this node. See `Service::new_notes`.
    pub fn notes<T: Any>(&self) -> &T {
        self.jobs().notes.get()
    }

    /// Completes when an entry that is applied after this call gives the leader new work.
    pub fn next_work(&self) -> impl Future<Output = ()> + Unpin + Send + use<> {
        self.jobs().started.next()
    }

    /// The state of this node, which may be stale. Fails while the node is quarantined.
    pub fn state(&self) -> Result<Arc<dyn View>, Failure> {
        self.live().admitted_view()
    }

    /// Waits until the state satisfies the consistency level.
    pub async fn view(&self, consistency: Consistency) -> Result<StateView, Failure> {
        match consistency {
            Consistency::Linearizable => self.catch_up().await?,
            Consistency::Stale { min_index: 0 } => {}
            Consistency::Stale { min_index } => self.wait_until_applied(min_index).await?,
        }
        StateView::new(self.state()?, self.live(), (self.now(), self.instant()), consistency)
    }

    /// Returns once the leader has applied the request. This node may apply it later.
    pub async fn propose(&self, request: impl Into<Request>) -> Result<Executed, Failure> {
        let proposal = calls::proposal(self.features(), &request.into());
        self.request(proposal, Route::AnyLeader).await?.into_executed()
    }

    /// Like `propose`, but also waits until this node has applied the request.
    pub async fn commit(&self, request: impl Into<Request>) -> Result<Executed, Failure> {
        let executed = self.propose(request).await?;
        loop {
            let before = self.applied();
            match self.wait_until_applied(executed.index).await {
                Ok(()) => return Ok(executed),
                Err(_) if self.applied() == before => return Err(lags_behind(executed.index)),
                // The node is behind a slow link, but is catching up.
                Err(_) => {}
            }
        }
    }

    /// Evaluates the health rules on the status of this node, and returns its health conditions.
    pub fn conditions(&self, status: &v1::NodeStatus) -> Vec<v1::HealthCondition> {
        // The error is not needed: the status already says why a node has no usable state.
        let state = self.state().ok();
        let observation = Observation {
            status,
            state: state.as_deref(),
            notes: &self.jobs().notes,
            markers: &self.jobs().markers,
            contacts: &self.contacts(),
            local_time: self.local_time(),
            now: self.now(),
            scrub_every: self.options().scrub.every,
            delay_max: self.options().condition_delay_max,
        };
        let rules: Vec<_> = self.services().iter().filter_map(|it| it.health_rules()).collect();
        self.jobs().conditions.update(&observation, &rules, self.logger())
    }

    /// Repeats a call after a retryable failure, for `patience`.
    pub async fn retry<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        patience: Duration,
        call: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let deadline = self.instant() + patience;
        let mut backoff = Backoff::new(Duration::from_millis(2), RETRY_PAUSE_MAX);
        loop {
            let result = call().await;
            let is_retryable = result.as_ref().is_err_and(|failure| failure.retry != Retry::Never);
            if !is_retryable || self.instant() >= deadline {
                return result;
            }
            drop(result);
            self.sleep(backoff.next_pause()).await;
        }
    }

    /// Notes that a job proposes an entry, which `is_busy` must not count as the work of a client.
    pub fn note_job_proposal(&self) {
        self.jobs().load.lock().note_job_proposal();
    }

    /// Whether clients keep this cluster busy, so that bulk work should yield to them.
    pub fn is_busy(&self) -> bool {
        self.jobs().load.lock().is_busy(self.instant(), self.activity())
    }
}

/// The failure of a command that was executed, but that this node has not applied.
fn lags_behind(index: Index) -> Failure {
    let message = format!("the command was executed at index {index}, but this node lags");
    Failure::new(Code::OutcomeUnknown, message).hint("`ratoon log` shows the command")
}
