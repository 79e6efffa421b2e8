//! The live state, which serves reads, and the prepared state, which an install makes live.

use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use crate::state::State;
use crate::types::{Register, SnapshotId};

/// The live generation of the state; none before the first install on a joining node.
pub struct Live<S> {
    current: RwLock<Option<(u64, S)>>,
    register: RwLock<Arc<Register>>,
    prepared: Mutex<Option<Prepared<S>>>,
}

/// A generation that is opened and checked, and waits for raft-rs to accept its snapshot.
pub struct Prepared<S> {
    pub id: SnapshotId,
    pub generation: u64,
    pub db: S,
    pub state: State,
}

impl<S: Clone> Live<S> {
    /// `register`: that of the state; without a state, the one that the node received when it joined.
    pub fn new(current: Option<(u64, S)>, register: Arc<Register>) -> Self {
        let (current, register) = (RwLock::new(current), RwLock::new(register));
        Live { current, register, prepared: Mutex::new(None) }
    }

    /// The keys that this node accepts. They are never older than the rows of the live state.
    pub fn register(&self) -> Arc<Register> {
        self.register.read().expect("no code panics while it holds this lock").clone()
    }

    pub(super) fn set_register(&self, register: &Arc<Register>) {
        if !Arc::ptr_eq(&self.register(), register) {
            *self.register.write().expect("no code panics while it holds this lock") =
                register.clone();
        }
    }

    /// The number and the state of the live generation.
    pub fn current(&self) -> Option<(u64, S)> {
        self.current.read().expect("no code panics while it holds this lock").clone()
    }

    /// Replaces the live state, and returns the old one.
    pub fn switch(&self, generation: u64, db: S) -> Option<S> {
        let mut current = self.current.write().expect("no code panics while it holds this lock");
        current.replace((generation, db)).map(|(_, old)| old)
    }

    /// The prepared generation. Only the owner of this lock may create, fill, remove or activate
    /// the next generation.
    pub fn lock_prepared(&self) -> MutexGuard<'_, Option<Prepared<S>>> {
        self.prepared.lock().expect("no code panics while it holds this lock")
    }
}
