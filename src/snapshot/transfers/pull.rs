//! Starts pulls, and moves each finished snapshot from the staging area to the store.
//!
//! The application never has to confirm a snapshot: once it is stored, a crash cannot lose it, and
//! the next offer finds it there.

use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use ratoon_snapshot_io::runtime::{Clock, ReceiverHandle, spawn_blocking};
use ratoon_snapshot_io::store::SnapshotManager;
use ratoon_snapshot_proto::limits::DISK_RETRY_PAUSE;
use ratoon_snapshot_proto::receiver::{Event, Input, check_offer};
use thiserror::Error;
use tokio::select;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval_at, sleep};
use tokio_util::sync::CancellationToken;

use super::{Transfers, bytes_to_restore};
use crate::{FailureKind, Offer, Progress, Snapshot, SnapshotId, StoreError};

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
    /// The transfers or their runtime have shut down.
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
    /// Pulls an offered snapshot, and returns once it is verified, durable and in the store, and the disk
    /// has room to [restore](Self::restore) it. If the store has it already, it is verified again.
    ///
    /// It pulls only the blocks that are in no stored snapshot, unfinished pull, or
    /// [live file](crate::Config::reuse_from).
    ///
    /// It survives disconnects and a full disk, so it has no timeout. There is one pull at a time:
    /// this pull replaces the pull of any other snapshot, and reuses its data.
    ///
    /// Cancellation safe: dropping the future only stops the waiting. Call it again with the same
    /// offer to wait again, also after a restart. [`cancel`](Self::cancel) aborts the pull.
    ///
    /// # Errors
    ///
    /// See [`PullError`].
    pub async fn pull(&self, offer: Offer) -> Result<Snapshot, PullError> {
        let snapshot = self.pull_into_store(offer).await?;
        // The pull has checked this when it began, but others write to the disk, too.
        let bytes = bytes_to_restore(&self.0.config, snapshot.manifest());
        match self.0.snapshots.staging().check_space(bytes) {
            Ok(()) => Ok(snapshot),
            Err(error) => {
                Err(PullError::Failed { kind: FailureKind::Disk, reason: error.to_string() })
            }
        }
    }

    async fn pull_into_store(
        &self,
        Offer { inner: offer, .. }: Offer,
    ) -> Result<Snapshot, PullError> {
        let id = offer.reference.id;
        check_offer(&offer.reference, self.0.config.cluster)
            .map_err(|reason| PullError::Failed { kind: FailureKind::InvalidOffer, reason })?;
        // This fails if nobody else is waiting.
        let _ = self.0.outcomes.send(Outcome::Demanded(id));
        let mut outcomes = self.0.outcomes.subscribe();
        loop {
            if self.0.stopping.is_cancelled() {
                return Err(PullError::Stopped);
            }
            if let Some(snapshot) = self.snapshot(id) {
                match self.verification(&snapshot).await {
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
            let outcome = select! {
                biased;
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

    /// Pulls an offered snapshot in the background, unless it is cheaper to finish another pull.
    ///
    /// Use it if any recent snapshot will do. The result appears in [`snapshots`](Self::snapshots). Repeat the
    /// offer until then, because it is dropped if the other pull succeeds or the receiver is overloaded.
    pub fn pull_if_idle(&self, offer: Offer) {
        if self.snapshot(offer.id()).is_some() {
            return;
        }
        // After a snapshot that the sender's log does not continue, the node would need another.
        let is_in_vain = self.status().is_some_and(|pull| pull.index < offer.log_start);
        let input = if is_in_vain { Input::Demand(offer.inner) } else { Input::Offer(offer.inner) };
        let _is_queued = self.0.receiver.send(input);
    }

    /// The current pull, or the last one. It is at most 100 ms old, and survives a restart.
    pub fn status(&self) -> Option<Progress> {
        self.0.receiver.status().map(Progress::of)
    }

    /// The [`status`](Self::status), now and whenever it changes. A slow reader skips to the newest. The stream
    /// ends when the transfers stop.
    pub fn progress(&self) -> impl Stream<Item = Progress> + Send + Unpin + use<> {
        let mut statuses = self.0.receiver.statuses();
        statuses.mark_changed();
        Box::pin(futures::stream::unfold(statuses, async |mut statuses| {
            statuses.changed().await.ok()?;
            let status = statuses.wait_for(Option::is_some).await.ok()?.clone()?;
            Some((Progress::of(status), statuses))
        }))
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

    /// Says that the log begins after the index `start`, and is applied up to `applied`. That frees older
    /// snapshots, and cancels a pull that the log has overtaken. The Raft adapters call it for you.
    pub fn note_log(&self, start: u64, applied: u64) {
        self.0.snapshots.log_starts_at(start);
        if let Some(pull) = self.status()
            && !pull.phase.is_final()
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
    pub snapshots: Arc<SnapshotManager>,
    pub receiver: ReceiverHandle,
    pub outcomes: broadcast::Sender<Outcome>,
    /// The delay before old snapshots are first removed. After a restart, receivers need this time
    /// to come back and pin their snapshots again.
    pub first_retention: Duration,
    pub stopping: CancellationToken,
}

impl Finisher {
    pub async fn run(self, mut events: mpsc::Receiver<Event>) {
        let mut retention = interval_at(Instant::now() + self.first_retention, RETENTION_EVERY);
        loop {
            let event = select! {
                biased;
                () = self.stopping.cancelled() => return,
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
            let snapshots = self.snapshots.clone();
            match spawn_blocking(move || adopt(&snapshots, id)).await {
                // The staged files stay for as long as the store is full or unreachable.
                Ok(Err(error)) if error.is_disk_full() || error.is_transient() => {
                    log::warn!("snapshot {id} is pulled, but cannot be stored yet: {error}");
                    let pause = self.stopping.run_until_cancelled(sleep(DISK_RETRY_PAUSE));
                    pause.await.ok_or(PullError::Stopped)?;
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
        let snapshots = self.snapshots.clone();
        let now = self.clock.now().instant;
        // The catalog logs its failures, and the next call retries.
        let _ = spawn_blocking(move || snapshots.retain(now)).await;
    }
}

fn adopt(snapshots: &SnapshotManager, id: SnapshotId) -> Result<Snapshot, StoreError> {
    // Each repeated offer is answered with `Durable`, also after the staged files are gone.
    let snapshot = snapshots.hold(id).or_else(|_| snapshots.adopt(id))?;
    // A file can be moved out of the store only if it has no other link. If this fails, it is copied.
    let _ = snapshots.staging().remove(id);
    Ok(snapshot)
}
