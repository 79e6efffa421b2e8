//! A replicated directory on openraft 0.10, whose snapshots travel out of band. Its records are in
//! one large file, which is changed in place.
//!
//! ```sh
//! cargo run -p ratoon-snapshot --example directory --features openraft-0-10,testing
//! ```
//!
//! This file is one node. The numbered comments mark the calls that the documentation of
//! `ratoon_snapshot::openraft` lists. `story/` has a log and an RPC that stand in for yours, and the
//! driver that starts the nodes and causes the faults.

#[path = "story/openraft_log.rs"]
mod raft_log;
mod story;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, TryStreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{BasicNode, EntryPayload, SnapshotPolicy};
use parking_lot::Mutex;
use raft_log::Log;
use ratoon_snapshot::openraft::v0_10 as snapshots;
use ratoon_snapshot::transport::byte_stream::{serve_tcp, tcp};
use ratoon_snapshot::{Config, Snapshot, Transfers};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use story::rpc::{self, Endpoint};
use story::{
    Command, Example, FOUNDERS, LOG_ENTRIES_KEPT, Put, Result, SNAPSHOT_EVERY, Setup, Status,
    VALUE_BYTES,
};
use tokio::task::spawn_blocking;

/// The directory of the live state. It has the next two files.
const STATE: &str = "state";
/// The values, in the order of their keys.
const RECORDS: &str = "records";
/// The id of the last applied entry, and the membership after it.
const APPLIED: &str = "applied";

openraft::declare_raft_types!(Types: D = Put, R = ());

type Raft = openraft::Raft<Types, StateMachine>;
/// openraft passes handles around, never the data.
type RaftSnapshot = SnapshotOf<Types, Snapshot>;

impl fmt::Display for Put {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "put {}", self.first_key)
    }
}

fn main() -> Result<()> {
    story::play(Example { file: RECORDS, digest }, run_node)
}

#[test]
fn nodes_join_through_crashes_and_elections() -> Result<()> {
    main()
}

// ---- The node.

