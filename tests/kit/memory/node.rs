//! A node of an in-memory cluster. There is no Raft: a request becomes an entry, which all nodes
//! apply immediately.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use ratoon_api::objects::Objects;
use ratoon_api::parse::milliseconds;
use ratoon_core::FEATURES;
use ratoon_jobs::host::{
    Clock, Disk, FileOptions, Host, JobOptions, JobState, PackSizes, Place, Priority, Remote,
    ReplicationOptions, ScrubOptions, Service,
};
use ratoon_model::codec::encode_entry;
use ratoon_model::kv::{Batch, KvError, View};
use ratoon_model::limits::CHUNK_BYTES_MIN;
use ratoon_model::log::{HardState, LogStart, LogStore, LogWrite};
use ratoon_model::manifest;
use ratoon_model::proto::internal::v1::{
    Corruption, RangeAnswer, RangeCall, ScrubAnswer, ScrubCall,
};
use ratoon_model::proto::v1;
use ratoon_model::storage::memory::{MemoryState, MemoryStorage};
use ratoon_model::storage::{
    Generations, LogStorage, RangeStaging, StagedState, StateStorage, Storage, StorageError,
};
use ratoon_model::types::{
    Addresses, BackupTraffic, ClusterId, Code, CommitTime, Committed, Digest, Failure, Index,
    Instant, Keyring, Node, NodeId, Now, Payload, RegisteredClient, Release, UnixTime,
};
use ratoon_raft::{Answer, ClientRequest, Input, Route, normal_entry};
use ratoon_recovery::epochs::{self, ClusterIdentity, NewEpoch, Tail};
use ratoon_replica::{Live, LiveState, RangeOptions};
use ratoon_snapshot_io::store::{Catalog, MemorySnapshotStore, PinPolicy, StoredManifest};
use ratoon_snapshot_proto::manifest::{Manifest, sum_bytes};
use ratoon_snapshot_proto::receiver;
use ratoon_store::{Genesis, State, StepSizes, genesis, read};
use slog::Logger;

use super::machine::Parts;
use super::objects::Unreachable;
use super::{Machine, MemoryObjects};

const FOUNDER: NodeId = NodeId(1);
const CREATED_UNIX_MS: u64 = 1_700_000_000_000;

pub struct MemoryHost {
    pub db: MemoryState,
    pub packs: Arc<MemoryObjects>,
    pub is_leader: AtomicBool,
    /// If set, calls and packs do not reach this node, but log entries still do.
    pub is_cut_off: AtomicBool,
    /// All that jobs have passed to `Host::report`.
    pub reports: Mutex<Vec<Input>>,
    /// All that jobs have passed to `Host::tell_receiver`.
    pub told_receiver: Mutex<Vec<receiver::Input>>,
    /// If set, this node applies no entries.
    pub is_absent: AtomicBool,
    /// How long this node takes to serve a call about ranges, ms.
    pub range_delay_ms: AtomicU64,
    /// How long this node's own calls take, apart from calls about ranges, ms.
    pub round_trip_ms: AtomicU64,
    /// See `Host::end_replaced`.
    pub replaced_by: Mutex<Option<Index>>,
    id: NodeId,
    /// All nodes of its cluster.
    members: Arc<Mutex<Vec<Weak<MemoryHost>>>>,
    machine: Arc<Parts>,
    /// The commit time when the machine's clock was 0.
    began: CommitTime,
    state: Mutex<State>,
    live: Live<MemoryState>,
    storage: MemoryStorage,
    snapshot_store: Arc<MemorySnapshotStore>,
    snapshots: Catalog,
    /// The state of each snapshot, whose only part contains its position in this list.
    snapshot_states: Mutex<Vec<MemoryState>>,
    options: JobOptions,
    jobs: JobState,
    logger: Logger,
}

