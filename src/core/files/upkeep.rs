//! The background job that maintains *packs*: immutable objects with the *chunks* (pieces) of
//! files.
//!
//! | task | runs on | does |
//! |---|---|---|
//! | `inspect_disk` | every node | deletes unused packs, and notices missing ones |
//! | `fetch_packs` | every node | copies missing and damaged packs from other nodes |
//! | `sweep` | the leader | deletes the rows of chunks that no record refers to |
//! | `repack` | the leader | rewrites packs to free the space of swept chunks |
//! | `delete_unused` | the leader | deletes unused packs in object stores |
//!
//! - The *row* of a pack in the replicated state lists its *holders*, the nodes that have it, or
//!   names the object `store` that has it instead.
//! - The id of a pack contains a *deadline*. After that time, no entry can add a row for the pack.
//! - A *suspect* is a pack that this node has failed to read or to find.
//! - The bytes of swept chunks are *dead*, and the others *live*. A pack with dead bytes is
//!   *sparse*.
//! - The *grace time* is how long an unreferenced chunk is kept. The intervals derive from it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use futures::StreamExt;
use futures::channel::mpsc;
use futures::future::try_join;
use futures::stream::FuturesUnordered;

use super::{ChunkRef, PackId, Packs};
use crate::backoff::Backoff;
use crate::fault::{self, Point};
use crate::host::{Host, Job, JobStep, Place};
use crate::limits::{CHUNKS_PER_CALL_MAX, MIB, PACK_FETCH_BYTES_MAX, PACK_FETCHES_MAX};
use crate::objects::PutMode;
use crate::proto::internal::v1::{AddChunks, HoldPacks, PackRow, SweepChunks};
use crate::state::{files, read};
use crate::types::{Code, Command, CommitTime, Failure, FileCommand, Reply};

const PAUSE_MS: u64 = 1_000;
/// How many fetched packs one log entry reports.
const REPORTED_MAX: usize = 256;
/// The live chunks of sparse packs are gathered up to this size.
const REPACKED_BYTES: u64 = 8 * MIB as u64;
/// Rewriting yields to the other work after this time.
const REPACK_MS_MAX: u64 = 10_000;
/// Listings of an object store cost money, so they happen once in this many grace times.
const STORE_LISTING_GRACES: u64 = 6;
/// The directory of the markers of take-overs, beside the packs in an object store.
const EPOCHS: &str = "epochs";
const LOST_PACKS_KEPT_MS: u64 = 7 * 24 * 3_600_000;

pub struct Upkeep {
    packs: Packs,
    /// When the disk, the chunks, and the object stores are inspected next.
    disk_due_ms: u64,
    sweep_due_ms: u64,
    stores_due_ms: u64,
    /// Packs of which no intact copy was found. They are tried again when the disk is inspected.
    lost: BTreeSet<PackId>,
    /// Whether the first step only waits. A restarted node needs a moment to connect to the others.
    /// A new node does not: it is connected by the time it has a state.
    is_starting: bool,
}

type Fetched = (PackId, Result<(), Failure>);

/// Whether a periodic task is due. If so, this also schedules its next run.
fn is_due(due_ms: &mut u64, now_ms: u64, every_ms: u64) -> bool {
    let is_due = *due_ms <= now_ms;
    if is_due {
        *due_ms = now_ms + every_ms;
    }
    is_due
}

#[async_trait]
impl Job for Upkeep {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        if std::mem::take(&mut self.is_starting) {
            return Ok(JobStep::Idle { pause_ms: PAUSE_MS });
        }
        let host = self.packs.host.clone();
        self.update_join_progress()?;
        let result = self.do_what_is_due().await;
        if let Err(failure) = &result {
            host.jobs().join.lock().handle_failure(failure.message.clone());
        }
        self.update_join_progress()?;
        result?;
        Ok(JobStep::Idle { pause_ms: PAUSE_MS })
    }

    /// The pause does not grow, so that one failing task does not delay the others.
    fn backoff(&self) -> Backoff {
        Backoff::new(PAUSE_MS, PAUSE_MS)
    }
}

