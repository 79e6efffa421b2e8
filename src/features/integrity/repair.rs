//! Repairs a node whose state is corrupt: stages a new database with the rows on which the majority
//! of the nodes agrees, and installs it like pulled key ranges. Until then, the corrupt database is
//! only read.
//!
//! One *attempt* takes these steps:
//!
//! 1. Open `Copies`: read-only views of all nodes' states at one log index.
//! 2. Make the staged database right, one *part* of a range of keys at a time.
//! 3. Read it back, and verify it.
//! 4. Give it to the Raft core: see `raft/repaired.rs`.
//!
//! A failed attempt is retried. As in a pull, any staged state is a valid starting point, so the
//! next attempt, even after a restart, keeps the parts that are still right. It first checks the
//! part at which the last attempt failed, the *obstacle*. If an operator has declared a node
//! *trusted*, its rows replace the vote.
//!
//! If nodes of different releases disagree, the majority need not be right: it may only share a
//! bug. The repair then waits until an operator trusts one node, or restarts this node once all
//! nodes run the same release.
//!
//! The start, the failures and the end of a repair are committed as *events*, which operators can
//! list.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use ratoon_api::fault::{self, Point};
use ratoon_jobs::host::{Job, JobStep};
use ratoon_jobs::ranges::rows::{sum_of, sum_of_rows};
use ratoon_jobs::ranges::staged::{clear, describe};
use ratoon_model::kv::{Batch, Family};
use ratoon_model::proto::internal::v1::{OpenedView, RowRange, RowSum};
use ratoon_model::proto::v1;
use ratoon_model::storage::StagedState;
use ratoon_model::types::{
    Code, Command, Failure, Index, Instant, NodeId, REPAIR_COMPLETED, ScrubCommand, Term,
};
use ratoon_raft::Input;
use slog::{error, info, warn};

use super::copies::{Copies, LONG_PATIENCE, SHORT_PATIENCE, Sums};
use super::ranges::Sweep;
use super::reconcile::Goal;
use super::scrub::notify_outvoted;
use super::{Cause, Host, own_view};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const INSTALL_POLL_INTERVAL: Duration = Duration::from_millis(20);
const REPLACED: &str = "a snapshot has replaced the state";
const EVENT_ATTEMPTS: usize = 3;

/// Waits for corruption, and repairs it.
pub struct Repair {
    host: Arc<dyn Host>,
    /// Whether a staged state may be on the disk, possibly from an earlier process.
    may_have_staged: bool,
    running: Option<Running>,
}

/// The attempts to repair one case of corruption.
struct Running {
    host: Arc<dyn Host>,
    wire_bytes: u64,
    /// Where the last attempt failed. The next attempt copies nothing until this part can be
    /// decided.
    obstacle: Option<RowRange>,
    /// The codes of the failures that have been committed as events. Each is committed only once.
    published: Vec<Code>,
    /// The earliest time of the next attempt.
    next_attempt: Instant,
    /// Whether the last attempt failed because this node had compacted its Raft log meanwhile.
    has_outrun_log: bool,
    /// A node that ran another release during the dispute, with its version.
    other_release: Option<(NodeId, String)>,
}

impl Repair {
    pub fn new(host: Arc<dyn Host>) -> Repair {
        Repair { host, may_have_staged: true, running: None }
    }
}

#[async_trait]
impl Job for Repair {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let host = &self.host;
        let health = host.live().health();
        let Some(corruption) = health.lock().corruption.clone() else {
            if std::mem::take(&mut self.may_have_staged) {
                discard_staged(host);
            }
            // If a repair was running, a snapshot from the leader has already replaced the corrupt
            // state.
            if let Some(ended) = self.running.take() {
                ended.publish(REPAIR_COMPLETED, REPLACED.to_owned()).await;
            }
            return Ok(JobStep::Idle { pause: POLL_INTERVAL });
        };

        self.may_have_staged = true;
        let running = match &mut self.running {
            Some(running) => running,
            none => none.insert(Running::start(host.clone(), corruption.reason).await),
        };

