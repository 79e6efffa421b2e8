//! Reads from a view: records, and metadata of the cluster.
//!
//! A view shows the state at one applied index.

pub mod contacts;
pub mod covers;
pub mod deletion_map;
pub mod describe;
mod freshness;
pub mod hiding;
mod history;
pub mod log;
pub mod lookup;
pub mod members;
pub mod merge_iterator;
mod modified;
pub mod page_cursor;
pub mod range_deletions;
pub mod read_view;
mod scan;
mod shortcuts;
mod sources;

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
pub use freshness::is_fresh_by_contact;
use lookup::{Found, Lookup};
use merge_iterator::VisibleRecord;
use ratoon_model::codec::keys::decode_keyring;
use ratoon_model::kv::{Family, View};
use ratoon_model::limits::{SCAN_PAGE_BYTES_MAX, SCAN_PAGE_READ_BYTES_MAX};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    ClusterId, CollectionName, CommitTime, ConfState, FeatureLevel, Index, Keyring, Name, Node,
    NodeId, Pin, Record, RegisteredClient, Revision, UnixTime, validate_key,
};
use read_view::{ReadView, resolve};

use super::deadlines::deadline_of;
use super::error::{RequestError, StateError};
use super::key::Expiring;
use super::{catalog, stored};
use crate::tables::{
    APPLIED, CLIENTS, CLUSTER, COLLECTIONS, CONF_STATE, COUNTERS, NAMESPACES, NODES, PINS,
    PRIORITIES, REMOVED_NODES,
};

pub use super::catalog::{require_namespace, scope_id};

pub use covers::ROW_COST_BYTES;
pub use describe::{
    collection_of, describe, details, has_tags, list_collections, list_tags, list_tags_up_to,
    recount,
};
pub use history::history;
pub use merge_iterator::ScanBudget;
pub use modified::{modified_at, published_at};
pub use scan::scan;
pub use sources::{view_at, view_for};

pub fn applied(view: &dyn View) -> Result<Index, StateError> {
    Ok(APPLIED.read(view)?.index)
}

pub fn feature_level(view: &dyn View) -> Result<FeatureLevel, StateError> {
    Ok(COUNTERS.read(view)?.feature_level)
}

/// Commit time of the last applied entry.
pub fn time(view: &dyn View) -> Result<CommitTime, StateError> {
    Ok(APPLIED.read(view)?.time)
}

/// How far the time of day has stepped forward without a confirmation.
pub fn clock_unconfirmed(view: &dyn View) -> Result<Duration, StateError> {
    Ok(APPLIED.read(view)?.clock.unconfirmed())
}

pub fn conf_state(view: &dyn View) -> Result<ConfState, StateError> {
    Ok(CONF_STATE.read(view)?.into())
}

pub fn cluster(view: &dyn View) -> Result<(ClusterId, Keyring), StateError> {
    let row = CLUSTER.read(view)?;
    let keyring = decode_keyring(&row.keyring).map_err(|it| StateError::row(Family::Meta, it))?;
    Ok((ClusterId(row.id), keyring))
}

/// Enrolled nodes, by id.
pub fn nodes(view: &dyn View) -> Result<Vec<Node>, StateError> {
    let mut nodes = Vec::new();
    for row in NODES.scan().rows(view) {
        let (id, node) = row?;
        let priority = PRIORITIES.get(view, &id)?.map_or(0, |stored::Priority(it)| it);
        nodes.push(Node { priority, ..node.into_node(id) });
    }
    Ok(nodes)
}

/// The index at which a node was removed, if it was.
pub fn removed_at(view: &dyn View, node: NodeId) -> Result<Option<Index>, StateError> {
    Ok(REMOVED_NODES.get(view, &node)?.map(|row| row.index))
}

/// Removed nodes by id, each with the index of its removal.
pub fn removed_nodes(view: &dyn View) -> Result<Vec<(NodeId, Index)>, StateError> {
    REMOVED_NODES.scan().rows(view).map(|row| row.map(|(id, at)| (id, at.index))).collect()
}

/// The registered clients, by name.
pub fn clients(view: &dyn View) -> Result<Vec<RegisteredClient>, StateError> {
    CLIENTS.scan().rows(view).map(|row| row.and_then(|(name, row)| client_of(name, row))).collect()
}

/// The client with a name.
pub fn client(view: &dyn View, name: &Name) -> Result<Option<RegisteredClient>, StateError> {
    let row = CLIENTS.get(view, name)?;
    row.map(|row| client_of(name.clone(), row)).transpose()
}

/// How long the cluster behind a client may be away without a health condition; 0 for an unknown client.
pub fn expected_absence_ms(view: &dyn View, client: &str) -> Result<u64, StateError> {
    let Ok(name) = Name::parse("client", client) else { return Ok(0) };
    Ok(CLIENTS.get(view, &name)?.map_or(0, |row| row.expected_absence_ms))
}

fn client_of(name: Name, row: stored::Client) -> Result<RegisteredClient, StateError> {
    row.into_client(name).map_err(|error| StateError::row(Family::Meta, error))
}

/// Pins, by receiver.
pub fn pins(view: &dyn View) -> Result<Vec<Pin>, StateError> {
    PINS.scan().rows(view).map(|row| row.map(|(id, pin)| pin.into_pin(id))).collect()
}

/// When the cluster was created, by the clock of the first node.
pub fn created_at(view: &dyn View) -> Result<UnixTime, StateError> {
    Ok(CLUSTER.read(view)?.created_at)
}

