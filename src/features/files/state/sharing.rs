//! Lets a client use the chunks that it finds in records and lists.
//!
//! A clone or a rename brings files into a namespace without touching their chunks. So the first reader there
//! needs an entry that *shares* the chunks of the record, and one that *opens* each list. The node plans them.
//!
//! These entries tie a claim (`claims.rs`) to the collection or list in which the chunk was found. Unlike an
//! upload, they charge nothing and renew nothing, so a reader cannot keep deleted content.

use std::collections::BTreeMap;

use bytes::Bytes;
use ratoon_api::files::{Chunk, ChunkRef};
use ratoon_model::kv::View;
use ratoon_model::limits::REFERENCE_COST_BYTES;
use ratoon_model::proto::internal::v1::{AddChunks, SharedChunk};
use ratoon_model::types::{CollectionId, Index, Name, RegisteredClient};
use ratoon_store::catalog;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::tables::{COLLECTIONS, LAYERS};
use ratoon_store::transaction::Transaction;

use super::chunks::{put_chunk, take_known_chunk};
use super::claims::{self, open_list};
use super::messages::{ChunkRow, ChunkUse};
use super::{chunk, just_deleted, list};
use crate::tables::{CHUNK_USES, ChunkDigest};

/// The collections that a namespace reads through, each with the last index that it sees there.
type Sources = BTreeMap<CollectionId, Index>;

/// The entry that a client needs for chunks that it has found in records of a namespace, if any.
pub fn plan_sharing(
    view: &dyn View,
    client: &RegisteredClient,
    namespace: &Name,
    chunks: &[ChunkRef],
) -> Result<Option<AddChunks>, StateError> {
    let unheld = unheld(view, client, chunks)?;
    if unheld.is_empty() {
        return Ok(None);
    }
    let sources = sources(view, namespace)?;
    let mut add = AddChunks { namespace: namespace.to_string(), ..AddChunks::default() };
    for (digest, row) in unheld {
        let collection_id = find_use(view, &sources, &digest)?;
        if collection_id.is_none() && row.is_visible(view, Some(client))? {
            continue;
        }
        add.shared.push(SharedChunk { digest, collection_id: collection_id.map(|id| id.0) });
    }
    let is_needed = !add.shared.is_empty();
    Ok(is_needed.then_some(add))
}

/// The entry that a client needs for the children of a list that it has read, if any.
pub fn plan_opening(
    view: &dyn View,
    client: &RegisteredClient,
    namespace: &Name,
    list: &Chunk,
) -> Result<Option<AddChunks>, StateError> {
    let children = list.children();
    if unheld(view, client, &children)?.is_empty() {
        return Ok(None);
    }
    let Some(row) = chunk(view, &list.reference)? else { return Ok(None) };
    // The client may have the list through another namespace than the one that it has named.
    let readable = row.namespaces_of(view, client)?.into_iter();
    let best =
        readable.min_by_key(|name| (row.wait_of(name.as_str()).is_some(), name != namespace));
    Ok(best.map(|namespace| AddChunks {
        namespace: namespace.to_string(),
        opened: vec![list.reference.digest.clone()],
        ..AddChunks::default()
    }))
}

/// The chunks that a client does not have, or may soon lose.
fn unheld(
    view: &dyn View,
    client: &RegisteredClient,
    chunks: &[ChunkRef],
) -> Result<Vec<(Bytes, ChunkRow)>, StateError> {
    let mut unheld = Vec::new();
    if client.grants.admin {
        return Ok(unheld);
    }
    for wanted in chunks {
        let Some(row) = chunk(view, wanted)? else { continue };
        let readable = row.namespaces_of(view, client)?;
        if readable.iter().all(|name| row.wait_of(name.as_str()).is_some()) {
            unheld.push((wanted.digest.clone(), row));
        }
    }
    Ok(unheld)
}

fn sources(view: &dyn View, namespace: &Name) -> Result<Sources, StateError> {
    let mut sources = Sources::new();
    for row in COLLECTIONS.with_prefix(namespace).rows(view) {
        let (_, entry) = row?;
        sources.insert(entry.collection_id, Index::MAX);
        for id in catalog::layers_of(view, entry.collection_id)? {
            let Some(layer) = LAYERS.get(view, &id)? else { continue };
            for below in layer.below {
                if let Some(source) = LAYERS.get(view, &below.layer)? {
                    let last_seen = sources.entry(source.collection_id).or_default();
                    *last_seen = below.max_version.max(*last_seen);
                }
            }
        }
    }
    Ok(sources)
}

/// The youngest source that uses a chunk. A use that began after the clone comes last, because it
/// would reveal a later write. Yet it can be the only use: a materialization copies old versions
/// late.
fn find_use(
    view: &dyn View,
    sources: &Sources,
    digest: &Bytes,
) -> Result<Option<CollectionId>, StateError> {
    let mut best = None;
    for row in CHUNK_USES.of(&ChunkDigest(digest.clone())).rows(view) {
        let (id, encoded) = row?;
        if let Some(last_seen) = sources.get(&id) {
            let used: ChunkUse = encoded;
            let is_seen = used.since_index <= *last_seen;
            best = best.max(Some((is_seen, id)));
        }
    }
    Ok(best.map(|(_, id)| id))
}

pub(super) fn share_chunks(tx: &mut Transaction<'_>, add: &AddChunks) -> Result<(), RequestError> {
    for shared in &add.shared {
        share_chunk(tx, shared, &add.namespace)?;
    }
    for digest in &add.opened {
        let mut row = take_known_chunk(tx, digest)?;
        if !row.is_in(tx, &add.namespace)? {
            return Err(just_deleted());
        }
        let reference = ChunkRef { digest: digest.clone(), size: row.size, level: row.level };
        let children = list(tx, &reference)?.children();
        tx.work_bytes.add(children.len() * REFERENCE_COST_BYTES);
        open_list(tx, &mut row, &children, &add.namespace)?;
        put_chunk(tx, digest, &row);
    }
    Ok(())
}

/// Gives a namespace a claim on a chunk that it has found in a record. If that version of the
/// record has been removed since it was read, a new claim lasts only for the grace period.
fn share_chunk(
    tx: &mut Transaction<'_>,
    shared: &SharedChunk,
    namespace: &str,
) -> Result<(), RequestError> {
    let SharedChunk { digest, collection_id } = shared;
    let mut row = take_known_chunk(tx, digest)?;
    let claim = claims::claim_of(tx, &mut row, namespace)?;
    if let Some(id) = collection_id.map(CollectionId) {
        let key = (ChunkDigest(digest.clone()), id);
        if CHUNK_USES.get(tx, &key)?.is_some() {
            claim.hold_by(id);
        }
    }
    put_chunk(tx, digest, &row);
    Ok(())
}
