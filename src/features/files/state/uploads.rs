//! Quota accounting for uploads: charges a namespace for chunks from their arrival until a record
//! is charged for them.
//!
//! Each chunk that a namespace sends gets an *upload* row, whether or not the cluster has the chunk
//! already. The row is deleted when a list or a record of that namespace references the chunk,
//! because their sizes include it. Otherwise it expires in the sweep that deletes the unused chunk.
//!
//! That expiry takes long, so that an interrupted upload can be resumed. But the interrupted upload
//! must not block other uploads meanwhile: a running upload renews its rows, and a node *discards*
//! the idle upload rows of a quota before it refuses a pack.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use ratoon_api::files::ChunkRef;
use ratoon_model::kv::View;
use ratoon_model::limits::{SWEEP_ROWS_MAX, UPLOAD_IDLE};
use ratoon_model::proto::internal::v1::{SweepChunks, UploadedChunk};
use ratoon_model::types::{ClusterTime, CollectionId, CommitTime, Name, NamespacePattern};
use ratoon_store::catalog;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::stored::Charge;
use ratoon_store::transaction::Transaction;

use super::chunks::{put_chunk, take_chunk};
use super::messages::ChunkRow;
use crate::tables::{ChunkDigest, UPLOAD_ORDER, UPLOADS, Upload};

/// The namespaces and digests of the oldest uploads that were not renewed in time.
pub fn expired_uploads(
    view: &dyn View,
    sweep: SweepChunks,
    now: CommitTime,
    count_max: usize,
) -> Result<Vec<(Name, Bytes)>, StateError> {
    let mut expired = Vec::new();
    for row in UPLOAD_ORDER.scan().rows(view).take(count_max) {
        let ((since, ChunkDigest(digest), namespace), _) = row?;
        if since + Duration::from_millis(sweep.upload_ms) > now.monotonic {
            break;
        }
        expired.push((namespace, digest));
    }
    Ok(expired)
}

/// The oldest idle uploads that count for a quota, as many as one entry may discard.
pub fn blocking_uploads(
    view: &dyn View,
    quota: &NamespacePattern,
    now: CommitTime,
) -> Result<Vec<UploadedChunk>, StateError> {
    let mut blocking = Vec::new();
    for row in UPLOAD_ORDER.scan().rows(view) {
        let ((since, ChunkDigest(digest), namespace), _) = row?;
        if !is_idle(since, now) || blocking.len() == SWEEP_ROWS_MAX {
            break;
        }
        if quota.matches(&namespace) {
            blocking.push(UploadedChunk { namespace: namespace.to_string(), digest });
        }
    }
    Ok(blocking)
}

fn is_idle(since: ClusterTime, now: CommitTime) -> bool {
    since + UPLOAD_IDLE <= now.monotonic
}

/// Adds or renews the upload row of a chunk.
pub(super) fn charge_upload(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    digest: &Bytes,
    chunk: &ChunkRow,
) -> Result<(), StateError> {
    refund_upload(tx, namespace, digest)?;
    let since = tx.time().monotonic;
    let bytes = chunk.unpaid_bytes();
    let upload = Upload { bytes, since };
    UPLOADS.put(tx, &(ChunkDigest(digest.clone()), namespace.clone()), &upload);
    let order = (since, ChunkDigest(digest.clone()), namespace.clone());
    UPLOAD_ORDER.put(tx, &order, &());
    Ok(())
}

/// Deletes the upload row of a chunk, if the namespace has one.
pub(super) fn refund_upload(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    digest: &Bytes,
) -> Result<(), StateError> {
    let key = (ChunkDigest(digest.clone()), namespace.clone());
    if let Some(Upload { since, .. }) = UPLOADS.get(tx, &key)? {
        UPLOADS.delete(tx, &key);
        UPLOAD_ORDER.delete(tx, &(since, ChunkDigest(digest.clone()), namespace.clone()));
    }
    Ok(())
}

pub(super) fn discard_uploads(
    tx: &mut Transaction<'_>,
    uploads: &[UploadedChunk],
) -> Result<(), RequestError> {
    for UploadedChunk { namespace, digest } in uploads {
        let namespace = Name::parse("namespace", namespace)?;
        let upload = UPLOADS.get(tx, &(ChunkDigest(digest.clone()), namespace.clone()))?;
        if upload.is_some_and(|upload| is_idle(upload.since, tx.time())) {
            refund_upload(tx, &namespace, digest)?;
            abandon_chunk(tx, &namespace, digest)?;
        }
    }
    Ok(())
}

/// Stops treating a chunk as an upload of this namespace. A chunk that nobody is charged for is
/// kept only for the grace period, like the content of a deleted file.
fn abandon_chunk(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    digest: &Bytes,
) -> Result<(), StateError> {
    let Some(mut row) = take_chunk(tx, digest)? else { return Ok(()) };
    if let Some(claim) = row.claims.get_mut(namespace.as_str()) {
        claim.is_uploaded = false;
    }
    if UPLOADS.of(&ChunkDigest(digest.clone())).first(tx)?.is_none() {
        row.is_uploaded = false;
    }
    put_chunk(tx, digest, &row);
    Ok(())
}

/// Refunds the uploads of these chunks, because a new version in the collection now references
/// them.
pub fn complete_uploads(
    tx: &mut Transaction<'_>,
    id: CollectionId,
    chunks: &[ChunkRef],
) -> Result<(), StateError> {
    if chunks.is_empty() {
        return Ok(());
    }
    let Some(owner) = catalog::owner(tx, id)? else { return Ok(()) };
    chunks.iter().try_for_each(|chunk| refund_upload(tx, &owner.namespace, &chunk.digest))
}

pub fn uploads_by_namespace(view: &dyn View) -> Result<BTreeMap<Name, Charge>, StateError> {
    let mut charges = BTreeMap::<Name, Charge>::new();
    for row in UPLOADS.scan().rows(view) {
        let ((_, namespace), upload) = row?;
        *charges.entry(namespace).or_default() += Charge::of_upload(upload.bytes);
    }
    Ok(charges)
}