impl Upkeep {
    pub fn new(host: Arc<dyn Host>) -> Upkeep {
        Upkeep {
            is_starting: host.live().generation().is_some(),
            packs: Packs::new(host),
            disk_due_ms: 0,
            sweep_due_ms: 0,
            stores_due_ms: 0,
            lost: BTreeSet::new(),
        }
    }

    /// Updates the status that a joining node shows while it fetches its packs.
    fn update_join_progress(&self) -> Result<(), Failure> {
        let host = &self.packs.host;
        let view = host.state()?;
        Ok(host.jobs().join.lock().update(&*view, host.id(), host.local_time())?)
    }

    /// A failure of one task does not stop the others. Returns the first failure.
    async fn do_what_is_due(&mut self) -> Result<(), Failure> {
        let now_ms = self.packs.host.now().monotonic_ms;
        let grace_ms = self.packs.options().grace_ms;
        let mut result = Ok(());
        if is_due(&mut self.disk_due_ms, now_ms, grace_ms / 4) {
            result = self.inspect_disk().await;
        }
        result = result.and(self.fetch_packs().await);
        if self.packs.host.leads() && is_due(&mut self.sweep_due_ms, now_ms, grace_ms / 10) {
            result = result.and(self.sweep().await).and(self.repack().await);
        }
        if self.packs.host.leads()
            && is_due(&mut self.stores_due_ms, now_ms, STORE_LISTING_GRACES * grace_ms)
        {
            for url in files::stores(&*self.packs.host.state()?)?.used {
                let place = self.packs.store_place(&url)?;
                if let Err(failure) = self.claim_store(&place).await {
                    // Without the claim, a cluster of an earlier epoch may delete the packs of this one.
                    self.stores_due_ms = 0;
                    result = Err(failure);
                    continue;
                }
                if !self.keeps_lost_packs() {
                    result = result.and(self.delete_unused(place).await.map(drop));
                }
            }
        }
        result
    }

    async fn commit(&self, command: FileCommand) -> Result<Reply, Failure> {
        Ok(self.packs.host.commit(Command::from(command)).await?.1)
    }

    /// Packs from the lost time before a take-over have no row. They stay in their stores for a while, so
    /// that an operator can still read their files with the disk of an old node.
    fn keeps_lost_packs(&self) -> bool {
        let (register, now_unix_ms) =
            (self.packs.host.live().register(), self.packs.host.now().unix_ms);
        let take_over = register.keyring.take_over.as_ref();
        take_over.is_some_and(|take_over| now_unix_ms < take_over.unix_ms + LOST_PACKS_KEPT_MS)
    }

    /// A cluster deletes the packs that it does not know, so only the newest epoch may delete in a store. Each
    /// take-over leaves a marker there. Fails if there is that of a later one.
    async fn claim_store(&self, place: &Place) -> Result<(), Failure> {
        let objects = self.packs.host.objects(place)?;
        let own = self.packs.host.live().register().keyring.epoch();
        let markers = objects.list(EPOCHS).await?;
        match markers.iter().filter_map(|name| name.parse().ok()).max().unwrap_or(0) {
            newest if newest > own => {
                let message = format!("the cluster of epoch {newest} has taken over the packs");
                Err(Failure::new(Code::WrongCluster, message).hint("stop all nodes of this one"))
            }
            newest if newest < own => {
                objects.put(&format!("{EPOCHS}/{own}"), Vec::new(), PutMode::Overwrite).await
            }
            _ => Ok(()),
        }
    }

    /// Deletes the packs that have no row, and whose deadline has passed. Returns all packs that it
    /// found.
    async fn delete_unused(&self, place: Place) -> Result<BTreeSet<PackId>, Failure> {
        let objects = self.packs.host.objects(&place)?;
        let found: BTreeSet<_> =
            objects.list("").await?.iter().filter_map(|name| PackId::from_name(name)).collect();
        let view = self.packs.host.state()?;
        let applied_ms = read::time(&*view)?.monotonic_ms;
        let now_ms = self.packs.host.now().monotonic_ms;
        let mut needs_newer_commit_time = false;
        for id in &found {
            let has_row = files::pack(&*view, *id)?.is_some();
            // If this node's state may be damaged, a missing row proves nothing.
            if has_row || self.packs.host.live().doubt().is_some() {
                continue;
            }
            let is_expired_only_by_clock = (applied_ms..now_ms).contains(&id.deadline_ms);
            if is_expired_only_by_clock {
                needs_newer_commit_time = true;
            }
            // Only the commit time proves that no row will come. The clock does not, because this node may
            // not have applied the entry with the row yet.
            if id.deadline_ms < applied_ms {
                fault::point(Point::PackDoomed);
                objects.delete(&id.to_string()).await?;
            }
        }
        if needs_newer_commit_time {
            // Only an entry advances the commit time, so an idle cluster needs one that changes nothing.
            let empty = HoldPacks { node: self.packs.host.id().0, ..HoldPacks::default() };
            self.commit(FileCommand::Hold(empty)).await?;
        }
        Ok(found)
    }

