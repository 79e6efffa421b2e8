//! The rows of chunks and packs. Applying an entry never needs the content of a file.
//!
//! The entry that stores or deletes a version of a record also counts its references. A chunk without
//! references waits in a queue until it is swept, and the row of a pack is deleted with its last chunk.

mod read;

use bytes::Bytes;

use super::apply::Execution;
use super::clients::client_not_found;
use super::error::{RequestError, StateError};
use super::key::Key;
use super::membership::node_not_found;
use super::{catalog, rows};
use crate::codec::stored::{Encoded, Record};
use crate::limits::{CHUNK_NAMESPACES_MAX, FILE_STORES_MAX, REFERENCE_COST_BYTES, SWEEP_ROWS_MAX};
use crate::pack::{PackId, parse_index};
use crate::proto::internal::v1::{
    AddChunks, ChunkRow, HoldPacks, NewPack, PackRow, S3Key, SweepChunks,
};
use crate::types::validate_store_url;
use crate::types::{Code, Dependants, Digest, Failure, FileCommand, Name, Node, NodeId, Reply};
use ratoon_api::files::{Chunk, ChunkRef, chunks_of};

pub use read::*;

/// The chunks that a stored row names.
pub(super) fn references(record: &Record<'_>) -> Result<Vec<ChunkRef>, StateError> {
    let Record::Value { content_type, value, .. } = record else { return Ok(Vec::new()) };
    chunks_of(content_type, value).map_err(|failure| StateError::corrupt(failure.message))
}

fn miscounted() -> StateError {
    StateError::corrupt("the references to a chunk or pack are miscounted")
}

fn too_late(problem: &str) -> RequestError {
    Failure::new(Code::Unavailable, problem).hint("send the chunks again").into()
}

impl ChunkRow {
    /// Its place in the queue, if it has no references.
    fn queued(&self, digest: &Bytes) -> Option<Key> {
        let ChunkRow { is_uploaded, since_ms, references, .. } = *self;
        (references == 0).then(|| Key::Unreferenced {
            is_uploaded,
            since_ms,
            digest: digest.clone(),
        })
    }
}

