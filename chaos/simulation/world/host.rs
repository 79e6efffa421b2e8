//! A simulated node as the `Host` of the core's jobs. It passes their requests to its cluster as effects.

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures::channel::oneshot::{self, Sender};
use futures::future::{BoxFuture, Either, select};
use parking_lot::Mutex;
use prost::Message;
use ratoon_api::objects::Objects;
use ratoon_api::parse::milliseconds;
use ratoon_core::features::files::PackNotes;
use ratoon_core::features::integrity::{Corruption, ScrubAnswer, ScrubCall};
use ratoon_core::features::mirrors::Direct;
use ratoon_core::features::recovery;
use ratoon_core::host::{
    Clock, Disk, Host, JobOptions, JobState, Place, Priority, Remote, Service,
};
use ratoon_core::replica::timing::APPLY_WAIT;
use ratoon_core::replica::{AddressBook, Live, LiveState, admit_rebuild};
use ratoon_core::{SERVICES, ranges};
use ratoon_model::kv::{KvError, View};
use ratoon_model::log::LogStore;
use ratoon_model::proto::internal::v1::{RangeAnswer, RangeCall};
use ratoon_model::proto::v1;
use ratoon_model::storage::memory::{MemoryState, MemoryStorage};
use ratoon_model::storage::{
    Generations, RangeStaging, StagedState, StateStorage, Storage, StorageError,
};
use ratoon_model::types::{
    BackupTraffic, Code, CommitTime, Failure, Index, Instant, Keyring, NodeId, Now, UnixTime,
};
use ratoon_raft::{Answer, ClientRequest, Input, Route};
use ratoon_snapshot_io::store::Catalog;
use ratoon_snapshot_proto::receiver;
use ratoon_testkit::memory::Machine;
use slog::Logger;

use super::objects::{FaultyObjects, Location};
use super::wire::FaultyWire;
use super::{Environment, Owner};
use crate::cluster::Response;

pub type Reply<T> = Sender<Result<T, Failure>>;

pub enum Effect {
    Call(NodeId, ScrubCall, Reply<ScrubAnswer>),
    Request(ClientRequest, Route, Reply<Answer>),
    CatchUp(Reply<Answer>),
    /// The sender is dropped when the index is applied.
    AwaitApplied(Index, Sender<()>),
    /// Whether bulk data can reach a node now.
    Reach(NodeId, Sender<bool>),
    Report(Input),
    TellReceiver(receiver::Input),
    Status(Sender<v1::NodeStatus>),
    /// A response to an attempt of the operator.
    Respond(u64, Response),
    Restart,
    /// See `Host::end_replaced`.
    Replaced,
    /// The node has handed over its leadership, or has given that up.
    Stop,
}

/// What the cluster tells a host before one of its tasks runs.
#[derive(Clone, Copy)]
pub struct Readings {
    pub local_time: Now,
    pub now: CommitTime,
    pub leads: bool,
    pub applied_index: Index,
}

/// What a host uses of its process.
#[derive(Clone)]
pub struct NodeParts {
    pub options: JobOptions,
    pub logger: Logger,
    pub live: Arc<Live<MemoryState>>,
    pub storage: MemoryStorage,
    pub snapshots: Arc<Catalog>,
    pub book: Arc<AddressBook>,
    /// The state on the disk at the boot, whether or not it could be loaded.
    pub remains: Option<MemoryState>,
}

pub struct NodeHost {
    pub(super) environment: Arc<Environment>,
    pub(super) owner: Owner,
    own: Weak<NodeHost>,
    parts: NodeParts,
    jobs: Arc<JobState>,
    readings: Arc<Mutex<Readings>>,
    effects: Mutex<Vec<Effect>>,
    /// Disk operations complete immediately, for a call that is handled within one event.
    is_immediate: bool,
}

impl NodeHost {
    pub fn boot(environment: Arc<Environment>, owner: Owner, parts: NodeParts) -> Arc<NodeHost> {
        let readings = Readings {
            local_time: Now {
                instant: Instant::from_millis(environment.executor.now_us() / 1_000),
                unix: UnixTime::ZERO,
            },
            now: CommitTime::default(),
            leads: false,
            applied_index: 0,
        };
        let host = Arc::new_cyclic(|own| NodeHost {
            environment,
            owner,
            own: own.clone(),
            parts,
            jobs: Arc::new(JobState::new(ratoon_core::SERVICES)),
            readings: Arc::new(Mutex::new(readings)),
            effects: Mutex::default(),
            is_immediate: false,
        });
        host.environment.lock().hosts.insert((owner.site, owner.node), host.clone());
        host
    }

    /// Cancels all tasks of the process.
    pub fn stop(&self) {
        self.environment.lock().hosts.remove(&(self.owner.site, self.owner.node));
        self.environment.executor.cancel(|owner| *owner == Some(self.owner));
        self.effects.lock().clear();
        let repaired = self.jobs.notes.get::<PackNotes>().repaired_count();
        self.environment.lock().figures.repaired_packs += repaired;
    }