    /// Deletes the unused packs on this node's disk, and marks the missing ones as suspects.
    async fn inspect_disk(&mut self) -> Result<(), Failure> {
        self.lost.clear();
        let node = self.packs.host.id();
        let view = self.packs.host.state()?;
        let found = self.delete_unused(Place::Node(node)).await?;
        let gone =
            files::packs(&*view, |id, row| row.holders.contains(&node.0) && !found.contains(&id))?;
        self.packs.suspects().extend(gone.into_iter().map(|(id, _)| id));
        Ok(())
    }

    /// Fetches the packs that this node lacks, the suspects, and those that are marked as damaged.
    async fn fetch_packs(&mut self) -> Result<(), Failure> {
        let packs = self.packs.clone();
        let node = packs.host.id();
        let view = packs.host.state()?;
        let suspects = packs.suspects().clone();
        let is_joining = read::nodes(&*view)?.iter().any(|own| own.id == node && own.lacks_packs);
        let storage = files::storage(&*view)?;
        let has_all_packs = storage.lacking(node) == 0 && storage.damaged_packs == 0;
        if suspects.is_empty() && !is_joining && has_all_packs {
            return Ok(());
        }
        let wanted = files::packs(&*view, |id, row| {
            let is_lacking =
                row.is_damaged || (row.store.is_empty() && !row.holders.contains(&node.0));
            suspects.contains(&id) || (is_lacking && !self.lost.contains(&id))
        })?;
        drop(view);
        // Fetches go on while an entry reports earlier ones. The queue holds only ids and failures.
        let (results, fetched) = mpsc::unbounded();
        let fetching = async {
            fetch_all(&packs, wanted, results).await;
            Ok(())
        };
        let reporting = self.report_fetched(fetched, suspects, is_joining);
        let ((), result_of_fetches) = try_join(fetching, reporting).await?;
        result_of_fetches
    }

    /// Commits the results of the fetches as they arrive. The outer failure ends all fetches. The
    /// inner one is that of a single pack, after which the others have continued.
    async fn report_fetched(
        &mut self,
        fetched: mpsc::UnboundedReceiver<Fetched>,
        mut suspects: BTreeSet<PackId>,
        is_joining: bool,
    ) -> Result<Result<(), Failure>, Failure> {
        let packs = self.packs.clone();
        let node = packs.host.id();
        let mut fetched = fetched.ready_chunks(REPORTED_MAX);
        let mut result = Ok(());
        // Whether to report at the end that this new node has all packs, so that it may vote.
        let mut is_complete = is_joining;
        while let Some(results) = fetched.next().await {
            let mut report = HoldPacks { node: node.0, ..HoldPacks::default() };
            for (id, outcome) in results {
                let Err(failure) = outcome else {
                    if suspects.contains(&id) {
                        self.note_repaired(id);
                    }
                    report.held.push(id.to_bytes());
                    continue;
                };
                // A pack that was deleted meanwhile is no longer needed.
                let Some(row) = files::pack(&*packs.host.state()?, id)? else { continue };
                if failure.code == Code::Corrupt {
                    // No place has an intact copy. That must not keep a new node from voting.
                    self.lost.insert(id);
                    if !row.is_damaged {
                        report.damaged.push(id.to_bytes());
                    }
                } else {
                    is_complete = false;
                    // Removing it from this set keeps it among the node's suspects, for another
                    // attempt.
                    let is_suspect = suspects.remove(&id);
                    let is_one_of_several_holders =
                        row.holders.contains(&node.0) && row.holders.len() > 1;
                    if is_suspect && is_one_of_several_holders {
                        // Until then, this node must not count as a holder.
                        report.lost.push(id.to_bytes());
                    }
                }
                result = Err(failure);
            }
            let has_news =
                !report.held.is_empty() || !report.lost.is_empty() || !report.damaged.is_empty();
            if has_news {
                fault::point(Point::PackFetched);
                self.commit(FileCommand::Hold(report)).await?;
            } else if let Err(failure @ Failure { code: Code::DiskFull, .. }) = result {
                return Err(failure);
            }
        }
        // The suspects that remain in this set are settled.
        packs.suspects().retain(|id| !suspects.contains(id));
        if is_complete {
            let completion = HoldPacks { node: node.0, is_complete, ..HoldPacks::default() };
            self.commit(FileCommand::Hold(completion)).await?;
        }
        Ok(result)
    }

