//! Finds rows whose packs are missing from storage. `cleaner.rs` finds the opposite: packs without
//! rows.
//!
//! An *inventory* reads the outlines of packs (see `proof.rs`), one page in each step. After a
//! loss, it reads them all, because whatever has deleted one pack has probably deleted more. For a
//! regular inventory of large stores, two requests for each pack would cost too much. It lists the
//! stores, and reads only the packs that are not listed, and a rotating sample of the others.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use ratoon_api::objects::Listing;
use ratoon_model::pack::PackId;
use ratoon_model::types::Failure;

use crate::proof::Sought;
use crate::replica::Packs;
use crate::state::messages::PackRow;
use crate::state::{self, PackWalk};

/// A regular inventory reads about this many pages of packs even though they are listed.
const SAMPLED_PAGES: u64 = 4;
/// Names are cheap, so a step lists this many pages of them.
const LISTED_PAGES: usize = 10;

pub(super) struct Inventory {
    packs: Packs,
    /// Whether a loss has caused this inventory. It then covers all stores, and the packs on this
    /// node.
    is_after_loss: bool,
    /// A listed pack is read if its fingerprint modulo `shares` is `share`.
    shares: u64,
    share: u64,
    /// The stores that are yet to be listed. `listing` belongs to the last store in this list.
    unlisted: Vec<String>,
    listing: Option<Listing>,
    /// The fingerprints of the packs that need not be read.
    trusted: BTreeSet<u64>,
    /// The stores of a regular inventory. A store whose listing fails waits for the next inventory.
    stores: Vec<String>,
    walk: PackWalk,
}

impl Inventory {
    pub fn after_loss(packs: &Packs) -> Inventory {
        Inventory {
            packs: packs.clone(),
            is_after_loss: true,
            shares: 1,
            share: 0,
            unlisted: Vec::new(),
            listing: None,
            trusted: BTreeSet::new(),
            stores: Vec::new(),
            walk: PackWalk::AtStart,
        }
    }

    /// Begins a regular inventory, or returns `None` if no pack is in an object store. `round`
    /// selects the sample, and must grow from one inventory to the next.
    pub fn regular(packs: &Packs, round: u64) -> Result<Option<Inventory>, Failure> {
        let view = packs.host.state()?;
        let sampled = SAMPLED_PAGES * packs.options().packs.page as u64;
        let shares = state::storage(&*view)?.store_packs.div_ceil(sampled);
        let stores = state::stores(&*view)?.used;
        let unlisted = match shares {
            0 => return Ok(None),
            1 => Vec::new(),
            _ => stores.clone(),
        };
        let share = round % shares;
        Ok(Some(Inventory {
            is_after_loss: false,
            shares,
            share,
            unlisted,
            stores,
            ..Inventory::after_loss(packs)
        }))
    }

    pub fn is_after_loss(&self) -> bool {
        self.is_after_loss
    }

    pub fn has_ended(&self) -> bool {
        self.walk == PackWalk::Ended
    }

    /// Lists part of a store, or reads one page of packs. The inventory advances even if the step
    /// fails, so that one failing store does not hide the losses of the others.
    pub async fn step(&mut self) -> Result<(), Failure> {
        let Some(url) = self.unlisted.last().cloned() else { return self.read_page().await };
        let result = self.list_some(&url).await;
        if result.is_err() {
            self.stores.retain(|store| *store != url);
        }
        if self.listing.is_none() {
            self.unlisted.pop();
        }
        result
    }

    async fn list_some(&mut self, url: &str) -> Result<(), Failure> {
        let mut listing = match self.listing.take() {
            Some(listing) => listing,
            None => self.packs.objects(&self.packs.store_place(url)?)?.scan("").await?,
        };
        let count = LISTED_PAGES * self.packs.options().packs.page;
        let names: Vec<String> = listing.by_ref().take(count).try_collect().await?;
        let listed = names.iter().filter_map(|name| PackId::from_name(name)).map(fingerprint);
        self.trusted.extend(listed.filter(|fingerprint| fingerprint % self.shares != self.share));
        if names.len() == count {
            self.listing = Some(listing);
        }
        Ok(())
    }

    async fn read_page(&mut self) -> Result<(), Failure> {
        let view = self.packs.host.state()?;
        let mut page = self.walk.next_page(&*view, self.packs.options().packs.page)?;
        page.retain(|(id, row)| self.must_read(*id, row));
        let sought = page.into_iter().map(Sought::outline).collect();
        self.packs.look_for(&*view, sought, Duration::MAX).await?.require_answers().map(drop)
    }

    fn must_read(&self, id: PackId, row: &PackRow) -> bool {
        if self.is_after_loss {
            return !row.store.is_empty() || row.holders.contains(&self.packs.host.id().0);
        }
        self.stores.contains(&row.store) && !self.trusted.contains(&fingerprint(id))
    }
}

/// Shortens an id to a fifth of its size, so that the fingerprints of millions of packs fit in
/// memory.
fn fingerprint(id: PackId) -> u64 {
    let beginning = id.digest.0.first_chunk().expect("a digest has 32 bytes");
    u64::from_be_bytes(*beginning) ^ id.deadline.as_millis()
}
