//! The traits of openraft 0.10.

#[path = "shared.rs"]
mod shared;

use std::io;
use std::ops::RangeBounds;

use ::openraft;
use futures::{Stream, TryStreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{
    EntryResponder, IOFlushed, LogState, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder,
    RaftStateMachine,
};
use openraft::type_config::alias;
use openraft::{EmptyNode, LogIdOptionExt};
use ratoon_snapshot::openraft::v0_10 as snapshots;
use ratoon_snapshot::{Snapshot, SnapshotInfo};

use self::shared::{Builder, Log, Machine, Network};
use crate::model::Write;
use crate::node::Fatal;

pub use shared::Openraft;

const NAME: &str = "openraft_0_10";

openraft::declare_raft_types!(pub Types: D = Write, R = (), Node = EmptyNode);
type Raft = openraft::Raft<Types, Machine>;
type Entry = alias::EntryOf<Types>;
type LogId = alias::LogIdOf<Types>;
type Vote = alias::VoteOf<Types>;
type Membership = alias::StoredMembershipOf<Types>;
type Meta = alias::SnapshotMetaOf<Types>;
type Stored = alias::SnapshotOf<Types, Snapshot>;
type Unreachable = openraft::errors::Unreachable<Types>;

fn is_leader(raft: &Raft) -> bool {
    raft.metrics().borrow_watched().state.is_leader()
}

async fn propose(raft: &Raft, write: Write) -> Result<(), Fatal> {
    Ok(raft.client_write_ff(write, None).await?)
}

fn info(meta: &Meta) -> io::Result<SnapshotInfo> {
    snapshots::info::<Types>(meta)
}

fn with_meta(snapshot: Snapshot) -> io::Result<Stored> {
    snapshots::with_meta::<Types>(snapshot)
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64>>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.read(range))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.disk.lock().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let (last_purged_log_id, last_log_id) = self.ends();
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.0.disk.lock().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry>,
    {
        self.extend(entries);
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.remove_from(last.next_index());
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        self.remove_up_to(last);
        Ok(())
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok(self.position())
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.apply_entry(entry)?;
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder(Some(self.save()))
    }

    async fn install_snapshot(&mut self, meta: &Meta, snapshot: Snapshot) -> io::Result<()> {
        self.install(meta, snapshot)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Stored>> {
        self.current()
    }
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> io::Result<Stored> {
        self.0.take().unwrap()
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Network;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Network {
        Network { target, ..self.clone() }
    }
}

impl RaftNetworkV2<Types> for Network {
    type SnapshotData = Snapshot;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        Ok(self.call(|_, raft| async move { raft.append_entries(request).await }).await?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.call(|_, raft| async move { raft.vote(request).await }).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Stored,
        cancel: impl Future<Output = ReplicationClosed> + Send,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let call = |request| self.offer(request);
        snapshots::send(&self.node.transfers, &self.target, vote, snapshot, cancel, call).await
    }
}
