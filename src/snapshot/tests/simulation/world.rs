//! What the nodes of one seed share: the settings, the current faults, the model and the trace.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ratoon_snapshot::{RestoreMode, TransferMode};
use tokio::time::Instant;

use crate::model::Model;
use crate::node::{Adapter, Node};

/// How often a leader proposes a write, and every node compacts its log.
pub const WRITE_EVERY: Duration = Duration::from_secs(1);
/// How many applied entries a node wants to keep. So a short outage calls for a snapshot.
pub const ENTRIES_KEPT: u64 = 3;

/// What varies by seed, besides the faults.
#[derive(Debug)]
pub struct Settings {
    pub seed: u64,
    pub nodes: u64,
    pub state_bytes: usize,
    /// How long a healthy link needs for the whole state.
    pub transfer_time: Duration,
    /// Otherwise a crash loses the state, and the node starts from a snapshot.
    pub is_state_durable: bool,
    pub is_store_in_memory: bool,
    pub mode: TransferMode,
    pub restore: RestoreMode,
    pub keep: usize,
    pub streams: usize,
    pub idle_timeout: Duration,
    pub stall_timeout: Duration,
    pub source_timeout: Duration,
}

impl Settings {
    fn draw(seed: u64, rng: &mut StdRng) -> Settings {
        let is_state_durable = rng.random_bool(0.6);
        // Large states are slow to simulate, but a pull looks for a delta only from 256 KiB on.
        let state_kib = match seed % 30 {
            0 => 1_050..1_400,
            5 | 15 | 25 => 260..320,
            _ => 16..96,
        };
        let embedded = TransferMode::Embedded { bytes_max: 64 << 10 };
        Settings {
            seed,
            nodes: if rng.random_bool(0.15) { 5 } else { 3 },
            state_bytes: rng.random_range(state_kib) * 1024 + rng.random_range(0..1024),
            transfer_time: Duration::from_millis(rng.random_range(500..5_000)),
            is_state_durable,
            is_store_in_memory: is_state_durable && rng.random_bool(0.3),
            mode: if rng.random_bool(0.25) { embedded } else { TransferMode::Streaming },
            restore: if rng.random() { RestoreMode::Copy } else { RestoreMode::Move },
            keep: rng.random_range(1..=3),
            streams: rng.random_range(1..=4),
            idle_timeout: Duration::from_secs(rng.random_range(6..=8)),
            stall_timeout: Duration::from_secs(rng.random_range(2..=5)),
            source_timeout: Duration::from_secs(rng.random_range(3..=15)),
        }
    }
}

/// What can be wrong with a node for a while. Raft messages and pulls fail separately, so that a
/// deposed leader can still be a source, and a follower that answers can still be stuck.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    /// It crashes, and stays down.
    Down,
    /// It neither sends nor receives Raft messages.
    Partitioned,
    /// It sends Raft messages, but receives none.
    Deaf,
    /// Its Raft messages are lost, delayed and duplicated.
    Lossy,
    /// The connections of its pulls, in either role, are reset.
    Cut,
    /// They stay open, but carry nothing.
    Silent,
    /// They have a tenth of their bandwidth.
    Slow,
    /// The application fails to save and to prepare snapshots.
    Failing,
}

#[derive(PartialEq, Debug)]
pub struct Event {
    at: Duration,
    node: u64,
    pub what: String,
    /// The last entry that the node had applied.
    applied: u64,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Event { at, node, what, applied } = self;
        write!(f, "{:8.3} s: node {node} at index {applied} {what}", at.as_secs_f64())
    }
}

pub struct World<A: Adapter> {
    pub settings: Settings,
    pub root: PathBuf,
    pub model: Mutex<Model>,
    /// The nodes that are running.
    pub nodes: Mutex<BTreeMap<u64, Arc<Node<A>>>>,
    /// Only the scenario draws from it, so the order of other tasks cannot change its numbers.
    pub rng: Mutex<StdRng>,
    began: Instant,
    /// When each fault of each node ends.
    faults: Mutex<BTreeMap<(u64, Fault), Duration>>,
    events: Mutex<Vec<Event>>,
}

impl<A: Adapter> World<A> {
    pub fn new(seed: u64, root: &Path) -> World<A> {
        let mut rng = StdRng::seed_from_u64(seed);
        let settings = Settings::draw(seed, &mut rng);
        World {
            model: Mutex::new(Model::new(settings.state_bytes)),
            settings,
            root: root.to_owned(),
            nodes: Mutex::default(),
            rng: Mutex::new(rng),
            began: Instant::now(),
            faults: Mutex::default(),
            events: Mutex::default(),
        }
    }

    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub fn ids(&self) -> Vec<u64> {
        (1..=self.settings.nodes).collect()
    }

    pub fn node(&self, id: u64) -> Option<Arc<Node<A>>> {
        self.nodes.lock().get(&id).cloned()
    }

    pub fn running(&self) -> Vec<Arc<Node<A>>> {
        self.nodes.lock().values().cloned().collect()
    }

    pub fn inject(&self, id: u64, fault: Fault, duration: Duration) {
        self.note(id, format!("became {fault:?}"));
        self.faults.lock().insert((id, fault), self.now().saturating_add(duration));
        if fault == Fault::Down
            && let Some(node) = self.node(id)
        {
            node.kill.notify_one();
        }
    }

    pub fn has(&self, id: u64, fault: Fault) -> bool {
        self.faults.lock().get(&(id, fault)).is_some_and(|&end| self.now() < end)
    }

    pub fn heal(&self, id: u64) {
        self.note(id, "was healed");
        self.faults.lock().retain(|&(node, _), _| node != id);
    }

    pub fn note(&self, id: u64, what: impl Into<String>) {
        let applied = self.node(id).map_or(0, |node| node.applied());
        self.events.lock().push(Event { at: self.now(), node: id, what: what.into(), applied });
    }

    /// Returns the trace, and lets go of the nodes, which refer to the world.
    pub fn finish(&self) -> Vec<Event> {
        for node in std::mem::take(&mut *self.nodes.lock()).values() {
            node.peer.lock().take();
        }
        std::mem::take(&mut self.events.lock())
    }
}
