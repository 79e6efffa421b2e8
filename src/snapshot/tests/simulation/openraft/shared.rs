//! What is the same with both versions of openraft.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use ratoon_snapshot::openraft::{SnapshotReply, SnapshotRequest};
use ratoon_snapshot::{Snapshot, SnapshotId};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::openraft::{Config, EntryPayload, SnapshotPolicy};
use super::{Entry, LogId, Membership, Meta, NAME, Raft, Stored, Unreachable, Vote, snapshots};
use crate::node::{Adapter, Fatal, Node};
use crate::world::{ENTRIES_KEPT, WRITE_EVERY};

const RPC_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Openraft;

#[derive(Clone, Default)]
pub struct Disk {
    pub vote: Option<Vote>,
    pub purged: Option<LogId>,
    pub entries: BTreeMap<u64, Entry>,
    /// The last entry and the membership of the state.
    pub applied: Meta,
    /// The snapshot that was last built or installed.
    current: Option<SnapshotId>,
}

impl Adapter for Openraft {
    const NAME: &str = NAME;
    type Disk = Disk;
    type Peer = Raft;

    async fn run(node: Arc<Node<Openraft>>) -> Result<(), Fatal> {
        // A range of one leaves nothing to the random numbers of openraft, which have no seed.
        let election_timeout = 1_500 + 300 * node.id;
        let config = Config {
            heartbeat_interval: 1_000,
            election_timeout_min: election_timeout,
            election_timeout_max: election_timeout + 1,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_KEPT + 1),
            max_in_snapshot_log_to_keep: u64::MAX,
            ..Config::default()
        };
        let network = Network { node: node.clone(), target: node.id };
        let (log, machine) = (Log(node.clone()), Machine::start(node.clone())?);
        let raft = Raft::new(node.id, Arc::new(config.validate()?), network, log, machine).await?;
        if !raft.is_initialized().await? {
            raft.initialize(BTreeSet::from_iter(node.world.ids())).await?;
        }
        *node.peer.lock() = Some(raft.clone());

        loop {
            let is_leader = super::is_leader(&raft);
            if is_leader {
                super::propose(&raft, node.new_write()).await?;
            }

            let wanted = node.applied().saturating_sub(ENTRIES_KEPT);
            snapshots::purge_log(&raft, &node.transfers, wanted).await?;
            let purged = node.disk.lock().purged;
            node.report(is_leader, purged.map_or(0, |id| id.index));
            sleep(WRITE_EVERY).await;
        }
    }
}

#[derive(Clone)]
pub struct Log(pub Arc<Node<Openraft>>);

impl Log {
    pub fn read(&self, range: impl RangeBounds<u64>) -> Vec<Entry> {
        self.0.disk.lock().entries.range(range).map(|(_, entry)| entry.clone()).collect()
    }

    /// The ids of the last purged entry, and of the last entry.
    pub fn ends(&self) -> (Option<LogId>, Option<LogId>) {
        let disk = self.0.disk.lock();
        (disk.purged, disk.entries.values().last().map(|entry| entry.log_id).or(disk.purged))
    }

    pub fn extend(&self, entries: impl IntoIterator<Item = Entry>) {
        let indexed = entries.into_iter().map(|entry| (entry.log_id.index, entry));
        self.0.disk.lock().entries.extend(indexed);
    }

    pub fn remove_from(&self, first: u64) {
        self.0.disk.lock().entries.retain(|&index, _| index < first);
    }

    pub fn remove_up_to(&self, last: LogId) {
        let mut disk = self.0.disk.lock();
        disk.entries.retain(|&index, _| index > last.index);
        disk.purged = Some(last);
    }
}

pub struct Machine {
    pub node: Arc<Node<Openraft>>,
    /// The handle makes the store keep the current snapshot.
    held: Option<Snapshot>,
}

/// The result of a save, which takes no simulated time.
pub struct Builder(pub Option<io::Result<Stored>>);