        host.sleep(running.next_attempt - host.instant()).await;
        let began = host.instant();
        let reason = match running.attempt().await {
            Ok(reason) => reason,
            Err(failure) => {
                running.handle_failure(&failure, began).await;
                // Whatever the cause was, the supervisor must treat it as transient, and retry.
                return Err(Failure { code: Code::Unavailable, ..failure });
            }
        };

        discard_staged(host);
        info!(host.logger(), "the state is repaired"; "wire_bytes" => running.wire_bytes);
        running.publish(REPAIR_COMPLETED, reason).await;
        self.running = None;

        // Whatever has corrupted the state may also have hit the Raft log, which only a restart
        // rewrites.
        if health.log_corruption().is_some() {
            host.restart();
        }
        Ok(JobStep::Worked { pause: Duration::ZERO })
    }
}

fn discard_staged(host: &Arc<dyn Host>) {
    if let Err(error) = host.disk().discard_rebuild() {
        warn!(host.logger(), "an unfinished state stays on the disk"; "error" => %error);
    }
}

impl Running {
    async fn start(host: Arc<dyn Host>, reason: String) -> Running {
        let running = Running {
            host,
            wire_bytes: 0,
            obstacle: None,
            published: Vec::new(),
            next_attempt: Instant::ZERO,
            has_outrun_log: false,
            other_release: None,
        };
        running.publish("started", reason).await;
        running
    }

    /// Fails if the nodes differ and have run different releases, because the majority may then
    /// only share a bug. Rows that this node merely cannot read may come from any release, as long
    /// as the nodes agree.
    fn require_one_release_in_dispute(&mut self, copies: &Copies<'_>) -> Result<(), Failure> {
        let live = self.host.live();
        let cause = live.health().lock().corruption.as_ref().map(|corruption| corruption.cause());
        let is_disputed = cause == Some(Cause::Outvoted) || copies.quorum.is_forked;
        // This is never reset: nodes that are rolled back keep the rows that a faulty release has
        // written.
        if is_disputed && self.other_release.is_none() {
            self.other_release = copies.tally().other_releases.clone().pop_first();
        }
        let Some((node, version)) = &self.other_release else { return Ok(()) };
        let message = format!(
            "the nodes differ, and node {node} ran {version} while this one runs {}; the repair \
             waits until all run one release and this node is restarted",
            live.release().version
        );
        Err(Failure::new(Code::Diverged, message))
    }

    /// Cleans up after the attempt that `began` then, and reports its failure.
    async fn handle_failure(&mut self, failure: &Failure, began: Instant) {
        let host = &self.host;
        let health = host.live().health();
        let has_written = health.lock().rebuilt_bytes > 0;
        let waits_for_others = matches!(failure.code, Code::Diverged | Code::Unavailable);
        if has_written && !waits_for_others {
            // A failing disk must not be filled over and over.
            let now = host.instant();
            let attempt_time = now - began;
            self.next_attempt = now + LONG_PATIENCE + attempt_time;
        }
        // The other nodes are likely to be back soon, so an outage keeps the staged files. A
        // dispute may last, and a disk fault may lie in those very files.
        if failure.code != Code::Unavailable {
            discard_staged(host);
        }
        health.update(|findings| {
            let is_still_corrupt = findings.corruption.is_some();
            findings.repair_failure =
                if is_still_corrupt { failure.message.clone() } else { String::new() };
            findings.rebuilt_bytes = 0;
        });
        if !self.published.contains(&failure.code) {
            self.published.push(failure.code);
            error!(host.logger(), "the state cannot be repaired yet"; "error" => &failure.message);
            self.publish("failed", failure.message.clone()).await;
        }
    }

    /// Tries to commit an event. It gives up silently, because a repair must work without a leader.
    async fn publish(&self, event: &str, reason: String) {
        let event = ScrubCommand::Repair(v1::Repair {
            node: self.host.id().0,
            event: event.to_owned(),
            reason,
            wire_bytes: self.wire_bytes,
            unix_ms: 0,
        });
        for _ in 0..EVENT_ATTEMPTS {
            if self.host.propose(Command::from(event.clone())).await.is_ok() {
                return;
            }
            self.host.sleep(POLL_INTERVAL).await;
        }
    }

