//! Closes the side channel of deduplication: hides from a namespace that another one has the same
//! chunk.
//!
//! A chunk is deleted some time after its last use. If it stayed visible because others use it, a client could
//! confirm a guess at their content: send it, wait, and ask whether it is missing.
//!
//! So a namespace has a chunk only as long as its own *claim* lasts. Two things *hold* a claim:
//!
//! - A collection in which the namespace has written or found the chunk, while any stored version
//!   there references it. A *use* row counts these versions. Both refer to the collection by its
//!   id, which a rename keeps.
//! - A list on which the namespace has an *open* claim. Sending or reading a list opens the claim.
//!
//! A claim that is not held waits in the queue, for the upload time or the grace period, until a
//! sweep ends it. The chunk is deleted only after its last claim, so the deletions of others are
//! hidden too.
//!
//! Claims can delay a deletion, but never cause one. A claim may lose track of what holds it: a
//! client then sends the chunk again, or gets a new claim by reading the file (`sharing.rs`).

use std::time::Duration;

use bytes::Bytes;
use ratoon_api::files::ChunkRef;
use ratoon_model::proto::internal::v1::SweepChunks;
use ratoon_model::types::{ClusterTime, CollectionId, CommitTime, Name};
use ratoon_store::catalog;
use ratoon_store::error::StateError;
use ratoon_store::transaction::Transaction;

use super::chunks::{put_chunk, take_chunk};
use super::messages::{ChunkClaim, ChunkRow, ChunkUse};
use super::miscounted;
use crate::tables::{CHUNK_USES, ChunkDigest, Deleted, Queued};

/// The maximum number of collections that a claim remembers: the first ones that hold it, and the
/// latest.
const CLAIM_COLLECTIONS_MAX: usize = 8;
/// Namespaces that a chunk records as its users. A client in any other namespace must upload the
/// chunk again.
pub const CHUNK_NAMESPACES_MAX: usize = 64;

/// The time in the queue of a chunk without references, or of a claim that is not held.
#[derive(Clone, Copy)]
pub struct Wait {
    pub since: ClusterTime,
    pub is_uploaded: bool,
}

impl Wait {
    fn is_over(self, sweep: SweepChunks, now: CommitTime) -> bool {
        let kept_ms = if self.is_uploaded { sweep.upload_ms } else { sweep.grace_ms };
        self.since + Duration::from_millis(kept_ms) <= now.monotonic
    }
}

impl ChunkClaim {
    pub(super) fn is_held(&self) -> bool {
        self.lists > 0 || !self.collections.is_empty()
    }

    fn wait(&self) -> Option<Wait> {
        let wait =
            Wait { since: ClusterTime::from_millis(self.since_ms), is_uploaded: self.is_uploaded };
        (!self.is_held()).then_some(wait)
    }

    pub(super) fn hold_by(&mut self, id: CollectionId) {
        if !self.collections.contains(&id.0) {
            self.collections.truncate(CLAIM_COLLECTIONS_MAX - 1);
            self.collections.push(id.0);
        }
    }

    fn restart_grace_time(&mut self, now: CommitTime) {
        self.since_ms = now.monotonic.as_millis();
        self.is_uploaded = false;
    }

    fn release(&mut self, now: CommitTime) {
        self.lists = 0;
        self.collections.clear();
        self.restart_grace_time(now);
    }
}

impl ChunkRow {
    /// The wait after which a namespace that has the chunk may lose it; None while the namespace
    /// uses the chunk.
    pub fn wait_of(&self, namespace: &str) -> Option<Wait> {
        self.claims.get(namespace)?.wait()
    }

    /// The namespaces for which only the grace period keeps the chunk.
    pub fn deleted_by(&self) -> impl Iterator<Item = Name> {
        let has_deleted =
            |namespace: &&String| self.wait_of(namespace).is_some_and(|wait| !wait.is_uploaded);
        self.namespaces
            .iter()
            .filter(has_deleted)
            .filter_map(|name| Name::parse("namespace", name).ok())
    }

    pub(super) fn deleted(&self) -> Deleted {
        let namespaces = self.deleted_by().map(|namespace| namespace.to_string()).collect();
        Deleted { bytes: self.unpaid_bytes(), namespaces }
    }

    pub(super) fn has_expired(&self, sweep: SweepChunks, now: CommitTime) -> bool {
        self.final_wait().is_some_and(|wait| wait.is_over(sweep, now))
    }

    /// The wait after which the chunk itself is deleted.
    fn final_wait(&self) -> Option<Wait> {
        let wait =
            Wait { since: ClusterTime::from_millis(self.since_ms), is_uploaded: self.is_uploaded };
        (self.claims.is_empty() && self.references == 0).then_some(wait)
    }

    /// The keys of the chunk in the two queues of the sweep. In each queue, the key belongs to the
    /// wait that expires first.
    pub(super) fn queued(&self, digest: &Bytes) -> impl Iterator<Item = Queued> {
        [false, true].into_iter().filter_map(move |is_uploaded| {
            let all = self.claims.values().filter_map(ChunkClaim::wait).chain(self.final_wait());
            let in_queue = all.filter(|wait| wait.is_uploaded == is_uploaded);
            let since = in_queue.map(|wait| wait.since).min()?;
            Some((is_uploaded, since, digest.clone()))
        })
    }

