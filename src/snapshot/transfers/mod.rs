//! [`Transfers`]: a store, a source and a receiver behind one handle.

mod pull;
mod receivers;
mod save;
mod serve;
mod tickets;
mod verify;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use ratoon_snapshot_io::Logger;
use ratoon_snapshot_io::runtime::{
    Clock, LocalState, ReceiverHandle, ReceiverParts, spawn_blocking,
};
use ratoon_snapshot_io::store::{
    Catalog, PartSource, PinPolicy, SnapshotManager, Staging, StagingOptions,
};
use ratoon_snapshot_proto::Instant;
use ratoon_snapshot_proto::manifest::{Manifest, Part};
use ratoon_snapshot_proto::receiver::ReceiverOptions;
use ratoon_snapshot_proto::sender::FrameSpec;
use tokio::runtime::Handle;
use tokio::sync::broadcast;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use self::receivers::Receivers;
use self::serve::Host;
use self::tickets::{Secret, TicketConnector};
use self::verify::Verification;
use crate::config::hash;
use crate::transport::{Connector, SnapshotSource};
use crate::{Config, Offer, RestoreMode, Snapshot, SnapshotId, StoreError, TransferMode};

pub use pull::PullError;
pub use save::SnapshotInfo;

/// How long a source may be silent before a pull tries the snapshot of another.
const TRIAL_AFTER: Duration = Duration::from_secs(2);

/// Saves, offers, serves and pulls the snapshots of one node in one Raft group.
///
/// Clones are cheap, and work on any thread. Call [`shutdown`](Self::shutdown) to stop it. It also stops
/// shortly after the last clone is dropped, which includes the clone in your serving task. An
/// unfinished pull resumes after the next [`start`](Self::start).
#[derive(Clone)]
pub struct Transfers(Arc<Group>);

struct Group {
    config: Config,
    host: Arc<Host>,
    clock: Clock,
    secret: Secret,
    snapshots: Arc<SnapshotManager>,
    receiver: ReceiverHandle,
    outcomes: broadcast::Sender<pull::Outcome>,
    receivers: Mutex<Receivers>,
    verifications: Mutex<BTreeMap<SnapshotId, Verification>>,
    runtime: Handle,
    /// The generation of the state. It changes with each restore, after which cached checksums are
    /// invalid.
    generation: AtomicU64,
    /// All work on the directory besides that of the receiver.
    work: TaskTracker,
    stopping: CancellationToken,
    _stop_on_drop: DropGuard,
}

impl Transfers {
    /// Opens the directory and the store, and resumes an unfinished pull. The tasks run on the current
    /// runtime. There are no threads besides that runtime's.
    ///
    /// # Errors
    ///
    /// - `InvalidInput`: a setting is out of range, or the store has snapshots of another cluster.
    /// - `ResourceBusy`: another `Transfers` uses the directory, or was dropped and has not stopped yet.
    /// - The directory or the store cannot be read.
    pub async fn start(config: Config, connector: impl Connector) -> io::Result<Transfers> {
        let host = Arc::new(Host::start(&config, Arc::new(connector)));
        Transfers::start_on(host, config).await
    }

    /// Starts the transfers of another Raft group of this process. All groups share one port, one
    /// connector and one set of limits: the rates of the first group, four receivers at a time, and
    /// 32 MiB of chunks in flight. Each needs its own [`cluster`](Config::cluster) and directory.
    ///
    /// # Errors
    ///
    /// Those of [`start`](Self::start), or `AlreadyExists` if a running group has that cluster id.
    pub async fn start_group(&self, mut config: Config) -> io::Result<Transfers> {
        config.sending = self.0.host.sending.clone();
        config.receiving = self.0.host.receiving.clone();
        Transfers::start_on(self.0.host.clone(), config).await
    }

