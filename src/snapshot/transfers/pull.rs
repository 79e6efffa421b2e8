//! Starts pulls, and moves each finished snapshot from the staging area to the store.
//!
//! The application never has to confirm a snapshot: once it is stored, a crash cannot lose it, and
//! the next offer finds it there.

use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, interval_at, sleep};

use super::Transfers;
use crate::limits::DISK_RETRY_PAUSE;
use crate::proto::receiver::{Event, Input, check_offer};
use crate::runtime::{Clock, ReceiverHandle};
use crate::{
    DiskSnapshotStore, FailureKind, Index, Snapshot, SnapshotId, SnapshotOffer, SnapshotStore,
    TransferStatus,
};

pub(super) const OUTCOMES_MAX: usize = 64;
/// How often pins are checked for their age.
const RETENTION_EVERY: Duration = Duration::from_secs(5);

/// Why [`Transfers::pull`] has returned without its snapshot.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum PullError {
    /// No source has the snapshot, or none could be reached for
    /// [`source_timeout`](crate::Config::source_timeout). The pull keeps what it has and keeps
    /// retrying. Call `pull` again to wait for it, or with a newer offer.
    #[error("the snapshot is unavailable: {0}")]
    Unavailable(String),
    /// A later call has asked for another snapshot, or the log has overtaken this one.
    #[error("the snapshot is no longer wanted")]
    Superseded,
    /// The pull has ended.
    #[error("the pull has failed: {reason}")]
    Failed {
        /// The machine-readable cause.
        kind: FailureKind,
        /// The human-readable cause.
        reason: String,
    },
    /// The runtime of [`Transfers::start`] has shut down.
    #[error("the transfers have stopped")]
    Stopped,
}

#[derive(Clone, Debug)]
pub(super) enum Outcome {
    Demanded(SnapshotId),
    /// The pull was cancelled. This is sent before the receiver has acted on the cancellation, so
    /// that it reaches no later call.
    Cancelled,
    Ended(SnapshotId, Result<Snapshot, PullError>),
}

impl Transfers {
    /// Pulls an offered snapshot, and returns once it is verified, durable and in the store. If
    /// the store has it already, it is verified again.
    ///
    /// It survives disconnects and a full disk, so it has no timeout. There is one pull at a time:
    /// this pull replaces the pull of any other snapshot, and takes over the files that they share.
    ///
    /// Cancellation safe: dropping the future only stops the waiting. Call it again with the same
    /// offer to wait again, also after a restart. [`cancel`](Self::cancel) aborts the pull.
    ///
    /// # Errors
    ///
    /// See [`PullError`].
    pub async fn pull(&self, offer: SnapshotOffer) -> Result<Snapshot, PullError> {
        let id = offer.reference.id;
        check_offer(&offer.reference, self.0.config.cluster)
            .map_err(|reason| PullError::Failed { kind: FailureKind::InvalidOffer, reason })?;
        // This fails if nobody else is waiting.
        let _ = self.0.outcomes.send(Outcome::Demanded(id));
        let mut outcomes = self.0.outcomes.subscribe();
        loop {
            if let Some(snapshot) = self.snapshot(id) {
                match self.verification(id).await {
                    Ok(_) => return Ok(snapshot),
                    Err(reason) if self.snapshot(id).is_some() => {
                        return Err(PullError::Failed { kind: FailureKind::Disk, reason });
                    }
                    // It was corrupt, and is pulled again.
                    Err(_) => {}
                }
            }
            if !self.0.receiver.deliver(Input::Demand(offer.clone())).await {
                return Err(PullError::Stopped);
            }
            let outcome = tokio::select! {
                outcome = outcomes.recv() => outcome,
                () = self.0.receiver.stopped() => return Err(PullError::Stopped),
            };
            match outcome {
                Ok(Outcome::Ended(ended, result)) if ended == id => return result,
                Ok(Outcome::Demanded(other)) if other != id => return Err(PullError::Superseded),
                Ok(Outcome::Cancelled) => {
                    let reason = "it was cancelled".to_owned();
                    return Err(PullError::Failed { kind: FailureKind::Cancelled, reason });
                }
                Err(RecvError::Closed) => return Err(PullError::Stopped),
                // A pull that already had all its bytes was not replaced, and may have ended now.
                Ok(_) | Err(RecvError::Lagged(_)) => {}
            }
        }
    }

