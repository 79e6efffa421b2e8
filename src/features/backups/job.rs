//! The leader's job that keeps the backups at one *destination*, the URL of an object store, up to
//! date. It decides what is due, and `writer.rs` does the writing.
//!
//! A backup is a snapshot plus the log after it. A *point* is a log index that it contains, and the
//! *head* is the last point, if that can be restored. When the schedule or an operator asks for a
//! backup, the job runs a *round*:
//!
//! 1. Upload a part of a new snapshot, if one is needed.
//! 2. Add a point, with the log and the files up to it.
//! 3. *Thin* the points: drop those that are no longer worth keeping.
//! 4. Publish a *manifest*, which lists all points, and report the progress in the Raft log.
//! 5. Now and then, *inspect* the store: check that it has all objects that restores need, and find
//!    those that nothing refers to. *Pruning* deletes these. The job then reads a share of the objects, and
//!    *heals* the backup if some are lost.
//!
//! The settings and the progress of a destination are a *row* in the replicated state, so a new
//! leader continues where the last one stopped. It first begins a new *session*, which fences off
//! its predecessor.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{Either, select};
use ratoon_api::backoff::Backoff;
use ratoon_jobs::host::markers::Access;
use ratoon_jobs::host::{Host, Job, JobStep};
use ratoon_model::codec::{decode_entry, decode_request};
use ratoon_model::limits::BACKUP_LATE;
use ratoon_model::proto::failure_to_proto;
use ratoon_model::proto::internal::v1::{BackupReport, LoggedEntry};
use ratoon_model::proto::v1::{Backup, BackupProgress};
use ratoon_model::types::{
    BackupCommand, BackupTraffic, ClusterTime, Code, Command, CommitTime, Failure, Index, Retry,
};
use ratoon_store::read;

use super::healing::next_to_read;
use super::messages::{BackupRow, ObjectRef};
use super::store::data_name;
use super::timeline::{PERIODS, restore_points};
use super::writer::{Inspection, Writer, logged_entries};
use super::{BackupError, ObjectSnapshotStore, state};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A request fails after this many consecutive failed rounds.
const FAILURES_MAX: u32 = 3;
/// This many entries cause a new point, even if they change no data.
const IDLE_ENTRIES_MAX: u64 = 100;
/// Interval of inspections. An unreferenced object stays at least this long, for restores that are
/// running.
const INSPECTION_INTERVAL: Duration = Duration::from_hours(1);
/// Healing has failed if more than this many consecutive inspections find new losses.
const LOSSY_ROUNDS_MAX: u32 = 10;
const MESSAGE_CHARS_MAX: usize = 1_000;

pub struct BackupJob {
    destination: Destination,
    session: Option<Session>,
    failures: Failures,
    /// The id of the newest node in the last restore point. A joining node waits for a point that
    /// contains it.
    last_node: u64,
}

#[derive(Clone)]
struct Destination {
    host: Arc<dyn Host>,
    url: String,
    traffic: Arc<BackupTraffic>,
}

/// The period in which this node alone writes to the destination.
struct Session {
    /// The log index of the entry that began the session.
    index: Index,
    /// The writer of the backup; `None` until it has been opened from the store.
    writer: Option<Writer>,
    progress: BackupProgress,
    /// The indexes of the restore points in the newest manifest.
    published: BTreeSet<Index>,
    /// When the points were last thinned, and when the store was last inspected.
    thinned_at: ClusterTime,
    inspected_at: ClusterTime,
    /// Objects that an inspection has chosen for deletion, and that are still in the store.
    undeleted: Vec<String>,
    /// The last request whose preparation, the work before its rounds, is done.
    prepared: Index,
    /// Consecutive rounds that have found new losses.
    lossy_rounds: u32,
    /// An inspection is due, and needs further rounds.
    is_inspecting: bool,
}

/// Consecutive rounds that have failed.
#[derive(Default)]
struct Failures {
    all: u32,
    superseded: u32,
}

