//! The traits of openraft 0.9.

#[path = "shared.rs"]
mod shared;

use std::io;
use std::ops::RangeBounds;
use std::time::Duration;

use openraft::error::{self, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{
    LogFlushed, LogState, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine,
};
use openraft::{EmptyNode, StorageError, StorageIOError};
use openraft_0_9 as openraft;
use ratoon_snapshot::Snapshot;
use ratoon_snapshot::openraft::v0_9::{self as snapshots, info};
use tokio::time::sleep;

use self::shared::{Builder, Log, Machine, Network};
use crate::model::Write;
use crate::node::Fatal;

pub use shared::Openraft;

const NAME: &str = "openraft_0_9";

openraft::declare_raft_types!(pub Types: D = Write, R = (), Node = EmptyNode, SnapshotData = Snapshot);
type Raft = openraft::Raft<Types>;
type Entry = openraft::Entry<Types>;
type LogId = openraft::LogId<u64>;
type Vote = openraft::Vote<u64>;
type Membership = openraft::StoredMembership<u64, EmptyNode>;
type Meta = openraft::SnapshotMeta<u64, EmptyNode>;
type Stored = openraft::Snapshot<Types>;
type StorageResult<T> = Result<T, StorageError<u64>>;
type RpcResult<T> = Result<T, error::RPCError<u64, EmptyNode, RaftError<u64>>>;

fn is_leader(raft: &Raft) -> bool {
    raft.metrics().borrow().state.is_leader()
}

async fn propose(raft: &Raft, write: Write) -> Result<(), Fatal> {
    Ok(raft.client_write_ff(write).await.map(drop)?)
}

fn with_meta(snapshot: Snapshot) -> io::Result<Stored> {
    snapshots::with_meta(snapshot)
}

fn storage_error(error: io::Error) -> StorageError<u64> {
    StorageIOError::write_state_machine(&error).into()
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64>>(
        &mut self,
        range: R,
    ) -> StorageResult<Vec<Entry>> {
        Ok(self.read(range))
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> StorageResult<LogState<Types>> {
        let (last_purged_log_id, last_log_id) = self.ends();
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn read_vote(&mut self) -> StorageResult<Option<Vote>> {
        Ok(self.0.disk.lock().vote)
    }

    async fn save_vote(&mut self, vote: &Vote) -> StorageResult<()> {
        self.0.disk.lock().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: LogFlushed<Types>) -> StorageResult<()>
    where
        I: IntoIterator<Item = Entry>,
    {
        self.extend(entries);
        flushed.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, first: LogId) -> StorageResult<()> {
        self.remove_from(first.index);
        Ok(())
    }

    /// openraft 0.9 purges the log while it still installs a snapshot. If the installation then fails,
    /// the node can never start again. So this waits for it, which here takes no simulated time.
    async fn purge(&mut self, last: LogId) -> StorageResult<()> {
        sleep(Duration::from_millis(1)).await;
        if self.0.applied() >= last.index {
            self.remove_up_to(last);
        }
        Ok(())
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> StorageResult<(Option<LogId>, Membership)> {
        Ok(self.position())
    }

    async fn apply<I: IntoIterator<Item = Entry>>(&mut self, entries: I) -> StorageResult<Vec<()>> {
        let responses = entries.into_iter().map(|entry| self.apply_entry(entry));
        responses.collect::<io::Result<_>>().map_err(storage_error)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder(Some(self.save()))
    }

    async fn begin_receiving_snapshot(&mut self) -> StorageResult<Box<Snapshot>> {
        unreachable!("the adapter receives the snapshots")
    }

    async fn install_snapshot(&mut self, meta: &Meta, data: Box<Snapshot>) -> StorageResult<()> {
        self.install(meta, *data).map_err(storage_error)
    }

    async fn get_current_snapshot(&mut self) -> StorageResult<Option<Stored>> {
        self.current().map_err(storage_error)
    }
}

impl RaftSnapshotBuilder<Types> for Builder {
    async fn build_snapshot(&mut self) -> StorageResult<Stored> {
        self.0.take().unwrap().map_err(storage_error)
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Network;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Network {
        Network { target, ..self.clone() }
    }
}

impl RaftNetwork<Types> for Network {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<u64>> {
        Ok(self.call(|_, raft| async move { raft.append_entries(request).await }).await?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<u64>> {
        Ok(self.call(|_, raft| async move { raft.vote(request).await }).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Stored,
        cancel: impl Future<Output = ReplicationClosed> + Send,
        _: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<Types, error::Fatal<u64>>> {
        let call = |request| self.offer(request);
        snapshots::send(&self.node.transfers, &self.target, vote, snapshot, cancel, call).await
    }
}
