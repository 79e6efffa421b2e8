//! Scans of a collection, page by page.
//!
//! All pages are read at the index of the first one.

use bytes::Bytes;
use ratoon_model::kv::View;
use ratoon_model::limits::{
    SCAN_PAGE_BYTES_MAX, SCAN_PAGE_READ_BYTES_MAX, SCAN_PAGE_RECORDS_MAX, SCAN_PAGE_ROWS_MAX,
};
use ratoon_model::types::{CollectionName, CommitTime, ScanOptions, ScanPage, ScanShow};

use super::merge_iterator::{Keys, MergeIterator, Next, ScanBudget};
use super::page_cursor::{PageCursor, invalid};
use super::read_view::{read_view_at, resolve};
use super::record_of;
use crate::catalog;
use crate::error::{RequestError, StateError};

/// One page of the records of `collection`, in key order.
///
/// The last page has no cursor; the others may be empty.
pub fn scan(
    view: &dyn View,
    collection: &CollectionName,
    options: &ScanOptions,
) -> Result<ScanPage, RequestError> {
    let mut keys = Keys {
        prefix: options.prefix.clone(),
        start: options.start.clone(),
        end: options.end.clone(),
    };

    let (collection_id, read_view) = if options.cursor.is_empty() {
        resolve(view, collection, &options.revision)?
    } else {
        let collection_id = catalog::collection(view, collection)?.collection_id;
        let cursor = PageCursor::decode(&options.cursor, collection_id)?;
        if cursor.key.is_empty() {
            return Err(invalid("is malformed").into());
        }
        if !keys.contains(&cursor.key) {
            return Err(invalid("is outside of the scan's bounds").into());
        }

        if options.reverse {
            keys.end = successor(&cursor.key);
        } else {
            keys.start = cursor.key;
        }
        (collection_id, read_view_at(view, collection, collection_id, cursor.position)?)
    };

    let budget = ScanBudget { rows: SCAN_PAGE_ROWS_MAX, bytes: SCAN_PAGE_READ_BYTES_MAX };
    let mut records = MergeIterator::new(view, &read_view, &keys, options.reverse, budget)?;
    let mut page = ScanPage { index: read_view.index, ..ScanPage::default() };
    if let Some(key) = fill(&mut records, read_view.time, options, &mut page)? {
        page.cursor = PageCursor { collection_id, position: read_view.index, key }.encode();
    }
    Ok(page)
}

/// The next possible key after `key`.
fn successor(key: &Bytes) -> Bytes {
    [key, &[0][..]].concat().into()
}

/// Reads one page; returns the first key of the next one.
fn fill(
    records: &mut MergeIterator<'_>,
    time: CommitTime,
    options: &ScanOptions,
    page: &mut ScanPage,
) -> Result<Option<Bytes>, StateError> {
    let records_max = match options.limit as usize {
        0 => SCAN_PAGE_RECORDS_MAX,
        limit => limit.min(SCAN_PAGE_RECORDS_MAX),
    };

    let mut bytes = 0;
    loop {
        let visible = match records.next()? {
            Next::Record(visible) => visible,
            Next::Paused(key) => return Ok(Some(key)),
            Next::End => return Ok(None),
        };

        if options.show == ScanShow::Count {
            page.count += 1;
            page.count_bytes += visible.bytes();
            page.count_content_bytes =
                page.count_content_bytes.saturating_add(visible.content_bytes());
            continue;
        }

        let record = record_of(visible, time, options.show == ScanShow::Keys);
        let size = record.key.len() + record.value.len() + record.content_type.len();
        let is_full = page.records.len() >= records_max || bytes + size > SCAN_PAGE_BYTES_MAX;
        if is_full && !page.records.is_empty() {
            return Ok(Some(record.key));
        }
        bytes += size;
        page.records.push(record);
    }
}