/// An operator's request that has not been answered yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Request {
    None,
    Backup,
    /// Make a backup, and delete everything that has expired.
    Prune,
    /// Read all objects, and then make a backup.
    Heal,
}

/// How a round verifies that the store has all objects that restores need, before it completes a
/// request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Proof {
    None,
    /// Only the new objects are checked, as before every manifest. So a request does not wait for a
    /// listing of millions of old objects.
    NewObjects,
    Inspection,
}

/// What the job has to do next.
#[derive(PartialEq, Debug)]
enum Due {
    Nothing,
    /// End the session: a round is unfinished, but no schedule will continue it, so its snapshot
    /// would keep occupying disk space.
    EndSession,
    /// Run a round, unless the head already contains all changes.
    RoundIfChanged,
    Round(Request),
}

/// What this job knows in addition to the row of its destination.
#[derive(Clone, Copy, Default)]
struct Known {
    is_storing_snapshot: bool,
    is_inspecting: bool,
    has_new_node: bool,
}

fn due(row: &BackupRow, known: Known, now: ClusterTime) -> Due {
    let backup = row.status.clone().unwrap_or_default();
    let progress = backup.progress.unwrap_or_default();
    let is_unfinished = known.is_storing_snapshot || progress.failure.is_some();
    let has_schedule = backup.every_ms > 0;
    // Requests are identified by their log index. `served` is the last one that has been answered.
    if row.prune_requested > progress.served {
        Due::Round(Request::Prune)
    } else if row.heal_requested > progress.served {
        Due::Round(Request::Heal)
    } else if backup.requested > progress.served {
        Due::Round(Request::Backup)
    } else if !progress.missing_object.is_empty() {
        Due::Round(Request::None)
    } else if !has_schedule {
        if is_unfinished { Due::EndSession } else { Due::Nothing }
    } else if is_unfinished || known.is_inspecting {
        Due::Round(Request::None)
    } else if known.has_new_node || now.as_millis() >= progress.current_ms + backup.every_ms {
        Due::RoundIfChanged
    } else {
        Due::Nothing
    }
}

/// Whether an entry changes nothing that a restore would miss: it is empty, or about backups
/// or markers.
fn is_routine(entry: &LoggedEntry) -> bool {
    let Ok((_, request)) = decode_entry(entry.data.clone()) else { return false };
    request.is_empty()
        || decode_request(request).is_ok_and(|request| {
            matches!(request.command, Command::Backup(_) | Command::AdvanceIncarnation(_))
        })
}

impl Failures {
    /// Counts a failure. Returns whether the failure is to be reported. Reporting it also fails a
    /// pending request.
    fn count(&mut self, error: &BackupError) -> bool {
        self.all += 1;
        match error {
            // A deposed leader may have written one last manifest. A new session continues after it.
            BackupError::Superseded => {
                self.superseded += 1;
                self.superseded >= FAILURES_MAX
            }
            BackupError::Failed(Failure { retry: Retry::Never, .. }) => true,
            BackupError::Failed(_) | BackupError::Vanished(_) => self.all >= FAILURES_MAX,
        }
    }
}

#[async_trait]
impl Job for BackupJob {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        // Otherwise a former leader would take the next request away from its successor.
        if !self.destination.host.leads() {
            return Ok(JobStep::Idle { pause: POLL_INTERVAL });
        }
        let row = self.destination.row()?;
        // `follow_rate` never returns. It only runs beside the work.
        let following = Box::pin(self.destination.clone().follow_rate());
        let worked = match select(following, Box::pin(self.work(&row))).await {
            Either::Left((never, _)) => match never {},
            Either::Right((worked, _)) => worked,
        };
        match worked {
            Ok(step) => {
                self.failures = Failures::default();
                Ok(step)
            }
            Err(error) => Err(self.handle_error(error, &row).await),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(POLL_INTERVAL, Duration::from_secs(10))
    }
}

impl BackupJob {
    pub fn new(host: Arc<dyn Host>, url: String) -> BackupJob {
        let destination = Destination { host, url, traffic: Arc::default() };
        BackupJob { destination, session: None, failures: Failures::default(), last_node: 0 }
    }