impl Machine {
    /// The initial state of a cluster whose id consists of this byte.
    pub fn genesis(cluster: u8) -> Genesis {
        let at = |port: u16| format!("cluster{cluster}:{port}");
        let addresses = Addresses { raft: at(1), bulk: at(2), api: at(3), ..Default::default() };
        Genesis {
            cluster: ClusterId([cluster; 16]),
            node: Node { id: FOUNDER, addresses, learner: false, lacks_packs: false, priority: 0 },
            keyring: Keyring::of_node((FOUNDER, [cluster; 32])),
            created_at: UnixTime::from_millis(CREATED_UNIX_MS),
            client: RegisteredClient::first([0; 32]),
            feature_level: Release::THIS.levels.highest,
        }
    }

    /// Starts a new cluster. Its jobs do not run.
    pub fn found(&self, cluster: u8) -> Arc<MemoryHost> {
        let db = MemoryState::new();
        db.write(&genesis(&Machine::genesis(cluster))).expect("memory does not fail");
        self.resume(db)
    }

    /// Starts a cluster with this state, which must have one node.
    pub fn resume(&self, db: MemoryState) -> Arc<MemoryHost> {
        let node = read::nodes(&*db.view()).expect("the state is intact")[0].id;
        self.start_node(node, Release::THIS, db, Arc::default())
    }

    /// Stands for the cluster secret. Each rotation and each takeover changes it.
    pub fn secret_of(keyring: &Keyring) -> [u8; 32] {
        Digest::of([keyring.rotations, keyring.epoch()].map(u64::to_be_bytes).as_flattened()).0
    }

    /// Turns a restored state into the state of the cluster whose id consists of this byte.
    pub fn refound(db: &MemoryState, cluster: u8) -> Result<(), Failure> {
        let Genesis { cluster, node, keyring, client, .. } = Machine::genesis(cluster);
        let identity = ClusterIdentity::New { cluster, administrator: client, keeps_stores: false };
        let view = db.view();
        let epoch = epochs::first_index(read::applied(&*view)?, read::time(&*view)?.unix);
        let new = NewEpoch {
            epoch,
            node,
            keyring,
            identity,
            tail: Tail::default(),
            lost_packs: BTreeSet::new(),
        };
        Ok(db.write(&epochs::begin(&*view, FEATURES, &new)?)?)
    }

    /// Starts another node of the cluster of `member`, with a copy of its state.
    pub fn add_node(&self, member: &MemoryHost, id: NodeId, release: Release) -> Arc<MemoryHost> {
        let checkpoint = member.db.checkpoint().expect("memory does not fail");
        let db = MemoryState::from_checkpoint(&checkpoint);
        self.start_node(id, release, db, member.members.clone())
    }

    fn start_node(
        &self,
        id: NodeId,
        release: Release,
        db: MemoryState,
        members: Arc<Mutex<Vec<Weak<MemoryHost>>>>,
    ) -> Arc<MemoryHost> {
        let state = State::load(&*db.view(), FEATURES).expect("the state is intact");
        let start = LogStart { index: state.applied(), term: state.applied_term() };
        let hard_state = HardState { term: start.term, vote: 0, commit: start.index };

        let mut live = Live::new(Some((1, db.clone())), state.register().clone(), FEATURES);
        live.release = release;
        live.health.note_applied(&[state.mark()]);

        let is_first = members.lock().is_empty();
        let storage = MemoryStorage::create(start, hard_state);
        storage.directory().insert(1, &db);
        storage.directory().set_current_generation(1).expect("memory does not fail");

        let snapshot_store = Arc::new(MemorySnapshotStore::default());
        let host = Arc::new(MemoryHost {
            db,
            packs: Arc::default(),
            is_leader: AtomicBool::new(is_first),
            is_cut_off: AtomicBool::new(false),
            id,
            members,
            reports: Mutex::default(),
            told_receiver: Mutex::default(),
            is_absent: AtomicBool::new(false),
            range_delay_ms: AtomicU64::new(0),
            round_trip_ms: AtomicU64::new(0),
            replaced_by: Mutex::default(),
            machine: self.0.clone(),
            began: state.time(),
            state: Mutex::new(state),
            live,
            storage,
            snapshots: Catalog::open(
                snapshot_store.clone(),
                PinPolicy::default(),
                ratoon_snapshot_io::Logger::default(),
            )
            .expect("memory does not fail"),
            snapshot_store,
            snapshot_states: Mutex::default(),
            options: JobOptions {
                collect: StepSizes::default(),
                files: FileOptions {
                    upload_ttl: Duration::from_mins(1),
                    grace: Duration::from_secs(20),
                    packs: PackSizes {
                        page: 4,
                        searched_rows: 5,
                        verified_bytes: 8_000,
                        ..PackSizes::default()
                    },
                },
                replications: ReplicationOptions::default(),
                ranges: RangeOptions {
                    snapshot_bytes_min: 0,
                    range_bytes: 16_384,
                    ..RangeOptions::default()
                },
                scrub: ScrubOptions {
                    every: Duration::ZERO,
                    bytes_per_second: 1 << 20,
                    range_bytes: 4_096,
                },
                condition_delay_max: Duration::MAX,
            },
            jobs: JobState::new(ratoon_core::SERVICES),
            logger: Logger::root(slog::Discard, slog::o!()),
        });

        host.members.lock().push(Arc::downgrade(&host));
        host
    }
}