    /// Pulls an offered snapshot in the background, unless another pull is in progress.
    ///
    /// Use it if any recent snapshot will do: an election then does not restart the transfer. The
    /// result appears in [`snapshots`](Self::snapshots). Repeat the offer until then, because it is
    /// dropped if the other pull succeeds or the receiver is overloaded.
    pub fn pull_if_idle(&self, offer: SnapshotOffer) {
        if self.snapshot(offer.reference.id).is_none() {
            let _is_queued = self.0.receiver.send(Input::Offer(offer));
        }
    }

    /// The current pull, or the last one. It is at most 100 ms old, and survives a restart.
    pub fn status(&self) -> Option<TransferStatus> {
        self.0.receiver.status()
    }

    /// Aborts the current pull, and deletes its data. Returns false if the receiver is overloaded.
    #[must_use]
    pub fn cancel(&self) -> bool {
        let is_queued = self.0.receiver.send(Input::Cancel);
        if is_queued {
            // This fails if nobody is waiting.
            let _ = self.0.outcomes.send(Outcome::Cancelled);
        }
        is_queued
    }

    /// Cancels a pull that the log has overtaken. The Raft adapters call it for you.
    pub fn note_applied(&self, applied: Index) {
        if let Some(pull) = self.status()
            && !pull.state.is_final()
            && pull.index < applied
            && self.0.receiver.send(Input::Superseded(pull.snapshot))
        {
            // This fails if nobody is waiting.
            let _ = self.0.outcomes.send(Outcome::Ended(pull.snapshot, Err(PullError::Superseded)));
        }
    }
}

pub(super) struct Finisher {
    pub clock: Clock,
    pub store: Arc<DiskSnapshotStore>,
    pub receiver: ReceiverHandle,
    pub outcomes: broadcast::Sender<Outcome>,
    /// The delay before old snapshots are first removed. After a restart, receivers need this time
    /// to come back and pin their snapshots again.
    pub first_retention: Duration,
}

impl Finisher {
    pub async fn run(self, mut events: mpsc::Receiver<Event>) {
        let mut retention = interval_at(Instant::now() + self.first_retention, RETENTION_EVERY);
        loop {
            let event = tokio::select! {
                event = events.recv() => event,
                _ = retention.tick() => {
                    self.retain().await;
                    continue;
                }
            };
            let outcome = match event {
                None => return,
                Some(Event::Progress(_) | Event::Failed { kind: FailureKind::Cancelled, .. }) => {
                    continue;
                }
                Some(Event::Durable { id, .. }) => Outcome::Ended(id, self.store(id).await),
                Some(Event::Failed { id, kind, reason, .. }) => {
                    Outcome::Ended(id, Err(PullError::Failed { kind, reason }))
                }
                Some(Event::WantsNewOffer(status)) => {
                    let reason = match status.stall_reason.as_str() {
                        "" => "no source sends it".to_owned(),
                        _ => status.stall_reason,
                    };
                    Outcome::Ended(status.snapshot, Err(PullError::Unavailable(reason)))
                }
            };
            // This fails if nobody is waiting.
            let _ = self.outcomes.send(outcome);
        }
    }

    async fn store(&self, id: SnapshotId) -> Result<Snapshot, PullError> {
        let adopted = loop {
            // Each repeated offer is answered with `Durable`, also after the staged files are gone.
            if let Ok(snapshot) = self.store.hold(id) {
                break Ok(snapshot);
            }
            let store = self.store.clone();
            match spawn_blocking(move || store.adopt(id)).await {
                Ok(Err(error)) if error.is_disk_full() => {
                    sleep(DISK_RETRY_PAUSE).await;
                }
                Ok(adopted) => break adopted.map_err(|error| error.to_string()),
                Err(error) => break Err(error.to_string()),
            }
        };
        let verdict = match &adopted {
            Ok(_) => Input::Installed(id),
            Err(reason) => Input::Rejected(id, reason.clone()),
        };
        self.receiver.deliver(verdict).await;
        adopted.map_err(|reason| PullError::Failed { kind: FailureKind::Disk, reason })
    }

    async fn retain(&self) {
        let store = self.store.clone();
        let now = self.clock.now().instant;
        // The store logs its failures, and the next call retries.
        let _ = spawn_blocking(move || store.retain(now)).await;
    }
}
