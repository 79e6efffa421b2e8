//! Scans of a collection, page by page.
//!
//! All pages are read at the index and the time of the first one.

use bytes::Bytes;
use ratoon_model::kv::View;
use ratoon_model::limits::{
    SCAN_PAGE_BYTES_MAX, SCAN_PAGE_READ_BYTES_MAX, SCAN_PAGE_RECORDS_MAX, SCAN_PAGE_ROWS_MAX,
};
use ratoon_model::types::{
    Capability, CollectionName, RunningTime, ScanOptions, ScanPage, ScanShow,
};

use super::merge_iterator::{Keys, Next, ScanBudget, Values};
use super::page_cursor::{PageCursor, invalid, split_lead, with_lead};
use super::read_view::{ReadView, read_view_at, resolve};
use super::shortcuts::{ShortcutScan, successor};
use super::{feature_level, record_of};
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
        let (collection_id, read_view) = resolve(view, collection, &options.revision)?;
        (collection_id, read_view.shown_for(view, &options.revision)?)
    } else {
        let collection_id = catalog::collection(view, collection)?.collection_id;
        let (lead, cursor) = split_lead(&options.cursor)?;
        let cursor = PageCursor::decode(&cursor, collection_id)?;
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
        let read_view = read_view_at(view, collection, collection_id, cursor.position)?;
        (collection_id, read_view.shown_after(view, lead)?)
    };

    let budget = ScanBudget { rows: SCAN_PAGE_ROWS_MAX, bytes: SCAN_PAGE_READ_BYTES_MAX };
    let mut records = ShortcutScan::new(view, &read_view, keys, options.reverse, budget)?;
    let mut page = ScanPage { index: read_view.index, ..ScanPage::default() };
    if let Some(key) = fill(&mut records, &read_view, options, &mut page)? {
        page.cursor = PageCursor { collection_id, position: read_view.index, key }.encode();
        // The next page may come from any node, and one of 0.5 knows no lead.
        if read_view.lead() != RunningTime::default()
            && Capability::ExpiryByTimeOfDay.is_in(feature_level(view)?)
        {
            page.cursor = with_lead(read_view.lead(), &page.cursor);
        }
    }
    Ok(page)
}

/// Reads one page; returns the first key of the next one.
fn fill(
    records: &mut ShortcutScan<'_>,
    read_view: &ReadView,
    options: &ScanOptions,
    page: &mut ScanPage,
) -> Result<Option<Bytes>, StateError> {
    let records_max = match options.limit as usize {
        0 => SCAN_PAGE_RECORDS_MAX,
        limit => limit.min(SCAN_PAGE_RECORDS_MAX),
    };

    let mut bytes = 0;
    loop {
        // After the last record of the page, only the next key is needed.
        let values = match options.show {
            ScanShow::Count => Values::OfFiles,
            ScanShow::Keys => Values::None,
            _ if page.records.len() >= records_max => Values::None,
            _ => Values::All,
        };
        let visible = match records.next(values)? {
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

        let record = record_of(visible, read_view);
        let size = record.key.len() + record.value.len() + record.content_type.len();
        let is_full = page.records.len() >= records_max || bytes + size > SCAN_PAGE_BYTES_MAX;
        if is_full && !page.records.is_empty() {
            return Ok(Some(record.key));
        }
        bytes += size;
        page.records.push(record);
    }
}