    /// Makes one attempt at a repair. Returns a description of the corruption that it has repaired.
    async fn attempt(&mut self) -> Result<String, Failure> {
        let host = &self.host.clone();
        let health = host.live().health();
        let trusted = health.lock().trusted();
        let is_alone = host.nodes().len() < 2;

        if is_alone && self.obstacle.is_none() {
            // A single node cannot expect a repair. Reporting that first lets it serve its clients
            // while it searches for the corruption.
            health.update(|findings| findings.repair_failure = "there is no other node".to_owned());
            self.obstacle = self.first_unreadable().await?;
        }

        if std::mem::take(&mut self.has_outrun_log) {
            // After a failure the node serves clients, and compacts its log. Under steady writes, every attempt
            // would fail like the last. This quarantines the node again, which keeps the log.
            health.update(|findings| findings.repair_failure.clear());
        }

        let mut copies = match trusted {
            Some(node) => Copies::open_trusted(host, node).await?,
            None => Copies::open(host, host.nodes(), SHORT_PATIENCE).await?,
        };
        copies.add_stale().await;
        if trusted.is_none() {
            self.require_one_release_in_dispute(&copies)?;
        }
        copies.patience = LONG_PATIENCE;

        // The log is checked before and after the copying. If it fails now, copying would be
        // wasted.
        self.has_outrun_log = host.disk().log().start().index > copies.opened.index;
        self.await_log(&copies.opened).await?;

        let rebuilt = self.rebuild(&copies).await;
        self.wire_bytes += copies.tally().wire_bytes;
        if rebuilt.is_err()
            && let Some(node) = trusted
        {
            copies.end_trust_if_corrupt(node);
        }
        let rebuilt = rebuilt?;

        self.await_log(&copies.opened).await?;
        let reason = health.status().corruption;
        self.install(copies.opened.index, rebuilt).await.map(|()| reason)
    }

    /// Hands the staged state to the Raft core, and waits until that state is live.
    async fn install(&self, index: Index, staged: Arc<dyn StagedState>) -> Result<(), Failure> {
        let host = &self.host;
        let live = host.live();
        let meta = describe(
            ratoon_snapshot_proto::Digest::of(format!("a repair at index {index}").as_bytes()),
            &*staged,
            live.features(),
        )?;
        fault::point(Point::RepairStaged);
        let generation = live.generation();
        // The last reference stays here, because closing a database would stall the Raft thread.
        live.transfer().notes().repaired = Some((meta.clone(), staged.clone()));
        host.report(Input::RepairDurable(meta));
        while live.transfer().repaired().is_some() {
            host.sleep(INSTALL_POLL_INTERVAL).await;
        }
        if live.generation() == generation {
            return Err(Failure::new(
                Code::Unavailable,
                "the new state could not be installed yet",
            ));
        }
        Ok(())
    }

    /// The range from the first corruption in this node's state to the end of that column family.
    async fn first_unreadable(&self) -> Result<Option<RowRange>, Failure> {
        let view = own_view(&self.host)?;
        let mut sweep = Sweep::new();
        while let Some((range, sum)) = sweep.next(&*view, self.host.options().scrub.range_bytes)? {
            if sum.is_unreadable {
                return Ok(Some(range.rest_after(sum.rest).unwrap_or(range)));
            }
            self.host.sleep(Duration::ZERO).await;
        }
        Ok(None)
    }

