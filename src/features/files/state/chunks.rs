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
use ratoon_quotas::{overdraft_for_packs, require_swept};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::stored::Encoded;
use ratoon_store::transaction::{FULL_OVERDRAFT, Transaction};

use super::claims::{claim_of, count_use, end_claims, note_namespace, open_list};
use super::messages::ChunkRow;
use super::packs::{add_pack, leave_pack};
use super::sharing::share_chunks;
use super::uploads::{charge_upload, discard_uploads, refund_upload};
use super::{
    chunk, expired_chunks, expired_uploads, just_deleted, list, miscounted, require_chunks,
};
use crate::tables::{CHUNK_LISTS, CHUNKS, Deleted, UNREFERENCED};

/// The ratio of content to list bytes that is free of charge. A list of chunks of the usual size
/// stays within it, and costs nothing. A list that is padded, or references tiny chunks, is charged
/// for its excess.
const CONTENT_BYTES_PER_LIST_BYTE: u64 = 1_024;

/// Fails if a value is a malformed file, or references chunks that the client does not have.
pub fn require_content(
    tx: &Transaction<'_>,
    content_type: &str,
    value: &[u8],
) -> Result<(), RequestError> {
    let chunks = chunks_of(content_type, value)?;
    tx.work_bytes.add(chunks.len() * REFERENCE_COST_BYTES);
    require_chunks(tx, tx.client.as_deref(), &chunks)
}

/// Adds `by`, which may be negative, to the reference count of each chunk. Returns the bytes
/// that one reference to all of them is charged. `collection` is the collection of the version
/// that references the chunks, or None if a list references them.
pub fn count_references(
    tx: &mut Transaction<'_>,
    collection: Option<CollectionId>,
    chunks: &[ChunkRef],
    by: i64,
) -> Result<u64, StateError> {
    let mut charged_bytes = 0_u64;
    for ChunkRef { digest, .. } in chunks {
        let mut row = take_chunk(tx, digest)?.ok_or_else(miscounted)?;
        row.references = row.references.checked_add_signed(by).ok_or_else(miscounted)?;
        row.since_ms = tx.time().monotonic.as_millis();
        row.is_uploaded = false;
        if let Some(id) = collection {
            count_use(tx, digest, &mut row, id, by)?;
        }
        put_chunk(tx, digest, &row);
        charged_bytes = charged_bytes.saturating_add(row.charged_bytes());
    }
    Ok(charged_bytes)
}

/// Reads the row of a chunk, and removes it from the queue until `put_chunk`.
pub(super) fn take_chunk(
    tx: &mut Transaction<'_>,
    digest: &Bytes,
) -> Result<Option<ChunkRow>, StateError> {
    let row = CHUNKS.get(tx, digest)?;
    for key in row.iter().flat_map(|row| row.queued(digest)) {
        UNREFERENCED.delete(tx, &key);
    }
    Ok(row)
}

/// Like `take_chunk`, for a chunk that existed when a node proposed this entry.
pub(super) fn take_known_chunk(
    tx: &mut Transaction<'_>,
    digest: &Bytes,
) -> Result<ChunkRow, RequestError> {
    let row = take_chunk(tx, digest)?.ok_or_else(just_deleted)?;
    if !row.is_visible(tx, tx.client.as_deref())? {
        return Err(just_deleted());
    }
    Ok(row)
}

/// Stores the row of a chunk, and queues it if it has no references.
pub fn put_chunk(tx: &mut Transaction<'_>, digest: &Bytes, row: &ChunkRow) {
    for key @ (is_uploaded, ..) in row.queued(digest) {
        let deleted = if is_uploaded { Deleted::default() } else { row.deleted() };
        UNREFERENCED.put(tx, &key, &deleted);
    }
    CHUNKS.put(tx, digest, row);
}

/// Stores the row of a chunk that an upload has sent or relies on. This restarts the time until
/// its sweep, and lets the clients of `namespace` use it. Call `claim` first.
pub(super) fn put_uploaded(
    tx: &mut Transaction<'_>,
    digest: &Bytes,
    mut row: ChunkRow,
    namespace: &str,
) {
    row.since_ms = tx.time().monotonic.as_millis();
    row.is_uploaded = true;
    if let Some(claim) = row.claims.get_mut(namespace) {
        claim.since_ms = row.since_ms;
        claim.is_uploaded = true;
    }
    note_namespace(tx, &mut row, namespace);
    put_chunk(tx, digest, &row);
}

