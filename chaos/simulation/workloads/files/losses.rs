//! An object store loses packs: it deletes, truncates or replaces them. The invariants:
//!
//! - An upload that begins after a loss is not acknowledged while it relies on the lost pack.
//! - Once the faults have ended, each loss is reported within `REPORT_US_MAX`, without any read.
//! - When the objects return, the reports clear, and the later stages can read every file.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use bytes::Bytes;
use ratoon_core::features::files::{self, File};
use ratoon_model::kv::View;
use ratoon_model::pack::PackId;
use ratoon_model::types::Failure;
use ratoon_testkit::memory::MemoryObjects;

use crate::world::{Site, World};

/// The deadline for reporting a loss, measured from the recovery of the cluster. Inventories are at
/// most 12 s apart, but read as few as 4 packs/s.
const REPORT_US_MAX: u64 = 150_000_000;
const LOSSES_MAX: usize = 12;

/// The losses of one site. A pack is lost at most once.
#[derive(Clone, Default)]
pub struct Losses {
    packs: BTreeMap<PackId, Loss>,
    recovered_us: Option<u64>,
}

#[derive(Clone)]
struct Loss {
    store: Arc<MemoryObjects>,
    name: String,
    intact: Bytes,
    /// Whether the loss was undone. It is shared with the clones that running uploads have.
    is_undone: Arc<AtomicBool>,
}

impl Loss {
    /// Whether the pack is still lost. A delayed duplicate of the pack's write also brings it back.
    fn lasts(&self) -> bool {
        !self.is_undone.load(Ordering::Relaxed)
            && self.store.content().get(&self.name) != Some(&self.intact)
    }

    fn undo(&self) {
        if self.lasts() {
            self.store.content().insert(self.name.clone(), self.intact.clone());
        }
        self.is_undone.store(true, Ordering::Relaxed);
    }
}

impl Losses {
    /// Loses each pack in a store with a chance of one half.
    pub fn strike(&mut self, world: &mut World, site: Site) -> Result<()> {
        let reference = world.clusters[site].reference();
        let cluster = reference.state().cluster();
        let packs = files::packs(&*reference.newest(), |id, row| {
            !row.store.is_empty() && !self.packs.contains_key(&id)
        })?;
        for (id, row) in packs {
            if self.packs.len() == LOSSES_MAX || world.random.chance(500) {
                continue;
            }
            let store = world.environment.store(&files::packs_url(&row.store, cluster));
            let name = id.to_string();
            let Some(intact) = store.content().remove(&name) else { continue };
            let remains = match world.random.below(4) {
                0 => Some(intact.slice(..world.random.below(intact.len() as u64) as usize)),
                1 => Some(vec![0; intact.len()].into()),
                _ => None,
            };
            store.content().extend(remains.map(|bytes| (name.clone(), bytes)));
            self.packs.insert(id, Loss { store, name, intact, is_undone: Arc::default() });
            world.environment.lock().figures.lost_packs += 1;
        }
        Ok(())
    }

    /// Marks the losses whose packs have returned as undone. Otherwise such a pack would seem lost
    /// again when the cluster deletes it.
    pub fn note_returns(&self) {
        self.packs.values().filter(|loss| !loss.lasts()).for_each(Loss::undo);
    }

    pub fn contains(&self, id: PackId) -> bool {
        self.packs.get(&id).is_some_and(Loss::lasts)
    }

    pub fn undo(&self, id: PackId) {
        if let Some(loss) = self.packs.get(&id) {
            loss.undo();
        }
    }

    /// A lost pack that has content of the file.
    pub fn needed_by(&self, view: &dyn View, file: &File) -> Result<Option<PackId>, Failure> {
        let mut chunks = file.chunks.clone();
        while let Some(chunk) = chunks.pop() {
            let Some(row) = files::chunk(view, &chunk)? else { continue };
            match PackId::from_bytes(&row.pack) {
                Some(id) if self.contains(id) => return Ok(Some(id)),
                Some(_) => {}
                None => chunks.extend(files::list(view, &chunk)?.children()),
            }
        }
        Ok(None)
    }

    /// Brings each object back once its loss is reported. Returns what is still missing.
    pub fn finish(&mut self, world: &World, site: Site) -> Result<Option<String>> {
        if self.packs.is_empty() {
            return Ok(None);
        }
        let cluster = &world.clusters[site];
        let now_us = world.now_us();
        if self.recovered_us.is_none() && cluster.is_recovered().is_ok() {
            self.recovered_us = Some(now_us);
        }
        let is_overdue =
            self.recovered_us.is_some_and(|since_us| now_us > since_us + REPORT_US_MAX);
        let view = cluster.reference().newest();
        let mut missing = None;
        for (id, loss) in &self.packs {
            let Some(row) = files::pack(&*view, *id)? else { continue };
            if row.is_corrupt {
                loss.undo();
                missing = Some(format!("the pack {id} is back, but counts as corrupt"));
            } else if loss.lasts() {
                let unreported = format!("the loss of the pack {id} is not reported");
                ensure!(!is_overdue, unreported);
                missing = Some(unreported);
            }
        }
        Ok(missing)
    }
}
