//! Opens the state at the start of a node. A node with a damaged state still starts: its log and its vote
//! are intact, and it needs the others for its repair.

use std::sync::Arc;

use crate::health::Health;
use crate::kv::{KvError, StoreFault};
use crate::raft::{Boot, LogStore, Offer};
use crate::replica::{Live, ReplicaError};
use crate::state::{State, StateError};
use crate::storage::{Generations, LogStorage, StateStorage, Storage, StorageError};
use crate::types::{Index, Register};

pub struct OpenedState<S> {
    pub live: Arc<Live<S>>,
    /// None: the node waits for its first snapshot, or cannot read its state.
    pub state: Option<State>,
    /// The index after which raft continues.
    pub applied: Index,
    /// 0: there is none.
    pub generation: u64,
    /// The result of a repair has just become live.
    pub is_rebuilt: bool,
}

impl<S: StateStorage> OpenedState<S> {
    pub fn boot(&self, log: &impl LogStorage, offer: Option<Offer>) -> Result<Boot, KvError> {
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
        })
    }
}

/// Call it after `redo_install_at_boot`. `seed_keys` are used while there is no state. A node that
/// `is_alone` cannot be repaired, so it fails if it cannot read its state.
pub fn open_state<D: Storage>(
    storage: &D,
    seed_keys: &Arc<Register>,
    is_alone: bool,
    open: impl FnOnce(u64) -> Result<D::State, StorageError>,
) -> Result<OpenedState<D::State>, ReplicaError> {
    let (directory, log, health) = (storage.directory(), storage.log(), Health::default());
    let logged = log.start().index..=log.last_index();
    let is_rebuilt = directory.rebuilt_index()?.is_some_and(|index| logged.contains(&index));
    if is_rebuilt {
        directory.adopt_rebuilt()?;
    }
    directory.discard_rebuilt()?;
    let (generation, damage) = (directory.current_generation()?, directory.saved_damage()?);
    health.lock().damage.clone_from(&damage);
    let loaded = generation.map(|generation| {
        let db = open(generation)?;
        Ok((State::load(&*db.view())?, (generation, db)))
    });
    let (state, current) = match loaded.transpose() {
        Err(error) if !is_alone && needs_repair(&error, damage.is_some()) => {
            health.freeze(error);
            (None, None)
        }
        loaded => loaded?.unzip(),
    };
    health.note_applied(state.as_ref().map(State::mark).as_slice());
    let mut live = Live::new(current, state.as_ref().map_or(seed_keys, State::register).clone());
    live.health = health;
    let applied = state.as_ref().map_or(*logged.start(), State::applied);
    Ok(OpenedState {
        live: live.into(),
        state,
        applied,
        generation: generation.unwrap_or(0),
        is_rebuilt,
    })
}

/// A row that cannot be decoded may be from another release.
fn needs_repair(error: &ReplicaError, was_damaged: bool) -> bool {
    match error {
        ReplicaError::State(StateError::Store(error)) => error.fault == StoreFault::Corrupt,
        ReplicaError::State(_) => was_damaged,
        ReplicaError::Storage(StorageError::Corrupt { .. } | StorageError::Missing { .. }) => true,
        _ => false,
    }
}
