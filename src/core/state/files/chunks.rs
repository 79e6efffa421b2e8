//! Reference counting for the *chunks* of files, and garbage collection of the unused ones.
//!
//! A file is a record whose value references its chunks of content by their digests. A *list* is a
//! chunk that references other chunks; its level is above 0. Lists are stored in the replicated
//! state, and all other chunks outside it, in *packs*. Every chunk has a row, which goes through
//! these stages:
//!
//! 1. An upload adds the row, without references.
//! 2. Each version of a record, and each list, that points to the chunk counts as one reference.
//! 3. While it has none, the chunk is also in a *queue*, which is ordered by time.
//! 4. A *sweep* deletes the chunks that have been in the queue for long enough, and have no claims left.
//!
//! Every change of a row is `take_chunk` followed by `put_chunk`, which keeps the queue in sync.

use bytes::Bytes;
use ratoon_api::files::{Chunk, ChunkRef, chunks_of, content_bytes};
use ratoon_model::limits::{REFERENCE_COST_BYTES, SWEEP_ROWS_MAX};
use ratoon_model::proto::internal::v1::{AddChunks, SweepChunks};
use ratoon_model::types::{CollectionId, Name, Purged};

use super::messages::ChunkRow;
use super::{
    chunk, expired_chunks, expired_uploads, just_deleted, list, miscounted, require_chunks,
};
use crate::state::apply::Execution;
use crate::state::error::{RequestError, StateError};
use crate::state::key::Key;
use crate::state::quotas::{FULL_OVERDRAFT, overdraft_for_packs, require_swept};
use crate::state::rows;
use crate::state::stored::Encoded;

/// The ratio of content to list bytes that is free of charge. A list of chunks of the usual size
/// stays within it, and costs nothing. A list that is padded, or references tiny chunks, is charged
/// for its excess.
const CONTENT_BYTES_PER_LIST_BYTE: u64 = 1_024;

