//! Reads the log of a collection or a namespace: its entries and its tags, the newest first.

use std::cmp::Reverse;

use crate::kv::View;
use crate::limits::LOG_PAGE_ENTRIES;
use crate::proto::internal::v1::LogRow;
use crate::proto::v1::{LogEntry, LogResponse, log_entry::Kind};
use crate::types::{CollectionId, CollectionName, Index, Scope};

use super::expires_unix_ms;
use crate::state::error::{RequestError, StateError};
use crate::state::key::{Expiring, Key};
use crate::state::{catalog, rows};

/// One page of the entries below an index. The caller sets the field `index`.
pub fn log(view: &dyn View, scope: &Scope, before: Index) -> Result<LogResponse, RequestError> {
    let mut page = LogResponse::default();
    for (name, found) in catalog::collections_in(view, scope)? {
        page.entries.extend(entries_of(view, &name, found.collection_id, before)?);
        // The sort is stable, so a tag stays above the entry whose moment it names.
        page.entries.sort_by_key(|entry| Reverse(entry.index));
        if let Some(last) = page.entries.get(LOG_PAGE_ENTRIES - 1).map(|entry| entry.index) {
            page.entries.retain(|entry| entry.index >= last);
            page.next = last;
        }
    }
    Ok(page)
}

/// All tags below an index, and a page of the other entries.
fn entries_of(
    view: &dyn View,
    name: &CollectionName,
    collection_id: CollectionId,
    before: Index,
) -> Result<Vec<LogEntry>, StateError> {
    let mut entries = Vec::new();
    for row in rows::tags(collection_id).rows(view) {
        let (tag, row) = row?;
        let index = row.namespace_index.unwrap_or(row.at.index);
        entries.extend((index < before).then(|| LogEntry {
            kind: Kind::Tag.into(),
            index,
            unix_ms: row.at.time.unix_ms,
            collection: Some(name.into()),
            client: row.client,
            author: row.author,
            message: row.message,
            tag: tag.to_string(),
            ..LogEntry::default()
        }));
    }
    let newest = Key::Log { collection_id, index: before.saturating_sub(1) };
    for row in rows::log(collection_id).starting_at(&newest).rows(view).take(LOG_PAGE_ENTRIES) {
        let (index, row) = row?;
        let entry = rows::decode_message::<LogRow>(row)?.entry.unwrap_or_default();
        let undo_unix_ms = expires_unix_ms(view, Expiring::Undo(collection_id, index))?;
        entries.push(LogEntry { collection: Some(name.into()), undo_unix_ms, ..entry });
    }
    Ok(entries)
}
