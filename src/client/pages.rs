//! Scans page by page, with all pages read at the same index.

use bytes::Bytes;
use ratoon_api::limits::SCAN_PAGE_RECORDS_MAX;
use ratoon_api::types::{Code, CollectionName, Failure, Revision, ScanOptions, ScanPage};

use super::Client;
use super::read_tag::ReadTag;

/// A scan in progress, from [`Client::scan_pages`].
///
/// If there is more than one page, the scan takes a temporary tag, so that garbage collection does
/// not delete what the next pages show.
pub struct Pages {
    client: Client,
    collection: CollectionName,
    options: ScanOptions,
    last_key: Option<Bytes>,
    /// The scan's temporary tag; `None` while there has been only one page.
    tag: Option<ReadTag>,
    ended: bool,
    /// The last page is kept here while the tag is dropped, in case that call is cancelled.
    last_page: Option<ScanPage>,
}

impl Pages {
    pub(super) fn new(client: Client, collection: CollectionName, options: ScanOptions) -> Self {
        Pages {
            client,
            collection,
            options,
            last_key: None,
            tag: None,
            ended: false,
            last_page: None,
        }
    }

    /// The next page, with at most `records_max` records; `None` at the end. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`Code::Internal`] if the keys of the pages are not in order.
    pub async fn next(&mut self, records_max: u64) -> Result<Option<ScanPage>, Failure> {
        if records_max == 0 {
            return Ok(None);
        }
        if self.ended {
            return Ok(self.last_page.take());
        }

        // The bound makes the conversion lossless.
        self.options.limit = records_max.min(SCAN_PAGE_RECORDS_MAX as u64) as u32;
        let page = loop {
            let page = self.client.scan_page(&self.collection, &self.options).await?;
            let is_last = page.cursor.is_empty() || page.records.len() as u64 >= records_max;
            if is_last || self.tag.is_some() {
                break page;
            }

            let revision = Revision::Index(page.index);
            match ReadTag::open(&self.client, &self.collection, revision).await {
                Ok(tag) => {
                    self.tag = Some(tag);
                    break page;
                }
                // Nothing was returned yet, so the scan can begin again at the current index.
                Err(_)
                    if self.options.cursor.is_empty() && self.options.revision == Revision::Now => {
                }
                Err(failure) => return Err(failure),
            }
        };

        // The next page may come from another node, whose state must not be older.
        self.client.consistency = self.client.consistency.not_before(page.index);

        for record in &page.records {
            let in_order = |last: &Bytes| {
                if self.options.reverse { *last > record.key } else { *last < record.key }
            };
            if !self.last_key.as_ref().is_none_or(in_order) {
                let message = "the node returned the keys of a scan out of order";
                return Err(Failure::new(Code::Internal, message));
            }
            self.last_key = Some(record.key.clone());
        }

        self.ended = page.cursor.is_empty();
        self.options.cursor = page.cursor.clone();
        if self.ended {
            self.last_page = Some(page);
            self.close().await;
            return Ok(self.last_page.take());
        }
        Ok(Some(page))
    }

    /// Releases the scan's tag. Call this if the program exits before the scan
    /// does; otherwise it happens by itself.
    pub async fn close(&mut self) {
        self.ended = true;
        if let Some(tag) = self.tag.take() {
            tag.close().await;
        }
    }
}
