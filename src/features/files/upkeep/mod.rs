//! The background job that maintains *packs*: immutable objects with the *chunks* (pieces) of
//! files.
//!
//! | task | runs on | does |
//! |---|---|---|
//! | `follow_journal` | every node | passes the packs that have changed to fetcher and repacker |
//! | `inspect_packs` | every node | does the same with all packs in turn, and notices missing files |
//! | `cleaner.rs` | every node; for stores, the leader | deletes unused packs |
//! | `inventory.rs` | the leader, and a node that has found a loss | marks the packs that are gone |
//! | `census.rs` | every node | counts the files in corrupt packs |
//! | `fetcher.rs` | every node | copies missing and corrupt packs from other nodes |
//! | `sweep` | the leader | deletes the rows of chunks that no record refers to |
//! | `repacker.rs` | the leader | rewrites packs to free the space of swept chunks, and merges small packs |
//!
//! A step costs the same however many packs there are: it reads what has changed, and one page of the
//! rest. More packs only make the round over all of them longer.
//!
//! - The *row* of a pack in the replicated state lists its *holders*, the nodes that have it, or
//!   names the object `store` that has it instead.
//! - The id of a pack contains a *deadline*. After that time, no entry can add a row for the pack.
//! - A *suspect* is a pack that this node has failed to read or to find.
//! - The bytes of swept chunks are *dead*, and all other bytes are *live*. A pack with dead bytes
//!   is *sparse*.
//! - The *grace period* is how long an unreferenced chunk is kept. The intervals derive from it.

mod census;
pub mod cleaner;
mod fetcher;
mod inventory;
mod repacker;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use ratoon_api::backoff::Backoff;
use ratoon_api::parse::milliseconds;
use ratoon_jobs::host::{Host, Job, JobStep, Place};
use ratoon_model::kv::View;
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::SweepChunks;
use ratoon_model::types::{ClusterTime, Command, EncodedResponse, Failure, FileCommand, Purged};

use self::census::Census;
use self::cleaner::Cleaner;
use self::fetcher::Fetcher;
use self::inventory::Inventory;
use self::repacker::Repacker;
use super::Packs;
use super::state::messages::PackRow;
use super::state::{self, PackWalk};
use crate::PackNotes;

const PAUSE: Duration = Duration::from_secs(1);
/// Listings of an object store cost money, so they begin once in this many grace periods.
const STORE_LISTING_GRACES: u32 = 6;

pub struct Upkeep {
    packs: Packs,
    fetcher: Fetcher,
    repacker: Repacker,
    /// The state's counter of pack changes, as of the last step.
    seen_changes: Option<u64>,
    inspection: PackWalk,
    /// The stores in which this inspection has not met a pack yet.
    unseen_stores: BTreeSet<String>,
    inventory: Option<Inventory>,
    /// The number of stores that were unreachable in the last step.
    outages: usize,
    census: Census,
    disk: Option<Cleaner>,
    store: Option<Cleaner>,
    /// The stores that are yet to be cleaned in this round.
    stores: Vec<String>,
    /// The earliest times for the next round of each task.
    inspection_due: ClusterTime,
    inventory_due: ClusterTime,
    disk_due: ClusterTime,
    sweep_due: ClusterTime,
    stores_due: ClusterTime,
    /// Whether the first step only waits. A restarted node needs some time to connect to the
    /// others. A new node need not wait: it is connected by the time it has a state.
    is_starting: bool,
}

/// Whether a periodic task is due. If so, this also schedules its next run.
fn is_due(due_at: &mut ClusterTime, now: ClusterTime, every: Duration) -> bool {
    let is_due = *due_at <= now;
    if is_due {
        *due_at = now + every;
    }
    is_due
}

/// Continues a pass, if there is one, and removes it after its end.
async fn clean_page(pass: &mut Option<Cleaner>) -> Result<(), Failure> {
    let Some(cleaner) = pass else { return Ok(()) };
    let result = cleaner.step().await;
    pass.take_if(|cleaner| cleaner.has_ended());
    result
}

