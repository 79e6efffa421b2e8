//! Builds a new state from the rows on which the majority agrees. The damaged state is only read, and stays
//! until the new one is durable and verified.

use slog::{error, info, warn};

use super::copies::{Copies, LONG_PATIENCE_MS, SHORT_PATIENCE_MS};
use super::ranges::{Sweep, hash_of};
use super::scrub::name_outvoted;
use super::{Host, own_view};
use crate::fault::{self, Point};
use crate::kv::{Batch, Family};
use crate::proto::internal::v1::{OpenedView, RowRange};
use crate::proto::v1::Repair;
use crate::raft::LogStore;
use crate::state::State;
use crate::storage::{Generations, StateStorage, Storage};
use crate::types::REPAIR_COMPLETED;
use crate::types::{Code, Command, Failure, ScrubCommand};

const POLL_MS: u64 = 250;
const RETRY_MS_MAX: u64 = 10_000;
const EVENT_ATTEMPTS: usize = 3;

/// Waits for damage, and repairs it. Ends with the restart of the node.
pub async fn repair(host: &impl Host) {
    loop {
        host.sleep(POLL_MS).await;
        let Some(damage) = host.live().health.lock().damage.clone() else { continue };
        let mut job = Job { host, wire_bytes: 0, obstacle: None };
        job.publish("started", damage.reason).await;
        if job.run().await {
            info!(host.logger(), "the state is rebuilt: restarting"; "wire_bytes" => job.wire_bytes);
            job.publish(REPAIR_COMPLETED, host.live().health.status().damage).await;
            return host.restart();
        }
        job.publish(REPAIR_COMPLETED, "a snapshot has replaced the state".to_owned()).await;
    }
}

struct Job<'a, H> {
    host: &'a H,
    wire_bytes: u64,
    /// Where the last attempt failed. The next one copies nothing until this part can be decided.
    obstacle: Option<RowRange>,
}

impl<H: Host> Job<'_, H> {
    /// False: a snapshot has replaced the state.
    async fn run(&mut self) -> bool {
        let (host, health) = (self.host, &self.host.live().health);
        let (mut pause_ms, mut published) = (POLL_MS, Vec::new());
        while health.lock().damage.is_some() {
            let began_ms = host.elapsed_ms();
            let Err(failure) = self.attempt().await else { return true };
            if health.lock().rebuilt_bytes > 0
                && !matches!(failure.code, Code::Diverged | Code::Unavailable)
            {
                // A failing disk must not be filled over and over.
                pause_ms = LONG_PATIENCE_MS + host.elapsed_ms() - began_ms;
            }
            if let Err(error) = host.storage().directory().discard_rebuilt() {
                warn!(host.logger(), "an unfinished state stays on the disk"; "error" => %error);
            }
            health.update(|it| {
                it.repair_failure = it.damage.iter().map(|_| &*failure.message).collect();
                it.rebuilt_bytes = 0;
            });
            if !published.contains(&failure.code) {
                published.push(failure.code);
                error!(host.logger(), "the state cannot be repaired yet"; "error" => &failure.message);
                self.publish("failed", failure.message).await;
            }
            host.sleep(pause_ms).await;
            pause_ms = RETRY_MS_MAX.min(2 * pause_ms);
        }
        false
    }

    /// The repair continues without its events, because there may be no leader.
    async fn publish(&self, event: &str, reason: String) {
        let (node, event, wire_bytes) = (self.host.id().0, event.to_owned(), self.wire_bytes);
        let event = ScrubCommand::Repair(Repair { node, event, reason, wire_bytes, unix_ms: 0 });
        for _ in 0..EVENT_ATTEMPTS {
            if self.host.propose(Command::Scrub(event.clone().into())).await.is_ok() {
                return;
            }
            self.host.sleep(POLL_MS).await;
        }
    }

    async fn attempt(&mut self) -> Result<(), Failure> {
        let (host, health) = (self.host, &self.host.live().health);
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
        host.finish_rebuild(rebuilt, copies.opened.index)
    }

    async fn first_unreadable(&self) -> Result<Option<RowRange>, Failure> {
        let (view, mut sweep) = (own_view(self.host)?, Sweep::new());
        while let Some((range, sum)) = sweep.next(&*view, self.host.options().range_bytes)? {
            if sum.is_unreadable {
                return Ok(Some(range.rest_after(sum.rest).unwrap_or(range)));
            }
            self.host.sleep(0).await;
        }
        Ok(None)
    }

    async fn rebuild(&mut self, copies: &Copies<'_, H>) -> Result<H::State, Failure> {
        if let Some(range) = &self.obstacle {
            let (part, sums) = copies.first_part(range).await;
            copies.reconcile(part, sums, true).await?;
        }
        let (health, db) = (&self.host.live().health, self.host.begin_rebuild()?);
        health.update(|it| it.repair_failure.clear());
        let mut hashes = Vec::new();
        for family in Family::ALL {
            let (mut rest, mut hash) = (Some(RowRange::whole(family)), 0_u128);
            while let Some(range) = rest {
                if health.lock().damage.is_none() {
                    return Err(Failure::new(
                        Code::Unavailable,
                        "a snapshot has replaced the state",
                    ));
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
        self.verify(&db, hashes).await.map(|()| db)
    }

    /// Reads the new state back from its files.
    async fn verify(&self, db: &H::State, mut hashes: Vec<u128>) -> Result<(), Failure> {
        db.flush()?;
        let (view, mut sweep) = (db.view_for_sweep(), Sweep::new());
        while let Some((range, sum)) = sweep.next(&*view, self.host.options().range_bytes)? {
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
        let (log, mut last, mut ends_ms) = (|| self.host.storage().log(), None, 0);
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
