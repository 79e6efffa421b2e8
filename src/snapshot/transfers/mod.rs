//! [`Transfers`]: a store, a source and a receiver behind one handle.

mod pull;
mod receivers;
mod save;
mod verify;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::broadcast;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use self::receivers::Receivers;
use self::verify::Verification;
use crate::limits::REQUEST_BYTES_MAX;
use crate::manifest::Part;
use crate::proto::receiver::ReceiverOptions;
use crate::proto::{PullRequest, wire};
use crate::runtime::{Clock, LocalFiles, ReceiverHandle, ReceiverParts, SenderHandle, Session};
use crate::store::{PartSource, Staging, StagingOptions};
use crate::transport::framing::read_frame_up_to;
use crate::transport::{Connection, Connector, SendStream, Stream};
use crate::{
    Config, DiskSnapshotStore, Index, NodeId, Snapshot, SnapshotId, SnapshotOffer, SnapshotSource,
    SnapshotStore, StoreError, TransferMode,
};

pub use pull::PullError;
pub use save::SnapshotInfo;

/// Saves, offers, serves and pulls the snapshots of one node in one Raft group.
///
/// Clones are cheap, and work on any thread. Everything stops shortly after the last clone is
/// dropped, which includes the clone in your serving task. An unfinished pull resumes after the
/// next [`start`](Self::start).
#[derive(Clone, Debug)]
pub struct Transfers(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    config: Config,
    clock: Clock,
    store: Arc<DiskSnapshotStore>,
    sender: SenderHandle,
    receiver: ReceiverHandle,
    outcomes: broadcast::Sender<pull::Outcome>,
    receivers: Mutex<Receivers>,
    verifications: Mutex<BTreeMap<SnapshotId, Verification>>,
    runtime: Handle,
    /// The generation of the state. It changes with each restore, after which cached checksums are
    /// invalid.
    generation: AtomicU64,
    _finisher: AbortOnDropHandle<()>,
}

impl Transfers {
    /// Opens the directory, and resumes an unfinished pull. The tasks run on the current runtime.
    ///
    /// # Errors
    ///
    /// - `InvalidInput`: a setting is out of range, or the directory belongs to another cluster.
    /// - `ResourceBusy`: another `Transfers` uses the directory, or has not finished stopping.
    /// - The directory cannot be read.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    pub fn start(config: Config, connector: impl Connector) -> io::Result<Transfers> {
        config.check().map_err(|problem| io::Error::new(io::ErrorKind::InvalidInput, problem))?;
        let Config { node, reserve_bytes, ref directory, ref logger, .. } = config;
        // The lock comes first, because opening the store removes unfinished snapshots.
        let options = StagingOptions { reserve_bytes, ..StagingOptions::default() };
        let staging =
            Staging::open(&directory.join("incoming"), options, logger.clone())?.lock()?;
        let policy = config.retention.clone();
        let store =
            DiskSnapshotStore::open(&directory.join("stored"), staging, policy, logger.clone())?;
        let mut manifests = store.list().into_iter().flat_map(|meta| store.manifest(meta.id));
        if manifests.any(|stored| stored.manifest.cluster != config.cluster) {
            let problem = format!("{} has snapshots of another cluster", directory.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
        }
        let store = Arc::new(store);

        let seed = RandomState::new().hash_one(node);
        let options = ReceiverOptions {
            streams: config.streams,
            grace: config.source_timeout,
            stall_timeout: config.stall_timeout,
            ..ReceiverOptions::new(node, config.cluster, seed)
        };
        let parts = ReceiverParts {
            connector: Arc::new(connector),
            limiter: config.receiving.clone(),
            staging: store.staging().clone(),
            store: store.clone(),
            local_files: local_files(&config),
            logger: logger.clone(),
        };
        let (receiver, events) = ReceiverHandle::start(options, parts)?;
        let sender = SenderHandle::start(store.clone(), config.sending.clone(), logger.clone());

        let clock = Clock::new();
        let outcomes = broadcast::Sender::new(pull::OUTCOMES_MAX);
        let finisher = pull::Finisher {
            clock,
            store: store.clone(),
            receiver: receiver.clone(),
            outcomes: outcomes.clone(),
            first_retention: config.source_timeout,
        };
        Ok(Transfers(Arc::new(Shared {
            receivers: Mutex::new(Receivers::new(config.retention.pin_idle_max)),
            verifications: Mutex::default(),
            runtime: Handle::current(),
            config,
            clock,
            store,
            sender,
            receiver,
            outcomes,
            generation: AtomicU64::new(0),
            _finisher: AbortOnDropHandle::new(tokio::spawn(finisher.run(events))),
        })))
    }

    /// All stored snapshots, saved or pulled, newest first.
    pub fn snapshots(&self) -> Vec<Snapshot> {
        self.store().list().iter().filter_map(|meta| self.snapshot(meta.id)).collect()
    }

    /// The stored snapshot with the highest index.
    pub fn newest(&self) -> Option<Snapshot> {
        self.snapshots().into_iter().next()
    }

    /// Returns a stored snapshot; `None` if it is not stored here.
    pub fn snapshot(&self, id: SnapshotId) -> Option<Snapshot> {
        self.0.store.hold(id).ok()
    }

    /// Returns the store, for listing, verifying and removing snapshots.
    pub fn store(&self) -> &DiskSnapshotStore {
        &self.0.store
    }