impl Execution<'_> {
    pub fn file_command(&mut self, command: &FileCommand) -> Result<Reply, RequestError> {
        match command {
            FileCommand::Add(add) => self.add_chunks(add)?,
            FileCommand::Hold(hold) => self.hold_packs(hold)?,
            FileCommand::Sweep(sweep) => return self.sweep_chunks(*sweep),
            FileCommand::SetStore(set) => {
                let namespace = Name::parse("namespace", &set.namespace)?;
                catalog::require_namespace(&self.transaction, &namespace)?;
                self.set_file_store(&namespace, &set.url)?;
            }
            FileCommand::DropBucket(bucket) => {
                let namespace = Name::parse("namespace", &bucket.namespace)?;
                if self.has_changed(&(&namespace).into(), bucket.empty_at)? {
                    return Err(Failure::new(
                        Code::NamespaceNotEmpty,
                        format!("{namespace} has just been changed"),
                    )
                    .into());
                }
                for name in super::read::collection_names(&self.transaction, &namespace)? {
                    self.drop_collection(&name, Dependants::Refuse)?;
                }
                self.drop_namespace(&namespace)?;
            }
            FileCommand::SetS3Key(key) => {
                let name = Name::parse("client", &key.client)?;
                let client = self
                    .state
                    .register
                    .clients
                    .get(&name)
                    .ok_or_else(|| client_not_found(&name))?;
                let key = S3Key { client_key: client.key.to_vec().into(), ..key.clone() };
                self.transaction.put_message(&Key::S3Secret(name), &key);
            }
        }
        Ok(Reply::Done)
    }

    pub fn set_file_store(&mut self, namespace: &Name, url: &str) -> Result<(), RequestError> {
        let mut stores = stores(&self.transaction)?;
        if stores.current.remove(namespace.as_str()).is_none() && url.is_empty() {
            return Ok(());
        }
        if !url.is_empty() {
            validate_store_url(url)?;
            stores.current.insert(namespace.to_string(), url.to_owned());
            stores.used.retain(|used| used != url);
            stores.used.push(url.to_owned());
        }
        if stores.used.len().max(stores.current.len()) > FILE_STORES_MAX {
            return Err(
                super::collections::limit_reached("object stores", FILE_STORES_MAX as u64).into()
            );
        }
        self.transaction.put_message(&Key::FileStores, &stores);
        Ok(())
    }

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
            (row.since_ms, row.is_uploaded) = (self.time().monotonic_ms, false);
            self.put_chunk(digest, &row);
        }
        Ok(())
    }

    /// Reads the row of a chunk, and removes it from the queue until `put_chunk`.
    fn take_chunk(&mut self, digest: &Bytes) -> Result<Option<ChunkRow>, StateError> {
        let row: Option<ChunkRow> = rows::message(&self.transaction, &Key::Chunk(digest.clone()))?;
        row.iter().flat_map(|row| row.queued(digest)).for_each(|key| self.transaction.delete(&key));
        Ok(row)
    }

    fn put_chunk(&mut self, digest: &Bytes, row: &ChunkRow) {
        row.queued(digest).iter().for_each(|key| self.transaction.put_message(key, &()));
        self.transaction.put_message(&Key::Chunk(digest.clone()), row);
    }

    fn put_uploaded(&mut self, digest: &Bytes, mut row: ChunkRow, namespace: &str) {
        (row.since_ms, row.is_uploaded) = (self.time().monotonic_ms, true);
        row.namespaces.retain(|known| known != namespace);
        row.namespaces.insert(0, namespace.to_owned());
        row.namespaces.truncate(CHUNK_NAMESPACES_MAX);
        self.put_chunk(digest, &row);
    }

    fn add_chunks(&mut self, add: &AddChunks) -> Result<(), RequestError> {
        if add.replaces.is_empty() {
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
            let list = Chunk::new(bytes.clone(), true)?;
            let (children, ChunkRef { digest, size, level }) = (list.children(), list.reference);
            self.work_bytes.update(|bytes| bytes + children.len() * REFERENCE_COST_BYTES);
            require_chunks(&self.transaction, self.client.as_deref(), &children)?;
            let known = self.take_chunk(&digest)?;
            if known.is_none() {
                self.count_references(&children, 1)?;
                self.transaction.put(&Key::ChunkList(digest.clone()), &Encoded(bytes.to_vec()));
            }
            self.put_uploaded(
                &digest,
                known.unwrap_or(ChunkRow { size, level, ..ChunkRow::default() }),
                &add.namespace,
            );
        }
        Ok(())
    }

    fn add_pack(&mut self, new: &NewPack, add: &AddChunks) -> Result<(), RequestError> {
        let id = PackId { deadline_ms: new.deadline_ms, digest: Digest::of(&new.index) };
        let index = parse_index(&new.index).ok_or_else(|| {
            Failure::new(Code::InvalidArgument, "the index of a pack is malformed")
        })?;
        if id.deadline_ms < self.time().monotonic_ms {
            return Err(too_late("storing the content has taken too long"));
        }
        if new.store.is_empty() && !is_majority(&self.state.conf_state.voters, &new.holders) {
            return Err(too_late("the voters have changed while the content was stored"));
        }
        let mut row = pack(&self.transaction, id)?.unwrap_or_else(|| PackRow {
            chunks: index.len() as u32,
            bytes: index.iter().map(|(_, chunk)| chunk.size).sum(),
            holders: new.holders.clone(),
            store: new.store.clone(),
            ..PackRow::default()
        });
        let (pack, is_upload) = (id.to_bytes(), add.replaces.is_empty());
        for (offset, ChunkRef { digest, size, .. }) in index {
            let (mut chunk, moves) = match self.take_chunk(&digest)? {
                None if is_upload => (ChunkRow { size, ..ChunkRow::default() }, true),
                None => continue,
                Some(old) if old.pack == pack || (old.level, old.size) != (0, size) => (old, false),
                Some(old) => {
                    let moves = add.replaces.contains(&old.pack)
                        || (is_upload && !is_reusable(&self.transaction, &old, &new.store)?);
                    if moves {
                        self.leave_pack(&old)?;
                    }
                    (old, moves)
                }
            };
            if moves {
                (chunk.pack, chunk.offset) = (pack.clone(), offset);
                row.live_bytes += size;
            }
            match is_upload {
                true => self.put_uploaded(&digest, chunk, &add.namespace),
                false => self.put_chunk(&digest, &chunk),
            }
        }
        Ok(self.put_pack(id, row)?)
    }

    fn leave_pack(&mut self, chunk: &ChunkRow) -> Result<(), StateError> {
        let (id, mut row) = pack_of(&self.transaction, chunk)?;
        row.live_bytes = row.live_bytes.checked_sub(chunk.size).ok_or_else(miscounted)?;
        self.put_pack(id, row)
    }

    /// Deletes the row if no chunk is left.
    fn put_pack(&mut self, id: PackId, mut row: PackRow) -> Result<(), StateError> {
        let mut totals = storage(&self.transaction)?;
        pack(&self.transaction, id)?.iter().for_each(|old| old.count_in(&mut totals, -1));
        if row.live_bytes == 0 {
            self.transaction.delete(&Key::Pack(id));
        } else {
            if row.live_bytes < row.bytes && row.sparse_ms == 0 {
                row.sparse_ms = self.time().monotonic_ms;
            }
            row.holders.retain(|node| self.state.nodes.contains_key(&NodeId(*node)));
            row.holders.sort_unstable();
            row.holders.dedup();
            row.count_in(&mut totals, 1);
            self.transaction.put_message(&Key::Pack(id), &row);
        }
        totals.held_packs.retain(|node, _| self.state.nodes.contains_key(&NodeId(*node)));
        totals.changed_index = self.index();
        self.transaction.put_message(&Key::FileStorage, &totals);
        Ok(())
    }

    fn hold_packs(&mut self, hold: &HoldPacks) -> Result<(), RequestError> {
        let node = self
            .state
            .nodes
            .get(&NodeId(hold.node))
            .cloned()
            .ok_or_else(|| node_not_found(NodeId(hold.node)))?;
        for (ids, is_held, is_damaged) in
            [(&hold.held, true, false), (&hold.lost, false, false), (&hold.damaged, false, true)]
        {
            for id in ids.iter().filter_map(|id| PackId::from_bytes(id)) {
                let Some(mut row) = pack(&self.transaction, id)? else { continue };
                // A failed read does not prove that the last copy is gone.
                if is_damaged
                    || row
                        .holders
                        .iter()
                        .any(|it| *it != hold.node && self.state.nodes.contains_key(&NodeId(*it)))
                {
                    row.holders.retain(|holder| *holder != hold.node);
                }
                row.holders.extend((is_held && row.store.is_empty()).then_some(hold.node));
                row.is_damaged = is_damaged || (row.is_damaged && !is_held);
                self.put_pack(id, row)?;
            }
        }
        if hold.is_complete {
            self.put_node(Node { lacks_packs: false, ..node });
        }
        Ok(())
    }

    fn sweep_chunks(&mut self, sweep: SweepChunks) -> Result<Reply, RequestError> {
        let (mut rows, mut work) = (0, 0);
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
            (rows, work) = (rows + 1, work + 1);
            if work >= SWEEP_ROWS_MAX {
                break;
            }
        }
        Ok(Reply::Purged { rows, bytes: 0, done: work < SWEEP_ROWS_MAX })
    }
}