impl MemoryHost {
    pub fn host(self: &Arc<Self>) -> Arc<dyn Host> {
        self.clone()
    }

    /// A copy of the state that the only part of one of this node's snapshots stands for.
    pub fn state_of(&self, part: &[u8]) -> Option<MemoryState> {
        let position = usize::from_be_bytes(part.try_into().ok()?);
        let checkpoint = self.snapshot_states.lock().get(position)?.checkpoint().ok()?;
        Some(MemoryState::from_checkpoint(&checkpoint))
    }

    fn members(&self) -> Vec<Arc<MemoryHost>> {
        self.members.lock().iter().filter_map(Weak::upgrade).collect()
    }

    fn reach(&self, node: NodeId) -> Result<Arc<MemoryHost>, Failure> {
        let member = self.members().into_iter().find(|member| member.id == node);
        let reached =
            member.filter(|member| node == self.id || !member.is_cut_off.load(Ordering::Relaxed));
        reached
            .ok_or_else(|| Failure::new(Code::Unavailable, format!("node {node} does not answer")))
    }

    /// Applies a request on all nodes, and returns this node's response.
    fn commit(&self, request: &[u8]) -> Result<Answer, Failure> {
        let mut present = self.members();
        present.retain(|member| !member.is_absent.load(Ordering::Relaxed));
        if self.is_absent.load(Ordering::Relaxed) {
            let leader = present.iter().find(|member| self.reach(member.id).is_ok());
            return leader
                .ok_or_else(|| Failure::new(Code::Unavailable, "no leader"))?
                .commit(request);
        }
        let entry = encode_entry(self.now().monotonic, request);
        for other in present.iter().filter(|member| member.id != self.id) {
            // The other node gives the same response, or reveals its corruption to the test.
            let _answer = other.apply(entry.clone());
        }
        self.apply(entry)
    }

    fn apply(&self, entry: Bytes) -> Result<Answer, Failure> {
        let mut state = self.state.lock();
        let index = state.applied() + 1;
        let term = state.applied_term();
        let write = LogWrite { entries: vec![normal_entry(index, term, &entry)], hard_state: None };
        self.storage.log().write(&[write]).map_err(KvError::from)?;
        let committed = Committed { index, term, payload: Payload::Command(entry) };
        let mut batch = Batch::default();
        let outcome = state.apply(&self.db.latest(), &mut batch, &committed)?;
        self.db.write(&batch)?;
        self.live.set_register(state.register());
        self.live.health.note_applied(&[state.mark()]);
        if outcome.digest_due {
            self.live.health.keep_view(index, self.db.view());
        }
        if outcome.starts_work {
            self.jobs.started.raise();
        }
        Ok(Answer::Applied(outcome.index, outcome.reply?))
    }

