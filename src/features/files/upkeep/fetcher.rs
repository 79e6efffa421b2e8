//! Copies the packs that this node lacks from other nodes, and reports the results in the Raft log.
//!
//! The upkeep job passes each changed pack to `consider`. After a start, or after missed changes,
//! the fetcher also *searches* the rows of all packs. The search stops early if no pack is lacking
//! or corrupt.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::StreamExt;
use futures::channel::mpsc;
use futures::future::try_join;
use futures::stream::FuturesUnordered;
use ratoon_api::fault::{self, Point};
use ratoon_api::limits::MIB;
use ratoon_jobs::host::Place;
use ratoon_model::kv::View;
use ratoon_model::limits::PACK_FETCHES_MAX;
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::HoldPacks;
use ratoon_model::types::{Code, Failure, FileCommand};
use ratoon_store::read;

use crate::PackNotes;
use crate::replica::Packs;
use crate::state::messages::PackRow;
use crate::state::{self, PackWalk};

/// How many fetched packs one log entry reports.
const REPORTED_MAX: usize = 256;
/// One step of a search reads this many pages of packs. No fetches run between two steps.
const SEARCHED_PAGES: usize = 20;
const PACK_FETCH_BYTES_MAX: u64 = 24 * MIB as u64;

pub(super) struct Fetcher {
    packs: Packs,
    /// Packs that this node may have to fetch.
    wanted: BTreeSet<PackId>,
    search: PackWalk,
}

type Fetched = (PackId, Result<(), Failure>);

impl Fetcher {
    pub fn new(packs: Packs) -> Fetcher {
        Fetcher { packs, wanted: BTreeSet::new(), search: PackWalk::AtStart }
    }

    pub fn consider(&mut self, id: PackId, row: &PackRow) {
        if self.is_lacking(row) {
            self.wanted.insert(id);
        }
    }

    /// Restarts the search over all packs. Call it if packs may have changed without being passed
    /// to `consider`.
    pub fn search_again(&mut self) {
        self.search = PackWalk::AtStart;
    }

    pub fn is_searching(&self) -> bool {
        self.search != PackWalk::Ended
    }

    /// Whether this node should fetch the pack. A pack that is marked as corrupt counts as lacking,
    /// too: an intact copy may have appeared.
    fn is_lacking(&self, row: &PackRow) -> bool {
        row.is_corrupt || (row.store.is_empty() && !row.holders.contains(&self.packs.host.id().0))
    }

    fn search_some(&mut self, view: &dyn View) -> Result<(), Failure> {
        let storage = state::storage(view)?;
        if storage.lacking(self.packs.host.id()) == 0 && storage.corrupt_packs == 0 {
            self.search = PackWalk::Ended;
        }
        let count = SEARCHED_PAGES * self.packs.options().packs.page;
        for (id, row) in self.search.next_page(view, count)? {
            self.consider(id, &row);
        }
        Ok(())
    }

    /// Fetches the wanted packs and the suspects. `view` must be the state whose changes were last passed
    /// to `consider`: a new node reports that it is complete once it has the packs of that state.
    pub async fn fetch(&mut self, view: Arc<dyn View>) -> Result<(), Failure> {
        let packs = self.packs.clone();
        let node = packs.host.id();
        self.search_some(&*view)?;
        let suspects = packs.suspects().clone();
        let is_joining = read::nodes(&*view)?.iter().any(|own| own.id == node && own.lacks_packs);
        let mut wanted = Vec::new();
        for id in self.wanted.union(&suspects) {
            let row = state::pack(&*view, *id)?;
            let row = row.filter(|row| suspects.contains(id) || self.is_lacking(row));
            wanted.extend(row.map(|row| (*id, row)));
        }
        drop(view);
        self.wanted = wanted.iter().map(|(id, _)| *id).collect();
        // Fetches go on while an entry reports earlier ones. The queue holds only ids and failures.
        let (results, fetched) = mpsc::unbounded();
        let fetching = async {
            fetch_all(&packs, wanted, results).await;
            Ok(())
        };
        let is_last_of_join = is_joining && !self.is_searching();
        let reporting = self.report_fetched(fetched, suspects, is_last_of_join);
        try_join(fetching, reporting).await.map(drop)
    }