    async fn start_on(host: Arc<Host>, config: Config) -> io::Result<Transfers> {
        config.check().map_err(|problem| io::Error::new(io::ErrorKind::InvalidInput, problem))?;
        let opening = config.clone();
        let (snapshots, secret) = spawn_blocking(move || open(&opening)).await??;

        let mut groups = host.groups.lock();
        groups.retain(|_, group| group.strong_count() > 0);
        if groups.contains_key(&config.cluster) {
            let problem = format!("the group {} is running already", config.cluster);
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, problem));
        }
        let group = Arc::new(Group::start(host.clone(), config, Arc::new(snapshots), secret));
        groups.insert(group.config.cluster, Arc::downgrade(&group));
        Ok(Transfers(group))
    }

    /// Stops this group for all clones, and waits for its saves and restores. The directory is free when
    /// this returns. A pull is not lost: it resumes after the next start.
    pub async fn shutdown(&self) {
        let group = &self.0;
        group.stopping.cancel();
        group.host.groups.lock().retain(|_, other| other.as_ptr() != Arc::as_ptr(group));
        group.receiver.stop().await;
        group.work.close();
        group.work.wait().await;
        // If this fails, the lock ends with the last clone.
        let _ = group.snapshots.staging().unlock();
    }

    /// All stored snapshots, saved or pulled, newest first.
    pub fn snapshots(&self) -> Vec<Snapshot> {
        self.0.snapshots.list().iter().filter_map(|meta| self.snapshot(meta.id)).collect()
    }

    /// Returns a stored snapshot; `None` if it is not stored here.
    pub fn snapshot(&self, id: SnapshotId) -> Option<Snapshot> {
        self.0.snapshots.hold(id).ok()
    }

    /// Makes the offer that a Raft message carries to `receiver`. Only that node can use it. Its sources
    /// are this node, and the store if that is a bucket.
    ///
    /// It also *pins* the snapshot: the store keeps it, and
    /// [`compaction_limit`](Self::compaction_limit) keeps the log. The pin is released when the
    /// receiver has caught up, or has taken no new data for [`Config::idle_timeout`]. A repeated offer does
    /// not renew it, and after that time the offer of a newer snapshot keeps the log only from that
    /// snapshot on. Otherwise a receiver that is dead, waits for its turn, or has a full disk, would
    /// make this node's disk fill up.
    ///
    /// # Errors
    ///
    /// The snapshot is no longer in the store.
    pub fn offer(&self, snapshot: &Snapshot, receiver: u64) -> Result<Offer, StoreError> {
        let Group { config, snapshots, .. } = &*self.0;
        let id = snapshot.id();
        snapshots.hold(id)?;
        let is_first = self.0.receivers.lock().note_offer(receiver, id, self.now());
        if is_first {
            snapshots.pin(id, receiver, self.now())?;
        }

        let own = SnapshotSource {
            node: config.node,
            address: self.0.secret.address_for(receiver, &config.address),
        };
        let sources = [own].into_iter().chain(snapshots.store().source()).collect();
        let mut offer = Offer::of(snapshot.stored().reference(sources), snapshot.index())
            .map_err(|error| StoreError::io("making an offer", io::Error::other(error)))?;

        // Copies in repeated offers would pile up on a slow link. What cannot be embedded is pulled.
        // A read from a remote store would wait for the runtime, perhaps on its only thread.
        if let TransferMode::Embedded { bytes_max } = config.mode
            && is_first
            && snapshots.store().source().is_none()
            && offer.total_bytes() <= bytes_max
        {
            // If it cannot be read, the receiver pulls it, and that reports the failure.
            offer.inner.embedded = snapshots.embed(id).ok();
        }
        Ok(offer)
    }

    /// The index up to which the log may be deleted: `wanted`, or less if the receiver of a snapshot
    /// still needs the entries. Otherwise a slow receiver would need one snapshot after another.
    ///
    /// `matched` returns the last index that a node is known to have; 0 if that is unknown. The Raft
    /// adapters call this for you.
    pub fn compaction_limit(&self, wanted: u64, matched: impl Fn(u64) -> u64) -> u64 {
        let now = self.now();
        let mut limit = wanted;
        for snapshot in self.0.snapshots.list() {
            for receiver in snapshot.pinned_for {
                let matched = matched(receiver);
                let mut receivers = self.0.receivers.lock();
                if matched >= wanted.max(snapshot.index) {
                    self.0.snapshots.unpin(receiver);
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

    #[cfg(feature = "raft-rs")]
    pub(crate) fn catalog(&self) -> &Catalog {
        &self.0.snapshots
    }

    pub(crate) fn now(&self) -> Instant {
        self.0.clock.now().instant
    }

    /// Starts blocking work from any thread. A shutdown waits for it.
    pub(crate) fn in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Transfers) -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let _inside = self.0.runtime.enter();
        let transfers = self.clone();
        let token = self.0.work.token();
        spawn_blocking(move || {
            let _token = token;
            work(&transfers)
        })
    }
}

impl fmt::Debug for Transfers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Transfers").field(&self.0.config).finish()
    }
}