/// All namespaces, sorted by name. Without their quotas, because counting a quota reads all
/// collections of its namespace.
pub fn list_namespaces(view: &dyn View) -> Result<Vec<v1::Namespace>, StateError> {
    let described = NAMESPACES.scan().rows(view).map(|row| {
        let (name, row) = row?;
        Ok(v1::Namespace {
            name: name.to_string(),
            created_index: row.created_index,
            created_unix_ms: row.created_at.as_millis(),
            quota: None,
            file_store: None,
            is_protected: row.is_protected(),
            source: catalog::source_of(view, &row)?.map(|source| source.to_string()),
            expires_unix_ms: expires_unix_ms(view, Expiring::Namespace(name))?,
        })
    });
    described.collect()
}

pub fn expires_unix_ms(view: &dyn View, owner: Expiring) -> Result<Option<u64>, StateError> {
    deadline_of(view, &owner)?.map(|end| Ok(end.unix_at(time(view)?).as_millis())).transpose()
}

pub fn collection_names(
    view: &dyn View,
    namespace: &Name,
) -> Result<Vec<CollectionName>, RequestError> {
    require_namespace(view, namespace)?;
    COLLECTIONS.with_prefix(namespace).rows(view).map(|row| Ok(row?.0)).collect()
}

/// Fails as every read of the collection at this revision would.
pub fn require_readable(
    view: &dyn View,
    collection: &CollectionName,
    revision: &Revision,
) -> Result<(), RequestError> {
    resolve(view, collection, revision).map(drop)
}

/// The record of a key at a revision; None if the key was absent, deleted or expired.
pub fn get(
    view: &dyn View,
    collection: &CollectionName,
    key: &[u8],
    revision: &Revision,
) -> Result<Option<Record>, RequestError> {
    let (_, read_view) = resolve(view, collection, revision)?;
    let mut lookup = Lookup::new(view);
    let Some(found) = find_in(&mut lookup, &read_view, key, Bytes::copy_from_slice)? else {
        return Ok(None);
    };
    // Only a record with a TTL pays for the rows of the clocks.
    let read_view =
        if found.expires.is_some() { read_view.shown_for(view, revision)? } else { read_view };
    Ok(shown_record(found, key, &read_view))
}

/// Looks up one key in a read view. `take` converts the stored value to the value of the returned
/// record.
fn find_in(
    lookup: &mut Lookup<'_>,
    read_view: &ReadView,
    key: &[u8],
    take: impl Fn(&[u8]) -> Bytes,
) -> Result<Option<Found<(String, Bytes)>>, RequestError> {
    validate_key(key)?;
    Ok(lookup.find(read_view, key, |value| {
        Ok((value.head.content_type.to_owned(), take(value.bytes()?)))
    })?)
}

/// The record of a key, unless it has expired.
fn shown_record(found: Found<(String, Bytes)>, key: &[u8], read_view: &ReadView) -> Option<Record> {
    if found.expires.is_some_and(|deadline| read_view.has_expired(deadline)) {
        return None;
    }
    Some(Record {
        key: Bytes::copy_from_slice(key),
        value: found.taken.1,
        version: found.published.index,
        content_type: found.taken.0,
        expires_unix_ms: found.expires.map(|deadline| read_view.expires_at(deadline).as_millis()),
    })
}

/// The records of several keys at a revision, up to the size of a page, without absent keys. With
/// `digests_only`, their values are replaced by their hashes. Also returns how many keys were
/// looked up: at least one.
pub fn multi_get(
    view: &dyn View,
    collection: &CollectionName,
    keys: &[Bytes],
    revision: &Revision,
    digests_only: bool,
) -> Result<(Vec<Record>, usize), RequestError> {
    let read_view = resolve(view, collection, revision)?.1.shown_for(view, revision)?;

    let mut lookup = Lookup::new(view);
    let mut records = Vec::new();
    let mut bytes = 0;
    let read_bytes = Cell::new(0);
    let take = |value: &[u8]| {
        read_bytes.set(read_bytes.get() + value.len() as u64);
        if digests_only {
            Bytes::copy_from_slice(blake3::hash(value).as_bytes())
        } else {
            Bytes::copy_from_slice(value)
        }
    };

    for (position, key) in keys.iter().enumerate() {
        if read_bytes.get() > SCAN_PAGE_READ_BYTES_MAX {
            return Ok((records, position));
        }
        if let Some(found) = find_in(&mut lookup, &read_view, key, take)?
            && let Some(record) = shown_record(found, key, &read_view)
        {
            bytes += record.key.len() + record.value.len() + record.content_type.len();
            if bytes > SCAN_PAGE_BYTES_MAX && !records.is_empty() {
                return Ok((records, position));
            }
            records.push(record);
        }
    }
    Ok((records, keys.len()))
}

/// The time of day up to which a read hides more records than one at its index; 0 if it hides no
/// more.
pub fn hidden_until(
    view: &dyn View,
    collection: &CollectionName,
    revision: &Revision,
) -> Result<UnixTime, RequestError> {
    let read_view = resolve(view, collection, revision)?.1.shown_for(view, revision)?;
    let read_at = read_view.time.shifted(read_view.lead());
    Ok(if read_at == read_view.time { UnixTime::ZERO } else { read_at.unix })
}

fn record_of(visible: VisibleRecord<'_>, read_view: &ReadView) -> Record {
    Record {
        key: visible.key,
        value: Bytes::copy_from_slice(visible.value),
        version: visible.published.index,
        content_type: visible.content_type.to_owned(),
        expires_unix_ms: visible.expires.map(|deadline| read_view.expires_at(deadline).as_millis()),
    }
}