    /// Commits the results of the fetches as they arrive. The failure of a single pack is returned
    /// only after the last fetch, so that it does not abort the others.
    async fn report_fetched(
        &mut self,
        fetched: mpsc::UnboundedReceiver<Fetched>,
        mut suspects: BTreeSet<PackId>,
        is_last_of_join: bool,
    ) -> Result<(), Failure> {
        let packs = self.packs.clone();
        let node = packs.host.id();
        let mut fetched = fetched.ready_chunks(REPORTED_MAX);
        let mut result = Ok(());
        // Whether to report at the end that this new node has all packs, so that it may vote.
        let mut is_complete = is_last_of_join;

        while let Some(results) = fetched.next().await {
            let mut report = HoldPacks { node: node.0, ..HoldPacks::default() };
            let mut settled = Vec::new();
            for (id, outcome) in results {
                let Err(failure) = outcome else {
                    if suspects.contains(&id) {
                        self.note_repaired(id);
                    }
                    report.held.push(id.to_bytes());
                    settled.push(id);
                    continue;
                };

                // A pack that was deleted meanwhile is no longer needed.
                let Some(row) = state::pack(&*packs.host.state()?, id)? else { continue };
                if failure.code == Code::Corrupt {
                    // No place has an intact copy. That must not keep a new node from voting. The
                    // next inspection of the pack retries.
                    settled.push(id);
                    if !row.is_corrupt {
                        report.corrupt.push(id.to_bytes());
                    }
                } else {
                    is_complete = false;
                    // Removing it from this set keeps it among the node's suspects, for another
                    // attempt.
                    let is_suspect = suspects.remove(&id);
                    let is_one_of_several_holders =
                        row.holders.contains(&node.0) && row.holders.len() > 1;
                    if is_suspect && is_one_of_several_holders {
                        // Until the pack has been fetched again, this node must not count as a
                        // holder.
                        report.lost.push(id.to_bytes());
                    }
                }
                result = Err(failure);
            }

            let has_news =
                !report.held.is_empty() || !report.lost.is_empty() || !report.corrupt.is_empty();
            if has_news {
                fault::point(Point::PackFetched);
                packs.commit(FileCommand::Hold(report)).await?;
            } else if let Err(failure @ Failure { code: Code::DiskFull, .. }) = result {
                return Err(failure);
            }

            for id in settled {
                self.wanted.remove(&id);
            }
        }

        // The suspects that remain in this set are settled.
        packs.suspects().retain(|id| !suspects.contains(id));
        if is_complete {
            let completion = HoldPacks { node: node.0, is_complete, ..HoldPacks::default() };
            packs.commit(FileCommand::Hold(completion)).await?;
        }
        result
    }

    fn note_repaired(&self, id: PackId) {
        let host = &self.packs.host;
        host.notes::<PackNotes>().repaired_packs.fetch_add(1, Ordering::Relaxed);
        slog::warn!(host.logger(), "replaced a corrupt or missing pack: check the disk";
            "pack" => %id);
    }
}

/// Whether another fetch, of a pack of `bytes`, may begin in addition to those in flight.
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
            packs.put(Place::Node(packs.host.id()), &pack).await?;
            packs.host.notes::<PackNotes>().join.lock().handle_stored(row.bytes);
        }
        Ok(())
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
    fn fetches_are_bounded_in_number_and_memory_and_no_pack_is_too_large() {
        assert_eq!(fetched_at_a_time(100), PACK_FETCHES_MAX);
        assert_eq!(fetched_at_a_time(PACK_FETCH_BYTES_MAX / 6), 6);
        assert_eq!(fetched_at_a_time(2 * PACK_FETCH_BYTES_MAX), 1);
    }
}