    /// Reports a failure that persists, and ends the session if it cannot continue.
    async fn handle_error(&mut self, error: BackupError, row: &BackupRow) -> Failure {
        let failure = Failure::from(error.clone());
        if self.failures.count(&error)
            && let Some(session) = &mut self.session
        {
            let message = failure.message.chars().take(MESSAGE_CHARS_MAX).collect();
            let requested = row.status.as_ref().map_or(0, |backup| backup.requested);
            let progress = &mut session.progress;
            progress.failure = Some(failure_to_proto(&Failure { message, ..failure.clone() }));
            progress.served = progress.served.max(requested);
            // If this fails too, the next round reports again.
            let _reported = session.report(&self.destination).await;
        }
        if matches!(error, BackupError::Superseded | BackupError::Vanished(_)) {
            self.session = None;
        }
        failure
    }

    /// Does what is due, and begins a session for it if necessary.
    async fn work(&mut self, row: &BackupRow) -> Result<JobStep, BackupError> {
        let destination = &self.destination;
        let mut backup = row.status.clone().unwrap_or_default();
        let last_node = read::cluster(&*destination.host.state()?)?.1.last_node;
        let writer = self.session.as_ref().and_then(|session| session.writer.as_ref());
        let known = Known {
            is_storing_snapshot: writer.is_some_and(Writer::is_storing_snapshot),
            is_inspecting: self.session.as_ref().is_some_and(|session| session.is_inspecting),
            has_new_node: last_node != self.last_node,
        };
        let now = destination.host.now().monotonic;
        let due_by = |row: &BackupRow| due(row, known, now);
        let due = due_by(row);

        if let Due::Nothing | Due::EndSession = due {
            if let Some(session) = &mut self.session {
                session.tidy(destination).await?;
            }
            if due == Due::EndSession {
                self.session = None;
            }
            return Ok(JobStep::Idle { pause: POLL_INTERVAL });
        }

        if due == Due::Round(Request::Prune) {
            backup.keep_ms = row.prune_keep_ms;
        }

        // The row names the valid session. If this job has a different session, it must begin a new
        // one.
        self.session.take_if(|session| session.index != row.job);
        let session = match &mut self.session {
            Some(session) => session,
            none => {
                let session = none.insert(Session::begin(destination).await?);
                // Only now is the state known to be current. A leader that was still replaying its
                // log has seen a request, but perhaps not yet its answer.
                if due_by(&destination.row()?) != due {
                    return Ok(JobStep::Worked { pause: Duration::ZERO });
                }
                session
            }
        };

        let step = session.work(destination, &backup, due).await?;
        if session.writer.as_ref().is_some_and(|writer| writer.timeline.head().is_some()) {
            self.last_node = last_node;
        }
        Ok(step)
    }
}

impl Destination {
    fn row(&self) -> Result<BackupRow, Failure> {
        Ok(state::destination(&*self.host.state()?, &self.url)?)
    }

    /// Keeps the rate limit of the uploads equal to the setting. A new limit must also reach a
    /// running round, which may take hours under the old limit.
    async fn follow_rate(self) -> Infallible {
        loop {
            if let Ok(BackupRow { status: Some(backup), .. }) = self.row() {
                self.traffic.rate.store(backup.rate, Ordering::Relaxed);
            }
            self.host.sleep(POLL_INTERVAL).await;
        }
    }

    async fn commit(&self, command: BackupCommand) -> Result<Index, BackupError> {
        match self.host.commit(Command::from(command)).await {
            Ok(executed) => Ok(executed.index),
            // The only condition of these commands is that no other session has begun.
            Err(Failure { code: Code::ConditionFailed, .. }) => Err(BackupError::Superseded),
            Err(failure) => Err(failure.into()),
        }
    }

    async fn open(&self, session: Index) -> Result<Writer, BackupError> {
        let row = self.row()?;
        let objects = self.host.destination(&self.url, &row.key, self.traffic.clone())?;
        let backup = row.status.unwrap_or_default();
        Writer::open(self.host.clone(), ObjectSnapshotStore(objects), &backup, session).await
    }
}

