//! Decides when the leader writes, proves and prunes the backups of a destination, and reports the results
//! in the log.

use std::sync::Arc;

use super::BackupHost;
use super::chain::PERIODS_MS;
use super::job::Job;
use crate::codec::{decode_entry, decode_request};
use crate::files::Packs;
use crate::limits::BACKUP_LATE_MS;
use crate::proto::failure_to_proto;
use crate::proto::internal::v1::{BackupReport, BackupRow, LoggedEntry};
use crate::proto::v1::{Backup, BackupProgress};
use crate::state::{backups, read};
use crate::types::{BackupCommand, Code, Command, CommitTime, Failure, Index, Retry};

const POLL_MS: u64 = 500;
const BACKOFF_MS_MAX: u64 = 10_000;
/// A request ends with a failure after this many rounds in a row have failed.
const FAILURES_MAX: u32 = 3;
/// An idle cluster gets a new point after this many entries.
const IDLE_ENTRIES_MAX: u64 = 100;
/// Interval of proofs. An unreferenced object stays at least this long, for restores that are running.
const INSPECTION_MS: u64 = 3_600_000;
const MESSAGE_CHARS_MAX: usize = 1_000;

pub struct BackupWorker {
    packs: Arc<Packs>,
    host: Arc<dyn BackupHost>,
    url: String,
    /// The entry that began this worker's job; 0: none.
    job_index: Index,
    /// None: the store was not read yet.
    job: Option<Job>,
    progress: BackupProgress,
    failures: u32,
    /// Those of them in which another job has interfered.
    conflicts: u32,
    /// The newest node in the last restore point. A joining node waits for a point that contains it.
    last_node: u64,
    thinned_ms: u64,
    inspected_ms: u64,
    undeleted: Vec<String>,
}

/// Whether an entry changes nothing that a restore would miss.
fn is_routine(entry: &LoggedEntry) -> bool {
    decode_entry(entry.data.clone()).is_ok_and(|(_, request)| {
        request.is_empty()
            || decode_request(request).is_ok_and(|it| matches!(it.command, Command::Backup(_)))
    })
}

impl BackupWorker {
    pub fn new(packs: Arc<Packs>, host: Arc<dyn BackupHost>, url: String) -> BackupWorker {
        let (job_index, job, progress, failures, last_node, thinned_ms, inspected_ms, undeleted) =
            Default::default();
        BackupWorker {
            packs,
            host,
            url,
            job_index,
            job,
            progress,
            failures,
            conflicts: 0,
            last_node,
            thinned_ms,
            inspected_ms,
            undeleted,
        }
    }

    /// Does one round if that is due. Returns its result, and the pause before the next call in ms.
    pub async fn step(&mut self) -> (Result<(), Failure>, u64) {
        let row = match self.row() {
            Ok(row) => row,
            Err(failure) => return (Err(failure), POLL_MS),
        };
        let requested = row.status.as_ref().map_or(0, |it| it.requested);
        let failure = match self.work(row).await {
            Ok(pause_ms) => {
                (self.failures, self.conflicts) = (0, 0);
                return (Ok(()), pause_ms);
            }
            Err(failure) => failure,
        };
        self.failures += 1;
        let is_superseded = failure.code == Code::ConditionFailed;
        self.conflicts += u32::from(is_superseded);
        // A deposed leader may have written one last manifest. A new job continues after it.
        let is_final = match is_superseded {
            true => self.conflicts >= FAILURES_MAX,
            false => self.failures >= FAILURES_MAX || failure.retry == Retry::Never,
        };
        if self.job_index > 0 && is_final {
            let message = failure.message.chars().take(MESSAGE_CHARS_MAX).collect();
            self.progress.failure = Some(failure_to_proto(&Failure { message, ..failure.clone() }));
            self.progress.served = self.progress.served.max(requested);
            // If this fails too, the next round reports again.
            let _reported = self.report().await;
        }
        if is_superseded {
            self.job_index = 0;
        }
        (Err(failure), BACKOFF_MS_MAX.min(POLL_MS << (self.failures - 1).min(8)))
    }

    fn row(&self) -> Result<BackupRow, Failure> {
        Ok(backups::destination(&*self.packs.host.state()?, &self.url)?)
    }

    async fn commit(&self, command: BackupCommand) -> Result<Index, Failure> {
        Ok(self.packs.host.commit(Command::Backup(command.into()).into()).await?.0)
    }

    /// Fails if another job has begun.
    async fn report(&mut self) -> Result<(), Failure> {
        self.progress.written_bytes += self.host.take_written_bytes();
        let report = BackupReport {
            url: self.url.clone(),
            job: self.job_index,
            progress: Some(self.progress.clone()),
        };
        self.commit(BackupCommand::Report(report)).await.map(drop)
    }

