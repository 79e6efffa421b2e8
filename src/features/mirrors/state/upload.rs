//! Receives a collection that a client sends as a stream of chunks, and makes it visible
//! atomically.
//!
//! A *replication*, which copies a collection from another cluster, already does that. So an
//! *upload* acts as such a source cluster:
//!
//! 1. `start_upload` starts a replication whose source has no name.
//! 2. `UploadPages` converts each chunk to a *page*, the batch in which a source sends records. The
//!    last page makes the collection visible.
//! 3. `end_upload` removes the replication.
//!
//! A replication's *step* is the log index of its last change.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use ratoon_model::limits::{BATCH_BYTES_MAX, BATCH_WRITES_MAX, TTL_MS_MAX};
use ratoon_model::proto::internal::v1::Epoch;
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Code, CollectionName, CommitTime, Failure, Index, ReplicationAction, Scope, SettingsChange,
};
use ratoon_store::collections;
use ratoon_store::error::RequestError;
use ratoon_store::transaction::Transaction;

use super::failover::change_replication;
use super::find_replication;
use super::messages::{Page, Row, SourceCollection};
use super::ranges::ClockOffset;
use super::source::catalog_hash;
use super::start::start_replication;

/// The id of the only collection of the synthetic source.
const COLLECTION_ID: u64 = 1;

/// Converts the chunks of a stream to pages.
pub struct UploadPages {
    /// The list of the source's collections. Only the first page has it, so it is empty afterwards.
    catalog: Vec<SourceCollection>,
    catalog_hash: u64,
}

impl UploadPages {
    pub fn new(name: &CollectionName, settings: Option<SettingsChange>) -> UploadPages {
        let collection_id = COLLECTION_ID;
        let name = name.name.to_string();
        let catalog = vec![SourceCollection { collection_id, name, settings, begins_empty: true }];
        UploadPages { catalog_hash: catalog_hash(&catalog), catalog }
    }

    /// Returns the encoded page for the next chunk.
    pub fn next(&mut self, chunk: v1::CollectionChunk, now: CommitTime) -> Result<Bytes, Failure> {
        if chunk.records.len() > BATCH_WRITES_MAX || chunk.encoded_len() > BATCH_BYTES_MAX {
            let message = format!(
                "a chunk has at most {BATCH_WRITES_MAX} records and {BATCH_BYTES_MAX} bytes"
            );
            return Err(Failure::new(Code::BatchTooLarge, message));
        }
        // The source is this cluster, so its clocks have no offset.
        let time_in = |ms: u64| {
            ClockOffset::default()
                .to_lineage(now.deadline(Duration::from_millis(ms.min(TTL_MS_MAX))))
        };
        let rows = chunk.records.into_iter().map(|record| {
            let v1::Record { key, value, content_type, expires_unix_ms, .. } = record;
            let expires = expires_unix_ms
                .map(|unix_ms| time_in(unix_ms.saturating_sub(now.unix.as_millis())));
            Row { collection_id: COLLECTION_ID, key, value: Some(value), content_type, expires }
        });
        // A replication expects its first page to have a lineage: the clusters that have accepted
        // writes for the data. A placeholder is enough.
        let is_first_page = !self.catalog.is_empty();
        let page = Page {
            lineage: if is_first_page { vec![Epoch::default()] } else { Vec::new() },
            catalog: std::mem::take(&mut self.catalog),
            catalog_hash: self.catalog_hash,
            time: Some(time_in(0)),
            unix_ms: now.unix.as_millis(),
            rows: rows.collect(),
            caught_up: chunk.last,
            ..Page::default()
        };
        Ok(page.encode_to_vec().into())
    }
}

/// Reserves a free name. An unfinished upload to the same name is cancelled.
pub fn start_upload(tx: &mut Transaction<'_>, scope: &Scope) -> Result<(), RequestError> {
    let name = scope.collection();
    let name =
        name.ok_or_else(|| Failure::new(Code::InvalidArgument, "an upload needs a collection"))?;
    end_upload(tx, scope, None)?;
    collections::require_free(tx, &name)?;
    start_replication(tx, scope, &v1::StartReplicationRequest::default())
}

/// Removes the replication of an upload. With a `step`, it does so only if the replication is
/// still at that step, so that it does not abort a newer upload.
pub fn end_upload(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    step: Option<Index>,
) -> Result<(), RequestError> {
    let Some(replication) = find_replication(tx, scope)? else { return Ok(()) };
    let is_upload = replication.options.is_some_and(|options| options.source.is_empty());
    let is_at_step = step.is_none_or(|step| step == replication.step);
    if is_upload && is_at_step {
        change_replication(tx, scope, ReplicationAction::Drop)?;
    }
    Ok(())
}
