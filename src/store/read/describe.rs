//! Metadata of collections: settings, lineage and retention. The functions
//! return API messages, whose field `index` the caller sets.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use ratoon_model::kv::View;
use ratoon_model::limits::{NOTES_ANSWER_BYTES_MAX, SCAN_PAGE_READ_BYTES_MAX};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Code, CollectionId, CollectionName, Failure, LayerId, Name, Scope, SettingsChange,
};

use super::expires_unix_ms;
use super::merge_iterator::{Keys, MergeIterator, Next, ScanBudget, Values};
use super::read_view::ReadView;
use crate::catalog::{self, current_name, is_tagged};
use crate::error::{RequestError, StateError};
use crate::key::{Expiring, Key};
use crate::sizes::collection_bytes;
use crate::stored::{Applied, Counts, Origin, Settings, Tag};
use crate::table::Scan;
use crate::tables::{APPLIED, COLLECTIONS, LAYERS, TAGS};

/// The budget of `recount`: about 100 ms of reading.
const RECOUNT_BUDGET: ScanBudget = ScanBudget { rows: 250_000, bytes: SCAN_PAGE_READ_BYTES_MAX };
/// Ancestors that the description of a clone lists.
const LINEAGE_LISTED_MAX: usize = 64;
/// Collections in one page of a list.
pub const COLLECTIONS_PAGE_MAX: usize = 1_000;

/// One page of the collections of one namespace or of all, sorted by full name. Neither the page nor its
/// cursor names a collection in a namespace for which `may_read` is false.
pub fn list_collections(
    view: &dyn View,
    namespace: Option<&Name>,
    cursor: &Bytes,
    may_read: impl Fn(&Name) -> bool,
) -> Result<v1::ListCollectionsResponse, RequestError> {
    namespace.map(|name| catalog::require_namespace(view, name)).transpose()?;
    let mut page = v1::ListCollectionsResponse::default();
    let mut last = Bytes::new();
    for row in after(COLLECTIONS.in_namespace(namespace), cursor)?.rows(view) {
        if page.collections.len() >= COLLECTIONS_PAGE_MAX {
            page.cursor = last;
            break;
        }
        let (name, entry) = row?;
        if !may_read(&name.namespace) {
            continue;
        }
        let listed = collection(view, &name, entry.collection_id)?;
        page.collections.push(with_charge(view, listed)?);
        last = COLLECTIONS.encode_key(&name).into();
    }
    Ok(page)
}

/// The rows after the last one of a page. The cursor of a page is the encoded key of that row.
pub fn after<K: Key, V>(scan: Scan<K, V>, cursor: &Bytes) -> Result<Scan<K, V>, Failure> {
    if cursor.is_empty() {
        return Ok(scan);
    }
    scan.after_encoded(cursor)
        .ok_or_else(|| Failure::new(Code::CursorInvalid, "the cursor belongs to another list"))
}

pub fn describe(view: &dyn View, name: &CollectionName) -> Result<v1::Collection, RequestError> {
    let id = catalog::collection(view, name)?.collection_id;
    Ok(collection(view, name, id)?)
}

/// Counts the records of the collections whose stored counts are not reliable or omit files, as far as a
/// budget reaches. The others are marked as inexact, or get no `content_bytes`.
pub fn recount<'a>(
    view: &dyn View,
    collections: impl IntoIterator<Item = &'a mut v1::Collection>,
    may_read_records: bool,
) -> Result<(), StateError> {
    let mut budget =
        if may_read_records { RECOUNT_BUDGET } else { ScanBudget { rows: 0, bytes: 0 } };
    let Applied { index, time, .. } = APPLIED.read(view)?;
    for collection in collections {
        let id = catalog::newest_descriptor(view, CollectionId(collection.collection_id))?.layer;
        let own = catalog::layer(view, id)?;
        let mut stored = vec![own.stored];
        for below in &own.below {
            stored.push(catalog::layer(view, below.layer)?.stored);
        }

        collection.inexact |= stored.iter().any(|stored| stored.has_expiry);
        let has_files = stored.iter().any(|stored| stored.file_bytes > 0);
        if !has_files {
            collection.content_bytes = Some(collection.bytes);
        }

        if !(collection.inexact || has_files)
            || budget.bytes == 0
            || stored.iter().map(|stored| stored.versions).sum::<u64>() > budget.rows as u64
        {
            continue;
        }

        let read_view = ReadView::of_layer(
            id,
            &own,
            own.frozen.map_or(index, |frozen| frozen.watermark.index),
            time,
        );
        let mut records = MergeIterator::new(view, &read_view, &Keys::default(), false, budget)?;
        records.values = Values::OfFiles;

        let mut count = 0;
        let mut bytes = 0;
        let mut content_bytes = 0_u64;
        let is_complete = loop {
            match records.next()? {
                Next::Record(record) => {
                    count += 1;
                    bytes += record.bytes();
                    content_bytes = content_bytes.saturating_add(record.content_bytes());
                }
                Next::Paused(_) => break false,
                Next::End => break true,
            }
        };
        budget = budget.minus(records.spent).minus_bytes(records.setup_bytes());

        if is_complete {
            collection.records = count;
            collection.bytes = bytes;
            collection.content_bytes = Some(content_bytes);
            collection.inexact = false;
        }
    }
    Ok(())
}

