//! The cluster's half of `ratoon backup repair`.
//!
//! Content is matched by the digests of its chunks, so the backup may have it in other packs. A
//! repair is a rewrite of the corrupt pack, not an upload: it needs no quota, and gives nobody
//! access.
//!
//! A *former store* is an object store that no namespace uses for new content. It may be gone
//! permanently, so a repair neither waits for it nor writes to it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use ratoon_model::kv::View;
use ratoon_model::pack::{PackId, StoredChunk};
use ratoon_model::types::{Consistency, Failure};

use super::proof::Sought;
use super::state::messages::{ChunkRow, FileStores, PackRow};
use super::state::{self, PackWalk};
use super::{Chunk, Packs};

/// The number of packs that one request checks. It is small enough for the timeout of a request,
/// even if each read takes seconds.
const CHECKED_PACKS: usize = 128;

#[derive(Default)]
struct Replacement {
    /// The chunks in the order of their arrival, so that neighbours in a file can be read together.
    chunks: Vec<StoredChunk>,
    corrupt_packs: Vec<Bytes>,
}

impl Packs {
    /// Checks that a page of packs exists. Returns the cursor of the next page, which is empty at
    /// the end.
    pub async fn check_page(&self, cursor: &[u8]) -> Result<Bytes, Failure> {
        let mut walk = match cursor {
            [] => PackWalk::AtStart,
            id => PackWalk::Before(PackId::from_bytes(id).ok_or_else(state::invalid_cursor)?),
        };
        let view = self.host.view(Consistency::Linearizable).await?.view;
        let page = walk.next_page(&*view, CHECKED_PACKS.min(self.options().packs.page))?;
        let stores = state::stores(&*view)?;
        let (former, current): (Vec<_>, Vec<_>) =
            page.into_iter().partition(|(_, row)| is_former(&stores, &row.store));
        let current = current.into_iter().map(Sought::outline).collect();
        self.look_for(&*view, current, Duration::MAX).await?.require_answers()?;
        self.mark_unreadable(&*view, former).await?;
        Ok(match walk {
            PackWalk::Before(id) => id.to_bytes(),
            PackWalk::AtStart | PackWalk::Ended => Bytes::new(),
        })
    }

    async fn mark_unreadable(
        &self,
        view: &dyn View,
        packs: Vec<(PackId, PackRow)>,
    ) -> Result<(), Failure> {
        let mut unread: Vec<PackId> = packs.iter().map(|(id, _)| *id).collect();
        let packs = packs.into_iter().map(Sought::outline).collect();
        let proof = self.look_for(view, packs, Duration::MAX).await?;
        if proof.failure.is_none() {
            return Ok(());
        }
        unread.retain(|id| !proof.present.contains(id) && !proof.lost.contains(id));
        self.mark_corrupt(&unread).await
    }

    /// Stores the given chunks if they are lost, and ignores the others.
    pub async fn repair(&self, contents: Vec<Bytes>) -> Result<(), Failure> {
        let view = self.host.view(Consistency::Linearizable).await?.view;
        let stores = state::stores(&*view)?;
        let mut by_store = BTreeMap::<String, Replacement>::new();
        for content in contents {
            let is_list = false;
            let chunk = Chunk::new(content, is_list)?;
            let Some(row) = state::chunk(&*view, &chunk.reference)? else { continue };
            let (_, pack) = state::pack_of(&*view, &row)?;
            if pack.is_corrupt {
                let replacement = by_store.entry(store_for(&stores, &row, pack)).or_default();
                replacement.chunks.push(StoredChunk::new(chunk));
                replacement.corrupt_packs.push(row.pack);
            }
        }
        drop(view);
        for (store, Replacement { chunks, corrupt_packs }) in by_store {
            self.replace_packs(store, chunks, corrupt_packs).await?;
        }
        Ok(())
    }
}

fn is_former(stores: &FileStores, url: &str) -> bool {
    !url.is_empty() && stores.current.values().all(|current| current != url)
}

/// Chooses where a repaired chunk is stored: the place that has lost it or, if that is a former
/// store, the store to which the chunk's namespace has moved. An empty result means the nodes.
fn store_for(stores: &FileStores, chunk: &ChunkRow, pack: PackRow) -> String {
    if !is_former(stores, &pack.store) {
        return pack.store;
    }
    let current = chunk.namespaces.iter().find_map(|namespace| stores.current.get(namespace));
    current.cloned().unwrap_or_default()
}
