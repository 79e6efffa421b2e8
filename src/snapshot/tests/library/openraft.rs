//! The openraft adapter, used as its documentation says, when a follower is dead or refuses a snapshot.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{Stream, TryStreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{
    EntryResponder, IOFlushed, LogState, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder,
    RaftStateMachine,
};
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{BasicNode, EntryPayload, SnapshotPolicy};
use ratoon_snapshot::openraft::v0_10 as snapshots;
use ratoon_snapshot::transport::byte_stream::{serve_tcp, tcp};
use ratoon_snapshot::{ClusterId, Config, Snapshot, SnapshotId, Transfers};
use tokio::time::{sleep, timeout};

/// The pin of a receiver that takes no data ends after ten minutes. So the log must stay short.
#[tokio::test(start_paused = true)]
#[ignore = "slow: make test-all"]
async fn a_dead_follower_does_not_stop_the_purge_for_ever() {
    let kept = entries_kept_after_two_hours_with_a_dead_follower(6).await;
    assert!(kept < 240, "the leader keeps {kept} of 720 entries");
}

/// databendlabs/openraft#1719: every offer fails at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: make test-all"]
async fn a_refused_offer_is_not_repeated_in_a_tight_loop() {
    let cluster = Cluster::default();
    let leader = cluster.leader_with_a_purged_log().await;
    cluster.start(2, 4, |config| config.cluster = ClusterId([1; 16])).await;
    leader.raft.add_learner(2, BasicNode::default(), false).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    let offers = cluster.offers.load(Relaxed);
    assert!((1..50).contains(&offers), "{offers} offers in 5 s");
}

/// The control: with a snapshot only every 20 minutes, the pin does end.
#[tokio::test(start_paused = true)]
#[ignore = "slow: make test-all"]
async fn with_rare_snapshots_the_log_is_purged() {
    let kept = entries_kept_after_two_hours_with_a_dead_follower(120).await;
    assert!(kept < 240, "the leader keeps {kept} of 720 entries");
}

/// baidu/braft#423, sofastack/sofa-jraft#605: the installation takes longer than the timeout of the RPC.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: make test-all"]
async fn a_slow_installation_happens_once() {
    let cluster = Cluster::default();
    cluster.install_ms.store(8_000, Relaxed);
    let leader = cluster.leader_with_a_purged_log().await;
    cluster.join(&leader).await;
    assert_eq!(cluster.installations.load(Relaxed), 1);
}

/// sofastack/sofa-jraft#955: a file of the leader's snapshot is missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: make test-all"]
async fn a_snapshot_that_has_lost_a_file_is_replaced() {
    let cluster = Cluster::default();
    let leader = cluster.leader_with_a_purged_log().await;
    for snapshot in leader.transfers.snapshots() {
        std::fs::remove_file(snapshot.directory().unwrap().join("state")).unwrap();
    }
    cluster.join(&leader).await;
}

/// Three voters, one write every ten seconds. Time is simulated.
async fn entries_kept_after_two_hours_with_a_dead_follower(snapshot_every: u64) -> u64 {
    let cluster = Cluster::default();
    let leader = cluster.start(1, snapshot_every, |_| ()).await;
    cluster.start(2, 10_000, |_| ()).await;
    let doomed = cluster.start(3, 10_000, |_| ()).await;
    leader.lead(&[1, 2, 3]).await;
    cluster.nodes.lock().unwrap().remove(&3);
    doomed.raft.shutdown().await.unwrap();
    let mut kept = 0;
    for _ in 0..720 {
        leader.raft.client_write(String::new()).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        kept = leader.log.0.lock().unwrap().entries.len() as u64;
    }
    kept
}

openraft::declare_raft_types!(Types: D = String, R = ());
type Stored = SnapshotOf<Types, Snapshot>;

#[derive(Clone)]
struct Node {
    raft: openraft::Raft<Types, Machine>,
    transfers: Transfers,
    log: Log,
    _directory: Arc<tempfile::TempDir>,
}

impl Node {
    async fn lead(&self, voters: &[u64]) {
        let voters = BTreeMap::from_iter(voters.iter().map(|id| (*id, BasicNode::default())));
        self.raft.initialize(voters).await.unwrap();
        until(|| self.raft.metrics().borrow_watched().state.is_leader()).await;
        sleep(Duration::from_secs(1)).await;
    }

    fn applied(&self) -> u64 {
        self.raft.metrics().borrow_watched().last_applied.map_or(0, |id| id.index())
    }
}

async fn until(condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(120), waiting).await.unwrap();
}

#[derive(Clone, Default)]
struct Cluster {
    nodes: Arc<Mutex<BTreeMap<u64, Node>>>,
    offers: Arc<AtomicU64>,
    installations: Arc<AtomicU64>,
    install_ms: Arc<AtomicU64>,
}