    /// The same node, for work that reads only its own disk and must not wait.
    pub fn without_delays(&self) -> Arc<dyn Host> {
        Arc::new(NodeHost {
            environment: self.environment.clone(),
            owner: self.owner,
            own: self.own.clone(),
            parts: self.parts.clone(),
            jobs: self.jobs.clone(),
            readings: self.readings.clone(),
            effects: Mutex::default(),
            is_immediate: true,
        })
    }

    pub(super) fn api_address(&self) -> String {
        self.parts.book.detected().api
    }

    pub fn set_readings(&self, readings: Readings) {
        *self.readings.lock() = readings;
    }

    pub fn as_host(&self) -> Arc<dyn Host> {
        self.this()
    }

    /// Queues an effect. Only a task of this node may call it: the cluster takes the effects after
    /// each poll.
    pub fn push(&self, effect: Effect) {
        self.effects.lock().push(effect);
    }

    pub fn take_effects(&self) -> Vec<Effect> {
        std::mem::take(&mut self.effects.lock())
    }

    /// Queues an effect, and waits for its response. The response is missing only if the process
    /// has exited, and then the task is gone, too.
    pub(super) async fn ask<T>(&self, effect: impl FnOnce(Sender<T>) -> Effect) -> T {
        let (reply, answer) = oneshot::channel();
        self.effects.lock().push(effect(reply));
        answer.await.expect("every request is answered")
    }

    fn this(&self) -> Arc<NodeHost> {
        self.own.upgrade().expect("a caller has the host")
    }

    fn faulty(&self, location: Location) -> Arc<dyn Objects> {
        Arc::new(FaultyObjects { host: self.this(), location })
    }
}

#[async_trait]
impl Clock for NodeHost {
    fn local_time(&self) -> Now {
        self.readings.lock().local_time
    }

    async fn sleep(&self, duration: Duration) {
        self.environment.executor.sleep(1 + milliseconds(duration) * 1_000).await;
    }
}

#[async_trait]
impl Host for NodeHost {
    fn id(&self) -> NodeId {
        self.owner.node
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.parts.book.all().into_iter().map(|(node, _)| node).collect()
    }

    fn leads(&self) -> bool {
        self.readings.lock().leads
    }

    fn now(&self) -> CommitTime {
        self.readings.lock().now
    }

