//! Builds a new state from the rows on which the majority agrees. The damaged state is only read, and stays
//! until the new one is durable and verified.

use slog::{error, info, warn};

use super::Host;
use super::copies::{Copies, LONG_PATIENCE_MS, SHORT_PATIENCE_MS};
use super::health::Findings;
use super::ranges::hash_of;
use super::scrub::name_outvoted;
use crate::fault::{self, Point};
use crate::kv::{Batch, Family};
use crate::proto::internal::v1::{OpenedView, RowRange};
use crate::proto::v1::Repair;
use crate::raft::LogStore;
use crate::state::State;
use crate::state::scrub::REPAIR_COMPLETED;
use crate::storage::{Generations, StateStorage, Storage};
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
        let (host, trusted) = (self.host, self.host.live().health.lock().trusted());
        let mut copies = match trusted {
            Some(node) => Copies::open_trusted(host, node).await?,
            None => Copies::open(host, host.nodes(), false, SHORT_PATIENCE_MS).await?,
        };
        copies.add_stale().await;
        copies.patience_ms = LONG_PATIENCE_MS;
        let rebuilt = self.rebuild(&copies).await;
        self.wire_bytes += copies.tally().wire_bytes;
        if trusted.is_some_and(|node| copies.tally().damaged.contains(&node)) && rebuilt.is_err() {
            host.live().health.update(Findings::end_trust);
        }
        let rebuilt = rebuilt?;
        self.await_log(&copies.opened).await?;
        host.finish_rebuild(rebuilt, copies.opened.index)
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
    async fn verify(&self, db: &H::State, hashes: Vec<u128>) -> Result<(), Failure> {
        db.flush()?;
        let view = db.view_for_sweep();
        for (family, mut hash) in Family::ALL.into_iter().zip(hashes) {
            let mut rest = Some(RowRange::whole(family));
            while let Some(range) = rest {
                let sum = range.sum(&*view, self.host.options().range_bytes)?;
                (hash, rest) = (hash.wrapping_sub(sum.number()), range.rest_after(sum.rest));
                self.host.sleep(0).await;
            }
            if hash != 0 {
                return Err(Failure::new(
                    Code::LocalFault,
                    "the disk has damaged the new state, too",
                ));
            }
        }
        Ok(State::load(&*view).map(drop)?)
    }

    /// A node can start only with a state whose last entry is in its log.
    async fn await_log(&self, opened: &OpenedView) -> Result<(), Failure> {
        let ends_ms = self.host.elapsed_ms() + LONG_PATIENCE_MS;
        while self.host.storage().log().term(opened.index) != Ok(Some(opened.term)) {
            if self.host.elapsed_ms() > ends_ms
                || self.host.storage().log().start().index > opened.index
            {
                let message = format!("the log of this node lacks entry {}", opened.index);
                return Err(Failure::new(Code::Unavailable, message));
            }
            self.host.sleep(POLL_MS).await;
        }
        Ok(())
    }
}