impl Cluster {
    async fn start(&self, id: u64, snapshot_every: u64, change: impl FnOnce(&mut Config)) -> Node {
        let directory = Arc::new(tempfile::tempdir().unwrap());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config =
            Config::new(id, listener.local_addr().unwrap().to_string(), directory.path());
        change(&mut config);
        let transfers = Transfers::start(config, tcp()).await.unwrap();
        tokio::spawn(serve_tcp(listener, transfers.clone()));
        let config = openraft::Config {
            heartbeat_interval: 2_000,
            election_timeout_min: 20_000,
            election_timeout_max: 40_000,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshot_every),
            max_in_snapshot_log_to_keep: u64::MAX,
            ..Default::default()
        };
        let log = Log::default();
        let network = Network { cluster: self.clone(), transfers: transfers.clone(), target: id };
        let machine = Machine {
            applied: Default::default(),
            current: None,
            transfers: transfers.clone(),
            cluster: self.clone(),
        };
        let raft =
            openraft::Raft::new(id, Arc::new(config), network, log.clone(), machine).await.unwrap();
        let node = Node { raft, transfers, log, _directory: directory };
        self.nodes.lock().unwrap().insert(id, node.clone());
        let purging = node.clone();
        tokio::spawn(async move {
            let Node { raft, transfers, .. } = &purging;
            while snapshots::purge_log(raft, transfers, purging.applied().saturating_sub(4))
                .await
                .is_ok()
            {
                sleep(Duration::from_secs(2)).await;
            }
        });
        node
    }

    async fn leader_with_a_purged_log(&self) -> Node {
        let leader = self.start(1, 4, |_| ()).await;
        leader.lead(&[1]).await;
        for _ in 0..20 {
            leader.raft.client_write(String::new()).await.unwrap();
        }
        until(|| leader.log.0.lock().unwrap().purged.is_some()).await;
        sleep(Duration::from_secs(2)).await;
        leader
    }

    async fn join(&self, leader: &Node) {
        let learner = self.start(2, 4, |_| ()).await;
        leader.raft.add_learner(2, BasicNode::default(), false).await.unwrap();
        until(|| learner.applied() == leader.applied()).await;
    }
}

/// A state machine that has nothing but its position.
struct Machine {
    applied: SnapshotMetaOf<Types>,
    current: Option<SnapshotId>,
    transfers: Transfers,
    cluster: Cluster,
}

impl Machine {
    fn save(&mut self) -> io::Result<Snapshot> {
        let info = snapshots::info::<Types>(&self.applied)?;
        let content = info.index.to_string();
        let snapshot = self.transfers.save_reader(info, "state", content.as_bytes())?;
        self.current = Some(snapshot.id());
        Ok(snapshot)
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = Saved;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok((self.applied.last_log_id, self.applied.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied.last_log_id = Some(entry.log_id);
            if let EntryPayload::Membership(members) = entry.payload {
                self.applied.last_membership =
                    StoredMembershipOf::<Types>::new(Some(entry.log_id), members);
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Saved {
        Saved(self.save().unwrap())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Stored>> {
        let snapshot = match self.current.and_then(|id| self.transfers.snapshot(id)) {
            Some(snapshot) => snapshot,
            None if self.applied.last_log_id.is_none() => return Ok(None),
            None => self.save()?,
        };
        snapshots::with_meta::<Types>(snapshot).map(Some)
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        snapshot: Snapshot,
    ) -> io::Result<()> {
        self.cluster.installations.fetch_add(1, Relaxed);
        sleep(Duration::from_millis(self.cluster.install_ms.load(Relaxed))).await;
        (self.applied, self.current) = (meta.clone(), Some(snapshot.id()));
        Ok(())
    }
}

struct Saved(Snapshot);

impl RaftSnapshotBuilder<Types> for Saved {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> io::Result<Stored> {
        snapshots::with_meta::<Types>(self.0.clone())
    }
}

#[derive(Clone)]
struct Network {
    cluster: Cluster,
    transfers: Transfers,
    target: u64,
}

fn unreachable(error: impl ToString) -> Unreachable<Types> {
    Unreachable::new(&io::Error::other(error.to_string()))
}

impl Network {
    fn peer(&self) -> Result<Node, Unreachable<Types>> {
        self.cluster
            .nodes
            .lock()
            .unwrap()
            .get(&self.target)
            .cloned()
            .ok_or_else(|| unreachable("it is dead"))
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Network;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> Network {
        Network { target, ..self.clone() }
    }
}

impl RaftNetworkV2<Types> for Network {
    type SnapshotData = Snapshot;

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: Stored,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let network = &*self;
        let rpc = |request| async move {
            network.cluster.offers.fetch_add(1, Relaxed);
            let peer = network.peer()?;
            let reply = timeout(
                Duration::from_secs(2),
                snapshots::receive(&peer.raft, &peer.transfers, request),
            );
            reply.await.map_err(unreachable)?.map_err(unreachable)
        };
        snapshots::send(&self.transfers, &self.target, vote, snapshot, cancel, rpc).await
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        Ok(self.peer()?.raft.append_entries(request).await.map_err(unreachable)?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.peer()?.raft.vote(request).await.map_err(unreachable)?)
    }
}

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Logged>>);

#[derive(Default)]
struct Logged {
    vote: Option<VoteOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    entries: BTreeMap<u64, EntryOf<Types>>,
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<EntryOf<Types>>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        Ok(self.0.lock().unwrap().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.0.lock().unwrap().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        Ok(LogState { last_purged_log_id: None, last_log_id: None })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.0.lock().unwrap().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
    {
        self.0
            .lock()
            .unwrap()
            .entries
            .extend(entries.into_iter().map(|entry| (entry.log_id.index(), entry)));
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.0.lock().unwrap().entries.retain(|index, _| Some(*index) <= last.map(|id| id.index()));
        Ok(())
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        let mut log = self.0.lock().unwrap();
        log.purged = Some(last);
        log.entries.retain(|index, _| *index > last.index());
        Ok(())
    }
}