    /// Stages the right rows of all column families, and verifies them.
    async fn rebuild(&mut self, copies: &Copies<'_>) -> Result<Arc<dyn StagedState>, Failure> {
        if let Some(range) = &self.obstacle {
            let (part, sums) = copies.first_part(range).await;
            copies.reconcile(part, sums, Goal::Repair).await?;
        }
        let db = copies.host.disk().open_rebuild()?;
        let health = copies.host.live().health();
        health.update(|findings| findings.repair_failure.clear());

        let mut written = Vec::new();
        for family in Family::ALL {
            let copied = self.copy_family(copies, family, &*db).await;
            // Flush even after a failure, so that the next attempt finds these rows.
            db.flush()?;
            written.extend(copied?);
        }

        self.obstacle = None;
        self.verify(&*db, written).await?;
        Ok(db)
    }

    /// Writes the right rows of one column family into `db`, and returns the sum of each part.
    async fn copy_family(
        &mut self,
        copies: &Copies<'_>,
        family: Family,
        db: &dyn StagedState,
    ) -> Result<Vec<(RowRange, RowSum)>, Failure> {
        let health = copies.host.live().health();
        let mut written = Vec::new();
        let mut uncopied = Some(RowRange::whole(family));
        while let Some(range) = uncopied {
            if health.lock().corruption.is_none() {
                return Err(Failure::new(Code::Unavailable, REPLACED));
            }
            let (part, sums) = copies.first_part(&range).await;
            uncopied = range.rest_after(part.end.clone());
            // If anything below fails, the next attempt begins by checking this part.
            self.obstacle = Some(part.clone());
            let sum = stage_part(copies, db, &part, sums).await?;
            health.lock().rebuilt_bytes += sum.bytes;
            written.push((part, sum));
        }
        Ok(written)
    }

    /// Reads the new state back from its files. Each part must have the sum that was written.
    async fn verify(
        &self,
        db: &dyn StagedState,
        written: Vec<(RowRange, RowSum)>,
    ) -> Result<(), Failure> {
        let view = db.view();
        for (part, sum) in written {
            if sum_of(&*view, &part, u64::MAX)? != sum {
                return Err(Failure::new(
                    Code::LocalFault,
                    "the disk has corrupted the new state, too",
                ));
            }
            // Let other tasks run.
            self.host.sleep(Duration::ZERO).await;
        }
        Ok(())
    }

    /// Waits until the log contains the entry of the views, because a node can start only with a state
    /// whose last entry is in its log. Fails if the log stops growing, or begins after that entry.
    async fn await_log(&self, opened: &OpenedView) -> Result<(), Failure> {
        let log = || self.host.disk().log();
        let mut seen_last_index = None;
        let mut deadline = Instant::ZERO;
        while log().term(opened.index) != Ok(Some(Term(opened.term))) {
            let last_index = Some(log().last_index());
            if last_index != seen_last_index {
                seen_last_index = last_index;
                deadline = self.host.instant() + SHORT_PATIENCE;
            }
            let has_stalled = self.host.instant() > deadline;
            if has_stalled || log().start().index > opened.index {
                let message = format!("the log of this node lacks entry {}", opened.index);
                return Err(Failure::new(Code::Unavailable, message));
            }
            self.host.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Gives a part of the staged state the right rows, and returns their sum.
async fn stage_part(
    copies: &Copies<'_>,
    db: &dyn StagedState,
    part: &RowRange,
    sums: Sums,
) -> Result<RowSum, Failure> {
    let host = copies.host;
    let staged = sum_of(&*db.view(), part, host.options().scrub.range_bytes)?;
    if staged.rows > 0 && copies.quorum.verdict(&sums) == Some(&staged) {
        return Ok(staged);
    }

    let mut rows = copies.reconcile(part.clone(), sums, Goal::Repair).await?;
    notify_outvoted(copies).await;
    rows.sort_by(|one, other| one.key.cmp(&other.key));
    let sum = sum_of_rows(part.column_family(), &rows);

    let mut batch = Batch::default();
    for row in rows {
        batch.put(part.column_family(), row.key.into(), row.value.into());
    }
    db.check_space(batch.bytes() as u64)?;
    clear(host, db, part, |deletions| db.write(deletions)).await?;
    db.write(&batch)?;
    fault::point(Point::RepairRangeWritten);
    Ok(sum)
}
