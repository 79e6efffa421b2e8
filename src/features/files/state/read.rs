//! Reads of chunks, packs, and the settings for files.
//!
//! A file is a record whose value references *chunks* of content by their digests. A *list* is a
//! chunk that references other chunks; its level is above 0. All other chunks are stored in
//! *packs*, outside the state: either on nodes, the pack's *holders*, or in an object *store*.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use ratoon_api::files::{Chunk, ChunkRef};
use ratoon_model::kv::View;
use ratoon_model::pack::{Extent, IndexVersion, PackId};
use ratoon_model::proto::internal::v1::SweepChunks;
use ratoon_model::proto::v1::FileStorage;
use ratoon_model::types::{
    ClusterId, Code, CommitTime, Failure, Index, Name, NodeId, Now, Permission, RegisteredClient,
};
use ratoon_replica::PackProgress;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::stored::{self, Encoded};
use ratoon_store::tables::{self, LAYERS};
use ratoon_store::{namesakes, read};

use super::messages::{ChunkClaim, ChunkRow, FileStores, PackRow};
use super::miscounted;
use crate::tables::{
    CHUNK_LISTS, CHUNK_USES, CHUNKS, ChunkDigest, FILE_STORAGE, FILE_STORES, PACKS, UNREFERENCED,
};

/// A pack, and chunks that are adjacent in it.
pub type Location = (PackId, PackRow, Vec<Extent>);

impl ChunkRow {
    /// The bytes that the chunk takes in its pack.
    pub fn stored_bytes(&self) -> u64 {
        self.size.saturating_sub(self.saved_bytes)
    }

    /// Whether a client may read a namespace that has uploaded this chunk. A `client` of None is a
    /// node, which sees all chunks. Knowing a digest must reveal neither the content, nor that
    /// another client has stored it.
    pub fn is_visible(
        &self,
        view: &dyn View,
        client: Option<&RegisteredClient>,
    ) -> Result<bool, StateError> {
        match client {
            None => Ok(true),
            // The claims of all namespaces may have ended.
            Some(client) if client.grants.admin => {
                Ok(self.namespaces.is_empty() || self.uploaders().next().is_some())
            }
            Some(client) => self.is_uploaded_by(view, |name| client.has(name, Permission::Read)),
        }
    }

    /// The namespaces through which a client has this chunk.
    pub fn namespaces_of(
        &self,
        view: &dyn View,
        client: &RegisteredClient,
    ) -> Result<Vec<Name>, StateError> {
        let mut namespaces = Vec::new();
        for (name, index) in self.uploaders() {
            if client.has(&name, Permission::Read) && namesakes::existed_at(view, &name, index)? {
                namespaces.push(name);
            }
        }
        Ok(namespaces)
    }

    pub fn is_in(&self, view: &dyn View, namespace: &str) -> Result<bool, StateError> {
        self.is_uploaded_by(view, |name| name.as_str() == namespace)
    }

