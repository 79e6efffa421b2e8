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
use ratoon_model::proto::v1::FileStorage;
use ratoon_model::types::{ClusterTime, Code, Digest, Failure, Name, Node, NodeId};
use ratoon_store::cluster::membership::node_not_found;
use ratoon_store::cluster::tokens;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::Epoch;

use super::chunks::{put_chunk, put_uploaded, take_chunk};
use super::claims::claim_of;
use super::journal::note_pack_change;
use super::messages::{ChunkRow, PackRow};
use super::uploads::charge_upload;
use super::{is_quorum, is_reusable, miscounted, pack, pack_of, storage, too_late};
use crate::tables::{FILE_STORAGE, FILE_STORES, PACKS};

/// What a node says about its copy of a pack.
#[derive(Clone, Copy)]
enum Report {
    Held,
    /// It lacks the pack, and could not fetch it yet.
    Lost,
    /// No location has an intact copy.
    Corrupt,
}

/// Adds the row of a pack, and decides for each of its chunks whether it now belongs to this
/// pack.
pub(super) fn add_pack(
    tx: &mut Transaction<'_>,
    new: &NewPack,
    add: &AddChunks,
) -> Result<(), RequestError> {
    let id = PackId {
        deadline: ClusterTime::from_millis(new.deadline_ms),
        digest: Digest::of(&new.index),
    };
    let saved_bytes = |index: &[Extent]| index.iter().map(Extent::saved_bytes).sum::<u64>();
    let index = parse_index(&new.index)
        .ok_or_else(|| Failure::new(Code::InvalidArgument, "the index of a pack is malformed"))?;

    // After the deadline, nodes delete a pack that no row references.
    if id.deadline < tx.time().monotonic {
        return Err(too_late("storing the content has taken too long"));
    }
    if new.store.is_empty() && !is_quorum(&tx.state.conf_state.voters, &new.holders) {
        return Err(too_late("the voters have changed while the content was stored"));
    }

    let mut row = pack(tx, id)?.unwrap_or_else(|| PackRow {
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
        let mut known = take_chunk(tx, &digest)?;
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
                old.pack != pack_id && is_same_content && prefers_new_pack(tx, old, new, add)?
            }
        };

        if joins_pack && let Some(old) = &known {
            leave_pack(tx, old)?;
        }
        let mut chunk = known.unwrap_or_else(|| ChunkRow { size, ..ChunkRow::default() });
        if joins_pack {
            chunk.pack = pack_id.clone();
            chunk.offset = offset;
            chunk.saved_bytes = size - length;
            row.live_bytes += length;
        }

        if is_upload {
            claim_of(tx, &mut chunk, &add.namespace)?;
            charge_upload(tx, &Name::parse("namespace", &add.namespace)?, &digest, &chunk)?;
            put_uploaded(tx, &digest, chunk, &add.namespace);
        } else {
            put_chunk(tx, &digest, &chunk);
        }
    }

    Ok(put_pack(tx, id, row)?)
}

/// Whether a chunk that belongs to another pack moves to the new one.
fn prefers_new_pack(
    tx: &Transaction<'_>,
    chunk: &ChunkRow,
    new: &NewPack,
    add: &AddChunks,
) -> Result<bool, StateError> {
    let is_upload = add.replaces.is_empty();
    if is_upload {
        Ok(!is_reusable(tx, chunk, &new.store)?)
    } else {
        Ok(add.replaces.contains(&chunk.pack))
    }
}

/// Subtracts a chunk from the live bytes of the pack that it has belonged to.
pub(super) fn leave_pack(tx: &mut Transaction<'_>, chunk: &ChunkRow) -> Result<(), StateError> {
    let (id, mut row) = pack_of(tx, chunk)?;
    row.live_bytes = row.live_bytes.checked_sub(chunk.stored_bytes()).ok_or_else(miscounted)?;
    put_pack(tx, id, row)
}

/// Stores the row of a pack, or deletes it if no chunk is left, and updates the cluster's totals.
fn put_pack(tx: &mut Transaction<'_>, id: PackId, mut row: PackRow) -> Result<(), StateError> {
    let mut totals = storage(tx)?;
    if let Some(old) = pack(tx, id)? {
        old.count_in(&mut totals, -1);
    }
    if row.live_bytes == 0 {
        PACKS.delete(tx, &id);
    } else {
        if row.live_bytes < row.bytes && row.sparse_ms == 0 {
            row.sparse_ms = tx.time().monotonic.as_millis();
        }
        row.holders.retain(|node| tx.state.nodes.contains_key(&NodeId(*node)));
        row.holders.sort_unstable();
        row.holders.dedup();
        row.count_in(&mut totals, 1);
        PACKS.put(tx, &id, &row);
    }
    totals.held_packs.retain(|node, _| tx.state.nodes.contains_key(&NodeId(*node)));
    note_pack_change(tx, id, &mut totals);
    FILE_STORAGE.put(tx, &(), &totals);
    Ok(())
}

/// Applies a node's report about the packs that it has fetched, or has failed to fetch.
pub(super) fn hold_packs(tx: &mut Transaction<'_>, hold: &HoldPacks) -> Result<(), RequestError> {
    let reporter = NodeId(hold.node);
    let node = tx.state.nodes.get(&reporter).cloned().ok_or_else(|| node_not_found(reporter))?;
    let reports =
        [(&hold.held, Report::Held), (&hold.lost, Report::Lost), (&hold.corrupt, Report::Corrupt)];
    for (ids, report) in reports {
        for id in ids.iter().filter_map(|id| PackId::from_bytes(id)) {
            note_report(tx, reporter, id, report)?;
        }
    }
    if hold.is_complete {
        // A new node has fetched all packs, and may now become a voter.
        tokens::put_node(tx, Node { lacks_packs: false, ..node });
    }
    Ok(())
}

fn note_report(
    tx: &mut Transaction<'_>,
    reporter: NodeId,
    id: PackId,
    report: Report,
) -> Result<(), StateError> {
    let Some(mut row) = pack(tx, id)? else { return Ok(()) };
    let has_other_holder = row
        .holders
        .iter()
        .any(|holder| *holder != reporter.0 && tx.state.nodes.contains_key(&NodeId(*holder)));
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
    put_pack(tx, id, row)
}

/// Records that a new learner has none of the packs yet.
pub(crate) fn note_lacking_packs(tx: &mut Transaction<'_>, node: NodeId) -> Result<(), StateError> {
    if storage(tx)?.packs > 0
        && let Some(joining) = tx.state.nodes.get(&node)
    {
        tokens::put_node(tx, Node { lacks_packs: true, ..joining.clone() });
    }
    Ok(())
}

/// Gives all packs that are not lost, and not in an object store, to the only node of a new epoch.
pub fn reassign_packs(tx: &mut Transaction<'_>, epoch: &Epoch<'_>) -> Result<(), StateError> {
    let pack_changes = super::storage(tx)?.pack_changes;
    let mut totals = FileStorage { pack_changes, ..FileStorage::default() };
    for (id, mut row) in PACKS.scan().all(tx)? {
        if epoch.leaves_stores {
            row.store.clear();
        }
        row.is_corrupt |= epoch.lost_packs.contains(&id);
        let is_held = row.store.is_empty() && !row.is_corrupt;
        row.holders = Vec::from_iter(is_held.then_some(epoch.node.0));
        row.count_in(&mut totals, 1);
        PACKS.put(tx, &id, &row);
    }

    FILE_STORAGE.put(tx, &(), &totals);
    if epoch.leaves_stores {
        FILE_STORES.delete(tx, &());
    }
    Ok(())
}