    fn note_repaired(&self, id: PackId) {
        let host = &self.packs.host;
        host.jobs().repaired_packs.fetch_add(1, Ordering::Relaxed);
        slog::warn!(host.logger(), "replaced a damaged or missing pack: check the disk";
            "pack" => %id);
    }

    /// Commits entries that delete unreferenced chunks, until none is old enough.
    async fn sweep(&self) -> Result<(), Failure> {
        let host = &self.packs.host;
        let options = self.packs.options();
        let sweep = SweepChunks { upload_ms: options.upload_ms, grace_ms: options.grace_ms };
        while !files::expired_chunks(&*host.state()?, sweep, host.now(), 1)?.is_empty() {
            let began_ms = host.elapsed_ms();
            let reply = self.commit(FileCommand::Sweep(sweep)).await?;
            if let Reply::Purged { done: true, .. } = reply {
                break;
            }
            // Pause as long as the entry took, which leaves half of the time to clients.
            host.sleep(host.elapsed_ms() - began_ms).await;
        }
        Ok(())
    }

    /// Rewrites the sparse and the damaged packs.
    async fn repack(&mut self) -> Result<(), Failure> {
        let view = self.packs.host.state()?;
        let (now, began_ms) = (self.packs.host.now(), self.packs.host.elapsed_ms());
        let storage = files::storage(&*view)?;
        if storage.dead_bytes == 0 && storage.damaged_packs == 0 {
            return Ok(());
        }
        let upload_ms = self.packs.options().upload_ms;
        let mut sparse = files::packs(&*view, |_, row| needs_rewrite(row, now, upload_ms))?;
        drop(view);
        // Only packs of the same store can be merged.
        sparse.sort_by(|(_, one), (_, other)| one.store.cmp(&other.store));
        let mut result = Ok(());
        while !sparse.is_empty() {
            if self.packs.host.elapsed_ms() - began_ms > REPACK_MS_MAX && result.is_ok() {
                // Continue in the next step, after the other work.
                self.sweep_due_ms = 0;
                break;
            }
            result = result.and(self.rewrite_last(&mut sparse).await);
        }
        result
    }

    /// Takes packs from the end of `sparse`, as many as fit one new pack, and moves their live
    /// chunks into that. A pack that cannot be read is skipped.
    async fn rewrite_last(&self, sparse: &mut Vec<(PackId, PackRow)>) -> Result<(), Failure> {
        let view = self.packs.host.state()?;
        let store = sparse[sparse.len() - 1].1.store.clone();
        let mut chunks = Vec::new();
        let mut replaces = Vec::new();
        let mut bytes = 0;
        let mut result = Ok(());
        while let Some((id, row)) = sparse.pop_if(|(_, row)| {
            let fits = bytes + row.live_bytes <= REPACKED_BYTES
                && chunks.len() + row.chunks as usize <= CHUNKS_PER_CALL_MAX;
            let is_first = bytes == 0;
            row.store == store && (fits || is_first)
        }) {
            // A chunk whose row cannot be read stays where it is.
            let is_live = |chunk: &ChunkRef| {
                files::chunk(&*view, chunk)
                    .is_ok_and(|row| row.is_some_and(|row| row.pack == id.to_bytes()))
            };
            let live = if row.is_damaged {
                Ok(self.packs.salvage(id, &row, is_live).await)
            } else {
                self.packs.fetch_chunks(id, &row, is_live).await
            };
            match live {
                Ok(live) => chunks.extend(live),
                Err(failure) => result = result.and(Err(failure)),
            }
            replaces.push(id.to_bytes());
            bytes += row.live_bytes;
        }
        let mut seen = BTreeSet::new();
        chunks.retain(|chunk| seen.insert(chunk.reference.digest.clone()));
        if !chunks.is_empty() {
            let pack = Some(self.packs.write_pack(store, chunks).await?);
            self.commit(FileCommand::Add(AddChunks { pack, replaces, ..AddChunks::default() }))
                .await?;
        }
        result
    }
}