    async fn work(&mut self, row: BackupRow) -> Result<u64, Failure> {
        let (backup, now) = (row.status.clone().unwrap_or_default(), self.packs.host.now());
        let (reported, last_node) = (
            backup.progress.clone().unwrap_or_default(),
            read::cluster(&*self.packs.host.state()?)?.1.last_node,
        );
        let is_requested = backup.requested > reported.served;
        let is_unfinished = self.job.as_ref().is_some_and(|job| job.awaited().is_some())
            || reported.failure.is_some();
        let is_due = now.monotonic_ms >= reported.current_ms + backup.every_ms
            || last_node != self.last_node;
        if !is_requested && (backup.every_ms == 0 || !(is_due || is_unfinished)) {
            if let Some(job) = &self.job {
                job.delete(&mut self.undeleted).await?;
            }
            // Its snapshot would keep disk space.
            if backup.every_ms == 0 && is_unfinished {
                (self.job, self.job_index) = (None, 0);
            }
            return Ok(POLL_MS);
        }
        if self.job_index == 0 || self.job_index != row.job {
            (self.job, self.job_index, self.undeleted, self.inspected_ms) = Default::default();
            self.job_index = self.commit(BackupCommand::Start(self.url.clone())).await?;
            self.progress = self.row()?.status.and_then(|it| it.progress).unwrap_or_default();
        }
        let mut job = match self.job.take() {
            Some(job) => job,
            None => {
                Job::open(
                    self.packs.clone(),
                    self.host.clone(),
                    BackupRow { job: self.job_index, ..self.row()? },
                )
                .await?
            }
        };
        let result = if is_requested || is_unfinished || !self.is_idle(&job, now) {
            self.round(&mut job, &backup, is_requested, row.prune_requested > reported.served).await
        } else if now.monotonic_ms >= reported.current_ms + BACKUP_LATE_MS / 2 {
            (self.progress.current_ms, self.progress.current_unix_ms) =
                (now.monotonic_ms, now.unix_ms);
            self.report().await.map(|()| POLL_MS)
        } else {
            job.delete(&mut self.undeleted).await.map(|()| POLL_MS)
        };
        if result.is_ok() && job.chain.head().is_some() {
            self.last_node = last_node;
        }
        self.job = Some(job);
        result
    }

    /// Whether the last published point lacks nothing, and no proof is due.
    fn is_idle(&self, job: &Job, now: CommitTime) -> bool {
        let missing = || {
            let (saved, applied) =
                (job.chain.head()?.index, read::applied(&*self.packs.host.state().ok()?).ok()?);
            if saved != self.progress.index || applied > saved + IDLE_ENTRIES_MAX {
                return None;
            }
            self.host
                .entries(saved, applied)
                .ok()?
                .filter(|entries| saved + entries.len() as u64 == applied)
        };
        now.monotonic_ms < self.inspected_ms + INSPECTION_MS
            && missing().is_some_and(|it| it.iter().all(is_routine))
    }

    async fn round(
        &mut self,
        job: &mut Job,
        backup: &Backup,
        is_requested: bool,
        prunes: bool,
    ) -> Result<u64, Failure> {
        let now = self.packs.host.now();
        // If a snapshot fails, the log still continues the previous one.
        let snapshot = job
            .advance_snapshot(if prunes {
                backup.keep_ms
            } else {
                backup.keep_ms.max(PERIODS_MS[0])
            })
            .await;
        if job.chain.since_snapshot().is_empty() {
            snapshot.clone()?;
        }
        job.advance().await?;
        let is_complete = job.chain.head().is_some() && job.awaited().is_none();
        if let Some(last) = job.chain.0.last_mut() {
            last.point.is_manual = is_requested && is_complete;
            self.progress.logged_index = last.point.index;
        }
        if is_requested && is_complete || now.monotonic_ms >= self.thinned_ms + PERIODS_MS[0] {
            // Without a schedule, nothing expires until somebody asks for that.
            let keep_ms = if prunes || backup.every_ms > 0 { backup.keep_ms } else { u64::MAX };
            job.thin(now.monotonic_ms, keep_ms);
            self.thinned_ms = now.monotonic_ms;
        }
        job.manifest.is_scheduled = backup.every_ms > 0;
        job.publish().await?;
        let progress = &mut self.progress;
        progress.manifest = job.manifest.number;
        if let Some(head) = job.chain.head() {
            (progress.index, progress.unix_ms, progress.failure) = (head.index, head.unix_ms, None);
            (progress.current_ms, progress.current_unix_ms) = (now.monotonic_ms, now.unix_ms);
        }
        self.report().await.and(snapshot)?;
        let deletes = prunes || now.monotonic_ms >= self.inspected_ms + INSPECTION_MS;
        if is_complete && (deletes || is_requested || job.has_new_snapshot) {
            let (missing, unreferenced) = job.inspect().await?;
            if deletes {
                (self.undeleted, self.inspected_ms) =
                    (job.doom(unreferenced, prunes), now.monotonic_ms);
            }
            while prunes && !self.undeleted.is_empty() {
                job.delete(&mut self.undeleted).await?;
            }
            if missing.is_none() {
                self.progress.proved_unix_ms = now.unix_ms;
            }
            (self.progress.missing_object, self.progress.served) =
                (missing.unwrap_or_default(), backup.requested);
            job.has_new_snapshot = false;
            self.report().await?;
        }
        job.delete(&mut self.undeleted).await?;
        Ok(if is_complete { POLL_MS } else { 0 })
    }
}
