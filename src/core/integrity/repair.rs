//! Builds a new state from the rows on which the majority agrees. The damaged state is only read, and stays
//! until the new one is durable and verified.

use std::sync::Arc;

use async_trait::async_trait;
use slog::{error, info, warn};

use super::copies::{Copies, LONG_PATIENCE_MS, SHORT_PATIENCE_MS};
use super::ranges::{Sweep, hash_of};
use super::scrub::name_outvoted;
use super::{Host, own_view};
use crate::fault::{self, Point};
use crate::host::{Job, JobStep, Rebuild};
use crate::kv::{Batch, Family};
use crate::proto::internal::v1::{OpenedView, RowRange};
use crate::proto::v1;
use crate::state::State;
use crate::types::REPAIR_COMPLETED;
use crate::types::{Code, Command, Failure, ScrubCommand};

const POLL_MS: u64 = 250;
const REPLACED: &str = "a snapshot has replaced the state";
const EVENT_ATTEMPTS: usize = 3;

/// Waits for damage, and repairs it. It finishes with the restart of the node.
pub struct Repair {
    host: Arc<dyn Host>,
    running: Option<Running>,
}

/// The attempts to repair one damage.
struct Running {
    host: Arc<dyn Host>,
    wire_bytes: u64,
    /// Where the last attempt failed. The next one copies nothing until this part can be decided.
    obstacle: Option<RowRange>,
    /// The failures that the audit has got.
    published: Vec<Code>,
    /// By `Clock::elapsed_ms`.
    next_attempt_ms: u64,
}

impl Repair {
    pub fn new(host: Arc<dyn Host>) -> Repair {
        Repair { host, running: None }
    }
}

#[async_trait]
impl Job for Repair {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let (host, health) = (&self.host, self.host.live().health());
        let Some(damage) = health.lock().damage.clone() else {
            if let Some(ended) = self.running.take() {
                ended.publish(REPAIR_COMPLETED, REPLACED.to_owned()).await;
            }
            return Ok(JobStep::Idle { pause_ms: POLL_MS });
        };
        let running = match &mut self.running {
            Some(running) => running,
            none => none.insert(Running::start(host.clone(), damage.reason).await),
        };
        host.sleep(running.next_attempt_ms.saturating_sub(host.elapsed_ms())).await;
        let began_ms = host.elapsed_ms();
        if let Err(failure) = running.attempt().await {
            running.failed(&failure, began_ms).await;
            // A repair waits for other nodes, also for one that is not ready.
            return Err(Failure { code: Code::Unavailable, ..failure });
        }
        info!(host.logger(), "the state is rebuilt: restarting"; "wire_bytes" => running.wire_bytes);
        running.publish(REPAIR_COMPLETED, health.status().damage).await;
        host.restart();
        Ok(JobStep::Finished)
    }
}

impl Running {
    async fn start(host: Arc<dyn Host>, reason: String) -> Running {
        let running = Running {
            host,
            wire_bytes: 0,
            obstacle: None,
            published: Vec::new(),
            next_attempt_ms: 0,
        };
        running.publish("started", reason).await;
        running
    }

    async fn failed(&mut self, failure: &Failure, began_ms: u64) {
        let (host, health) = (&self.host, self.host.live().health());
        let has_written = health.lock().rebuilt_bytes > 0;
        if has_written && !matches!(failure.code, Code::Diverged | Code::Unavailable) {
            // A failing disk must not be filled over and over.
            let now_ms = host.elapsed_ms();
            self.next_attempt_ms = now_ms + LONG_PATIENCE_MS + (now_ms - began_ms);
        }
        if let Err(error) = host.disk().discard_rebuild() {
            warn!(host.logger(), "an unfinished state stays on the disk"; "error" => %error);
        }
        health.update(|findings| {
            findings.repair_failure = findings.damage.iter().map(|_| &*failure.message).collect();
            findings.rebuilt_bytes = 0;
        });
        if !self.published.contains(&failure.code) {
            self.published.push(failure.code);
            error!(host.logger(), "the state cannot be repaired yet"; "error" => &failure.message);
            self.publish("failed", failure.message.clone()).await;
        }
    }

    /// The repair continues without its events, because there may be no leader.
    async fn publish(&self, event: &str, reason: String) {
        let (node, event, wire_bytes) = (self.host.id().0, event.to_owned(), self.wire_bytes);
        let event =
            ScrubCommand::Repair(v1::Repair { node, event, reason, wire_bytes, unix_ms: 0 });
        for _ in 0..EVENT_ATTEMPTS {
            if self.host.propose(Command::from(event.clone())).await.is_ok() {
                return;
            }
            self.host.sleep(POLL_MS).await;
        }
    }

