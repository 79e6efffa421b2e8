//! Lets a new node take its first state from a backup. That is a pull like any other, with an
//! object store as its source.
//!
//! The node runs meanwhile, so every member shows the progress. It ignores offers until the
//! download has finished. The caller downloads into the staged state, and keeps what an earlier
//! process has left there.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use ratoon_model::kv::KvError;
use ratoon_model::proto::internal::v1::SourceView;
use ratoon_model::proto::v1::Transfer;
use ratoon_model::types::{Code, Failure, Index};
use ratoon_raft::Input;
use ratoon_snapshot_proto::{TransferState, receiver};
use ratoon_store::read;

use super::Stop;
use super::job::Running;
use super::progress::Progress;
use crate::host::Host;

/// The value of `Transfer::method` for a pull from a backup.
pub(super) const METHOD: &str = "backup";
const TICK: Duration = Duration::from_millis(500);

pub struct BackupPull(Running);

impl BackupPull {
    /// Begins or resumes the pull of a backup, which needs `RangeOptions::has_backup`. Returns
    /// `None` if an earlier process has given the backup up, and pulled ranges instead.
    pub fn begin(host: &Arc<dyn Host>, url: &str) -> Option<BackupPull> {
        let record = host.disk().range_staging().record().unwrap_or_default();
        let unfinished = record.transfer.as_ref().filter(|it| it.finished_unix_ms == 0);
        let mut progress = match unfinished {
            Some(transfer) if transfer.method == METHOD => Progress::resume(record),
            Some(_) => {
                host.live().transfer().notes().has_tried_backup = true;
                return None;
            }
            None => Progress::new(Transfer {
                receiver: host.id().0,
                started_unix_ms: host.local_time().unix.as_millis(),
                method: METHOD.to_owned(),
                reason: format!("the node was started with --from {url}"),
                ..Transfer::default()
            }),
        };
        progress.view = None;
        progress.begin_download(host.instant());
        progress.publish(host);
        Some(BackupPull(Running::new(host, progress)))
    }

    pub fn note(&self, step: Download) {
        let Running { host, progress, .. } = &self.0;
        if let Download::State { .. } = step {
            // An earlier process may have found no backup, and begun to pull files.
            host.tell_receiver(receiver::Input::GiveWay);
        }
        progress.lock().note_download(step, host.instant());
    }

    /// Runs `download`, and installs the state that it has staged. `download` must leave the staged
    /// state closed. Returns the index of that state once it is installed. Call `end` with the
    /// result.
    pub async fn run(
        &self,
        download: impl Future<Output = Result<(), Failure>>,
    ) -> Result<Index, Failure> {
        let host = &self.0.host;
        let ending = || host.live().transfer().until(|notes| notes.ending.clone());
        let state = match select(pin!(download), select(pin!(ending()), pin!(self.show()))).await {
            Either::Left((downloaded, _)) => downloaded.map(|()| None)?,
            Either::Right((ended, _)) => Some(ended.factor_first().0),
        };
        let state = match state {
            Some(state) => state,
            None => {
                self.hand_over()
                    .map_err(|(Stop::Retry(failure) | Stop::GiveUp(failure))| failure)?;
                ending().await
            }
        };
        let message = match state {
            TransferState::Installed => return Ok(self.0.progress.lock().transfer.index),
            TransferState::Failed(reason) => reason,
            _ => "raft did not need or could not use its state".to_owned(),
        };
        Err(Failure::new(Code::ConditionFailed, message))
    }

    /// Keeps publishing and saving the progress of the download. It never returns.
    async fn show(&self) -> TransferState {
        let Running { host, progress, .. } = &self.0;
        loop {
            host.sleep(TICK).await;
            let mut progress = progress.lock();
            progress.follow_download(host.instant());
            progress.publish(host);
            progress.save(host);
        }
    }

    fn hand_over(&self) -> Result<(), Stop> {
        let Running { host, progress, .. } = &self.0;
        let staged = host.disk().range_staging().open_state().map_err(KvError::from)?;
        let index = read::applied(&*staged.view()).map_err(|error| Stop::GiveUp(error.into()))?;
        let view = SourceView { index, stale_name: 0 };
        progress.lock().begin_attempt(view, host.instant());
        self.0.hand_over(view, staged)
    }

    /// Ends the pull with this result. From then on, the node takes offers of snapshots.
    pub fn end(self, result: &Result<Index, Failure>) {
        let host = self.0.host.clone();
        let failure = result.as_ref().err().map(|failure| failure.message.clone());
        self.0.close(&failure.clone().map_or(TransferState::Installed, TransferState::Failed));
        let ignored = host.live().transfer().update(|notes| {
            notes.has_tried_backup = true;
            let ignored = notes.offer.take();
            notes.reopen();
            ignored
        });
        // Report the ignored offer as failed. Otherwise the leader would repeat its offer only
        // after the lease has expired.
        if let Some((offer, reason)) = ignored.zip(failure) {
            host.report(Input::PullFailed { id: offer.reference.id, index: offer.index, reason });
        }
    }
}

/// A step in the download of a restore point. Sizes are without compression.
#[derive(Clone, Copy, Debug)]
pub enum Download {
    /// The files of the snapshot come next. This step is repeated if the plan changes.
    State {
        index: Index,
        bytes: u64,
    },
    /// The packs come next.
    Packs {
        bytes: u64,
    },
    /// This many bytes need no download: they are on the disk already, or do not belong there.
    Skipped(u64),
    Received(u64),
}

impl Download {
    /// By how many bytes this step advances the download.
    pub fn done_bytes(self) -> u64 {
        match self {
            Download::Skipped(bytes) | Download::Received(bytes) => bytes,
            Download::State { .. } | Download::Packs { .. } => 0,
        }
    }
}