    fn is_uploaded_by(
        &self,
        view: &dyn View,
        is_chosen: impl Fn(&Name) -> bool,
    ) -> Result<bool, StateError> {
        for (namespace, index) in self.uploaders().filter(|(name, _)| is_chosen(name)) {
            if namesakes::existed_at(view, &namespace, index)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The namespaces that have uploaded it, each with the index of its last upload. A later
    /// namespace with the same name does not have the chunk.
    fn uploaders(&self) -> impl Iterator<Item = (Name, Index)> {
        let uploads = self.namespaces.iter().zip(&self.namespace_indexes);
        uploads.filter_map(|(name, index)| Some((Name::parse("namespace", name).ok()?, *index)))
    }
}

impl PackRow {
    pub fn index_bytes(&self) -> u64 {
        IndexVersion::saving(self.saved_bytes).index_bytes(self.chunks)
    }

    /// Adds this pack to the totals if `sign` is 1, and removes it if `sign` is -1.
    pub(crate) fn count_in(&self, totals: &mut FileStorage, sign: i64) {
        let add =
            |total: &mut u64, count: u64| *total = total.saturating_add_signed(sign * count as i64);
        let (packs, bytes) = if self.store.is_empty() {
            (&mut totals.packs, &mut totals.bytes)
        } else {
            (&mut totals.store_packs, &mut totals.store_bytes)
        };
        add(packs, 1);
        add(bytes, self.bytes);
        add(&mut totals.saved_bytes, self.saved_bytes);
        if self.is_corrupt {
            add(&mut totals.corrupt_packs, 1);
        }
        add(&mut totals.dead_bytes, self.bytes.saturating_sub(self.live_bytes));
        for node in &self.holders {
            add(totals.held_packs.entry(*node).or_default(), 1);
        }
    }
}

pub fn is_quorum(voters: &[u64], holders: &[u64]) -> bool {
    2 * voters.iter().filter(|voter| holders.contains(voter)).count() > voters.len()
}

/// The URL of a cluster's packs in an object store. Each cluster has its own directory, because it
/// deletes any pack there that it does not know.
pub fn packs_url(store: &str, cluster: ClusterId) -> String {
    format!("{store}/packs/{cluster}")
}

/// The cluster's totals of packs and bytes.
pub fn storage(view: &dyn View) -> Result<FileStorage, StateError> {
    Ok(FILE_STORAGE.get(view, &())?.unwrap_or_default())
}

/// The totals for operators, with the object store of each namespace and an entry for every node.
pub fn describe_storage(view: &dyn View) -> Result<FileStorage, StateError> {
    let totals = storage(view)?;
    let held = read::nodes(view)?
        .into_iter()
        .map(|node| (node.id.0, totals.packs - totals.lacking(node.id)));
    Ok(FileStorage { held_packs: held.collect(), ..totals })
}

pub fn stores(view: &dyn View) -> Result<FileStores, StateError> {
    Ok(FILE_STORES.get(view, &())?.unwrap_or_default())
}

pub fn pack(view: &dyn View, id: PackId) -> Result<Option<PackRow>, StateError> {
    PACKS.get(view, &id)
}

pub fn pack_of(view: &dyn View, chunk: &ChunkRow) -> Result<(PackId, PackRow), StateError> {
    let id = PackId::from_bytes(&chunk.pack).ok_or_else(miscounted)?;
    Ok((id, pack(view, id)?.ok_or_else(miscounted)?))
}

/// The packs for which `is_wanted` holds, the oldest first. It reads all rows, so it is not for periodic
/// work: see `journal.rs`.
pub fn packs(
    view: &dyn View,
    mut is_wanted: impl FnMut(PackId, &PackRow) -> bool,
) -> Result<Vec<(PackId, PackRow)>, StateError> {
    let mut wanted = Vec::new();
    for row in PACKS.scan().rows(view) {
        let (id, encoded) = row?;
        let row = encoded;
        if is_wanted(id, &row) {
            wanted.push((id, row));
        }
    }
    Ok(wanted)
}

/// The row of a chunk. None if there is none with this digest, size and level.
pub fn chunk(view: &dyn View, wanted: &ChunkRef) -> Result<Option<ChunkRow>, StateError> {
    let row = CHUNKS.get(view, &wanted.digest)?;
    Ok(row.filter(|row| (row.size, row.level) == (wanted.size, wanted.level)))
}

/// Whether an upload to `store` (empty: to the nodes) may deduplicate against a stored chunk
/// instead of replacing it. It must replace the chunk in three cases:
///
/// - The pack is corrupt. The new copy then repairs all files that have the chunk.
/// - No quorum of the voters holds the pack. An upload is acknowledged only once a quorum has a
///   copy.
/// - The pack is in an object store, but the upload goes to the nodes. Its namespace must not depend on
///   the store of another.
pub fn is_reusable(view: &dyn View, chunk: &ChunkRow, store: &str) -> Result<bool, StateError> {
    if chunk.level > 0 {
        return Ok(true);
    }
    let (_, pack) = pack_of(view, chunk)?;
    let is_durable = if pack.store.is_empty() {
        is_quorum(&read::conf_state(view)?.voters, &pack.holders)
    } else {
        !store.is_empty()
    };
    Ok(is_durable && !pack.is_corrupt)
}

fn chunk_missing() -> RequestError {
    Failure::new(Code::ChunkMissing, "a chunk of the file was never uploaded, or has been deleted")
        .into()
}

/// Fails unless all chunks exist, and are visible to the client.
pub fn require_chunks(
    view: &dyn View,
    client: Option<&RegisteredClient>,
    chunks: &[ChunkRef],
) -> Result<(), RequestError> {
    for wanted in chunks {
        let row = chunk(view, wanted)?.ok_or_else(chunk_missing)?;
        if !row.is_visible(view, client)? {
            return Err(chunk_missing());
        }
    }
    Ok(())
}

/// Reads and verifies a chunk that is a list.
pub fn list(view: &dyn View, wanted: &ChunkRef) -> Result<Chunk, RequestError> {
    let Encoded(bytes) = CHUNK_LISTS.get(view, &wanted.digest)?.ok_or_else(chunk_missing)?;
    Ok(wanted
        .verify(bytes.into())
        .ok_or_else(|| StateError::corrupt("a list of chunks is corrupt"))?)
}

/// The pack of the first chunk, which must not be a list, and the chunks that directly follow it there.
pub fn locate(view: &dyn View, wanted: &[ChunkRef]) -> Result<Location, RequestError> {
    let first = chunk(view, &wanted[0])?.ok_or_else(chunk_missing)?;
    let mut run = Vec::new();
    let mut offset = first.offset;
    for next in wanted {
        let is_adjacent = |row: &ChunkRow| row.pack == first.pack && row.offset == offset;
        let Some(row) = chunk(view, next)?.filter(is_adjacent) else { break };
        run.push(Extent { chunk: next.clone(), offset, length: row.stored_bytes() });
        offset += row.stored_bytes();
    }
    let (id, row) = pack_of(view, &first)?;
    Ok((id, row, run))
}

/// The chunks that have had no references for long enough to be deleted: up to `count_max` that
/// have lost their last reference, and up to `count_max` that were uploaded but not referenced
/// since. A chunk is also listed if one of its claims has expired.
pub fn expired_chunks(
    view: &dyn View,
    sweep: SweepChunks,
    now: CommitTime,
    count_max: usize,
) -> Result<Vec<Bytes>, StateError> {
    let mut expired = Vec::new();
    for (is_uploaded, kept_ms) in [(false, sweep.grace_ms), (true, sweep.upload_ms)] {
        for row in UNREFERENCED.of(&is_uploaded).rows(view).take(count_max) {
            let ((since, digest), _) = row?;
            let is_expired = since + Duration::from_millis(kept_ms) <= now.monotonic;
            if !is_expired {
                break;
            }
            // Its claims can put a chunk into both queues.
            if !expired.contains(&digest) {
                expired.push(digest);
            }
        }
    }
    Ok(expired)
}

/// Fails if a node holds packs that no majority of the other voters has.
pub fn require_removable(view: &dyn View, node: NodeId) -> Result<(), RequestError> {
    let mut others = read::conf_state(view)?.voters;
    others.retain(|voter| *voter != node.0);
    let totals = storage(view)?;
    let has_all_packs = |voter: &u64| totals.lacking(NodeId(*voter)) == 0;
    let complete: Vec<u64> = others.iter().copied().filter(has_all_packs).collect();
    if others.is_empty() || is_quorum(&others, &complete) {
        return Ok(());
    }
    let needed =
        packs(view, |_, row| row.holders.contains(&node.0) && !is_quorum(&others, &row.holders))?;
    if needed.is_empty() {
        return Ok(());
    }
    let only_on_node =
        needed.iter().filter(|(_, row)| !others.iter().any(|voter| row.holders.contains(voter)));
    let lost_bytes: u64 = only_on_node.map(|(_, row)| row.live_bytes).sum();
    let count = needed.len();
    let message = format!(
        "node {node} has {count} packs of files that no majority of the other voters has yet"
    );
    let hint = format!(
        "wait until `ratoon status` shows no missing packs; with --force, {lost_bytes} bytes of files \
        are lost at once, and these packs have too few copies"
    );
    Err(Failure::new(Code::MembershipRefused, message).hint(hint).into())
}

/// Counts all references again, and fails if a stored number differs. Reads every record.
pub fn check_references(view: &dyn View) -> Result<(), RequestError> {
    // The references that were found, minus those that the rows claim.
    let mut counts = BTreeMap::<Bytes, i64>::new();
    // The bytes of the chunks in each pack.
    let mut live = BTreeMap::<Bytes, u64>::new();
    let mut count = |chunks: Vec<ChunkRef>, by| {
        for chunk in chunks {
            *counts.entry(Bytes::copy_from_slice(&chunk.digest)).or_default() += by;
        }
    };

    for (layer, _) in LAYERS.scan().all(view)? {
        for chunks in
            tables::records(layer).map(view, |_, row| stored::decode_record(row)?.references())
        {
            count(chunks?, 1);
        }
    }

    let mut is_queue_complete = true;
    for row in CHUNKS.scan().rows(view) {
        let (digest, row) = row?;
        for key in row.queued(&digest) {
            is_queue_complete &= UNREFERENCED.get(view, &key)?.is_some();
        }
        if row.references == 0 {
            // Otherwise the chunk, or the use row, would never be deleted.
            is_queue_complete &= !row.claims.values().any(ChunkClaim::is_held);
            is_queue_complete &= CHUNK_USES.of(&ChunkDigest(digest.clone())).first(view)?.is_none();
        }

        let chunk = ChunkRef { digest, size: row.size, level: row.level };
        if chunk.is_list() {
            count(list(view, &chunk)?.children(), 1);
        } else {
            *live.entry(row.pack.clone()).or_default() += row.stored_bytes();
        }
        count(vec![chunk], -row.references.cast_signed());
    }

    let stored =
        packs(view, |_, _| true)?.into_iter().map(|(id, row)| (id.to_bytes(), row.live_bytes));
    let is_right = is_queue_complete && stored.eq(live) && counts.values().all(|count| *count == 0);
    if is_right { Ok(()) } else { Err(miscounted().into()) }
}

/// Updates how far a joining node has got with its packs.
pub fn update_join(
    progress: &mut PackProgress,
    view: &dyn View,
    node: NodeId,
    now: Now,
) -> Result<(), StateError> {
    let held_bytes = || {
        let held = packs(view, |_, row| row.holders.contains(&node.0))?;
        Ok(held.iter().map(|(_, row)| row.bytes).sum())
    };
    progress.update(view, node, now, &storage(view)?, held_bytes)
}