impl Machine {
    fn start(node: Arc<Node<Openraft>>) -> io::Result<Machine> {
        let held = node.disk.lock().current.and_then(|id| node.transfers.snapshot(id));
        if !node.world.settings.is_state_durable {
            let mut applied = Meta::default();
            if let Some(snapshot) = &held {
                node.load(snapshot.index(), &node.prepare(snapshot)?)?;
                applied = super::with_meta(snapshot.clone())?.meta;
            }
            node.disk.lock().applied = applied;
        }
        Ok(Machine { node, held })
    }

    pub fn position(&self) -> (Option<LogId>, Membership) {
        let applied = &self.node.disk.lock().applied;
        (applied.last_log_id, applied.last_membership.clone())
    }

    pub fn apply_entry(&self, Entry { log_id, payload }: Entry) -> io::Result<()> {
        let applied = &mut self.node.disk.lock().applied;
        applied.last_log_id = Some(log_id);
        let write = match payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(write) => Some(write),
            EntryPayload::Membership(members) => {
                applied.last_membership = Membership::new(Some(log_id), members);
                None
            }
        };

        // The log of openraft begins at 0, with the first membership.
        if log_id.index == 0 { Ok(()) } else { self.node.apply(log_id.index, write) }
    }

    pub fn save(&mut self) -> io::Result<Stored> {
        let info = super::info(&self.node.disk.lock().applied)?;
        let snapshot = self.node.transfers.save_with(info, self.node.checkpoint())?;
        self.hold(snapshot.clone());
        super::with_meta(snapshot)
    }

    pub fn install(&mut self, meta: &Meta, snapshot: Snapshot) -> io::Result<()> {
        self.node.install(snapshot.index(), &self.node.prepare(&snapshot)?)?;
        self.node.disk.lock().applied = meta.clone();
        self.hold(snapshot);
        Ok(())
    }

    pub fn current(&mut self) -> io::Result<Option<Stored>> {
        let Some(id) = self.node.disk.lock().current else { return Ok(None) };
        match self.node.transfers.snapshot(id) {
            Some(snapshot) => super::with_meta(snapshot).map(Some),
            // It was corrupt, was moved, or was in memory.
            None => self.save().map(Some),
        }
    }

    fn hold(&mut self, snapshot: Snapshot) {
        self.node.disk.lock().current = Some(snapshot.id());
        self.held = Some(snapshot);
    }
}

#[derive(Clone)]
pub struct Network {
    pub node: Arc<Node<Openraft>>,
    pub target: u64,
}

impl Network {
    /// An RPC: one message runs `handle` on the target, and another brings back its response.
    pub async fn call<T: Send + 'static, E, Handling>(
        &self,
        handle: impl FnOnce(Arc<Node<Openraft>>, Raft) -> Handling + Clone + Send + 'static,
    ) -> Result<T, Unreachable>
    where
        Handling: Future<Output = Result<T, E>> + Send,
    {
        // This sender stays open, so that the caller learns of a lost message only by its timeout.
        let (sender, mut responses) = mpsc::unbounded_channel();
        let (caller, respond) = (self.node.id, sender.clone());
        self.node.send(self.target, move |target, raft| async move {
            let Ok(response) = handle(target.clone(), raft).await else { return };
            let Some(&delay) = target.delays(caller).first() else { return };
            sleep(delay).await;
            drop(respond.send(response));
        });

        let response = timeout(RPC_TIMEOUT, responses.recv()).await;
        response.map(Option::unwrap).map_err(|late| Unreachable::new(&late))
    }

    pub async fn offer(
        &self,
        request: SnapshotRequest<Vote>,
    ) -> Result<SnapshotReply<Vote>, Unreachable> {
        let receive = |node: Arc<Node<Openraft>>, raft| async move {
            snapshots::receive(&raft, &node.transfers, request).await
        };
        self.call(receive).await
    }
}