impl Session {
    async fn begin(destination: &Destination) -> Result<Session, BackupError> {
        let index = destination.commit(BackupCommand::Start(destination.url.clone())).await?;
        let progress = destination.row()?.status.and_then(|backup| backup.progress);
        Ok(Session {
            index,
            writer: None,
            progress: progress.unwrap_or_default(),
            published: BTreeSet::new(),
            thinned_at: ClusterTime::ZERO,
            inspected_at: ClusterTime::ZERO,
            undeleted: Vec::new(),
            prepared: 0,
            lossy_rounds: 0,
            is_inspecting: false,
        })
    }

    /// Commits the progress to the row of the destination.
    async fn report(&mut self, destination: &Destination) -> Result<(), BackupError> {
        self.progress.written_bytes += destination.traffic.written_bytes.swap(0, Ordering::Relaxed);
        let report = BackupReport {
            url: destination.url.clone(),
            job: self.index,
            progress: Some(self.progress.clone()),
        };
        destination.commit(BackupCommand::Report(report)).await.map(drop)
    }

    /// Does some of the work that inspections have left: deletes unreferenced objects, and reads
    /// others to verify them.
    async fn tidy(&mut self, destination: &Destination) -> Result<(), BackupError> {
        let Some(writer) = &mut self.writer else { return Ok(()) };
        writer.delete(&mut self.undeleted).await?;
        let lost = writer.read_some().await?;
        self.note_losses(destination, lost).await
    }

    /// Counts lost objects, and reports them in the progress. The status names a lost object until
    /// an inspection has found the backup complete again.
    async fn note_losses(
        &mut self,
        destination: &Destination,
        mut lost: Vec<String>,
    ) -> Result<(), BackupError> {
        self.progress.lost_objects += lost.len() as u64;
        let Some(name) = lost.pop() else { return Ok(()) };
        self.progress.missing_object = name;
        self.report(destination).await
    }

