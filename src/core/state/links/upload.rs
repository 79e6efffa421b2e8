//! A collection that a client sends as a stream is received like a push whose source has no name.

use bytes::Bytes;
use prost::Message;

use crate::codec::stored::CommitTime;
use crate::limits::{BATCH_BYTES_MAX, BATCH_WRITES_MAX, TTL_MS_MAX};
use crate::proto::internal::v1::{Clock, Epoch, Link, Page, Row, SourceCollection};
use crate::proto::v1;
use crate::types::{Code, CollectionName, Failure, Index, LinkAction, Scope, SettingsChange};

use super::find_link;
use super::source::catalog_hash;
use crate::state::apply::Execution;
use crate::state::error::RequestError;

const COLLECTION_ID: u64 = 1;

/// Converts the chunks of a stream to pages.
pub struct UploadPages {
    /// Empty after the first page.
    catalog: Vec<SourceCollection>,
    catalog_hash: u64,
}

impl UploadPages {
    pub fn new(name: &CollectionName, settings: Option<SettingsChange>) -> UploadPages {
        let (collection_id, name) = (COLLECTION_ID, name.name.to_string());
        let catalog = vec![SourceCollection { collection_id, name, settings, begins_empty: true }];
        UploadPages { catalog_hash: catalog_hash(&catalog), catalog }
    }

    pub fn next(&mut self, chunk: v1::CollectionChunk, now: CommitTime) -> Result<Bytes, Failure> {
        if chunk.records.len() > BATCH_WRITES_MAX || chunk.encoded_len() > BATCH_BYTES_MAX {
            let message = format!(
                "a chunk has at most {BATCH_WRITES_MAX} records and {BATCH_BYTES_MAX} bytes"
            );
            return Err(Failure::new(Code::BatchTooLarge, message));
        }
        let after = |ms: u64| Clock::default().to_lineage(now.deadline(ms.min(TTL_MS_MAX)));
        let rows = chunk.records.into_iter().map(|record| {
            let v1::Record { key, value, content_type, expires_unix_ms, .. } = record;
            let expires = expires_unix_ms.map(|unix_ms| after(unix_ms.saturating_sub(now.unix_ms)));
            Row { collection_id: COLLECTION_ID, key, value: Some(value), content_type, expires }
        });
        let page = Page {
            lineage: self.catalog.iter().map(|_| Epoch::default()).collect(),
            catalog: std::mem::take(&mut self.catalog),
            catalog_hash: self.catalog_hash,
            time: Some(after(0)),
            unix_ms: now.unix_ms,
            rows: rows.collect(),
            caught_up: chunk.last,
            ..Page::default()
        };
        Ok(page.encode_to_vec().into())
    }
}

impl Execution<'_> {
    /// Reserves a free name. An unfinished upload with this name fails.
    pub fn start_upload(&mut self, scope: &Scope) -> Result<(), RequestError> {
        let name = scope.collection();
        let name = name
            .ok_or_else(|| Failure::new(Code::InvalidArgument, "an upload needs a collection"))?;
        self.end_upload(scope, None)?;
        self.require_free(&name)?;
        self.start_link(scope, &v1::StartLinkRequest::default())
    }

    /// Removes the link of the upload that is at this step, or of any upload.
    pub fn end_upload(&mut self, scope: &Scope, step: Option<Index>) -> Result<(), RequestError> {
        let is_meant = |link: Link| {
            link.options.is_some_and(|options| options.source.is_empty())
                && step.is_none_or(|step| step == link.step)
        };
        match find_link(&self.transaction, scope)?.is_some_and(is_meant) {
            true => self.change_link(scope, LinkAction::Drop),
            false => Ok(()),
        }
    }
}