/// A pack is rewritten at once if it is damaged or a quarter of it is dead. With fewer dead bytes,
/// it is rewritten once it has been sparse for `upload_ms`.
fn needs_rewrite(row: &PackRow, now: CommitTime, upload_ms: u64) -> bool {
    let is_sparse = row.live_bytes < row.bytes;
    let is_old = row.sparse_ms + upload_ms <= now.monotonic_ms;
    let is_quarter_dead = || 4 * row.live_bytes <= 3 * row.bytes;
    row.is_damaged || (is_sparse && (is_old || is_quarter_dead()))
}

/// Whether another fetch, of a pack of `bytes`, may begin beside the running ones.
fn may_fetch(under_way: usize, bytes_under_way: u64, bytes: u64) -> bool {
    under_way == 0
        || (under_way < PACK_FETCHES_MAX && bytes_under_way + bytes <= PACK_FETCH_BYTES_MAX)
}

/// Fetches packs concurrently, within the limits of `may_fetch`, and sends each result to
/// `results`.
async fn fetch_all(
    packs: &Packs,
    wanted: Vec<(PackId, PackRow)>,
    results: mpsc::UnboundedSender<Fetched>,
) {
    let mut wanted = wanted.into_iter().peekable();
    let mut under_way = FuturesUnordered::new();
    let mut bytes_under_way = 0;
    loop {
        while let Some((id, row)) =
            wanted.next_if(|(_, row)| may_fetch(under_way.len(), bytes_under_way, row.bytes))
        {
            bytes_under_way += row.bytes;
            under_way.push(async move { (row.bytes, fetch(packs, id, row).await) });
        }
        let Some((bytes, fetched)) = under_way.next().await else { return };
        bytes_under_way -= bytes;
        if results.unbounded_send(fetched).is_err() {
            return;
        }
    }
}

/// Copies a pack to this node. A pack in an object store is only read, which verifies it.
async fn fetch(packs: &Packs, id: PackId, row: PackRow) -> Fetched {
    let stored = async {
        let pack = packs.fetch(id, &row).await?;
        if row.store.is_empty() {
            packs.put(Place::Node(packs.host.id()), &pack).await
        } else {
            Ok(())
        }
    };
    (id, stored.await)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fetched_at_a_time(bytes: u64) -> usize {
        (0..).take_while(|count| may_fetch(*count, *count as u64 * bytes, bytes)).count()
    }

    #[test]
    fn a_pack_with_little_garbage_is_rewritten_late_and_a_full_one_only_if_it_is_damaged() {
        let at = |monotonic_ms| CommitTime { monotonic_ms, assumed_ms: 0, unix_ms: 0 };
        let row =
            |live_bytes| PackRow { bytes: 100, live_bytes, sparse_ms: 5, ..PackRow::default() };
        assert!(needs_rewrite(&row(75), at(5), 10));
        assert!(!needs_rewrite(&row(76), at(14), 10));
        assert!(needs_rewrite(&row(76), at(15), 10));
        assert!(!needs_rewrite(&row(100), at(15), 10));
        assert!(needs_rewrite(&PackRow { is_damaged: true, ..row(100) }, at(5), 10));
    }

    #[test]
    fn fetches_are_bounded_in_number_and_memory_and_no_pack_is_too_large() {
        assert_eq!(fetched_at_a_time(100), PACK_FETCHES_MAX);
        assert_eq!(fetched_at_a_time(PACK_FETCH_BYTES_MAX / 6), 6);
        assert_eq!(fetched_at_a_time(2 * PACK_FETCH_BYTES_MAX), 1);
    }
}