    async fn work(
        &mut self,
        destination: &Destination,
        backup: &Backup,
        due: Due,
    ) -> Result<JobStep, BackupError> {
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => {
                let writer = destination.open(self.index).await?;
                self.published = times_of_points(&writer).into_keys().collect();
                writer
            }
        };
        let result = match due {
            Due::Round(request) => self.round(destination, &mut writer, backup, request).await,
            _ if self.is_current(&destination.host, &writer) => {
                self.stay_current(destination, &writer).await
            }
            _ => self.round(destination, &mut writer, backup, Request::None).await,
        };
        self.writer = Some(writer);
        let step = result?;
        self.tidy(destination).await?;
        Ok(step)
    }

    /// Whether the last published point contains all changes, and no inspection is due.
    fn is_current(&self, host: &Arc<dyn Host>, writer: &Writer) -> bool {
        if self.is_inspection_due(host.now()) {
            return false;
        }
        self.entries_after_head(host, writer).is_some_and(|entries| entries.iter().all(is_routine))
    }

    /// Returns the applied entries that the backup lacks. Returns `None` if the head is not
    /// published, or if the entries are too many or cannot all be read. In each of these cases, a
    /// round is needed.
    fn entries_after_head(
        &self,
        host: &Arc<dyn Host>,
        writer: &Writer,
    ) -> Option<Vec<LoggedEntry>> {
        let saved = writer.timeline.head()?.index;
        let applied = read::applied(&*host.state().ok()?).ok()?;
        let is_published = saved == self.progress.index;
        if !is_published || applied > saved + IDLE_ENTRIES_MAX {
            return None;
        }
        let entries = logged_entries(host, saved, applied).ok().flatten()?;
        let has_read_all = saved + entries.len() as u64 == applied;
        has_read_all.then_some(entries)
    }

    fn is_inspection_due(&self, now: CommitTime) -> bool {
        now.monotonic >= self.inspected_at + INSPECTION_INTERVAL
    }

    /// Reports that the backup of an idle cluster is up to date, before the status would show it as
    /// late.
    async fn stay_current(
        &mut self,
        destination: &Destination,
        writer: &Writer,
    ) -> Result<JobStep, BackupError> {
        let now = destination.host.now();
        if now.monotonic >= ClusterTime::from_millis(self.progress.current_ms) + BACKUP_LATE / 2 {
            writer.require_witness().await?;
            self.note_current(now);
            self.report(destination).await?;
        }
        Ok(JobStep::Idle { pause: POLL_INTERVAL })
    }

    fn note_current(&mut self, now: CommitTime) {
        self.progress.current_ms = now.monotonic.as_millis();
        self.progress.current_unix_ms = now.unix.as_millis();
    }

    /// Runs the steps that the module comment lists.
    async fn round(
        &mut self,
        destination: &Destination,
        writer: &mut Writer,
        backup: &Backup,
        request: Request,
    ) -> Result<JobStep, BackupError> {
        if self.prepared < backup.requested {
            match request {
                Request::Prune => self.make_space(destination, writer, backup).await?,
                Request::Heal => writer.unread = writer.timeline.distinct_objects(),
                Request::None | Request::Backup => {}
            }
            self.prepared = backup.requested;
        }

        let access = writer.shared.claim().await?;
        let now = destination.host.now();
        let keep = Duration::from_millis(backup.keep_ms);
        let snapshot_age_max = match request {
            Request::Prune => keep,
            Request::None | Request::Backup | Request::Heal => keep.max(PERIODS[0]),
        };
        // If a new snapshot fails, the log still continues the previous snapshot. So the failure is
        // returned only after the report, unless there is no snapshot to continue.
        let snapshot_result = writer.advance_snapshot(snapshot_age_max).await;
        if writer.timeline.since_snapshot().is_empty() {
            snapshot_result.clone()?;
        }
        writer.advance().await?;

        let is_complete = writer.timeline.head().is_some() && !writer.is_storing_snapshot();
        let is_reading = request == Request::Heal && !writer.unread.is_empty();
        let serves_request = is_complete && request != Request::None && !is_reading;
        let last = writer.timeline.points.last_mut().expect("the round has added a point");
        last.summary.is_manual = serves_request;
        let logged_index = last.summary.index;

        if serves_request || now.monotonic >= self.thinned_at + PERIODS[0] {
            // Without a schedule, nothing expires until an operator asks for that.
            let expires =
                access == Access::Full && (request == Request::Prune || backup.every_ms > 0);
            let keep = if expires { keep } else { Duration::MAX };
            writer.thin(now.monotonic, keep);
            if now.monotonic - ClusterTime::from_millis(self.progress.lost_point_ms) >= keep {
                self.progress.lost_point_ms = 0;
                self.progress.lost_point_unix_ms = 0;
            }
            self.thinned_at = now.monotonic;
        }

        writer.manifest.is_scheduled = backup.every_ms > 0;
        let may_inspect = is_complete && snapshot_result.is_ok() && !is_reading;
        // A listing that fails must not keep this point from being published.
        let proof = if may_inspect {
            self.choose_proof(writer, request, now).await
        } else {
            Ok(Proof::None)
        };

        writer.compact_logs().await?;
        self.publish(destination, writer).await?;
        if proof == Ok(Proof::Inspection) {
            writer.publish().await?;
        }

        self.progress.manifest = writer.manifest.number;
        self.progress.logged_index = logged_index;
        if let Some(head) = writer.timeline.head() {
            self.progress.index = head.index;
            self.progress.unix_ms = head.unix_ms;
            self.progress.failure = None;
            self.progress.left_out_packs = writer.left_out_packs();
            self.note_current(now);
        }
        self.report(destination).await?;

        snapshot_result?;
        let is_proved = match proof? {
            Proof::None => false,
            Proof::NewObjects => true,
            Proof::Inspection => self.inspect(writer, request, now).await?,
        };
        if is_proved {
            self.progress.served = backup.requested;
            self.report(destination).await?;
        }
        Ok(JobStep::Worked { pause: if is_complete { POLL_INTERVAL } else { Duration::ZERO } })
    }

    /// Publishes a changed timeline, and counts the restore points that it has kept and deleted.
    async fn publish(
        &mut self,
        destination: &Destination,
        writer: &mut Writer,
    ) -> Result<(), BackupError> {
        // This comes first: after the manifest, the next leader would find no trace of the loss.
        if let Some(lost) = writer.lost_point {
            let progress = &mut self.progress;
            (progress.lost_point_ms, progress.lost_point_unix_ms) =
                lost.max((progress.lost_point_ms, progress.lost_point_unix_ms));
            self.report(destination).await?;
            writer.lost_point = None;
        }
        writer.publish().await?;
        let kept = times_of_points(writer);
        let deleted = self.published.iter().filter(|index| !kept.contains_key(index));
        self.progress.deleted_points += deleted.count() as u64;
        self.progress.points = kept.len() as u64;
        self.progress.oldest_unix_ms = kept.first_key_value().map_or(0, |(_, unix_ms)| *unix_ms);
        self.published = kept.into_keys().collect();
        Ok(())
    }

    /// Chooses how to verify the store in a round whose point is complete. A large backup is listed
    /// incrementally over several rounds, unless a request is waiting for the listing.
    async fn choose_proof(
        &mut self,
        writer: &mut Writer,
        request: Request,
        now: CommitTime,
    ) -> Result<Proof, Failure> {
        let is_healing = !self.progress.missing_object.is_empty();
        let is_due = is_healing || writer.has_new_snapshot || self.is_inspection_due(now);
        let may_wait = !is_healing && (writer.manifest.is_scheduled || !is_due);
        let proof = match request {
            Request::None if !is_due => Proof::None,
            Request::None if writer.is_large() && !writer.list_some().await? => Proof::None,
            Request::None => Proof::Inspection,
            Request::Backup if writer.is_large() && may_wait => Proof::NewObjects,
            Request::Backup | Request::Prune | Request::Heal => {
                writer.forget_listing();
                Proof::Inspection
            }
        };
        self.is_inspecting = is_due && proof != Proof::Inspection;
        Ok(proof)
    }

    /// Deletes what has expired before anything new is stored, because the store may be full.
    async fn make_space(
        &mut self,
        destination: &Destination,
        writer: &mut Writer,
        backup: &Backup,
    ) -> Result<(), BackupError> {
        if writer.timeline.points.is_empty() {
            return Ok(());
        }
        writer.release_reserve().await?;
        if writer.shared.claim().await? == Access::AppendOnly {
            let message = "nothing is deleted while another copy of this cluster may need it";
            let hint = "`ratoon status` shows that copy, and how to give it up";
            return Err(Failure::new(Code::Diverged, message).hint(hint).into());
        }
        writer.forget_listing();
        // An older point must not be deleted in favour of a newer point that cannot be restored.
        writer.unread = writer.inspect().await?.missing;
        while !writer.unread.is_empty() {
            let lost = writer.read_some().await?;
            self.note_losses(destination, lost).await?;
        }
        writer.thin(destination.host.now().monotonic, Duration::from_millis(backup.keep_ms));
        self.publish(destination, writer).await?;
        writer.publish().await?;
        self.progress.manifest = writer.manifest.number;
        self.report(destination).await?;
        self.undeleted = writer.inspect().await?.unreferenced.into_iter().collect();
        Ok(self.delete_all(writer).await?)
    }

    async fn delete_all(&mut self, writer: &Writer) -> Result<(), Failure> {
        while !self.undeleted.is_empty() {
            writer.delete(&mut self.undeleted).await?;
        }
        Ok(())
    }

    /// Inspects the store, and returns whether it has all objects that restores need. If it does,
    /// this also chooses which objects to delete, and which to read.
    async fn inspect(
        &mut self,
        writer: &mut Writer,
        request: Request,
        now: CommitTime,
    ) -> Result<bool, Failure> {
        let Inspection { missing, unreferenced } = writer.inspect().await?;
        if !missing.is_empty() {
            let is_known = writer.read_first(missing);
            if !is_known {
                self.lossy_rounds += 1;
            }
            if self.lossy_rounds > LOSSY_ROUNDS_MAX {
                self.lossy_rounds = 0;
                return Err(keeps_losing());
            }
            return Ok(false);
        }

        let prunes = request == Request::Prune;
        if prunes || self.is_inspection_due(now) {
            self.undeleted = writer.choose_deletions(unreferenced, prunes);
            if prunes {
                self.delete_all(writer).await?;
            }
            writer.store_reserve().await?;
            self.choose_reads(writer);
            self.inspected_at = now.monotonic;
        }

        self.progress.proved_unix_ms = now.unix.as_millis();
        self.progress.missing_object.clear();
        self.lossy_rounds = 0;
        writer.has_new_snapshot = false;
        Ok(true)
    }

    fn choose_reads(&mut self, writer: &mut Writer) {
        let objects = writer.timeline.distinct_objects();
        // An earlier leader has found the loss, and may have stopped before it could publish the
        // healed backup.
        let is_suspect =
            |object: &&ObjectRef| data_name(object.id()) == self.progress.missing_object;
        writer.unread.extend(objects.iter().find(is_suspect).cloned());
        let next = next_to_read(objects, &self.progress.last_read_object);
        if let Some(last) = next.last() {
            self.progress.last_read_object = data_name(last.id());
        }
        writer.unread.extend(next);
    }
}