impl Group {
    fn start(
        host: Arc<Host>,
        config: Config,
        snapshots: Arc<SnapshotManager>,
        secret: Secret,
    ) -> Group {
        let Config { node, cluster, .. } = config;
        // It only has to differ between receivers, so that they do not retry in step.
        let seed = hash(&[&cluster.0[..], &node.to_be_bytes()].concat());
        let options = ReceiverOptions {
            streams: config.streams,
            grace: config.source_timeout,
            trial_after: Some(TRIAL_AFTER),
            stall_timeout: config.stall_timeout,
            ..ReceiverOptions::new(node, cluster, seed)
        };
        let parts = ReceiverParts {
            connector: Arc::new(TicketConnector { inner: host.connector.clone(), cluster, node }),
            limiter: config.receiving.clone(),
            snapshots: snapshots.clone(),
            state: Arc::new(LiveState(config.clone())),
        };
        let (receiver, events) = ReceiverHandle::start(options, parts);

        let clock = Clock::start();
        let outcomes = broadcast::Sender::new(pull::OUTCOMES_MAX);
        let work = TaskTracker::new();
        let stopping = CancellationToken::new();
        let finisher = pull::Finisher {
            clock,
            snapshots: snapshots.clone(),
            receiver: receiver.clone(),
            outcomes: outcomes.clone(),
            first_retention: config.source_timeout,
            stopping: stopping.clone(),
        };
        work.spawn(finisher.run(events));

        Group {
            receivers: Mutex::new(Receivers::new(config.idle_timeout)),
            verifications: Mutex::default(),
            runtime: Handle::current(),
            generation: AtomicU64::new(0),
            _stop_on_drop: stopping.clone().drop_guard(),
            config,
            host,
            clock,
            secret,
            snapshots,
            receiver,
            outcomes,
            work,
            stopping,
        }
    }

    /// Pins a snapshot for as long as its data flows, also after a restart has lost the pin of the offer.
    fn note_data(&self, id: SnapshotId, frame: FrameSpec, receiver: u64) {
        let now = self.clock.now().instant;
        // If the snapshot is gone, the next read fails.
        if let Ok(()) = self.snapshots.pin(id, receiver, now)
            && let Some(stored) = self.snapshots.metadata(id)
        {
            self.receivers.lock().note_data(receiver, (id, stored.index), frame, now);
        }
    }
}

fn open(config: &Config) -> io::Result<(SnapshotManager, Secret)> {
    let Config { directory, reserve_bytes, keep, idle_timeout, .. } = config;
    // The lock comes first, because opening the store removes unfinished snapshots.
    let options = StagingOptions { reserve_bytes: *reserve_bytes, ..StagingOptions::default() };
    let staging = Staging::open(&directory.join("incoming"), options, Logger::default())?.lock()?;

    let root = directory.join("stored");
    let policy = PinPolicy { keep: *keep, pinned_bytes_max: u64::MAX, pin_idle_max: *idle_timeout };
    let snapshots = match config.store.clone() {
        None => SnapshotManager::open(&root, staging, policy, Logger::default())?,
        Some(store) => SnapshotManager::with_store(
            &root,
            staging,
            Catalog::open(store, policy, Logger::default())?,
        )?,
    };

    let mut manifests = snapshots.list().into_iter().flat_map(|meta| snapshots.manifest(meta.id));
    if manifests.any(|stored| stored.manifest.cluster != config.cluster) {
        let problem =
            format!("the store of {} has snapshots of another cluster", directory.display());
        return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
    }
    Ok((snapshots, Secret::load_or_create(&directory.join("secret"))?))
}

struct LiveState(Config);

impl LocalState for LiveState {
    fn file_for(&self, part: &Part) -> Option<PartSource> {
        let directory = self.0.reuse_from.as_ref()?;
        // A manifest must not reach files outside the live state.
        let mut names = Path::new(&part.name).ancestors().filter(|name| *name != Path::new(""));
        if names.any(|name| directory.join(name).is_symlink()) {
            return None;
        }

        // A source learns which of its guesses match, so it could read the secret byte after byte.
        let path = directory.join(&part.name);
        if path.canonicalize().ok()?.starts_with(self.0.directory.canonicalize().ok()?) {
            return None;
        }

        if (self.0.is_immutable)(&part.name) {
            Some(PartSource::File(path))
        } else {
            Some(PartSource::MutableFile(path))
        }
    }

    fn bytes_to_install(&self, manifest: &Manifest) -> u64 {
        bytes_to_restore(&self.0, manifest)
    }
}

/// The disk space that a restore takes. If the store is elsewhere, the staged files make room for it.
fn bytes_to_restore(config: &Config, manifest: &Manifest) -> u64 {
    let is_local = |store: &Arc<dyn crate::store::SnapshotStore>| {
        store.directory(SnapshotId([0; 32])).is_some()
    };
    if config.restore == RestoreMode::Move || !config.store.as_ref().is_none_or(is_local) {
        return 0;
    }
    manifest.disk_bytes(|part| !(config.is_immutable)(&part.name))
}
