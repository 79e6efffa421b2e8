//! What the jobs of one node share with each other, and with its status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use parking_lot::Mutex;
use ratoon_model::pack::PackId;
use ratoon_model::types::Failure;
use ratoon_replica::{ApplyOutput, Collected, LoadMeter, PackProgress, Pipeline};

use super::{JobBoard, Place};
use crate::conditions::Conditions;

#[derive(Default)]
pub struct JobState {
    pub board: JobBoard,
    pub conditions: Conditions,
    /// Raised when an entry has given the leader new work.
    pub started: Signal,
    pub load: Mutex<LoadMeter>,
    pub collected: Mutex<Collected>,
    /// Versions of records that entries of any kind have written since the start of this node.
    pub written_versions: AtomicU64,
    pub pipeline: Pipeline,
    /// Packs that this node could not read from its own disk, or from anywhere.
    pub suspect_packs: Mutex<BTreeSet<PackId>>,
    /// Whether a pack was found to have no intact copy, and the check of all other packs has not
    /// begun yet.
    pub has_met_loss: AtomicBool,
    /// The number of files with lost content, by collection. It is `None` until the files have been
    /// counted.
    pub corrupt_files: Mutex<Option<BTreeMap<String, u64>>>,
    pub stores: Mutex<BTreeMap<Place, StoreHealth>>,
    /// The URLs of object stores that are known to have no packs.
    pub emptied_stores: Mutex<BTreeSet<String>>,
    /// Local copies of packs that were corrupt or missing, and were replaced.
    pub repaired_packs: AtomicU64,
    pub join: Mutex<PackProgress>,
}

impl JobState {
    /// Updates the counters, and wakes the jobs that have new work. Call it with each output of the
    /// applier.
    pub fn note_applied<S>(&self, output: &ApplyOutput<S>) {
        self.written_versions.fetch_add(output.written_versions, Ordering::Relaxed);
        if output.starts_work {
            self.started.raise();
        }
        for purged in &output.purged {
            self.collected.lock().add(purged.rows, purged.bytes);
        }
    }
}

/// What a node knows about an object store with packs. See `files/stores.rs`.
#[derive(Clone, Default)]
pub struct StoreHealth {
    /// The store's URL, as the operator has given it.
    pub url: String,
    /// Why the last probe has failed.
    pub outage: Option<Failure>,
    /// Why the last write has failed. A store that is full or read-only still serves reads.
    pub write_failure: Option<Failure>,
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

/// Wakes any number of tasks.
#[derive(Default)]
pub struct Signal(Mutex<Option<(oneshot::Sender<()>, Raised)>>);

type Raised = Shared<oneshot::Receiver<()>>;

impl Signal {
    /// Completes when the signal is raised after this call. Call it before you look for the work.
    pub fn next(&self) -> impl Future<Output = ()> + Unpin + Send + use<> {
        let mut waiting = self.0.lock();
        let (_, raised) = waiting.get_or_insert_with(|| {
            let (sender, receiver) = oneshot::channel();
            (sender, receiver.shared())
        });
        raised.clone().map(drop)
    }

    pub fn raise(&self) {
        // The receivers complete when their sender is dropped.
        let waiting = self.0.lock().take();
        drop(waiting);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_reaches_all_who_asked_before_it_and_none_who_ask_later() {
        let signal = Signal::default();
        let earlier = [signal.next(), signal.next()];
        signal.raise();
        assert_eq!(earlier.map(FutureExt::now_or_never), [Some(()); 2]);
        assert_eq!(signal.next().now_or_never(), None);
    }
}
