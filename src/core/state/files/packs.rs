//! Applies the entries that add packs, and those in which nodes report their copies.
//!
//! A *pack* is an immutable file of *chunks*, the pieces of file content. It is kept either on
//! nodes, its *holders*, or in an object *store*; an empty `store` means the nodes. Its *index*
//! lists its chunks.
//!
//! Several packs may contain the same chunk, but the chunk's row names only one: the pack that it
//! *belongs* to. The *live bytes* of a pack are the bytes of the chunks that belong to it. A pack
//! that also has other bytes is *sparse*.
//!
//! A new pack comes either from an upload, or from the leader, which rewrites sparse packs and
//! lists them in `replaces`.

use ratoon_api::files::ChunkRef;
use ratoon_model::pack::{Extent, PackId, parse_index};
use ratoon_model::proto::internal::v1::{AddChunks, HoldPacks, NewPack};
use ratoon_model::types::{Code, Digest, Failure, Name, Node, NodeId};

use super::messages::{ChunkRow, PackRow};
use super::{is_quorum, is_reusable, miscounted, pack, pack_of, storage, too_late};
use crate::state::apply::Execution;
use crate::state::error::{RequestError, StateError};
use crate::state::key::Key;
use crate::state::membership::node_not_found;

/// What a node says about its copy of a pack.
#[derive(Clone, Copy)]
enum Report {
    Held,
    /// It lacks the pack, and could not fetch it yet.
    Lost,
    /// No location has an intact copy.
    Corrupt,
}

impl Execution<'_> {
    /// Adds the row of a pack, and decides for each of its chunks whether it now belongs to this
    /// pack.
    pub(super) fn add_pack(&mut self, new: &NewPack, add: &AddChunks) -> Result<(), RequestError> {
        let id = PackId { deadline_ms: new.deadline_ms, digest: Digest::of(&new.index) };
        let saved_bytes = |index: &[Extent]| index.iter().map(Extent::saved_bytes).sum::<u64>();
        let index = parse_index(&new.index).ok_or_else(|| {
            Failure::new(Code::InvalidArgument, "the index of a pack is malformed")
        })?;
        // After the deadline, nodes delete a pack that no row references.
        if id.deadline_ms < self.time().monotonic_ms {
            return Err(too_late("storing the content has taken too long"));
        }
        if new.store.is_empty() && !is_quorum(&self.state.conf_state.voters, &new.holders) {
            return Err(too_late("the voters have changed while the content was stored"));
        }
        let mut row = pack(&self.transaction, id)?.unwrap_or_else(|| PackRow {
            chunks: index.len() as u32,
            bytes: index.iter().map(|extent| extent.length).sum(),
            saved_bytes: saved_bytes(&index),
            holders: new.holders.clone(),
            store: new.store.clone(),
            ..PackRow::default()
        });
        let pack_id = id.to_bytes();
        let is_upload = add.replaces.is_empty();
        for Extent { chunk: ChunkRef { digest, size, .. }, offset, length } in index {
            let mut known = self.take_chunk(&digest)?;
            if is_upload && let Some(old) = &mut known {
                old.is_duplicate |= !old.namespaces.contains(&add.namespace);
            }
            let joins_pack = match &known {
                None if is_upload => true,
                // The chunk was deleted while the leader rewrote its pack, and must not be
                // resurrected.
                None => continue,
                Some(old) => {
                    let is_same_content = old.level == 0 && old.size == size;
                    old.pack != pack_id
                        && is_same_content
                        && self.prefers_new_pack(old, new, add)?
                }
            };
            if joins_pack && let Some(old) = &known {
                self.leave_pack(old)?;
            }
            let mut chunk = known.unwrap_or_else(|| ChunkRow { size, ..ChunkRow::default() });
            if joins_pack {
                chunk.pack = pack_id.clone();
                chunk.offset = offset;
                chunk.saved_bytes = size - length;
                row.live_bytes += length;
            }
            if is_upload {
                self.claim(&mut chunk, &add.namespace)?;
                self.charge_upload(&Name::parse("namespace", &add.namespace)?, &digest, &chunk)?;
                self.put_uploaded(&digest, chunk, &add.namespace);
            } else {
                self.put_chunk(&digest, &chunk);
            }
        }
        Ok(self.put_pack(id, row)?)
    }

    /// Whether a chunk that belongs to another pack moves to the new one.
    fn prefers_new_pack(
        &self,
        chunk: &ChunkRow,
        new: &NewPack,
        add: &AddChunks,
    ) -> Result<bool, StateError> {
        let is_upload = add.replaces.is_empty();
        if is_upload {
            Ok(!is_reusable(&self.transaction, chunk, &new.store)?)
        } else {
            Ok(add.replaces.contains(&chunk.pack))
        }
    }

    /// Subtracts a chunk from the live bytes of the pack that it has belonged to.
    pub(super) fn leave_pack(&mut self, chunk: &ChunkRow) -> Result<(), StateError> {
        let (id, mut row) = pack_of(&self.transaction, chunk)?;
        row.live_bytes = row.live_bytes.checked_sub(chunk.stored_bytes()).ok_or_else(miscounted)?;
        self.put_pack(id, row)
    }

    /// Stores the row of a pack, or deletes it if no chunk is left, and updates the cluster's totals.
    fn put_pack(&mut self, id: PackId, mut row: PackRow) -> Result<(), StateError> {
        let mut totals = storage(&self.transaction)?;
        if let Some(old) = pack(&self.transaction, id)? {
            old.count_in(&mut totals, -1);
        }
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
        self.note_pack_change(id, &mut totals);
        self.transaction.put_message(&Key::FileStorage, &totals);
        Ok(())
    }

    /// Applies a node's report about the packs that it has fetched, or has failed to fetch.
    pub(super) fn hold_packs(&mut self, hold: &HoldPacks) -> Result<(), RequestError> {
        let reporter = NodeId(hold.node);
        let node =
            self.state.nodes.get(&reporter).cloned().ok_or_else(|| node_not_found(reporter))?;
        let reports = [
            (&hold.held, Report::Held),
            (&hold.lost, Report::Lost),
            (&hold.corrupt, Report::Corrupt),
        ];
        for (ids, report) in reports {
            for id in ids.iter().filter_map(|id| PackId::from_bytes(id)) {
                self.note_report(reporter, id, report)?;
            }
        }
        if hold.is_complete {
            // A new node has fetched all packs, and may now become a voter.
            self.put_node(Node { lacks_packs: false, ..node });
        }
        Ok(())
    }

    fn note_report(
        &mut self,
        reporter: NodeId,
        id: PackId,
        report: Report,
    ) -> Result<(), StateError> {
        let Some(mut row) = pack(&self.transaction, id)? else { return Ok(()) };
        let has_other_holder = row
            .holders
            .iter()
            .any(|holder| *holder != reporter.0 && self.state.nodes.contains_key(&NodeId(*holder)));
        match report {
            Report::Held => {
                if has_other_holder {
                    row.holders.retain(|holder| *holder != reporter.0);
                }
                if row.store.is_empty() {
                    row.holders.push(reporter.0);
                }
                row.is_corrupt = false;
            }
            Report::Lost if has_other_holder => row.holders.retain(|holder| *holder != reporter.0),
            // A failed read does not prove that the last copy is gone.
            Report::Lost => {}
            Report::Corrupt => {
                row.holders.retain(|holder| *holder != reporter.0);
                row.is_corrupt = true;
            }
        }
        self.put_pack(id, row)
    }
}
