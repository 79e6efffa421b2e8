//! Deletes orphaned packs, which no row names, from this node's disk and from object stores. It
//! finds them by paginated listings, one page per step.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use ratoon_api::fault::{self, Point};
use ratoon_api::objects::Listing;
use ratoon_jobs::host::Place;
use ratoon_jobs::host::markers::{Access, SharedStore};
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::HoldPacks;
use ratoon_model::types::{Failure, FileCommand, UnixTime};
use ratoon_store::read;

use crate::replica::Packs;
use crate::state;

const LOST_PACKS_KEPT: Duration = Duration::from_hours(7 * 24);

/// One pass over the objects of one place.
pub struct Cleaner {
    packs: Packs,
    place: Place,
    /// Only for an object store, which a copy of this cluster may use too.
    shared: Option<SharedStore>,
    listing: Listing,
    has_ended: bool,
}

impl Cleaner {
    pub async fn of_disk(packs: &Packs) -> Result<Cleaner, Failure> {
        Cleaner::of(packs, Place::Node(packs.host.id()), None).await
    }

    /// Begins a pass over an object store. Returns `None` if nothing may be deleted there yet.
    pub async fn of_store(packs: &Packs, url: &str) -> Result<Option<Cleaner>, Failure> {
        if keeps_lost_packs(packs) {
            return Ok(None);
        }
        Cleaner::of(packs, packs.store_place(url)?, Some(packs.shared(url)?)).await.map(Some)
    }

    async fn of(
        packs: &Packs,
        place: Place,
        shared: Option<SharedStore>,
    ) -> Result<Cleaner, Failure> {
        let listing = packs.objects(&place)?.scan("").await?;
        Ok(Cleaner { packs: packs.clone(), place, shared, listing, has_ended: false })
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Cleans the next page. Only a failure of the listing ends the pass, so that one object that
    /// cannot be deleted does not block the deletion of all later objects.
    pub async fn step(&mut self) -> Result<(), Failure> {
        let count = self.packs.options().packs.page;
        let names: Result<Vec<_>, _> = self.listing.by_ref().take(count).try_collect().await;
        self.has_ended = !names.as_ref().is_ok_and(|names| names.len() == count);
        let found = names?.iter().filter_map(|name| PackId::from_name(name)).collect();
        delete_unused(self, found).await
    }
}

/// Whether a takeover is so recent that packs without a row must be kept. A takeover may lose the
/// latest writes, and with them the rows of their packs. These packs stay in their stores for a
/// while, so that an operator can still read their files with the disk of an old node.
fn keeps_lost_packs(packs: &Packs) -> bool {
    let register = packs.host.register();
    let now = packs.host.now().unix;
    let take_over = register.keyring.take_over.as_ref();
    take_over
        .is_some_and(|take_over| now < UnixTime::from_millis(take_over.unix_ms) + LOST_PACKS_KEPT)
}

/// Deletes each pack in `found` that has no row and whose deadline has passed.
async fn delete_unused(cleaner: &mut Cleaner, found: Vec<PackId>) -> Result<(), Failure> {
    let Cleaner { packs, place, shared, .. } = cleaner;
    let host = &packs.host;
    let view = host.state()?;
    let applied_at = read::time(&*view)?.monotonic;
    let now = host.now().monotonic;

    let mut needs_newer_commit_time = false;
    let mut unused = Vec::new();
    for id in found {
        if state::pack(&*view, id)?.is_some() {
            continue;
        }
        let is_expired_only_by_clock = (applied_at..now).contains(&id.deadline);
        needs_newer_commit_time |= is_expired_only_by_clock;
        // Only the commit time proves that no row will come. The clock does not, because this node may
        // not have applied the entry with the row yet.
        if id.deadline < applied_at {
            unused.push(id);
        }
    }
    drop(view);

    // A listing may take days, so each page needs its own proof that no other history has these packs.
    if let Some(shared) = shared
        && !unused.is_empty()
        && shared.claim().await? == Access::AppendOnly
    {
        return Ok(());
    }

    // If this node's state may be corrupt, a missing row proves nothing.
    let is_trusted = || host.doubt().is_none();
    let objects = packs.objects(place)?;
    for id in unused {
        if is_trusted() {
            fault::point(Point::PackDoomed);
            objects.delete(&id.to_string()).await?;
        }
    }

    if needs_newer_commit_time && is_trusted() {
        // Only an entry advances the commit time, so an idle cluster needs one that changes nothing.
        let empty = HoldPacks { node: host.id().0, ..HoldPacks::default() };
        packs.commit(FileCommand::Hold(empty)).await?;
    }
    Ok(())
}
