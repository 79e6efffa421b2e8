//! Attributes the content of files to layers. Equal chunks are stored once, so they count for the first layer
//! that shows them, and for the others as shared. What no layer shows any more is history.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ratoon_api::files::{ChunkRef, content_bytes};
use ratoon_model::kv::View;
use ratoon_model::proto::v1::FileStorage;
use ratoon_model::types::Index;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::gc::rules::{VersionRow, versions};
use ratoon_store::read::range_deletions::RangeDeletions;
use ratoon_store::tables;

use super::{Part, share};

/// What a row or a reference costs at least.
const ITEM_BYTES: u64 = 40;
/// The cost of reading the row of a chunk, which is needed only if packs are compressed. A
/// measurement then covers about 100 GB.
const CHUNK_ROW_BYTES: u64 = 120;

pub(super) struct Content<'a> {
    view: &'a dyn View,
    storage: FileStorage,
    /// The first bytes of the digests of all chunks that were counted.
    seen: BTreeSet<u64>,
    is_in_store: BTreeMap<Bytes, bool>,
    budget_bytes: u64,
}

/// The chunks that the versions of one layer reference.
#[derive(Default)]
struct Named {
    newest: Vec<ChunkRef>,
    older: Vec<ChunkRef>,
    /// A copy of `Part::hides_duplicates`.
    hides_duplicates: bool,
}

/// Bytes of content.
#[derive(Default)]
struct Found {
    on_node: u64,
    in_store: u64,
    seen_before: u64,
    /// Bytes saved by compression. `on_node` and `in_store` exclude them.
    saved: u64,
}

impl Found {
    fn total(&self) -> u64 {
        (self.on_node + self.in_store + self.saved).saturating_add(self.seen_before)
    }
}

impl<'a> Content<'a> {
    pub fn new(view: &'a dyn View, storage: FileStorage, budget_bytes: u64) -> Self {
        Content { view, storage, seen: BTreeSet::new(), is_in_store: BTreeMap::new(), budget_bytes }
    }

    /// Adds the content to the parts. Returns the bytes of this node's packs that none of them
    /// references.
    pub fn attribute(mut self, parts: &mut [Part]) -> Result<u64, StateError> {
        let mut parts: Vec<&mut Part> =
            parts.iter_mut().filter(|part| part.layer.stored.file_bytes > 0).collect();
        let named =
            parts.iter().map(|part| self.read_layer(part)).collect::<Result<Vec<_>, _>>()?;

        let newest = named
            .iter()
            .map(|named| self.count(&named.newest, named.hides_duplicates))
            .collect::<Result<Vec<_>, _>>()?;
        let older = named
            .iter()
            .map(|named| self.count(&named.older, named.hides_duplicates))
            .collect::<Result<Vec<_>, _>>()?;

        let mut unused_bytes = self.storage.bytes;
        // The sizes of the files for which the budget has not sufficed.
        let mut unread = Vec::new();
        for ((part, newest), older) in parts.iter_mut().zip(newest).zip(older) {
            part.used.file_bytes = newest.on_node;
            part.used.shared_bytes = newest.seen_before;
            part.used.history_bytes += older.on_node;
            part.used.store_bytes = newest.in_store + older.in_store;
            unused_bytes = unused_bytes.saturating_sub(newest.on_node + older.on_node);
            unread.push(
                part.layer
                    .stored
                    .file_bytes
                    .saturating_sub(newest.total().saturating_add(older.total())),
            );
        }

        let all_unread = unread.iter().copied().fold(0, u64::saturating_add);
        let live_bytes = unused_bytes.saturating_sub(self.storage.dead_bytes).min(all_unread);
        for (part, unread) in parts.iter_mut().zip(unread).filter(|(_, unread)| *unread > 0) {
            let estimate = share(live_bytes, unread, all_unread);
            part.used.file_bytes += estimate;
            part.is_estimate = true;
            unused_bytes = unused_bytes.saturating_sub(estimate);
        }
        Ok(unused_bytes)
    }

