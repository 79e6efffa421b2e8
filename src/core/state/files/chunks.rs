//! Adds the rows of chunks, counts their references, and sweeps those that have had none for long enough.
//!
//! A file is a record whose value names *chunks* of content by their digests. A *list* is a chunk that
//! names other chunks; its level is above 0. All other chunks are stored in *packs*, outside the state:
//! either on nodes, the pack's *holders*, or in an object *store*.
//!
//! Records and lists *reference* chunks. A chunk without references waits in a *queue*, ordered by time,
//! until a *sweep* deletes it.

use bytes::Bytes;

use crate::codec::stored::Encoded;
use crate::limits::{CHUNK_NAMESPACES_MAX, REFERENCE_COST_BYTES, SWEEP_ROWS_MAX};
use crate::proto::internal::v1::{AddChunks, ChunkRow, SweepChunks};
use crate::types::{Name, Reply};
use ratoon_api::files::{Chunk, ChunkRef, chunks_of};

use super::{expired_chunks, list, miscounted, require_chunks, too_late};
use crate::state::apply::Execution;
use crate::state::error::{RequestError, StateError};
use crate::state::key::Key;
use crate::state::rows;

impl Execution<'_> {
    /// Fails if a value is a malformed file, or names chunks that the client does not have.
    pub fn require_content(&self, content_type: &str, value: &[u8]) -> Result<(), RequestError> {
        let chunks = chunks_of(content_type, value)?;
        self.work_bytes.update(|bytes| bytes + chunks.len() * REFERENCE_COST_BYTES);
        require_chunks(&self.transaction, self.client.as_deref(), &chunks)
    }

    pub fn count_references(&mut self, chunks: &[ChunkRef], by: i64) -> Result<(), StateError> {
        for ChunkRef { digest, .. } in chunks {
            let mut row = self.take_chunk(digest)?.ok_or_else(miscounted)?;
            row.references = row.references.checked_add_signed(by).ok_or_else(miscounted)?;
            row.since_ms = self.time().monotonic_ms;
            row.is_uploaded = false;
            self.put_chunk(digest, &row);
        }
        Ok(())
    }

    /// Reads the row of a chunk, and removes it from the queue until `put_chunk`.
    pub(super) fn take_chunk(&mut self, digest: &Bytes) -> Result<Option<ChunkRow>, StateError> {
        let row: Option<ChunkRow> = rows::message(&self.transaction, &Key::Chunk(digest.clone()))?;
        if let Some(key) = row.as_ref().and_then(|row| row.queued(digest)) {
            self.transaction.delete(&key);
        }
        Ok(row)
    }

    pub(super) fn put_chunk(&mut self, digest: &Bytes, row: &ChunkRow) {
        if let Some(key) = row.queued(digest) {
            self.transaction.put_message(&key, &());
        }
        self.transaction.put_message(&Key::Chunk(digest.clone()), row);
    }

    /// Restarts the time for which an upload may add a reference, and shows the chunk to its namespace.
    pub(super) fn put_uploaded(&mut self, digest: &Bytes, mut row: ChunkRow, namespace: &str) {
        row.since_ms = self.time().monotonic_ms;
        row.is_uploaded = true;
        row.namespaces.retain(|known| known != namespace);
        row.namespaces.insert(0, namespace.to_owned());
        row.namespaces.truncate(CHUNK_NAMESPACES_MAX);
        self.put_chunk(digest, &row);
    }

    pub(super) fn add_chunks(&mut self, add: &AddChunks) -> Result<(), RequestError> {
        // A command that replaces packs comes from the leader, and has no namespace.
        let is_upload = add.replaces.is_empty();
        if is_upload {
            Name::parse("namespace", &add.namespace)?;
        }
        if let Some(pack) = &add.pack {
            self.add_pack(pack, add)?;
        }
        for digest in &add.known {
            let row = self
                .take_chunk(digest)?
                .ok_or_else(|| too_late("a chunk has just been deleted"))?;
            self.put_uploaded(digest, row, &add.namespace);
        }
        for bytes in &add.lists {
            self.add_list(bytes, &add.namespace)?;
        }
        Ok(())
    }

    /// A list references its children once, however often it is uploaded.
    fn add_list(&mut self, bytes: &Bytes, namespace: &str) -> Result<(), RequestError> {
        let list = Chunk::new(bytes.clone(), true)?;
        let children = list.children();
        let ChunkRef { digest, size, level } = list.reference;
        self.work_bytes.update(|bytes| bytes + children.len() * REFERENCE_COST_BYTES);
        require_chunks(&self.transaction, self.client.as_deref(), &children)?;
        let known = self.take_chunk(&digest)?;
        if known.is_none() {
            self.count_references(&children, 1)?;
            self.transaction.put(&Key::ChunkList(digest.clone()), &Encoded(bytes.to_vec()));
        }
        let row = known.unwrap_or(ChunkRow { size, level, ..ChunkRow::default() });
        self.put_uploaded(&digest, row, namespace);
        Ok(())
    }

    pub(super) fn sweep_chunks(&mut self, sweep: SweepChunks) -> Result<Reply, RequestError> {
        let mut rows = 0;
        // Counts the deleted chunks, and the children of the deleted lists.
        let mut work = 0;
        for digest in expired_chunks(&self.transaction, sweep, self.time(), SWEEP_ROWS_MAX)? {
            let row = self.take_chunk(&digest)?.ok_or_else(miscounted)?;
            if row.level == 0 {
                self.leave_pack(&row)?;
            } else {
                let reference =
                    ChunkRef { digest: digest.clone(), size: row.size, level: row.level };
                let children = list(&self.transaction, &reference)?.children();
                self.count_references(&children, -1)?;
                self.transaction.delete(&Key::ChunkList(digest.clone()));
                work += children.len();
            }
            self.transaction.delete(&Key::Chunk(digest));
            rows += 1;
            work += 1;
            if work >= SWEEP_ROWS_MAX {
                break;
            }
        }
        Ok(Reply::Purged { rows, bytes: 0, done: work < SWEEP_ROWS_MAX })
    }
}