/// The wall-clock time of each restore point, by its index.
fn times_of_points(writer: &Writer) -> BTreeMap<Index, u64> {
    let summaries = writer.timeline.summaries();
    restore_points(&summaries).iter().map(|(_, point)| (point.index, point.unix_ms)).collect()
}

fn keeps_losing() -> Failure {
    Failure::new(Code::Corrupt, "the store loses objects as fast as they are written")
        .hint("check its lifecycle rules, and what else deletes below this URL")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A destination whose last round was at time 1,000, and served the request of entry 5.
    fn row(every_ms: u64, requested: Index, prune_requested: Index) -> BackupRow {
        let progress = BackupProgress { served: 5, current_ms: 1_000, ..BackupProgress::default() };
        let backup = Backup { every_ms, requested, progress: Some(progress), ..Backup::default() };
        BackupRow { status: Some(backup), prune_requested, ..BackupRow::default() }
    }

    #[test]
    fn requests_come_first_and_then_the_schedule() {
        let idle = Known::default();
        let storing = Known { is_storing_snapshot: true, ..idle };
        let joined = Known { has_new_node: true, ..idle };
        for (row, known, now_ms, expected) in [
            (row(0, 6, 0), idle, 0, Due::Round(Request::Backup)),
            (row(0, 7, 6), idle, 0, Due::Round(Request::Prune)),
            (row(0, 5, 5), joined, 9_000, Due::Nothing),
            (row(0, 5, 5), storing, 0, Due::EndSession),
            (row(500, 5, 0), idle, 1_499, Due::Nothing),
            (row(500, 5, 0), idle, 1_500, Due::RoundIfChanged),
            (row(500, 5, 0), joined, 1_000, Due::RoundIfChanged),
            (row(500, 5, 0), storing, 1_000, Due::Round(Request::None)),
        ] {
            assert_eq!(
                due(&row, known, ClusterTime::from_millis(now_ms)),
                expected,
                "{row:?} at {now_ms}"
            );
        }
    }

    #[test]
    fn a_late_manifest_of_a_deposed_leader_ends_no_request_even_after_other_failures() {
        let mut failures = Failures::default();
        let outage = BackupError::Failed(Failure::new(Code::StoreFailed, ""));
        assert_eq!([(); 2].map(|()| failures.count(&outage)), [false; 2]);
        assert!(!failures.count(&BackupError::Superseded));
        assert!(failures.count(&outage));
        let final_failure = BackupError::Failed(Failure::new(Code::WrongCluster, ""));
        assert!(Failures::default().count(&final_failure));
    }
}
