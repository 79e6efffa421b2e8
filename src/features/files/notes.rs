//! What one node has learned about packs and object stores since its start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use ratoon_jobs::host::Place;
use ratoon_model::pack::PackId;
use ratoon_model::types::{Failure, Instant};
use ratoon_replica::PackProgress;

use crate::pipeline::Pipeline;

/// What the requests and jobs of this feature share. See `Service::new_notes`.
#[derive(Default)]
pub struct PackNotes {
    pub(crate) pipeline: Pipeline,
    /// Packs that this node could not read from its own disk, or from anywhere.
    pub(crate) suspect_packs: Mutex<BTreeSet<PackId>>,
    /// Whether a pack was found to have no intact copy, and the check of all other packs has not
    /// begun yet.
    pub(crate) has_met_loss: AtomicBool,
    /// The number of files with lost content, by collection. It is `None` until the files have been
    /// counted.
    pub(crate) corrupt_files: Mutex<Option<BTreeMap<String, u64>>>,
    pub(crate) stores: Mutex<BTreeMap<Place, StoreHealth>>,
    /// The URLs of object stores that are known to have no packs.
    pub(crate) emptied_stores: Mutex<BTreeSet<String>>,
    pub(crate) repaired_packs: AtomicU64,
    /// The progress of a joining node in fetching its packs.
    pub join: Mutex<PackProgress>,
}

impl PackNotes {
    /// The number of packs that this node could not read, and has not replaced yet.
    pub fn suspect_count(&self) -> u64 {
        self.suspect_packs.lock().len() as u64
    }

    /// The number of local copies that were corrupt or missing, and were replaced.
    pub fn repaired_count(&self) -> u64 {
        self.repaired_packs.load(Ordering::Relaxed)
    }
}

/// What a node knows about an object store with packs. See `stores.rs`.
#[derive(Clone, Default)]
pub(crate) struct StoreHealth {
    /// The store's URL, as the operator has given it.
    pub url: String,
    /// Why the last probe has failed.
    pub outage: Option<Failure>,
    /// Why the last write has failed. A store that is full or read-only still serves reads.
    pub write_failure: Option<Failure>,
    /// When this node next proves that it can write.
    pub write_due_at: Instant,
    /// The name of an object that the store has refused to read, and the reason.
    pub read_failure: Option<(String, Failure)>,
    pub wants_probe: bool,
}

impl StoreHealth {
    pub fn failure(&self) -> Option<&Failure> {
        let read_failure = self.read_failure.as_ref().map(|(_, failure)| failure);
        self.outage.as_ref().or(self.write_failure.as_ref()).or(read_failure)
    }
}