#[async_trait]
impl Job for Upkeep {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        if std::mem::take(&mut self.is_starting) {
            return Ok(JobStep::Idle { pause: PAUSE });
        }
        let host = self.packs.host.clone();
        self.update_join_progress()?;
        let result = self.do_what_is_due().await;
        if let Err(failure) = &result {
            host.notes::<PackNotes>().join.lock().handle_failure(failure.message.clone());
        }
        self.update_join_progress()?;
        result?;
        if self.fetcher.is_searching() {
            return Ok(JobStep::Worked { pause: Duration::ZERO });
        }
        Ok(JobStep::Idle { pause: PAUSE })
    }

    /// Returns a constant backoff, so that one failing task does not delay the others.
    fn backoff(&self) -> Backoff {
        Backoff::new(PAUSE, PAUSE)
    }
}

impl Packs {
    pub(super) async fn commit(&self, command: FileCommand) -> Result<EncodedResponse, Failure> {
        Ok(self.host.commit(Command::from(command)).await?.response)
    }

    /// Commits entries that delete unreferenced chunks, until none is old enough.
    async fn sweep(&self) -> Result<(), Failure> {
        let host = &self.host;
        let options = self.options();
        let sweep = SweepChunks {
            upload_ms: milliseconds(options.upload_ttl),
            grace_ms: milliseconds(options.grace),
        };
        while !state::expired_chunks(&*host.state()?, sweep, host.now(), 1)?.is_empty()
            || !state::expired_uploads(&*host.state()?, sweep, host.now(), 1)?.is_empty()
        {
            let began = host.instant();
            let purged: Purged = self.commit(FileCommand::Sweep(sweep)).await?.decode()?;
            if purged.done {
                break;
            }
            // Pause as long as the entry took, which leaves half of the time to clients.
            host.sleep(host.instant() - began).await;
        }
        Ok(())
    }
}

impl Upkeep {
    pub fn new(host: Arc<dyn Host>) -> Upkeep {
        let packs = Packs::new(host);
        Upkeep {
            is_starting: packs.host.generation().is_some(),
            fetcher: Fetcher::new(packs.clone()),
            repacker: Repacker::new(packs.clone()),
            packs,
            seen_changes: None,
            inspection: PackWalk::Ended,
            unseen_stores: BTreeSet::new(),
            inventory: None,
            outages: 0,
            census: Census::default(),
            disk: None,
            store: None,
            stores: Vec::new(),
            inspection_due: ClusterTime::ZERO,
            inventory_due: ClusterTime::ZERO,
            disk_due: ClusterTime::ZERO,
            sweep_due: ClusterTime::ZERO,
            stores_due: ClusterTime::ZERO,
        }
    }

    /// Updates the status that a joining node shows while it fetches its packs.
    fn update_join_progress(&self) -> Result<(), Failure> {
        let host = &self.packs.host;
        let view = host.state()?;
        Ok(state::update_join(
            &mut host.notes::<PackNotes>().join.lock(),
            &*view,
            host.id(),
            host.local_time(),
        )?)
    }

    /// A failure of one task does not stop the others. Returns the first failure.
    async fn do_what_is_due(&mut self) -> Result<(), Failure> {
        let now = self.packs.host.now().monotonic;
        let mut result = self.clean_disk(now).await.and(self.inspect_packs(now).await);
        let view = self.packs.host.state()?;
        self.follow_journal(&*view)?;
        result = result.and(self.fetcher.fetch(view).await);
        result = result.and(self.take_inventory(now).await);
        result = result.and(self.census.step(&self.packs.host));
        if !self.packs.host.leads() {
            self.store = None;
            self.stores = Vec::new();
            self.stores_due = ClusterTime::ZERO;
            return result;
        }
        if is_due(&mut self.sweep_due, now, self.packs.options().grace / 10) {
            result = result.and(self.packs.sweep().await).and(self.repack().await);
        }
        result.and(self.clean_stores(now).await)
    }

    fn consider(&mut self, id: PackId, row: &PackRow) {
        self.unseen_stores.remove(&row.store);
        self.packs.host.notes::<PackNotes>().emptied_stores.lock().remove(&row.store);
        self.fetcher.consider(id, row);
        self.repacker.consider(id, row);
    }

    fn follow_journal(&mut self, view: &dyn View) -> Result<(), Failure> {
        let changed = self.seen_changes.map(|seen| state::changed_packs(view, seen));
        match changed.transpose()?.flatten() {
            None => self.fetcher.search_again(),
            Some(changed) => {
                for id in changed {
                    if let Some(row) = state::pack(view, id)? {
                        self.consider(id, &row);
                        // Backups lack a corrupt pack until its intact chunks are saved.
                        if row.is_corrupt {
                            self.sweep_due = ClusterTime::ZERO;
                        }
                    }
                }
            }
        }
        self.seen_changes = Some(state::storage(view)?.pack_changes);
        Ok(())
    }

