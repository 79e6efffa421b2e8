//! Opens the state database when a node starts.
//!
//! 1. If the previous process has copied a database that had lost a file, the copy replaces it.
//! 2. The current database is opened. Databases are numbered by their *generation*.
//! 3. If it is too corrupt to be loaded, the node starts without a state. Its Raft log and its vote
//!    are intact, and it must reach the other nodes in order to be repaired.

use std::sync::Arc;

use ratoon_model::kv::{KvError, StoreFault};
use ratoon_model::log::LogStore;
use ratoon_model::storage::{Generations, LogStorage, StateStorage, Storage, StorageError};
use ratoon_model::types::{Index, Register, Release};
use ratoon_raft::{Boot, Offer};
use ratoon_replica::health::Health;
use ratoon_replica::{Live, ReplicaError};
use ratoon_store::transaction::hooks::Features;
use ratoon_store::{State, StateError, load_supported};

pub struct OpenedState<S> {
    /// The database and its health, as the threads of the node share them.
    pub live: Arc<Live<S>>,
    /// The loaded state; `None` if the node waits for its first snapshot, or cannot read its state.
    pub state: Option<State>,
    /// The index after which Raft continues.
    pub applied: Index,
    /// The generation of the database; 0 if the node has no database yet.
    pub generation: u64,
    /// Whether this start has switched to a copy that the previous process made of a database with
    /// a lost file.
    pub is_rebuilt: bool,
}

impl<S: StateStorage> OpenedState<S> {
    /// What the Raft core starts with, except for the lineage. `offer` is a stored snapshot that it
    /// can send to followers.
    pub fn boot(&self, storage: &impl Storage, offer: Option<Offer>) -> Result<Boot, KvError> {
        let log = storage.log();
        let state = self.state.as_ref();
        Ok(Boot {
            hard_state: log.hard_state(),
            applied: self.applied,
            conf_state: state.map(|state| state.conf_state().clone()).unwrap_or_default(),
            time: state.map(State::time).unwrap_or_default(),
            generation: self.generation,
            offer,
            pins: state.map(State::pins).unwrap_or_default(),
            nodes: state.map(State::nodes).unwrap_or_default(),
            log_bytes: log.bytes(),
            state_bytes: self.live.current().map_or(Ok(0), |(_, db)| db.approximate_bytes())?,
            condition: self.live.health.condition(),
            has_lost_log: self.live.health.has_lost_log(),
            has_torn_tail: storage.directory().has_torn_tail(),
            lineage: Default::default(),
        })
    }
}

/// Opens the state database, in the steps that the module comment lists. Call it after
/// `redo_install_at_boot`, which finishes an interrupted install of a snapshot.
///
/// `seed_keys` are the keys that the node trusts while it has no state. A node that `is_alone`
/// cannot be repaired, so it fails if it cannot read its state. `open` opens the database of a
/// generation.
pub fn open_state<D: Storage>(
    storage: &D,
    release: Release,
    features: &'static Features,
    seed_keys: &Arc<Register>,
    is_alone: bool,
    open: impl FnOnce(u64) -> Result<D::State, StorageError>,
) -> Result<OpenedState<D::State>, ReplicaError> {
    let directory = storage.directory();
    let log = storage.log();
    let health = Health::default();
    health.lock().log_loss = directory.log_loss()?;
    // Raft can continue from a rebuilt database only if the log has its last entry.
    let logged = log.start().index..=log.last_index();
    let is_rebuilt = directory.rebuilt_index()?.is_some_and(|index| logged.contains(&index));
    if is_rebuilt {
        directory.adopt_rebuilt()?;
    }
    directory.discard_rebuilt()?;

    let generation = directory.current_generation()?;
    let corruption = directory.saved_corruption()?;
    health.lock().corruption.clone_from(&corruption);
    let loaded = generation.map(|generation| {
        let db = open(generation)?;
        Ok((load_supported(&*db.view(), &release, features)?, (generation, db)))
    });
    let (state, database) = match loaded.transpose() {
        Ok(Some((state, database))) => (Some(state), Some(database)),
        Ok(None) => (None, None),
        Err(error) if !is_alone && needs_repair(&error, corruption.is_some()) => {
            health.freeze(error);
            (None, None)
        }
        Err(error) => return Err(error),
    };

    if let Some(state) = &state {
        directory.raise_feature_level(state.feature_level())?;
    }
    health.note_applied(state.as_ref().map(State::mark).as_slice());
    let trusted_keys = state.as_ref().map_or(seed_keys, State::register).clone();
    let mut live = Live::new(database, trusted_keys, features);
    live.health = health;
    live.release = release;
    let applied = state.as_ref().map_or(*logged.start(), State::applied);
    Ok(OpenedState {
        live: live.into(),
        state,
        applied,
        generation: generation.unwrap_or(0),
        is_rebuilt,
    })
}

/// Whether an error means corruption. A row that cannot be decoded may instead be from another
/// release, so it counts only if corruption was already known.
fn needs_repair(error: &ReplicaError, was_corrupt: bool) -> bool {
    match error {
        ReplicaError::State(StateError::Store(error)) => error.fault == StoreFault::Corrupt,
        ReplicaError::State(_) => was_corrupt,
        ReplicaError::Storage(error) => error.is_corruption(),
        _ => false,
    }
}