    /// Subtracts bytes from the budget. Returns false once the budget is used up.
    fn spend(&mut self, bytes: u64) -> bool {
        self.budget_bytes = self.budget_bytes.saturating_sub(bytes.max(ITEM_BYTES));
        self.budget_bytes > 0
    }

    fn read_layer(&mut self, part: &Part) -> Result<Named, StateError> {
        let mut deletions = RangeDeletions::of(self.view, part.id)?;
        let mut named = Named { hides_duplicates: part.hides_duplicates, ..Named::default() };
        let mut last_key = Bytes::new();
        let mut found_bytes = 0_u64;

        // A large layer with few files must leave some of the budget to the others.
        let reserved_bytes = self.budget_bytes / 2;
        for row in versions(self.view, &tables::records(part.id)) {
            let VersionRow { key, version, .. } = row?;
            let deleted_at = deletions.over(&key, Index::MAX)?;
            let is_deleted = part.layer.closed_at.is_some()
                || deleted_at.is_some_and(|index| index > version.index);

            found_bytes = found_bytes.saturating_add(content_bytes(&version.chunks));
            let chunks =
                if key == last_key || is_deleted { &mut named.older } else { &mut named.newest };
            chunks.extend(version.chunks);
            last_key = key;

            self.spend(version.bytes);
            if found_bytes >= part.layer.stored.file_bytes || self.budget_bytes <= reserved_bytes {
                break;
            }
        }
        Ok(named)
    }

    fn count(&mut self, roots: &[ChunkRef], hides_duplicates: bool) -> Result<Found, StateError> {
        let mut found = Found::default();
        let mut waiting = roots.to_vec();
        while let Some(chunk) = waiting.pop() {
            if !self.spend(ITEM_BYTES) {
                break;
            }
            let start = chunk.digest.first_chunk().map_or(0, |start| u64::from_le_bytes(*start));
            if !self.seen.insert(start) {
                found.seen_before = found.seen_before.saturating_add(chunk.size);
            } else if chunk.is_list() {
                waiting
                    .extend(ratoon_files::list(self.view, &chunk).map_err(unreadable)?.children());
            } else {
                let stored_bytes = self.stored_bytes(&chunk)?;
                found.saved += chunk.size - stored_bytes;
                let is_hidden = hides_duplicates && self.is_duplicate(&chunk)?;
                if is_hidden || self.is_in_store(&chunk)? {
                    found.in_store += stored_bytes;
                } else {
                    found.on_node += stored_bytes;
                }
            }
        }
        Ok(found)
    }

    fn stored_bytes(&mut self, chunk: &ChunkRef) -> Result<u64, StateError> {
        if self.storage.saved_bytes == 0 {
            return Ok(chunk.size);
        }
        self.spend(CHUNK_ROW_BYTES);
        Ok(ratoon_files::chunk(self.view, chunk)?.map_or(chunk.size, |row| row.stored_bytes()))
    }

    fn is_duplicate(&self, chunk: &ChunkRef) -> Result<bool, StateError> {
        Ok(ratoon_files::chunk(self.view, chunk)?.is_some_and(|row| row.is_duplicate))
    }

    fn is_in_store(&mut self, chunk: &ChunkRef) -> Result<bool, StateError> {
        if self.storage.store_packs == 0 || self.storage.packs == 0 {
            return Ok(self.storage.store_packs > 0);
        }
        let Some(row) = ratoon_files::chunk(self.view, chunk)? else { return Ok(false) };
        if let Some(known) = self.is_in_store.get(&row.pack) {
            return Ok(*known);
        }
        let is_in_store = !ratoon_files::pack_of(self.view, &row)?.1.store.is_empty();
        self.is_in_store.insert(row.pack, is_in_store);
        Ok(is_in_store)
    }
}

/// Converts the failure to read a list to a `StateError`. A stored version keeps its lists, so a
/// missing list means corruption.
fn unreadable(error: RequestError) -> StateError {
    match error {
        RequestError::State(error) => error,
        other => StateError::corrupt(other.to_string()),
    }
}