    async fn attempt(&mut self) -> Result<(), Failure> {
        let host = &self.host.clone();
        let health = host.live().health();
        let trusted = health.lock().trusted();
        if host.nodes().len() < 2 && self.obstacle.is_none() {
            // The node cannot expect a repair, so it serves its clients during the search.
            health.update(|it| it.repair_failure = "there is no other node".to_owned());
            self.obstacle = self.first_unreadable().await?;
        }
        let mut copies = match trusted {
            Some(node) => Copies::open_trusted(host, node).await?,
            None => Copies::open(host, host.nodes(), false, SHORT_PATIENCE_MS).await?,
        };
        copies.add_stale().await;
        copies.patience_ms = LONG_PATIENCE_MS;
        // A node that needs a snapshot would copy its state in vain.
        self.await_log(&copies.opened).await?;
        let rebuilt = self.rebuild(&copies).await;
        self.wire_bytes += copies.tally().wire_bytes;
        if let Some(node) = trusted.filter(|_| rebuilt.is_err()) {
            copies.end_trust_if_damaged(node);
        }
        let rebuilt = rebuilt?;
        self.await_log(&copies.opened).await?;
        rebuilt.finish(copies.opened.index)
    }

    async fn first_unreadable(&self) -> Result<Option<RowRange>, Failure> {
        let (view, mut sweep) = (own_view(&self.host)?, Sweep::new());
        while let Some((range, sum)) = sweep.next(&*view, self.host.options().scrub.range_bytes)? {
            if sum.is_unreadable {
                return Ok(Some(range.rest_after(sum.rest).unwrap_or(range)));
            }
            self.host.sleep(0).await;
        }
        Ok(None)
    }

    async fn rebuild(&mut self, copies: &Copies<'_>) -> Result<Box<dyn Rebuild>, Failure> {
        if let Some(range) = &self.obstacle {
            let (part, sums) = copies.first_part(range).await;
            copies.reconcile(part, sums, true).await?;
        }
        let (health, db) = (copies.host.live().health(), copies.host.disk().begin_rebuild()?);
        health.update(|it| it.repair_failure.clear());
        let mut hashes = Vec::new();
        for family in Family::ALL {
            let (mut rest, mut hash) = (Some(RowRange::whole(family)), 0_u128);
            while let Some(range) = rest {
                if health.lock().damage.is_none() {
                    return Err(Failure::new(Code::Unavailable, REPLACED));
                }
                let (part, sums) = copies.first_part(&range).await;
                (rest, self.obstacle) = (range.rest_after(part.end.clone()), Some(part.clone()));
                let (rows, mut batch) =
                    (copies.reconcile(part, sums, true).await?, Batch::default());
                name_outvoted(copies).await;
                hash = hash.wrapping_add(hash_of(&range, &rows));
                for row in rows {
                    batch.put(family, row.key.into(), row.value.into());
                }
                db.write(&batch)?;
                fault::point(Point::RepairRangeWritten);
                health.lock().rebuilt_bytes += batch.bytes() as u64;
            }
            hashes.push(hash);
        }
        self.obstacle = None;
        self.verify(&*db, hashes).await.map(|()| db)
    }

    /// Reads the new state back from its files.
    async fn verify(&self, db: &dyn Rebuild, mut hashes: Vec<u128>) -> Result<(), Failure> {
        let (view, mut sweep) = (db.read_back()?, Sweep::new());
        while let Some((range, sum)) = sweep.next(&*view, self.host.options().scrub.range_bytes)? {
            let hash = &mut hashes[range.family as usize];
            *hash = hash.wrapping_sub(sum.number());
            self.host.sleep(0).await;
        }
        if hashes.iter().any(|hash| *hash != 0) {
            return Err(Failure::new(Code::LocalFault, "the disk has damaged the new state, too"));
        }
        Ok(State::load(&*view).map(drop)?)
    }

    /// A node can start only with a state whose last entry is in its log. Waits as long as the log grows.
    async fn await_log(&self, opened: &OpenedView) -> Result<(), Failure> {
        let (log, mut last, mut ends_ms) = (|| self.host.disk().log(), None, 0);
        while log().term(opened.index) != Ok(Some(opened.term)) {
            if last != Some(log().last_index()) {
                last = Some(log().last_index());
                ends_ms = self.host.elapsed_ms() + SHORT_PATIENCE_MS;
            }
            if self.host.elapsed_ms() > ends_ms || log().start().index > opened.index {
                let message = format!("the log of this node lacks entry {}", opened.index);
                return Err(Failure::new(Code::Unavailable, message));
            }
            self.host.sleep(POLL_MS).await;
        }
        Ok(())
    }
}