async fn run_node(setup: Setup) -> Result<()> {
    let mut config = Config::new(setup.id, &setup.address, setup.directory.join("snapshots"));
    // A node that has fallen behind then pulls only the blocks that its own file lacks.
    config.reuse_from = Some(setup.directory.join(STATE));
    let transfers = Transfers::start(config, tcp()).await?;
    tokio::spawn(serve_tcp(setup.listener()?, transfers.clone()));
    setup.show(&transfers)?;

    let raft = start_raft(&setup, &transfers).await?;
    serve(&setup.endpoint(setup.id), &raft, &transfers)?;

    // 6. The log must reach back to each snapshot that is in flight, so we purge it ourselves.
    loop {
        let wanted = status(&raft).applied.saturating_sub(LOG_ENTRIES_KEPT);
        snapshots::purge_log(&raft, &transfers, wanted).await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn start_raft(setup: &Setup, transfers: &Transfers) -> Result<Raft> {
    let config = openraft::Config {
        heartbeat_interval: 500,
        election_timeout_min: 2_000,
        election_timeout_max: 3_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
        // Leaves the purging to step 6.
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Default::default()
    };
    let network = Network { setup: setup.clone(), transfers: transfers.clone() };
    let log = Log::open(&setup.directory.join("log.db"))?;
    let directory = Directory::open(setup.directory.join(STATE), transfers.clone())?;
    let state = StateMachine(Arc::new(Mutex::new(directory)));
    let raft = Raft::new(setup.id, Arc::new(config), network, log, state).await?;

    if setup.id == FOUNDERS[0] && !raft.is_initialized().await? {
        raft.initialize(BTreeMap::from(FOUNDERS.map(|id| (id, BasicNode::default())))).await?;
    }
    Ok(raft)
}

fn serve(rpc: &Endpoint, raft: &Raft, transfers: &Transfers) -> Result<()> {
    // 5. The first offer starts the pull, and a later one finds the snapshot and installs it.
    let both = (raft.clone(), transfers.clone());
    rpc.serve("snapshot", &both, |(raft, transfers), request| async move {
        Ok(snapshots::receive(&raft, &transfers, request).await?)
    })?;

    rpc.serve("append", raft, |raft, request| async move {
        Ok(raft.append_entries(request).await?.map_err(StreamAppendError::from))
    })?;
    rpc.serve("vote", raft, |raft, request| async move { Ok(raft.vote(request).await?) })?;
    rpc.serve("transfer", raft, |raft, request| async move {
        Ok(raft.handle_transfer_leader(request).await?)
    })?;
    rpc.serve("command", raft, execute)
}

async fn execute(raft: Raft, command: Command) -> Result<Status> {
    match command {
        Command::Status => {}
        Command::Put(put) => drop(raft.client_write(put).await?),
        Command::AddLearner(id) => drop(raft.add_learner(id, BasicNode::default(), false).await?),
        Command::TransferLeader(id) => raft.trigger().transfer_leader(id).await?,
    }
    Ok(status(&raft))
}

fn status(raft: &Raft) -> Status {
    let metrics = raft.metrics().borrow_watched().clone();
    Status {
        is_leader: metrics.state.is_leader(),
        term: metrics.current_term,
        compacted: metrics.purged.map_or(0, |id| id.index()),
        applied: metrics.last_applied.map_or(0, |id| id.index()),
        last_index: metrics.last_log_index.unwrap_or(0),
    }
}

// ---- The state. Its methods block.

struct Directory {
    path: PathBuf,
    applied: SnapshotMetaOf<Types>,
    /// The snapshot that was last built or installed. The store keeps it while this handle exists.
    current: Option<Snapshot>,
    transfers: Transfers,
}

impl Directory {
    fn open(path: PathBuf, transfers: Transfers) -> io::Result<Directory> {
        fs::create_dir_all(&path)?;
        File::options().create(true).append(true).open(path.join(RECORDS))?;

        let applied = match fs::read(path.join(APPLIED)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Default::default(),
            bytes => rpc::decode(&bytes?)?,
        };
        Ok(Directory { path, applied, current: None, transfers })
    }

    /// After a crash in the middle, openraft applies the entry again, which does no harm.
    fn apply(&mut self, entry: EntryOf<Types>) -> io::Result<()> {
        match entry.payload {
            EntryPayload::Normal(Put { first_key, values }) => {
                let records = File::options().write(true).open(self.path.join(RECORDS))?;
                records.write_all_at(&values.0, u64::from(first_key) * VALUE_BYTES as u64)?;
                records.sync_data()?;
            }
            EntryPayload::Membership(members) => {
                self.applied.last_membership =
                    StoredMembershipOf::<Types>::new(Some(entry.log_id), members);
            }
            EntryPayload::Blank => {}
        }
        self.applied.last_log_id = Some(entry.log_id);

        // The temporary file is outside the directory, so that no snapshot includes it.
        let temporary = self.path.with_extension("tmp");
        let mut file = File::create(&temporary)?;
        file.write_all(&rpc::encode(&self.applied)?)?;
        file.sync_all()?;
        fs::rename(temporary, self.path.join(APPLIED))?;
        File::open(&self.path)?.sync_all()
    }

    /// 1. No entry is applied meanwhile, so the copy is consistent. A state that can make a
    ///    checkpoint should save that instead, and let the writes go on.
    fn save(&mut self) -> io::Result<RaftSnapshot> {
        let info = snapshots::info::<Types>(&self.applied)?;
        let snapshot = self.transfers.save_directory(info, &self.path)?;
        self.current = Some(snapshot.clone());
        snapshots::with_meta::<Types>(snapshot)
    }

    /// 2. The two directories are swapped in one atomic step, so a crash leaves the old state or the
    ///    new one.
    fn install(&mut self, meta: SnapshotMetaOf<Types>, snapshot: Snapshot) -> io::Result<()> {
        // A crash may have left a restore behind.
        let other = self.path.with_extension("swap");
        if other.exists() {
            fs::remove_dir_all(&other)?;
        }
        self.transfers.restore(&snapshot, &other)?;

        renameat_with(CWD, &other, CWD, &self.path, RenameFlags::EXCHANGE)?;
        File::open(self.path.with_file_name(""))?.sync_all()?;
        self.applied = meta;
        self.current = Some(snapshot);

        fs::remove_dir_all(other)
    }

    /// 3. After a restart, or if the store has found the snapshot corrupt, a new one takes its place.
    fn current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        match self.current.as_ref().and_then(|current| self.transfers.snapshot(current.id())) {
            Some(snapshot) => snapshots::with_meta::<Types>(snapshot).map(Some),
            None if self.applied.last_log_id.is_none() => Ok(None),
            None => self.save().map(Some),
        }
    }
}

/// Lets the story compare the records of two nodes.
fn digest(node_directory: &Path) -> Result<blake3::Hash> {
    Ok(blake3::hash(&fs::read(node_directory.join(STATE).join(RECORDS))?))
}

// ---- The state machine. It moves all work on the state off the async threads.

#[derive(Clone)]
struct StateMachine(Arc<Mutex<Directory>>);

impl StateMachine {
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Directory) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let directory = self.0.clone();
        spawn_blocking(move || work(&mut directory.lock())).await?
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = StateMachine;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let applied = self.run(|directory| Ok(directory.applied.clone())).await?;
        Ok((applied.last_log_id, applied.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.run(|directory| directory.apply(entry)).await?;
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> StateMachine {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        snapshot: Snapshot,
    ) -> io::Result<()> {
        let meta = meta.clone();
        self.run(|directory| directory.install(meta, snapshot)).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        self.run(Directory::current_snapshot).await
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        self.run(Directory::save).await
    }
}

// ---- The network.

struct Network {
    setup: Setup,
    transfers: Transfers,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, id: u64, _: &BasicNode) -> Peer {
        Peer { id, rpc: self.setup.endpoint(id), transfers: self.transfers.clone() }
    }
}

struct Peer {
    id: u64,
    rpc: Endpoint,
    transfers: Transfers,
}

type RpcResult<T> = std::result::Result<T, RPCError<Types>>;

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Snapshot;

    /// 4. The RPC carries only an offer, and is repeated until the follower has pulled the files.
    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> std::result::Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let call = |request| self.rpc.call("snapshot", request);
        snapshots::send(&self.transfers, &self.id, vote, snapshot, cancel, call).await
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        // Unlike `AppendResult`, this type can be serialized.
        let result: StreamAppendResult<Types> =
            self.rpc.call("append", request).await.map_err(unreachable)?;
        Ok(result.map_err(Into::into))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        self.rpc.call("vote", request).await.map_err(unreachable)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        self.rpc.call("transfer", request).await.map_err(unreachable)
    }
}

fn unreachable(error: io::Error) -> RPCError<Types> {
    Unreachable::new(&error).into()
}