/// One collection with its lineage and what retains its history. The caller adds its watches.
pub fn details(
    view: &dyn View,
    name: &CollectionName,
) -> Result<v1::DescribeCollectionResponse, RequestError> {
    let collection = with_charge(view, describe(view, name)?)?;
    let id = CollectionId(collection.collection_id);
    let mut lineage = Vec::new();
    let mut next = collection.origin.clone();
    while lineage.len() < LINEAGE_LISTED_MAX
        && let Some(source) = next
    {
        let first = catalog::oldest_descriptor(view, CollectionId(source.collection_id))?;
        next =
            first.and_then(|(_, first)| first.origin).map(|from| origin(view, from)).transpose()?;
        lineage.push(source);
    }
    Ok(v1::DescribeCollectionResponse {
        collection: Some(collection),
        index: 0,
        now_unix_ms: 0,
        lineage,
        tags: TAGS.of(&id).rows(view).try_fold(0, |count, row| row.map(|_| count + 1))?,
        watches: Vec::new(),
        clones: catalog::clones_of(view, id)?.keys().map(Into::into).collect(),
    })
}

pub fn has_tags(view: &dyn View, name: &CollectionName) -> Result<bool, RequestError> {
    let id = catalog::collection(view, name)?.collection_id;
    Ok(is_tagged(view, id, 0)?)
}

/// The tags of a collection, or the tags that were created for a whole namespace, sorted by name.
pub fn list_tags(view: &dyn View, scope: impl Into<Scope>) -> Result<Vec<v1::Tag>, RequestError> {
    list_tags_up_to(view, scope, NOTES_ANSWER_BYTES_MAX)
}

/// Like `list_tags`, but fails if the tags need more memory than `bytes_max`.
pub fn list_tags_up_to(
    view: &dyn View,
    scope: impl Into<Scope>,
    bytes_max: usize,
) -> Result<Vec<v1::Tag>, RequestError> {
    let scope = scope.into();
    let size = |tag: &v1::Tag| size_of::<v1::Tag>() + tag.encoded_len();
    let mut bytes = 0;
    let mut tags = BTreeMap::new();

    for (_, entry) in catalog::collections_in(view, &scope)? {
        for row in TAGS.of(&entry.collection_id).rows(view) {
            let (name, Tag { at, namespace_index, client, author, message, .. }) = row?;
            let index = if scope.name.is_some() { Some(at.index) } else { namespace_index };
            let Some(index) = index else { continue };

            let unix_ms = at.time.unix.as_millis();
            let expiring = Expiring::Tag(entry.collection_id, name.clone());
            let expires_unix_ms = expires_unix_ms(view, expiring)?;
            let tag = v1::Tag {
                name: name.to_string(),
                index,
                unix_ms,
                client,
                author,
                message,
                expires_unix_ms,
            };

            bytes += size(&tag);
            if let Some(replaced) = tags.insert(name.clone(), tag) {
                bytes -= size(&replaced);
            }
            if bytes > bytes_max {
                let message = format!("the tags of {scope} exceed {bytes_max} bytes at {name}");
                let hint = "drop some; `ratoon log` shows them page by page";
                return Err(Failure::new(Code::LimitReached, message).hint(hint).into());
            }
        }
    }
    Ok(tags.into_values().collect())
}

/// The collection that writes to a layer now.
pub fn collection_of(
    view: &dyn View,
    layer: LayerId,
) -> Result<Option<CollectionName>, StateError> {
    match LAYERS.get(view, &layer)? {
        Some(row) if row.closed_at.is_none() => current_name(view, row.collection_id),
        Some(_) | None => Ok(None),
    }
}

fn collection(
    view: &dyn View,
    name: &CollectionName,
    collection_id: CollectionId,
) -> Result<v1::Collection, StateError> {
    let descriptor = catalog::newest_descriptor(view, collection_id)?;
    let layer = catalog::layer(view, descriptor.layer)?;
    let gc_horizon = catalog::gc_horizon(view, collection_id)?;
    let Counts { records, bytes, inexact } = layer.published_counts();
    let copies = layer.is_copying().then_some(&layer.copies);
    Ok(v1::Collection {
        name: Some(name.into()),
        collection_id: collection_id.0,
        created_index: descriptor.created.index,
        created_unix_ms: descriptor.created.time.unix.as_millis(),
        records,
        bytes,
        inexact,
        depth: layer.below.len() as u32,
        copied_records: copies.map(|copies| copies.records),
        copied_bytes: copies.map(|copies| copies.bytes),
        settings: Some(layer.settings.into()),
        origin: descriptor.origin.map(|from| origin(view, from)).transpose()?,
        gc_horizon_index: gc_horizon.index,
        gc_horizon_unix_ms: gc_horizon.time.unix.as_millis(),
        expires_unix_ms: expires_unix_ms(view, Expiring::Collection(collection_id))?,
        charged_bytes: None,
        content_bytes: None,
    })
}

/// Adds the quota charge to the description of a collection.
fn with_charge(view: &dyn View, collection: v1::Collection) -> Result<v1::Collection, StateError> {
    let charged_bytes = Some(collection_bytes(view, CollectionId(collection.collection_id))?);
    Ok(v1::Collection { charged_bytes, ..collection })
}

/// The source under its current name; its earlier name may belong to another collection now.
fn origin(view: &dyn View, origin: Origin) -> Result<v1::Origin, StateError> {
    let Origin { collection_id, at } = origin;
    let name = current_name(view, collection_id)?.as_ref().map(Into::into);
    let unix_ms = at.time.unix.as_millis();
    Ok(v1::Origin { name, collection_id: collection_id.0, index: at.index, unix_ms })
}

impl From<Settings> for SettingsChange {
    fn from(settings: Settings) -> Self {
        SettingsChange {
            history_ms: Some(settings.history_ms),
            undo_ms: Some(settings.undo_ms),
            value_bytes_max: Some(settings.value_bytes_max),
            schema_label: Some(settings.schema_label),
            content_type: Some(settings.content_type),
        }
    }
}
