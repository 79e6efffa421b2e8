//! The live state, which serves reads, and the prepared state, which an install makes live.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard, RwLock};
use ratoon_model::kv::{StoreFault, View};
use ratoon_model::proto::internal::v1::corruption::Cause;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{Code, Failure, Index, Instant, Register, Release, SnapshotId};
use ratoon_store::read::contacts::Contacts;
use ratoon_store::{Features, State, StateError};

use super::{ReplicaError, TransferChoice};
use crate::health::Health;

/// The live generation of the state; none before the first install on a joining node.
pub struct Live<S> {
    pub health: Health,
    pub transfer: TransferChoice,
    contacts: Contacts,
    /// The release of this build. The simulation and tests let nodes impersonate other releases.
    pub release: Release,
    pub features: &'static Features,
    current: RwLock<Option<(u64, S)>>,
    register: RwLock<Arc<Register>>,
    prepared: Mutex<Option<Prepared<S>>>,
    /// The durable index at the end of the last `Task::FlushDeletions`.
    pub(super) durable_at_last_check: Mutex<Option<Index>>,
    lack_of_space: Mutex<Option<Code>>,
}

/// A generation that is opened and checked, and waits for raft-rs to accept its snapshot.
pub struct Prepared<S> {
    pub id: SnapshotId,
    pub generation: u64,
    pub db: S,
    pub state: State,
}

impl<S: StateStorage> Live<S> {
    /// Creates the live state. `register` comes from the state or, on a node without a state, is
    /// the register that the node received when it joined.
    pub fn new(
        current: Option<(u64, S)>,
        register: Arc<Register>,
        features: &'static Features,
    ) -> Self {
        Live {
            features,
            health: Health::default(),
            transfer: TransferChoice::default(),
            contacts: Contacts::default(),
            release: Release::THIS,
            current: RwLock::new(current),
            register: RwLock::new(register),
            prepared: Mutex::new(None),
            durable_at_last_check: Mutex::new(None),
            lack_of_space: Mutex::default(),
        }
    }

    /// Notes whether a request was refused because a disk or a quota is full. Call it for each
    /// request that the Raft core refuses.
    pub fn note_refusal(&self, failure: &Failure) {
        match failure.code {
            Code::DiskFull => *self.lack_of_space.lock() = Some(Code::DiskFull),
            Code::QuotaExceeded => _ = self.lack_of_space.lock().get_or_insert(Code::QuotaExceeded),
            _ => {}
        }
    }

    /// The keys that this node accepts. They are never older than the rows of the live state.
    pub fn register(&self) -> Arc<Register> {
        self.register.read().clone()
    }

    /// Publishes `register` together with the rows that `write` makes live. Revocations take effect
    /// before the rows, and invitations after them, so a guest never gets access to an earlier
    /// namespace with its clone's name.
    pub fn change_state<T>(&self, register: &Arc<Register>, write: impl FnOnce() -> T) -> T {
        self.set_register(&register.without_invitations_since(&self.register()));
        let written = write();
        self.set_register(register);
        written
    }

    pub fn set_register(&self, register: &Arc<Register>) {
        if !Arc::ptr_eq(&self.register(), register) {
            *self.register.write() = register.clone();
        }
    }

    /// The number and the state of the live generation.
    pub fn current(&self) -> Option<(u64, S)> {
        self.current.read().clone()
    }

    /// Why the state may be wrong. A snapshot could then give the wrong state the majority in a
    /// vote among replicas, and a pack that the state does not list may still be needed.
    pub fn doubt(&self) -> Option<String> {
        let own = self.health.status();
        let scrubbed = self.current().and_then(|(_, db)| {
            let view = db.view();
            self.features
                .find(|it| it.doubt(&*view))
                .unwrap_or_else(|error| Some(error.to_string()))
        });
        [own.corruption, own.alarm].into_iter().chain(scrubbed).find(|it| !it.is_empty())
    }

    /// The generation from which a snapshot may be built. The error says why there is none.
    pub fn snapshot_source(&self) -> Result<(u64, S), String> {
        if let Some(doubt) = self.doubt() {
            return Err(format!("the state of this node may be wrong: {doubt}"));
        }
        self.current().ok_or_else(|| "there is no state yet".to_owned())
    }

    /// The size of the state; 0 if it is missing or corrupt.
    pub(super) fn intact_bytes(&self) -> u64 {
        let intact = self.health.mark().and(self.current());
        intact.and_then(|(_, db)| db.approximate_bytes().ok()).unwrap_or(0)
    }