    fn services(&self) -> &'static [&'static dyn Service] {
        SERVICES
    }

    fn options(&self) -> &JobOptions {
        &self.parts.options
    }

    fn logger(&self) -> &Logger {
        &self.parts.logger
    }

    fn jobs(&self) -> &JobState {
        &self.jobs
    }

    fn live(&self) -> &dyn LiveState {
        &*self.parts.live
    }

    fn disk(&self) -> &dyn Disk {
        self
    }

    fn start(&self, _: Priority, work: BoxFuture<'static, ()>) {
        self.environment.executor.spawn(Some(self.owner), work);
    }

    fn restart(&self) {
        self.effects.lock().push(Effect::Restart);
    }

    fn end_replaced(&self, _: Index) {
        self.effects.lock().push(Effect::Replaced);
    }

    fn cluster_secret(&self, keyring: &Keyring) -> Result<[u8; 32], Failure> {
        Ok(Machine::secret_of(keyring))
    }

    async fn announce(
        &self,
        endpoint: &str,
        request: v1::AnnounceTakeOverRequest,
    ) -> Result<v1::AnnounceTakeOverResponse, Failure> {
        let environment = &self.environment;
        environment.delay(1, 2_000).await;
        let receiver = environment.node_at_old_address(endpoint);
        let (reply, answer) = oneshot::channel();
        if let Some(receiver) = receiver
            && !environment.has_fault()
        {
            let host = receiver.as_host();
            // The sender may have gone.
            let serving = async move {
                drop(reply.send(recovery::answer_announcement(&host, request).await))
            };
            receiver.start(Priority::Normal, Box::pin(serving));
        } else {
            drop(reply);
        }
        answer.await.unwrap_or(Err(Failure::new(Code::Unavailable, "no answer")))
    }

    fn report(&self, input: Input) {
        self.effects.lock().push(Effect::Report(input));
    }

    fn tell_receiver(&self, input: receiver::Input) {
        self.effects.lock().push(Effect::TellReceiver(input));
    }

    async fn request(&self, request: ClientRequest, route: Route) -> Result<Answer, Failure> {
        self.ask(|reply| Effect::Request(request, route, reply)).await
    }

    async fn catch_up(&self) -> Result<(), Failure> {
        self.ask(Effect::CatchUp).await.map(drop)
    }

    async fn wait_until_applied(&self, index: Index) -> Result<(), Failure> {
        if self.readings.lock().applied_index >= index {
            return Ok(());
        }
        let (waiting, applied) = oneshot::channel();
        self.effects.lock().push(Effect::AwaitApplied(index, waiting));
        match select(applied, self.sleep(APPLY_WAIT)).await {
            Either::Left(_) => Ok(()),
            Either::Right(_) => Err(Failure::new(Code::Unavailable, "this node lags")),
        }
    }

    /// Returns a measure of the node's activity. Simulated clients are slow, so each entry counts
    /// for many.
    fn activity(&self) -> u64 {
        8 * self.readings.lock().applied_index
    }

    async fn status(&self) -> v1::NodeStatus {
        self.ask(Effect::Status).await
    }

    async fn call(&self, node: NodeId, call: ScrubCall) -> Result<ScrubAnswer, Failure> {
        self.ask(|reply| Effect::Call(node, call, reply)).await
    }

    /// Asks another member for key ranges. A response may take very long, break off, or arrive
    /// corrupt. The view may be gone on all members.
    async fn read_ranges(
        &self,
        node: NodeId,
        call: &RangeCall,
        on_arrival: &(dyn Fn(usize) + Sync),
    ) -> Result<RangeAnswer, Failure> {
        let environment = &self.environment;
        let silent = || Failure::new(Code::Unavailable, "it does not answer");
        environment.delay(1, if environment.has_fault() { 20_000 } else { 50 }).await;
        let is_reached = self.ask(|reply| Effect::Reach(node, reply)).await;
        let source = environment.lock().hosts.get(&(self.owner.site, node)).cloned();
        let source = source.filter(|_| is_reached).ok_or_else(silent)?;
        if let Some(view) = call.view.filter(|_| environment.has_fault()) {
            for ((site, _), host) in &environment.lock().hosts {
                if *site == self.owner.site {
                    host.parts.live.health.take_view(view.index);
                }
            }
        }
        let mut answer = ranges::answer(&*source.parts.live, call)?;
        environment.delay(1, 50).await;
        on_arrival(answer.encoded_len());
        if environment.has_fault() {
            return Err(silent());
        }
        if let Some(rows) = answer.rows.as_mut().filter(|_| environment.has_fault()) {
            rows.content = rows.content.iter().map(|byte| byte ^ 1).collect();
        }
        Ok(answer)
    }

    fn connect(&self, profile: &v1::Remote) -> Result<Arc<dyn Remote>, Failure> {
        let to = 1 - self.environment.lock().place_of(self.owner.site);
        let wire = FaultyWire { environment: self.environment.clone(), to };
        Ok(Arc::new(Direct::new(self.this(), Arc::new(wire), profile.clone())))
    }

    fn bulk_rate(&self) -> u64 {
        0
    }

    async fn throttle(&self, _: usize) {}

    fn objects(&self, place: &Place) -> Result<Arc<dyn Objects>, Failure> {
        Ok(match place {
            Place::Node(node) if self.is_immediate => {
                self.environment.packs(self.owner.site, *node)
            }
            Place::Node(node) => self.faulty(Location::Nodes(vec![*node])),
            Place::Pipeline(nodes) => self.faulty(Location::Nodes(nodes.clone())),
            Place::Store(url) => self.faulty(Location::Store(url.clone())),
            Place::Cache => self.faulty(Location::Store(format!("cache of {:?}", self.owner))),
        })
    }

    fn destination(
        &self,
        url: &str,
        _: &[u8],
        _: Arc<BackupTraffic>,
    ) -> Result<Arc<dyn Objects>, Failure> {
        Ok(self.faulty(Location::Volume(url.to_owned())))
    }
}

impl Disk for NodeHost {
    fn log(&self) -> &dyn LogStore {
        self.parts.storage.log()
    }

    fn snapshots(&self) -> &Catalog {
        &self.parts.snapshots
    }

    fn range_staging(&self) -> &dyn RangeStaging {
        self.parts.storage.directory()
    }

    fn save_corruption(&self, corruption: &Corruption) -> Result<(), StorageError> {
        self.parts.storage.directory().save_corruption(corruption)
    }

    fn refresh(&self) -> Result<(), KvError> {
        Ok(())
    }

    fn remains(&self) -> Option<Arc<dyn View>> {
        self.parts.remains.as_ref().map(MemoryState::view)
    }

    /// The worst case of a salvaged state: it is readable, but has no rows.
    fn salvage(&self) -> Option<Arc<dyn View>> {
        self.instant().as_millis().is_multiple_of(2).then(|| MemoryState::new().view())
    }

    fn open_rebuild(&self) -> Result<Arc<dyn StagedState>, Failure> {
        let directory = self.parts.storage.directory();
        let spare_bytes = self.environment.spare_disk_bytes(self.owner.site, self.owner.node);
        let corrupt = self.parts.live.current().map(|(_, db)| db).or(self.parts.remains.clone());
        let staged = directory.open_rebuild();
        admit_rebuild(spare_bytes, corrupt.as_ref(), &staged)
            .inspect_err(|_| self.environment.lock().figures.rebuilds_refused += 1)?;
        Ok(directory.stage(staged))
    }

    fn discard_rebuild(&self) -> Result<(), StorageError> {
        self.parts.storage.directory().discard_rebuild();
        Ok(())
    }
}