    /// Makes the offer that a Raft message carries to `receiver`, with this node as the source.
    ///
    /// It also *pins* the snapshot: the store keeps it, and
    /// [`compaction_limit`](Self::compaction_limit) keeps the log. The pin is released when the
    /// receiver has caught up, or has taken no data for the time in [`Config::retention`]. A
    /// repeated offer does not renew it, and after that time the offer of a newer snapshot keeps the
    /// log only from that snapshot on. Otherwise a receiver that is dead, or has a full disk, would
    /// make this node's disk fill up.
    ///
    /// # Errors
    ///
    /// The snapshot is no longer in the store, or cannot be read for embedding.
    pub fn offer(
        &self,
        snapshot: &Snapshot,
        receiver: NodeId,
    ) -> Result<SnapshotOffer, StoreError> {
        let config = &self.0.config;
        let now = self.0.clock.now().instant;
        self.store().hold(snapshot.id())?;
        if self.0.receivers.lock().note_offer(receiver, snapshot.id(), now) {
            self.store().pin(snapshot.id(), receiver, now)?;
        }

        let embedded = match config.mode {
            TransferMode::Streaming => None,
            TransferMode::Embedded => match self.store().embed(snapshot.id()) {
                Err(StoreError::TooLarge { .. }) => None,
                embedded => Some(embedded?),
            },
        };
        let source = SnapshotSource { node: config.node, address: config.address.clone() };
        let reference = snapshot.reference(vec![source]);
        Ok(SnapshotOffer { reference, index: snapshot.index(), message_bytes: 0, embedded })
    }

    /// The index up to which the log may be deleted: `wanted`, or less if the receiver of a snapshot
    /// still needs the entries. Otherwise a slow receiver would need one snapshot after another.
    ///
    /// `matched` returns the last index that a node is known to have; 0 if that is unknown.
    pub fn compaction_limit(&self, wanted: Index, matched: impl Fn(NodeId) -> Index) -> Index {
        let now = self.0.clock.now().instant;
        let mut limit = wanted;
        for snapshot in self.store().list() {
            for receiver in snapshot.pinned_for {
                let matched = matched(receiver);
                let mut receivers = self.0.receivers.lock();
                if matched >= wanted.max(snapshot.index) {
                    self.store().unpin(receiver);
                    receivers.forget(receiver);
                }
                limit = limit.min(receivers.limit(receiver, snapshot.index, matched, now));
            }
        }
        limit
    }

    /// The settings with which it was started.
    pub fn config(&self) -> &Config {
        &self.0.config
    }

    /// Serves the requests of a receiver until its connection closes.
    ///
    /// Cancelling this closes the connection; the receiver connects again, and loses nothing.
    pub async fn serve(&self, connection: impl Connection) {
        let connection = CloseOnDrop(Arc::new(connection));
        let session = self.0.sender.session(connection.0.clone());
        let peer = connection.0.peer();
        let mut streams = JoinSet::new();
        while let Ok(stream) = connection.0.accept().await {
            while streams.try_join_next().is_some() {}
            streams.spawn(self.clone().serve_stream(session.clone(), peer, stream));
        }
    }

    /// Serves the request on one stream. An error drops the stream, which the receiver notices.
    async fn serve_stream(self, session: Session, peer: NodeId, stream: Stream) -> io::Result<()> {
        let (send, mut receive) = stream;
        let frame = timeout(
            self.0.config.stall_timeout,
            read_frame_up_to(&mut *receive, REQUEST_BYTES_MAX),
        )
        .await??;
        let request = wire::decode_pull_request(&frame);
        let send = match &request {
            Ok(PullRequest::Ranges { snapshot, .. }) => Box::new(Pinning {
                send,
                transfers: Arc::downgrade(&self.0),
                snapshot: *snapshot,
                peer,
                has_answered: false,
            }),
            _ => send,
        };
        session.serve(send, request).await;
        Ok(())
    }

    fn note_data(&self, id: SnapshotId, receiver: NodeId) {
        let now = self.0.clock.now().instant;
        // If the snapshot is gone, the next read fails.
        if self.store().pin(id, receiver, now).is_ok() {
            self.0.receivers.lock().note_data(receiver, id, now);
        }
    }
}

fn local_files(config: &Config) -> LocalFiles {
    let directory = config.reuse_from.clone();
    let is_immutable = config.is_immutable;
    Arc::new(move |part: &Part| {
        let directory = directory.as_ref()?;
        // A manifest must not reach files outside the live state.
        let mut names = Path::new(&part.name).ancestors().filter(|name| *name != Path::new(""));
        if names.any(|name| directory.join(name).is_symlink()) {
            return None;
        }
        let path = directory.join(&part.name);
        if is_immutable(&part.name) {
            Some(PartSource::File(path))
        } else {
            Some(PartSource::MutableFile(path))
        }
    })
}

/// Pins a snapshot for as long as its data flows, also after a restart has lost the pin of the offer.
struct Pinning {
    send: Box<dyn SendStream>,
    transfers: Weak<Shared>,
    snapshot: SnapshotId,
    peer: NodeId,
    /// Whether the stream has had its first write. That write may be a refusal, which nothing
    /// follows.
    has_answered: bool,
}

#[async_trait]
impl SendStream for Pinning {
    async fn write(&mut self, bytes: Bytes) -> io::Result<()> {
        if self.has_answered
            && let Some(transfers) = self.transfers.upgrade().map(Transfers)
        {
            transfers.note_data(self.snapshot, self.peer);
        }
        self.has_answered = true;
        self.send.write(bytes).await
    }

    async fn finish(&mut self) -> io::Result<()> {
        self.send.finish().await
    }
}

struct CloseOnDrop(Arc<dyn Connection>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close("the source has stopped serving");
    }
}
