//! Hides from a namespace that another one has sent the same chunk. Since feature level 3.
//!
//! A chunk is deleted some time after its last use. If it stayed visible because others use it, a client could
//! confirm a guess at their content: send it, wait, and ask whether it is missing.
//!
//! So once a second namespace sends a chunk, each sender gets a *claim*, which has the life that a private copy
//! would have. It counts the references of its namespace, and waits in the queue while it has none. The sweep
//! then removes the namespace from the chunk.
//!
//! Claims never decide whether content is kept, so their counts need not be exact, and a rename does not move
//! them. If a claim ends too early, the next read of a file makes its chunks visible again.

use bytes::Bytes;
use ratoon_api::files::ChunkRef;

use super::miscounted;
use crate::proto::internal::v1::{ChunkClaim, ChunkRow, SweepChunks};
use crate::state::apply::Execution;
use crate::state::error::StateError;
use crate::state::key::Key;
use crate::state::rows;
use crate::types::{CommitTime, Name};

impl ChunkClaim {
    pub(super) fn has_expired(&self, sweep: SweepChunks, now: CommitTime) -> bool {
        let kept_ms = if self.is_uploaded { sweep.upload_ms } else { sweep.grace_ms };
        self.references == 0 && self.since_ms.saturating_add(kept_ms) <= now.monotonic_ms
    }
}

impl ChunkRow {
    /// The use of the chunk by all namespaces together.
    pub(super) fn common_claim(&self) -> ChunkClaim {
        let ChunkRow { references, since_ms, is_uploaded, .. } = *self;
        ChunkClaim { references, since_ms, is_uploaded }
    }

    /// A namespace loses the chunk when one of these expires.
    pub fn claims_for(&self, namespace: &str) -> impl Iterator<Item = ChunkClaim> {
        self.claims.get(namespace).copied().into_iter().chain([self.common_claim()])
    }

    /// The namespaces for which only the grace time keeps the chunk.
    pub fn deleted_by(&self) -> impl Iterator<Item = Name> {
        let has_deleted = |namespace: &&String| {
            let mut unused = self.claims_for(namespace).filter(|claim| claim.references == 0);
            unused.next().is_some_and(|claim| !claim.is_uploaded)
        };
        self.namespaces
            .iter()
            .filter(has_deleted)
            .filter_map(|name| Name::parse("namespace", name).ok())
    }

    /// Its keys in the two queues for the sweep: in each, that of the claim that expires first.
    pub(super) fn queued(&self, digest: &Bytes) -> impl Iterator<Item = Key> {
        [false, true].into_iter().filter_map(move |is_uploaded| {
            let all = self.claims.values().copied().chain([self.common_claim()]);
            let waiting =
                all.filter(|claim| claim.references == 0 && claim.is_uploaded == is_uploaded);
            let since_ms = waiting.map(|claim| claim.since_ms).min()?;
            Some(Key::Unreferenced { is_uploaded, since_ms, digest: digest.clone() })
        })
    }

    pub(super) fn has_namespace(&self, namespace: &str) -> bool {
        self.namespaces.iter().any(|known| known == namespace)
    }

    pub(super) fn remove_namespace(&mut self, namespace: &str) {
        let Some(position) = self.namespaces.iter().position(|known| known == namespace) else {
            return;
        };
        self.namespaces.remove(position);
        if position < self.namespace_indexes.len() {
            self.namespace_indexes.remove(position);
        }
    }

    pub(super) fn count_in_claim(&mut self, namespace: &str, by: i64, now: CommitTime) {
        if let Some(claim) = self.claims.get_mut(namespace) {
            let references = claim.references.saturating_add_signed(by);
            *claim = ChunkClaim { references, since_ms: now.monotonic_ms, is_uploaded: false };
        }
    }
}

impl Execution<'_> {
    /// A namespace has sent a chunk that the cluster has. Call `put_uploaded` next.
    pub(super) fn add_claim(&self, row: &mut ChunkRow, namespace: &str) {
        if !self.has_strict_identity() || row.has_namespace(namespace) {
            return;
        }
        if let [first] = &row.namespaces[..]
            && row.claims.is_empty()
        {
            row.claims.insert(first.clone(), row.common_claim());
        }
        row.claims.insert(namespace.to_owned(), ChunkClaim::default());
    }

    /// These namespaces have got (1) or lost (-1) a list with these children.
    pub(super) fn count_in_claims(
        &mut self,
        children: &[ChunkRef],
        namespaces: &[String],
        by: i64,
    ) -> Result<(), StateError> {
        for ChunkRef { digest, .. } in children {
            let row: Option<ChunkRow> =
                rows::message(&self.transaction, &Key::Chunk(digest.clone()))?;
            if row.is_none_or(|row| row.claims.is_empty()) {
                continue;
            }
            let mut row = self.take_chunk(digest)?.ok_or_else(miscounted)?;
            for namespace in namespaces {
                row.count_in_claim(namespace, by, self.time());
            }
            self.put_chunk(digest, &row);
        }
        Ok(())
    }

    /// Removes the namespaces whose claims have expired from a taken chunk, and puts it back.
    pub(super) fn end_claims(
        &mut self,
        digest: &Bytes,
        mut row: ChunkRow,
        children: &[ChunkRef],
        sweep: SweepChunks,
    ) -> Result<(), StateError> {
        let expired = row.claims.iter().filter(|(_, claim)| claim.has_expired(sweep, self.time()));
        let namespaces: Vec<String> = expired.map(|(namespace, _)| namespace.clone()).collect();
        for namespace in &namespaces {
            row.claims.remove(namespace);
            row.remove_namespace(namespace);
        }
        self.put_chunk(digest, &row);
        self.count_in_claims(children, &namespaces, -1)
    }
}