    /// Notes the corruption that any reader of the live state has hit.
    pub fn note_failed_reads(&self) {
        let current = self.current.read();
        if let Some(error) = current.as_ref().and_then(|(_, db)| db.corruption()) {
            self.health.note_corruption(Cause::Unreadable, error);
        }
    }

    /// Stops applying entries if the state is corrupt, and other nodes can repair it. Otherwise,
    /// returns the error, which halts the node.
    pub(super) fn freeze(&self, error: ReplicaError) -> Result<(), ReplicaError> {
        let is_corruption = match &error {
            ReplicaError::Kv(error) | ReplicaError::State(StateError::Store(error)) => {
                error.fault == StoreFault::Corrupt
            }
            other => matches!(other, ReplicaError::State(StateError::Corrupt { .. })),
        };
        if !is_corruption || self.register().keyring.nodes.len() < 2 {
            return Err(error);
        }
        self.health.freeze(error);
        Ok(())
    }

    /// Replaces the live state, and returns the old state.
    pub fn switch(&self, generation: u64, db: S) -> Option<S> {
        let mut current = self.current.write();
        self.health.reset();
        current.replace((generation, db)).map(|(_, old)| old)
    }

    /// The prepared generation. Only the owner of this lock may create, fill, remove or activate a
    /// generation. An install or a repair holds it from its first step to its last, so the owner
    /// finds the same generation live on the disk and in this process.
    pub fn lock_prepared(&self) -> MutexGuard<'_, Option<Prepared<S>>> {
        self.prepared.lock()
    }
}

/// What jobs use of `Live`, whatever stores the state.
pub trait LiveState: Send + Sync {
    fn health(&self) -> &Health;
    fn transfer(&self) -> &TransferChoice;
    fn release(&self) -> Release;

    fn features(&self) -> &'static Features;
    fn register(&self) -> Arc<Register>;
    /// The number of the live generation, which changes when a snapshot is installed; `None` if
    /// there is no state.
    fn generation(&self) -> Option<u64>;
    /// Returns a view for serving requests. Fails without a state, and while the node is
    /// quarantined.
    fn admitted_view(&self) -> Result<Arc<dyn View>, Failure>;
    /// The state, corrupt or not, for reading much of it once.
    fn view_for_sweep(&self) -> Result<Arc<dyn View>, Failure>;
    /// The last heartbeats of idle mirrors, as seen at an instant.
    fn contacts(&self, now: Instant) -> Contacts;
    fn doubt(&self) -> Option<String>;
    fn note_failed_reads(&self);
    /// `DiskFull`, or else `QuotaExceeded`, if a request was refused for that since the last call.
    fn take_lack_of_space(&self) -> Option<Code>;
}

impl<S: StateStorage + Send + Sync> LiveState for Live<S> {
    fn health(&self) -> &Health {
        &self.health
    }

    fn transfer(&self) -> &TransferChoice {
        &self.transfer
    }

    fn contacts(&self, now: Instant) -> Contacts {
        self.contacts.at(now)
    }

    fn release(&self) -> Release {
        self.release
    }

    fn features(&self) -> &'static Features {
        self.features
    }

    fn register(&self) -> Arc<Register> {
        Live::register(self)
    }

    fn generation(&self) -> Option<u64> {
        self.current().map(|(generation, _)| generation)
    }

    fn admitted_view(&self) -> Result<Arc<dyn View>, Failure> {
        self.health.condition().admit_client()?;
        Ok(self.current().ok_or_else(not_ready)?.1.view())
    }

    fn view_for_sweep(&self) -> Result<Arc<dyn View>, Failure> {
        Ok(self.current().ok_or_else(not_ready)?.1.view_for_sweep())
    }

    fn doubt(&self) -> Option<String> {
        Live::doubt(self)
    }

    fn note_failed_reads(&self) {
        Live::note_failed_reads(self);
    }

    fn take_lack_of_space(&self) -> Option<Code> {
        self.lack_of_space.lock().take()
    }
}

/// Error for a node without state.
pub fn not_ready() -> Failure {
    Failure::new(Code::NotReady, "this node waits for its first snapshot")
        .hint("ask another node, or wait; `ratoon status` shows the progress")
}

pub fn shutting_down() -> Failure {
    Failure::new(Code::ShuttingDown, "the node is shutting down").hint("ask another node")
}