    /// Inspects the next page of packs. Packs that this node's disk lacks become suspects.
    async fn inspect_packs(&mut self, now: ClusterTime) -> Result<(), Failure> {
        let host = self.packs.host.clone();
        let options = self.packs.options();
        if self.inspection == PackWalk::Ended
            && is_due(&mut self.inspection_due, now, options.grace / 4)
        {
            self.unseen_stores = state::stores(&*host.state()?)?.used.into_iter().collect();
            self.inspection = PackWalk::AtStart;
        }
        let mut page = self.inspection.next_page(&*host.state()?, options.packs.page)?;
        page.iter().for_each(|(id, row)| self.consider(*id, row));
        if self.inspection == PackWalk::Ended {
            host.notes::<PackNotes>().emptied_stores.lock().append(&mut self.unseen_stores);
        }
        page.retain(|(_, row)| row.holders.contains(&host.id().0));
        if page.is_empty() {
            return Ok(());
        }
        let names = page.iter().map(|(id, _)| id.to_string()).collect();
        let absent = host.objects(&Place::Node(host.id()))?.absent(names).await?;
        self.packs.suspects().extend(absent.into_iter().map(|position| page[position].0));
        Ok(())
    }

    /// Begins an inventory if one is due, and continues it.
    async fn take_inventory(&mut self, now: ClusterTime) -> Result<(), Failure> {
        let host = self.packs.host.clone();
        let has_met_loss = &host.notes::<PackNotes>().has_met_loss;
        let is_after_loss = self.inventory.as_ref().is_some_and(Inventory::is_after_loss);
        if !is_after_loss && has_met_loss.load(Ordering::Relaxed) {
            has_met_loss.store(false, Ordering::Relaxed);
            self.inventory = Some(Inventory::after_loss(&self.packs));
        }
        let outages = host
            .notes::<PackNotes>()
            .stores
            .lock()
            .values()
            .filter(|store| store.outage.is_some())
            .count();
        if outages < self.outages {
            // A store may recover from an outage without some of its objects.
            self.inventory_due = ClusterTime::ZERO;
        }
        self.outages = outages;
        if self.inventory.is_none() && host.leads() && self.inventory_due <= now {
            let every = STORE_LISTING_GRACES * self.packs.options().grace;
            self.inventory =
                Inventory::regular(&self.packs, now.as_millis() / milliseconds(every).max(1))?;
            self.inventory_due = now + every;
        }
        let Some(inventory) = &mut self.inventory else { return Ok(()) };
        let result = inventory.step().await;
        if inventory.has_ended() {
            self.inventory = None;
        }
        result
    }

    async fn clean_disk(&mut self, now: ClusterTime) -> Result<(), Failure> {
        let every = self.packs.options().grace / 4;
        if self.disk.is_none() && is_due(&mut self.disk_due, now, every) {
            self.disk = Some(Cleaner::of_disk(&self.packs).await?);
        }
        clean_page(&mut self.disk).await
    }

    /// Cleans one page, of one store after the other.
    async fn clean_stores(&mut self, now: ClusterTime) -> Result<(), Failure> {
        let every = STORE_LISTING_GRACES * self.packs.options().grace;
        let has_ended = self.store.is_none() && self.stores.is_empty();
        if has_ended && is_due(&mut self.stores_due, now, every) {
            self.stores = state::stores(&*self.packs.host.state()?)?.used;
        }
        if self.store.is_none()
            && let Some(url) = self.stores.pop()
        {
            // After a failure, the next round follows immediately.
            let opened = Cleaner::of_store(&self.packs, &url).await;
            self.store = opened.inspect_err(|_| self.stores_due = ClusterTime::ZERO)?;
        }
        clean_page(&mut self.store).await
    }

    async fn repack(&mut self) -> Result<(), Failure> {
        // The sweep has just made packs sparse.
        self.follow_journal(&*self.packs.host.state()?)?;
        if !self.repacker.repack().await? {
            // Continue in the next step, after the other work.
            self.sweep_due = ClusterTime::ZERO;
        }
        Ok(())
    }
}
