//! A node without its Raft library: the process that starts and crashes, and its state machine.

use std::error::Error;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use ratoon_snapshot::store::MemorySnapshotStore;
use ratoon_snapshot::transport::byte_stream::StreamConnector;
use ratoon_snapshot::{Config, Snapshot, StoreError, Transfers};
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::model::{self, Write};
use crate::world::{Fault, Settings, World};

/// The name of the one file of a state.
pub const STATE: &str = "state";
/// Marks the errors that may stop a node. openraft stops after any error of its state machine.
const INJECTED: &str = "an injected fault";
const RESTART_PAUSE: Duration = Duration::from_millis(500);

pub type Fatal = Box<dyn Error + Send + Sync>;

/// A Raft library, used as the documentation of its adapter says.
pub trait Adapter: Sized + 'static {
    /// The name of its test.
    const NAME: &str;
    /// The Raft log, and whatever else a clone must carry over a crash.
    type Disk: Clone + Default + Send;
    /// What takes the messages of other nodes.
    type Peer: Clone + Send;

    /// Runs a node: it proposes writes while it leads, and compacts its log.
    fn run(node: Arc<Node<Self>>) -> impl Future<Output = Result<(), Fatal>> + Send;
}

/// A node from one start to the next crash.
pub struct Node<A: Adapter> {
    pub id: u64,
    pub world: Arc<World<A>>,
    pub transfers: Transfers,
    pub disk: Mutex<A::Disk>,
    pub peer: Mutex<Option<A::Peer>>,
    pub status: Mutex<Status>,
    pub kill: Notify,
    pub crashed: CancellationToken,
    directory: PathBuf,
}

#[derive(Clone, Copy, Default, Debug)]
pub struct Status {
    pub applied: u64,
    /// The log begins after this index.
    pub log_start: u64,
    pub is_leader: bool,
}

/// Starts a node whenever it is not down, and crashes it when it is killed or Raft stops.
pub async fn supervise<A: Adapter>(world: Arc<World<A>>, id: u64) {
    let directory = |life: u64| world.root.join(format!("node-{id}-life-{life}"));
    let (mut disk, mut applied) = (A::Disk::default(), 0);
    for life in 0.. {
        let node = Node::start(&world, id, directory(life), disk, applied).await;
        tokio::select! {
            biased;
            () = node.kill.notified() => {}
            ended = A::run(node.clone()) => {
                let reason = format!("{ended:?}");
                assert!(reason.contains(INJECTED), "node {id} has stopped: {reason}");
            }
        }

        // The tasks of the libraries cannot be dropped from here. They end by themselves, and what
        // they do until then reaches neither the network nor the disk of the next life.
        node.note(if node.is_pulling() { "crashed during a pull" } else { "crashed" });
        node.crashed.cancel();
        node.peer.lock().take();
        world.nodes.lock().remove(&id);
        (disk, applied) = (node.disk.lock().clone(), node.applied());
        fs::rename(directory(life), directory(life + 1)).unwrap();
        node.transfers.shutdown().await;

        sleep(RESTART_PAUSE).await;
        while world.has(id, Fault::Down) {
            sleep(RESTART_PAUSE).await;
        }
    }
}

impl<A: Adapter> Node<A> {
    async fn start(
        world: &Arc<World<A>>,
        id: u64,
        directory: PathBuf,
        disk: A::Disk,
        mut applied: u64,
    ) -> Arc<Node<A>> {
        let live = directory.join("live");
        if !world.settings.is_state_durable || !live.exists() {
            fs::create_dir_all(&live).unwrap();
            fs::write(live.join(STATE), &world.model.lock().initial).unwrap();
            applied = 0;
        }

        let network = world.clone();
        let connector = StreamConnector::new(move |source| {
            let node = network.node(id).ok_or(io::ErrorKind::NotConnected.into());
            std::future::ready(node.and_then(|node| node.connect(source.node)))
        });
        let config = config(&world.settings, id, &directory);
        let node = Arc::new(Node {
            id,
            world: world.clone(),
            transfers: Transfers::start(config, connector).await.unwrap(),
            disk: Mutex::new(disk),
            peer: Mutex::default(),
            status: Mutex::new(Status { applied, ..Status::default() }),
            kill: Notify::new(),
            crashed: CancellationToken::new(),
            directory,
        });

        world.nodes.lock().insert(id, node.clone());
        node.note("started");
        node
    }

    pub fn note(&self, what: &str) {
        self.world.note(self.id, what);
    }

    pub fn applied(&self) -> u64 {
        self.status.lock().applied
    }

    pub fn is_pulling(&self) -> bool {
        self.transfers.status().is_some_and(|pull| !pull.phase.is_final())
    }