    fn remove_namespace(&mut self, namespace: &str) {
        let Some(position) = self.namespaces.iter().position(|known| known == namespace) else {
            return;
        };
        self.namespaces.remove(position);
        self.namespace_indexes.remove(position);
    }
}

/// Makes a namespace the most recent namespace of a chunk. That may evict the least recent
/// namespace.
pub(super) fn note_namespace(tx: &Transaction<'_>, row: &mut ChunkRow, namespace: &str) {
    row.remove_namespace(namespace);
    row.namespaces.insert(0, namespace.to_owned());
    row.namespace_indexes.insert(0, tx.index());
    if let Some(evicted) = row.namespaces.get(CHUNK_NAMESPACES_MAX) {
        match row.claims.get_mut(evicted) {
            // An open claim stays until a sweep releases the children, which is too much work
            // for this entry.
            Some(claim) if claim.is_open => claim.release(tx.time()),
            _ => drop(row.claims.remove(evicted)),
        }
    }
    row.namespaces.truncate(CHUNK_NAMESPACES_MAX);
    row.namespace_indexes.truncate(CHUNK_NAMESPACES_MAX);
}

/// Returns the claim of a namespace, after adding one if the namespace does not have the chunk.
pub(super) fn claim_of<'row>(
    tx: &Transaction<'_>,
    row: &'row mut ChunkRow,
    namespace: &str,
) -> Result<&'row mut ChunkClaim, StateError> {
    if !row.is_in(tx, namespace)? {
        note_namespace(tx, row, namespace);
        // Reset the claim: what held it for an earlier namespace with this name must not hold
        // it now.
        row.claims.entry(namespace.to_owned()).or_default().release(tx.time());
    }
    row.claims.get_mut(namespace).ok_or_else(miscounted)
}

/// Records that a collection has gained (`by` is 1) or lost (`by` is -1) a version that
/// references a chunk. `row` comes from `take_chunk`.
pub(super) fn count_use(
    tx: &mut Transaction<'_>,
    digest: &Bytes,
    row: &mut ChunkRow,
    id: CollectionId,
    by: i64,
) -> Result<(), StateError> {
    let key = (ChunkDigest(digest.clone()), id);
    let unused = ChunkUse { versions: 0, since_index: tx.index() };
    let mut used = CHUNK_USES.get(tx, &key)?.unwrap_or(unused);
    used.versions = used.versions.saturating_add_signed(by);
    if used.versions == 0 {
        CHUNK_USES.delete(tx, &key);
        for claim in row.claims.values_mut().filter(|claim| claim.collections.contains(&id.0)) {
            claim.collections.retain(|other| *other != id.0);
            claim.restart_grace_time(tx.time());
        }
        return Ok(());
    }
    CHUNK_USES.put(tx, &key, &used);
    if by > 0
        && let Some(owner) = catalog::owner(tx, id)?
    {
        claim_of(tx, row, owner.namespace.as_str())?.hold_by(id);
    }
    Ok(())
}

/// Gives a namespace a list, and also the list's children for as long as the namespace has the
/// list. `list` comes from `take_chunk`.
pub(super) fn open_list(
    tx: &mut Transaction<'_>,
    list: &mut ChunkRow,
    children: &[ChunkRef],
    namespace: &str,
) -> Result<(), StateError> {
    let claim = claim_of(tx, list, namespace)?;
    let was_open = std::mem::replace(&mut claim.is_open, true);
    for ChunkRef { digest, .. } in children {
        let mut child = take_chunk(tx, digest)?.ok_or_else(miscounted)?;
        let claim = claim_of(tx, &mut child, namespace)?;
        // An open list is counted already, unless the child has evicted the namespace since.
        if !was_open || claim.lists == 0 {
            claim.lists += 1;
        }
        put_chunk(tx, digest, &child);
    }
    Ok(())
}

/// Removes the namespaces whose claims have expired from a chunk. `row` comes from
/// `take_chunk`.
pub(super) fn end_claims(
    tx: &mut Transaction<'_>,
    row: &mut ChunkRow,
    children: &[ChunkRef],
    sweep: SweepChunks,
) -> Result<(), StateError> {
    let mut closed = Vec::new();
    for (namespace, claim) in std::mem::take(&mut row.claims) {
        if claim.wait().is_some_and(|wait| wait.is_over(sweep, tx.time())) {
            row.remove_namespace(&namespace);
            if claim.is_open {
                closed.push(namespace);
            }
        } else {
            row.claims.insert(namespace, claim);
        }
    }
    if closed.is_empty() {
        return Ok(());
    }

    for ChunkRef { digest, .. } in children {
        let mut child = take_chunk(tx, digest)?.ok_or_else(miscounted)?;
        for (namespace, claim) in &mut child.claims {
            if claim.lists > 0 && closed.contains(namespace) {
                claim.lists -= 1;
                claim.restart_grace_time(tx.time());
            }
        }
        put_chunk(tx, digest, &child);
    }
    Ok(())
}
