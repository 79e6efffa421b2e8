//! Reads the log of a collection or a namespace, with its tags, and the audit log of the cluster.
//! The newest entries come first.
//!
//! The cursor is an index, so a page has all entries of an index or none. Any number of tags can name one
//! index. If they alone exceed a page, the request fails instead of omitting some.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::catalog;
use crate::error::{RequestError, StateError};
use crate::key::Expiring;
use crate::read::{self, expires_unix_ms};
use crate::stored::AuditEntry;
use crate::tables::{LOG, TAGS};
use crate::transaction::audit::AuditPart;
use prost::Message;
use ratoon_model::kv::View;
use ratoon_model::limits::NOTES_ANSWER_BYTES_MAX;
use ratoon_model::proto::v1::log_entry::Kind;
use ratoon_model::proto::v1::{LogEntry, LogResponse};
use ratoon_model::types::{Code, CollectionId, CollectionName, Failure, Index, Scope};

use super::members::{Known, Member, known_members};

/// Entries in one page of the commit history. A page may exceed it so as not to split the entries
/// of one index.
pub const LOG_PAGE_ENTRIES: usize = 200;

/// One page of the entries below an index. The caller sets the field `index`.
pub fn log(view: &dyn View, scope: &Scope, before: Index) -> Result<LogResponse, RequestError> {
    let mut page = Page::default();
    for Known { member: Member { name, id }, dropped_index } in known_members(view, scope)? {
        // In this order, a tag is above the entry whose revision it names.
        if dropped_index.is_none() {
            add_tags(&mut page, view, &name, id, before)?;
        } else if let Err(RequestError::Refused(_)) = catalog::require_restorable(view, id, &name) {
            // Nothing in the log of a purged collection can be reverted.
            continue;
        }
        add_entries(&mut page, view, &name, id, before)?;
    }

    let oldest = page.by_index.keys().next().copied();
    if let (None, Some(index)) = (oldest, page.omitted) {
        let message =
            format!("the log of {scope} exceeds {NOTES_ANSWER_BYTES_MAX} bytes at index {index}");
        let hint = "read the log of one collection, or drop tags of that index";
        return Err(Failure::new(Code::LimitReached, message).hint(hint).into());
    }
    let may_continue = page.omitted.is_some() || page.count >= LOG_PAGE_ENTRIES;
    let next = if may_continue { oldest.unwrap_or(0) } else { 0 };
    let entries = page.by_index.into_values().rev().flatten().collect();
    Ok(LogResponse { entries, next, index: 0 })
}

/// One page of the audit log below an index. The caller sets the field `index`.
pub fn audit(view: &dyn View, before: Index) -> Result<LogResponse, StateError> {
    let mut entries = Vec::new();
    for part in AuditPart::ALL {
        let older = part.table().scan().before(&before);
        for (index, row) in older.last_rows(view, LOG_PAGE_ENTRIES)? {
            let AuditEntry { unix_time, client, action, object } = row;
            let kind = Kind::Audit.into();
            let of_clone = part == AuditPart::Clones;
            let rest = LogEntry::default();
            entries.push(LogEntry {
                kind,
                index,
                unix_ms: unix_time.as_millis(),
                client,
                action,
                object,
                of_clone,
                ..rest
            });
        }
    }

    entries.sort_by_key(|entry| Reverse(entry.index));
    entries.truncate(LOG_PAGE_ENTRIES);
    let next = entries.get(LOG_PAGE_ENTRIES - 1).map_or(0, |oldest| oldest.index);
    Ok(LogResponse { entries, next, index: 0 })
}

/// The newest of the entries that were added.
#[derive(Default)]
struct Page {
    by_index: BTreeMap<Index, Vec<LogEntry>>,
    count: usize,
    bytes: usize,
    /// The highest index whose entries are left to later pages.
    omitted: Option<Index>,
}

impl Page {
    fn add(&mut self, entry: LogEntry) {
        if Some(entry.index) <= self.omitted {
            return;
        }
        self.count += 1;
        self.bytes += memory_of(&entry);
        self.by_index.entry(entry.index).or_default().push(entry);
        while let Some(oldest) = self.by_index.first_entry() {
            let newer_count = self.count - oldest.get().len();
            if newer_count < LOG_PAGE_ENTRIES && self.bytes <= NOTES_ANSWER_BYTES_MAX {
                break;
            }
            let (index, entries) = oldest.remove_entry();
            self.count = newer_count;
            self.bytes -= entries.iter().map(memory_of).sum::<usize>();
            self.omitted = Some(index);
        }
    }
}

fn memory_of(entry: &LogEntry) -> usize {
    size_of::<LogEntry>() + entry.encoded_len()
}

/// Adds all tags below an index, except temporary ones.
fn add_tags(
    page: &mut Page,
    view: &dyn View,
    name: &CollectionName,
    collection_id: CollectionId,
    before: Index,
) -> Result<(), StateError> {
    for row in TAGS.of(&collection_id).rows(view) {
        let (tag, row) = row?;
        let index = row.namespace_index.unwrap_or(row.at.index);
        if index >= before || tag.is_temporary_tag() {
            continue;
        }
        page.add(LogEntry {
            kind: Kind::Tag.into(),
            index,
            unix_ms: row.at.time.unix.as_millis(),
            collection: Some(name.into()),
            client: row.client,
            author: row.author,
            message: row.message,
            tag: tag.to_string(),
            ..LogEntry::default()
        });
    }
    Ok(())
}

/// Adds a page of the entries below an index.
fn add_entries(
    page: &mut Page,
    view: &dyn View,
    name: &CollectionName,
    collection_id: CollectionId,
    before: Index,
) -> Result<(), StateError> {
    let layer = catalog::layer(view, catalog::newest_descriptor(view, collection_id)?.layer)?;
    let now_unix_ms = read::time(view)?.unix.as_millis();
    let newest = Reverse(before.saturating_sub(1));
    for row in LOG.of(&collection_id).starting_at(&newest).rows(view).take(LOG_PAGE_ENTRIES) {
        let (Reverse(index), row) = row?;
        let entry = row.entry.unwrap_or_default();
        let retained_until = expires_unix_ms(view, Expiring::Undo(collection_id, index))?;
        let history_end = entry.unix_ms.saturating_add(layer.settings.history_ms);
        let undo_unix_ms = retained_until.max((history_end > now_unix_ms).then_some(history_end));
        // A rename shows the name that it has given, even if the collection has another one now.
        let renamed = match entry.renamed_from {
            Some(_) => catalog::descriptor_at(view, collection_id, index)?,
            None => None,
        };
        let given_name = renamed.as_ref().map(catalog::name_in).transpose()?;
        let collection = Some(given_name.as_ref().unwrap_or(name).into());
        page.add(LogEntry { collection, undo_unix_ms, ..entry });
    }
    Ok(())
}