    /// Tells the checks what Raft knows.
    pub fn report(&self, is_leader: bool, log_start: u64) {
        let before = *self.status.lock();
        *self.status.lock() = Status { is_leader, log_start, ..before };

        if is_leader && !before.is_leader {
            let is_pulled = self.world.running().iter().any(|node| node.is_pulling());
            self.note(if is_pulled { "was elected during a pull" } else { "was elected" });
        }
    }

    /// A write that no other node, and no other millisecond, has.
    pub fn new_write(&self) -> Write {
        self.world.now().as_millis() as u64 * 10 + self.id
    }

    pub fn apply(&self, index: u64, write: Option<Write>) -> io::Result<()> {
        // After a crash this fails, before the model hears of the entry.
        let file = File::options().write(true).open(self.live())?;
        assert_eq!(index, self.applied() + 1, "node {} has skipped or repeated entries", self.id);
        self.world.model.lock().check_entry(index, write);

        if let Some(write) = write {
            let (offset, content) = model::change(write, self.world.settings.state_bytes);
            file.write_all_at(&content, offset as u64)?;
        }
        self.status.lock().applied = index;
        Ok(())
    }

    /// Reads the state, and compares it with the model.
    pub fn checked_state(&self) -> io::Result<Vec<u8>> {
        let state = fs::read(self.live())?;
        self.world.model.lock().check_state(self.applied(), &state);
        Ok(state)
    }

    /// Returns a function that writes the state, as it is now, into the directory of a snapshot.
    pub fn checkpoint(self: &Arc<Self>) -> impl FnOnce(&Path) -> io::Result<()> + use<A> {
        let (node, state) = (self.clone(), self.checked_state());
        move |directory| {
            fs::write(directory.join(STATE), state?)?;
            node.fail_if_faulty("failed to save")
        }
    }

    /// Puts the state of a snapshot beside the live state.
    pub fn prepare(&self, snapshot: &Snapshot) -> io::Result<PathBuf> {
        let target = self.directory.join("prepared");
        if target.exists() {
            fs::remove_dir_all(&target)?;
        }

        // A file may have been corrupted since the library verified it. Both ways must detect that.
        if self.world.settings.is_state_durable {
            self.transfers.restore(snapshot, &target).map_err(|error| match error {
                StoreError::Corrupt { .. } => io::Error::other(INJECTED),
                error => error.into(),
            })?;
        } else {
            fs::create_dir(&target)?;
            let copied =
                io::copy(&mut snapshot.open(STATE)?, &mut File::create(target.join(STATE))?);
            copied.map_err(|error| match error.kind() {
                io::ErrorKind::InvalidData => io::Error::other(INJECTED),
                _ => error,
            })?;
        }
        self.fail_if_faulty("failed to prepare")?;
        Ok(target.join(STATE))
    }

    /// Makes a prepared state the live one.
    pub fn load(&self, index: u64, prepared: &Path) -> io::Result<()> {
        fs::rename(prepared, self.live())?;
        self.status.lock().applied = index;
        self.checked_state().map(drop)
    }

    /// Like `load`, for the snapshot of a leader.
    pub fn install(&self, index: u64, prepared: &Path) -> io::Result<()> {
        assert!(index >= self.applied(), "node {} goes back to {index}", self.id);
        self.load(index, prepared)?;

        self.note("installed a snapshot");
        if let Some(pull) = self.transfers.status().filter(|pull| pull.index == index) {
            if pull.reused_bytes > 0 && pull.reused_bytes < pull.total_bytes {
                self.note("installed a delta");
            }
            if pull.resumed_from_bytes > 0 {
                self.note("resumed a pull");
            }
        }
        Ok(())
    }

    fn fail_if_faulty(&self, event: &str) -> io::Result<()> {
        if !self.world.has(self.id, Fault::Failing) {
            return Ok(());
        }
        self.note(event);
        Err(io::Error::other(INJECTED))
    }

    fn live(&self) -> PathBuf {
        self.directory.join("live").join(STATE)
    }
}

impl<A: Adapter> fmt::Debug for Node<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}: {:?}, {:?}", self.id, *self.status.lock(), self.transfers.status())
    }
}

fn config(settings: &Settings, id: u64, directory: &Path) -> Config {
    let mut config = Config::new(id, format!("node-{id}"), directory.join("snapshots"));
    if settings.is_store_in_memory {
        config.store = Some(Arc::new(MemorySnapshotStore::default()));
    }
    config.reuse_from = settings.is_state_durable.then(|| directory.join("live"));
    config.mode = settings.mode;
    config.restore = settings.restore;
    config.keep = settings.keep;
    config.streams = settings.streams;
    config.idle_timeout = settings.idle_timeout;
    config.stall_timeout = settings.stall_timeout;
    config.source_timeout = settings.source_timeout;
    // A container may have as little as 64 MiB of shared memory.
    config.reserve_bytes = 0;
    config
}