    fn build_snapshot(&self) -> Result<Answer, Failure> {
        let state = self.state.lock();
        let mut states = self.snapshot_states.lock();
        let content = Bytes::from(states.len().to_be_bytes().to_vec());
        states.push(MemoryState::from_checkpoint(&self.db.checkpoint()?));
        let manifest = Manifest {
            cluster: manifest::cluster_id(state.cluster()),
            index: state.applied(),
            term: state.applied_term().0,
            metadata: manifest::metadata(state.conf_state()),
            chunk_bytes: CHUNK_BYTES_MIN,
            parts: vec![sum_bytes(&content, CHUNK_BYTES_MIN).into_part("CURRENT".to_owned())],
            created_at: self.now().unix,
        };
        let stored = StoredManifest::encode(manifest).expect("the manifest is valid");
        let insert = || self.snapshot_store.insert(&stored, vec![content]);
        self.snapshots.add(&stored, insert).expect("the content matches its manifest");
        self.snapshots.retain(self.instant());
        Ok(Answer::Snapshot(state.applied()))
    }
}

#[async_trait]
impl Clock for MemoryHost {
    fn local_time(&self) -> Now {
        let monotonic_ms = self.machine.executor.now_us() / 1_000;
        Now {
            instant: Instant::from_millis(monotonic_ms),
            unix: self.began.unix + Duration::from_millis(monotonic_ms),
        }
    }

    async fn sleep(&self, duration: Duration) {
        self.machine.executor.sleep(milliseconds(duration).saturating_mul(1_000)).await;
    }
}

#[async_trait]
impl Host for MemoryHost {
    fn id(&self) -> NodeId {
        self.id
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.members().iter().map(|member| member.id).collect()
    }

    fn leads(&self) -> bool {
        self.is_leader.load(Ordering::Relaxed)
    }

    fn now(&self) -> CommitTime {
        self.began.after(self.instant() - Instant::ZERO)
    }

    async fn status(&self) -> v1::NodeStatus {
        let members = self.members();
        v1::NodeStatus {
            id: self.id.0,
            leader: members.iter().find(|member| member.leads()).map_or(0, |leader| leader.id.0),
            voters: members.iter().map(|member| member.id.0).collect(),
            spare_disk_bytes: u64::MAX,
            data_age_ms: Some(0),
            jobs: self.jobs.board.status(self.local_time()),
            ..Default::default()
        }
    }