/// Applies an entry that may have a new pack, chunks that the cluster has already, and lists.
pub(super) fn add_chunks(tx: &mut Transaction<'_>, add: &AddChunks) -> Result<(), RequestError> {
    // A command that replaces packs comes from the leader, and has no namespace.
    let is_upload = add.replaces.is_empty();
    if is_upload {
        let namespace = Name::parse("namespace", &add.namespace)?;
        let adds_content = add.pack.is_some() || !add.lists.is_empty();
        if adds_content && tx.has_accounts() {
            require_swept(tx, &namespace)?;
        }
        if add.pack.is_none() {
            // The content may be paid for already: the lists that complete an S3 upload
            // reference the chunks of its parts.
            tx.allow_overdraft(FULL_OVERDRAFT);
        } else if tx.has_accounts() {
            tx.allow_overdraft(overdraft_for_packs(tx, &namespace)?);
        }
    }

    discard_uploads(tx, &add.discards)?;
    if let Some(pack) = &add.pack {
        add_pack(tx, pack, add)?;
    }

    for digest in &add.known {
        let mut row = take_known_chunk(tx, digest)?;
        claim_of(tx, &mut row, &add.namespace)?;
        // Only this upload keeps the chunk for the namespace.
        if is_upload && row.wait_of(&add.namespace).is_some() {
            charge_upload(tx, &Name::parse("namespace", &add.namespace)?, digest, &row)?;
        }
        put_uploaded(tx, digest, row, &add.namespace);
    }

    for bytes in &add.lists {
        add_list(tx, bytes, &add.namespace)?;
    }
    share_chunks(tx, add)
}

/// Stores an uploaded list. A list references its children once, however often it is uploaded.
fn add_list(tx: &mut Transaction<'_>, bytes: &Bytes, namespace: &str) -> Result<(), RequestError> {
    let is_list = true;
    let list = Chunk::new(bytes.clone(), is_list)?;
    let children = list.children();
    let ChunkRef { digest, size, level } = list.reference;
    tx.work_bytes.add(children.len() * REFERENCE_COST_BYTES);
    require_chunks(tx, tx.client.as_deref(), &children)?;
    let known = take_chunk(tx, &digest)?;
    if known.is_none() {
        count_references(tx, None, &children, 1)?;
        CHUNK_LISTS.put(tx, &digest, &Encoded(bytes.to_vec()));
    }
    let mut row = match known {
        Some(row) => row,
        None => {
            let excess_bytes = excess_of_list(tx, bytes, &children)?;
            ChunkRow { level, excess_bytes, size, ..ChunkRow::default() }
        }
    };
    open_list(tx, &mut row, &children, namespace)?;
    let payer = Name::parse("namespace", namespace)?;
    children.iter().try_for_each(|child| refund_upload(tx, &payer, &child.digest))?;
    charge_upload(tx, &payer, &digest, &row)?;
    put_uploaded(tx, &digest, row, namespace);
    Ok(())
}

/// The bytes of a new list, and of the lists below it, that the size of their content does not
/// pay for.
fn excess_of_list(
    tx: &Transaction<'_>,
    list: &[u8],
    children: &[ChunkRef],
) -> Result<u64, StateError> {
    let free_bytes = content_bytes(children) / CONTENT_BYTES_PER_LIST_BYTE;
    let mut excess_bytes = (list.len() as u64).saturating_sub(free_bytes);
    for child in children.iter().filter(|child| child.is_list()) {
        let row = chunk(tx, child)?.ok_or_else(miscounted)?;
        excess_bytes = excess_bytes.saturating_add(row.excess_bytes);
    }
    Ok(excess_bytes)
}

/// Deletes a limited number of expired chunks. Deleting a list releases its children.
pub(super) fn sweep_chunks(
    tx: &mut Transaction<'_>,
    sweep: SweepChunks,
) -> Result<(), RequestError> {
    let mut rows = 0;
    // Counts the swept chunks, and the children of the lists among them.
    let mut work = 0;

    for digest in expired_chunks(tx, sweep, tx.time(), SWEEP_ROWS_MAX)? {
        let mut row = take_chunk(tx, &digest)?.ok_or_else(miscounted)?;
        let reference = ChunkRef { digest: digest.clone(), size: row.size, level: row.level };
        let children =
            if reference.is_list() { list(tx, &reference)?.children() } else { Vec::new() };
        end_claims(tx, &mut row, &children, sweep)?;

        if row.has_expired(sweep, tx.time()) {
            delete_chunk(tx, digest, &row, &children)?;
            rows += 1;
        } else {
            put_chunk(tx, &digest, &row);
        }

        work += 1 + children.len();
        if work >= SWEEP_ROWS_MAX {
            break;
        }
    }

    // This comes after the sweep of chunks, so that no chunk outlives its charge.
    let work_left = SWEEP_ROWS_MAX.saturating_sub(work);
    for (namespace, digest) in expired_uploads(tx, sweep, tx.time(), work_left)? {
        refund_upload(tx, &namespace, &digest)?;
        work += 1;
    }

    tx.purged = Purged { rows, bytes: 0, done: work < SWEEP_ROWS_MAX };
    Ok(())
}

fn delete_chunk(
    tx: &mut Transaction<'_>,
    digest: Bytes,
    row: &ChunkRow,
    children: &[ChunkRef],
) -> Result<(), StateError> {
    if row.level == 0 {
        leave_pack(tx, row)?;
    } else {
        count_references(tx, None, children, -1)?;
        CHUNK_LISTS.delete(tx, &digest);
    }
    CHUNKS.delete(tx, &digest);
    Ok(())
}
