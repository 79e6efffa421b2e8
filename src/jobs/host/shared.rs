//! What the jobs of one node share with each other, and with its status.

use std::any::Any;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use parking_lot::Mutex;
use ratoon_replica::{ApplyOutput, Collected, LoadMeter};

use super::markers::MarkerNotes;
use super::{JobBoard, Service};
use crate::conditions::Conditions;

/// What the jobs of a node share. The node feeds it and reports it; features reach it only through
/// the methods of `Host`.
pub struct JobState {
    pub board: JobBoard,
    pub conditions: Conditions,
    pub notes: Notes,
    pub markers: MarkerNotes,
    /// Raised when an entry has given the leader new work.
    pub started: Signal,
    pub(crate) load: Mutex<LoadMeter>,
    pub collected: Mutex<Collected>,
    /// Versions of records that entries of any kind have written since the start of this node.
    pub written_versions: AtomicU64,
}

impl JobState {
    pub fn new(services: &[&dyn Service]) -> JobState {
        JobState {
            board: JobBoard::default(),
            conditions: Conditions::default(),
            notes: Notes(services.iter().filter_map(|service| service.new_notes()).collect()),
            markers: MarkerNotes::default(),
            started: Signal::default(),
            load: Mutex::default(),
            collected: Mutex::default(),
            written_versions: AtomicU64::default(),
        }
    }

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

/// What each feature keeps in the memory of a node, under a type of its own.
pub struct Notes(Vec<Box<dyn Any + Send + Sync>>);

impl Notes {
    /// Panics unless `Service::new_notes` of a registered feature returns a `T`.
    pub fn get<T: Any>(&self) -> &T {
        self.0.iter().find_map(|notes| notes.downcast_ref()).expect("its feature is registered")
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