    fn services(&self) -> &'static [&'static dyn Service] {
        ratoon_core::SERVICES
    }

    fn options(&self) -> &JobOptions {
        &self.options
    }

    fn logger(&self) -> &Logger {
        &self.logger
    }

    fn jobs(&self) -> &JobState {
        &self.jobs
    }

    fn live(&self) -> &dyn LiveState {
        &self.live
    }

    fn disk(&self) -> &dyn Disk {
        self
    }

    fn start(&self, _: Priority, work: BoxFuture<'static, ()>) {
        self.machine.executor.spawn((), work);
    }

    fn restart(&self) {}

    fn end_replaced(&self, epoch: Index) {
        *self.replaced_by.lock() = Some(epoch);
    }

    fn cluster_secret(&self, keyring: &Keyring) -> Result<[u8; 32], Failure> {
        Ok(Machine::secret_of(keyring))
    }

    /// Always fails: tests deliver the notices of a takeover themselves.
    async fn announce(
        &self,
        _: &str,
        _: v1::AnnounceTakeOverRequest,
    ) -> Result<v1::AnnounceTakeOverResponse, Failure> {
        Err(Failure::new(Code::Unavailable, "nothing listens there"))
    }

    fn report(&self, input: Input) {
        self.reports.lock().push(input);
    }

    fn tell_receiver(&self, input: receiver::Input) {
        self.told_receiver.lock().push(input);
    }

    async fn request(&self, request: ClientRequest, _: Route) -> Result<Answer, Failure> {
        match request {
            ClientRequest::Propose(request) | ClientRequest::ProposeData(request) => {
                self.commit(&request).inspect_err(|failure| self.live.note_refusal(failure))
            }
            ClientRequest::BuildSnapshot => self.build_snapshot(),
            other => Err(Failure::new(Code::InvalidArgument, format!("{other:?} needs raft"))),
        }
    }

    async fn catch_up(&self) -> Result<(), Failure> {
        Ok(())
    }

    async fn wait_until_applied(&self, _: Index) -> Result<(), Failure> {
        Ok(())
    }

    fn activity(&self) -> u64 {
        0
    }

    async fn call(&self, node: NodeId, call: ScrubCall) -> Result<ScrubAnswer, Failure> {
        if let round_trip_ms @ 1.. = self.round_trip_ms.load(Ordering::Relaxed) {
            self.sleep(Duration::from_millis(round_trip_ms)).await;
        }
        ratoon_integrity::answer(&self.reach(node)?.host(), call).await
    }

    async fn read_ranges(
        &self,
        node: NodeId,
        call: &RangeCall,
        on_arrival: &(dyn Fn(usize) + Sync),
    ) -> Result<RangeAnswer, Failure> {
        self.sleep(Duration::from_millis(self.reach(node)?.range_delay_ms.load(Ordering::Relaxed)))
            .await;
        let answer = ratoon_jobs::ranges::answer(&self.reach(node)?.live, call)?;
        on_arrival(answer.encoded_len());
        Ok(answer)
    }

    fn connect(&self, profile: &v1::Remote) -> Result<Arc<dyn Remote>, Failure> {
        self.machine.dialled.lock().push(profile.name.clone());
        let remote = self.machine.remotes.lock().get(&profile.name).cloned();
        remote.ok_or_else(|| Failure::new(Code::Unavailable, "the remote does not answer"))
    }

    fn bulk_rate(&self) -> u64 {
        0
    }

    async fn throttle(&self, _: usize) {}

    fn objects(&self, place: &Place) -> Result<Arc<dyn Objects>, Failure> {
        match place {
            Place::Node(node) => match self.reach(*node) {
                Ok(member) => Ok(member.packs.clone()),
                Err(failure) => Ok(Arc::new(Unreachable(failure))),
            },
            Place::Store(url) => Ok(self.machine.store(url)),
            Place::Cache => Ok(Arc::new(MemoryObjects::default())),
            Place::Pipeline(_) => Err(Failure::new(Code::Unavailable, "packs are sent directly")),
        }
    }

    fn destination(
        &self,
        url: &str,
        _: &[u8],
        _: Arc<BackupTraffic>,
    ) -> Result<Arc<dyn Objects>, Failure> {
        Ok(self.machine.store(url))
    }
}

impl MemoryHost {
    pub fn set_disk_full(&self, is_full: bool) {
        self.storage.directory().set_full(is_full);
    }

    /// Completes a repair as the Raft core and the applier would, but keeps the database.
    pub fn install_repaired(&self) {
        let (generation, db) = self.live.current().expect("it has a state");
        self.live.switch(generation + 1, db);
        self.live.transfer.notes().repaired = None;
    }
}

impl Disk for MemoryHost {
    fn log(&self) -> &dyn LogStore {
        self.storage.log()
    }

    fn snapshots(&self) -> &Catalog {
        &self.snapshots
    }

    fn range_staging(&self) -> &dyn RangeStaging {
        self.storage.directory()
    }

    fn save_corruption(&self, corruption: &Corruption) -> Result<(), StorageError> {
        self.storage.directory().save_corruption(corruption)
    }

    fn refresh(&self) -> Result<(), KvError> {
        Ok(())
    }

    fn remains(&self) -> Option<Arc<dyn View>> {
        None
    }

    fn salvage(&self) -> Option<Arc<dyn View>> {
        None
    }

    fn open_rebuild(&self) -> Result<Arc<dyn StagedState>, Failure> {
        let directory = self.storage.directory();
        Ok(directory.stage(directory.open_rebuild()))
    }

    fn discard_rebuild(&self) -> Result<(), StorageError> {
        self.storage.directory().discard_rebuild();
        Ok(())
    }
}