impl Execution<'_> {
    /// Fails if a value is a malformed file, or references chunks that the client does not have.
    pub fn require_content(&self, content_type: &str, value: &[u8]) -> Result<(), RequestError> {
        let chunks = chunks_of(content_type, value)?;
        self.work_bytes.update(|bytes| bytes + chunks.len() * REFERENCE_COST_BYTES);
        require_chunks(&self.transaction, self.client.as_deref(), &chunks)
    }

    /// Adds `by`, which may be negative, to the reference count of each chunk. Returns the bytes
    /// that one reference to all of them is charged. `collection` is the collection of the version
    /// that references the chunks, or None if a list references them.
    pub fn count_references(
        &mut self,
        collection: Option<CollectionId>,
        chunks: &[ChunkRef],
        by: i64,
    ) -> Result<u64, StateError> {
        let mut charged_bytes = 0_u64;
        for ChunkRef { digest, .. } in chunks {
            let mut row = self.take_chunk(digest)?.ok_or_else(miscounted)?;
            row.references = row.references.checked_add_signed(by).ok_or_else(miscounted)?;
            row.since_ms = self.time().monotonic_ms;
            row.is_uploaded = false;
            if let Some(id) = collection {
                self.count_use(digest, &mut row, id, by)?;
            }
            self.put_chunk(digest, &row);
            charged_bytes = charged_bytes.saturating_add(row.charged_bytes());
        }
        Ok(charged_bytes)
    }

    /// Reads the row of a chunk, and removes it from the queue until `put_chunk`.
    pub(super) fn take_chunk(&mut self, digest: &Bytes) -> Result<Option<ChunkRow>, StateError> {
        let row: Option<ChunkRow> = rows::message(&self.transaction, &Key::Chunk(digest.clone()))?;
        for key in row.iter().flat_map(|row| row.queued(digest)) {
            self.transaction.delete(&key);
        }
        Ok(row)
    }

    /// Like `take_chunk`, for a chunk that existed when a node proposed this entry.
    pub(super) fn take_known_chunk(&mut self, digest: &Bytes) -> Result<ChunkRow, RequestError> {
        let row = self.take_chunk(digest)?.ok_or_else(just_deleted)?;
        if !row.is_visible(&self.transaction, self.client.as_deref())? {
            return Err(just_deleted());
        }
        Ok(row)
    }

    /// Stores the row of a chunk, and queues it if it has no references.
    pub(super) fn put_chunk(&mut self, digest: &Bytes, row: &ChunkRow) {
        for key in row.queued(digest) {
            self.transaction.put_message(&key, &());
        }
        self.transaction.put_message(&Key::Chunk(digest.clone()), row);
    }

    /// Stores the row of a chunk that an upload has sent or relies on. This restarts the time until
    /// its sweep, and lets the clients of `namespace` use it. Call `claim` first.
    pub(super) fn put_uploaded(&mut self, digest: &Bytes, mut row: ChunkRow, namespace: &str) {
        row.since_ms = self.time().monotonic_ms;
        row.is_uploaded = true;
        if let Some(claim) = row.claims.get_mut(namespace) {
            claim.since_ms = row.since_ms;
            claim.is_uploaded = true;
        }
        self.note_namespace(&mut row, namespace);
        self.put_chunk(digest, &row);
    }

    /// Applies an entry that may have a new pack, chunks that the cluster has already, and lists.
    pub(super) fn add_chunks(&mut self, add: &AddChunks) -> Result<(), RequestError> {
        // A command that replaces packs comes from the leader, and has no namespace.
        let is_upload = add.replaces.is_empty();
        if is_upload {
            let namespace = Name::parse("namespace", &add.namespace)?;
            let adds_content = add.pack.is_some() || !add.lists.is_empty();
            if adds_content && self.has_accounts() {
                require_swept(&self.transaction, &namespace)?;
            }
            if add.pack.is_none() {
                // The content may be paid for already: the lists that complete an S3 upload
                // reference the chunks of its parts.
                self.allow_overdraft(FULL_OVERDRAFT);
            } else if self.has_accounts() {
                self.allow_overdraft(overdraft_for_packs(&self.transaction, &namespace)?);
            }
        }
        self.discard_uploads(&add.discards)?;
        if let Some(pack) = &add.pack {
            self.add_pack(pack, add)?;
        }
        for digest in &add.known {
            let mut row = self.take_known_chunk(digest)?;
            self.claim(&mut row, &add.namespace)?;
            // Only this upload keeps the chunk for the namespace.
            if is_upload && row.wait_of(&add.namespace).is_some() {
                self.charge_upload(&Name::parse("namespace", &add.namespace)?, digest, &row)?;
            }
            self.put_uploaded(digest, row, &add.namespace);
        }
        for bytes in &add.lists {
            self.add_list(bytes, &add.namespace)?;
        }
        self.share_chunks(add)
    }

    /// Stores an uploaded list. A list references its children once, however often it is uploaded.
    fn add_list(&mut self, bytes: &Bytes, namespace: &str) -> Result<(), RequestError> {
        let is_list = true;
        let list = Chunk::new(bytes.clone(), is_list)?;
        let children = list.children();
        let ChunkRef { digest, size, level } = list.reference;
        self.work_bytes.update(|bytes| bytes + children.len() * REFERENCE_COST_BYTES);
        require_chunks(&self.transaction, self.client.as_deref(), &children)?;
        let known = self.take_chunk(&digest)?;
        if known.is_none() {
            self.count_references(None, &children, 1)?;
            self.transaction.put(&Key::ChunkList(digest.clone()), &Encoded(bytes.to_vec()));
        }
        let mut row = match known {
            Some(row) => row,
            None => {
                let excess_bytes = self.excess_of_list(bytes, &children)?;
                ChunkRow { level, excess_bytes, size, ..ChunkRow::default() }
            }
        };
        self.open_list(&mut row, &children, namespace)?;
        let payer = Name::parse("namespace", namespace)?;
        children.iter().try_for_each(|child| self.refund_upload(&payer, &child.digest))?;
        self.charge_upload(&payer, &digest, &row)?;
        self.put_uploaded(&digest, row, namespace);
        Ok(())
    }

    /// The bytes of a new list, and of the lists below it, that the size of their content does not
    /// pay for.
    fn excess_of_list(&self, list: &[u8], children: &[ChunkRef]) -> Result<u64, StateError> {
        let free_bytes = content_bytes(children) / CONTENT_BYTES_PER_LIST_BYTE;
        let mut excess_bytes = (list.len() as u64).saturating_sub(free_bytes);
        for child in children.iter().filter(|child| child.is_list()) {
            let row = chunk(&self.transaction, child)?.ok_or_else(miscounted)?;
            excess_bytes = excess_bytes.saturating_add(row.excess_bytes);
        }
        Ok(excess_bytes)
    }

    /// Deletes a limited number of expired chunks. Deleting a list releases its children.
    pub(super) fn sweep_chunks(&mut self, sweep: SweepChunks) -> Result<(), RequestError> {
        let mut rows = 0;
        // Counts the swept chunks, and the children of the lists among them.
        let mut work = 0;
        for digest in expired_chunks(&self.transaction, sweep, self.time(), SWEEP_ROWS_MAX)? {
            let mut row = self.take_chunk(&digest)?.ok_or_else(miscounted)?;
            let reference = ChunkRef { digest: digest.clone(), size: row.size, level: row.level };
            let children = match reference.is_list() {
                true => list(&self.transaction, &reference)?.children(),
                false => Vec::new(),
            };
            self.end_claims(&mut row, &children, sweep)?;
            if row.has_expired(sweep, self.time()) {
                self.delete_chunk(digest, &row, &children)?;
                rows += 1;
            } else {
                self.put_chunk(&digest, &row);
            }
            work += 1 + children.len();
            if work >= SWEEP_ROWS_MAX {
                break;
            }
        }
        // This comes after the sweep of chunks, so that no chunk outlives its charge.
        let work_left = SWEEP_ROWS_MAX.saturating_sub(work);
        for (namespace, digest) in
            expired_uploads(&self.transaction, sweep, self.time(), work_left)?
        {
            self.refund_upload(&namespace, &digest)?;
            work += 1;
        }
        self.purged = Purged { rows, bytes: 0, done: work < SWEEP_ROWS_MAX };
        Ok(())
    }

    fn delete_chunk(
        &mut self,
        digest: Bytes,
        row: &ChunkRow,
        children: &[ChunkRef],
    ) -> Result<(), StateError> {
        if row.level == 0 {
            self.leave_pack(row)?;
        } else {
            self.count_references(None, children, -1)?;
            self.transaction.delete(&Key::ChunkList(digest.clone()));
        }
        self.transaction.delete(&Key::Chunk(digest));
        Ok(())
    }
}
