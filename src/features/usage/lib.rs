//! Attributes the disk space of a node to collections, so that each stored byte counts once.
//!
//! The store estimates the size of each layer's rows from its indexes, and the counters of the layer say which
//! share of them is history. `content.rs` attributes the content of files.

mod content;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ratoon_files::state;
use ratoon_model::kv::{Family, View};
use ratoon_model::limits::{KIB, MIB};
use ratoon_model::proto::v1::{self, UsedBytes};
use ratoon_model::types::{
    CollectionId, CollectionName, Index, LayerId, Name, RegisteredClient, ShownDuration,
};
use ratoon_store::error::StateError;
use ratoon_store::key::RetainedBy;
use ratoon_store::stored::Layer;
use ratoon_store::table::KeyRange;
use ratoon_store::tables::{self, DESCRIPTORS, LAYERS, NAMESPACES, RETENTIONS};
use ratoon_store::{catalog, change_log, namesakes, read, sizes};
use ratoon_watches::tables::{SLOTS, Slot};

use self::content::Content;

/// The maximum bytes of rows and lists that one measurement reads. That covers about 400 GB of
/// large files.
const READ_BYTES_MAX: u64 = 64 * MIB as u64;
const COLLECTIONS_LISTED_MAX: usize = 2_000;
const HOLDERS_LISTED_MAX: usize = 8;
/// The smallest size for which the store's estimate is used, because the store measures in whole
/// blocks, each of 16 KiB or one large row. Anything smaller counts with its uncompressed size.
const MEASURED_BYTES_MIN: u64 = 256 * KIB as u64;
const MEASURED_VERSIONS_MIN: u64 = 16;

pub struct UsageOptions<'a> {
    /// The client that asks. Namespaces that it may not monitor are left out before files are
    /// compared. Otherwise their shared bytes would reveal what other namespaces store.
    pub client: &'a RegisteredClient,
    /// The namespace to report; None: all namespaces.
    pub namespace: Option<&'a Name>,
}

/// A layer with the collection that it belongs to.
struct Part {
    id: LayerId,
    layer: Layer,
    name: CollectionName,
    is_dropped: bool,
    is_incoming: bool,
    /// Whether the layer's namespace uses an object store, and the client is not an operator. That
    /// client must not learn which of the layer's chunks are on the nodes because another namespace
    /// has sent them, too.
    hides_duplicates: bool,
    used: UsedBytes,
    is_estimate: bool,
}

fn add(sum: &mut UsedBytes, more: &UsedBytes) {
    sum.record_bytes += more.record_bytes;
    sum.file_bytes += more.file_bytes;
    sum.history_bytes += more.history_bytes;
    sum.own_bytes = sum.record_bytes + sum.file_bytes + sum.history_bytes;
    sum.shared_bytes = sum.shared_bytes.saturating_add(more.shared_bytes);
    sum.store_bytes += more.store_bytes;
    sum.charged_bytes = Some(sum.charged_bytes().saturating_add(more.charged_bytes()));
}

/// Measures the disk usage of namespaces and collections. In the field `node`, it sets only the
/// sizes that the state knows.
pub fn usage(view: &dyn View, options: &UsageOptions<'_>) -> Result<v1::Usage, StateError> {
    usage_within(view, options, READ_BYTES_MAX)
}

/// Like [`usage`]. It reads about `budget_bytes` of files' metadata, and estimates the rest.
pub fn usage_within(
    view: &dyn View,
    options: &UsageOptions<'_>,
    budget_bytes: u64,
) -> Result<v1::Usage, StateError> {
    let mut parts = parts(view, options.client)?;
    let unused_file_bytes =
        Content::new(view, ratoon_files::storage(view)?, budget_bytes).attribute(&mut parts)?;
    add_sources_of_clones(&mut parts);
    let is_wanted = |namespace: &Name| options.namespace.is_none_or(|wanted| wanted == namespace);
    parts.retain(|part| is_wanted(&part.name.namespace));

    let mut collections = Vec::new();
    for (used, parts) in by_collection(&parts) {
        if is_listed(view, options.client, parts[0])? {
            collections.push((used, parts));
        }
    }
    let omitted_collections = collections.len().saturating_sub(COLLECTIONS_LISTED_MAX) as u64;
    collections.truncate(COLLECTIONS_LISTED_MAX);

    let slots = SLOTS.scan().all(view)?;
    let describe = |(used, parts): (UsedBytes, Vec<&Part>)| {
        Ok(v1::CollectionUsage {
            collection: Some((&parts[0].name).into()),
            collection_id: parts[0].layer.collection_id.0,
            is_dropped: parts[0].is_dropped,
            is_incoming: parts[0].is_incoming,
            used: Some(used),
            held_by: if used.history_bytes > 0 {
                holders(view, &parts, &slots, options.client)?
            } else {
                Vec::new()
            },
            is_estimate: parts.iter().any(|part| part.is_estimate),
        })
    };

    let sees_node = options.namespace.is_none() && options.client.require_operate().is_ok();
    let node = v1::NodeUsage {
        metadata_bytes: metadata_bytes(view)?,
        unused_file_bytes,
        ..Default::default()
    };
    Ok(v1::Usage {
        namespaces: by_namespace(view, &parts, |name| {
            is_wanted(name) && options.client.may_monitor(name)
        })?,
        collections: collections.into_iter().map(describe).collect::<Result<_, StateError>>()?,
        omitted_collections,
        node: sees_node.then_some(node),
        index: read::applied(view)?,
    })
}

/// Whether the client may see a part's collection by name. What an earlier namespace of the same
/// name has left counts in the sums, but only operators see its name.
fn is_listed(view: &dyn View, client: &RegisteredClient, part: &Part) -> Result<bool, StateError> {
    if !part.is_dropped || client.require_operate().is_ok() {
        return Ok(true);
    }
    let newest = DESCRIPTORS.of(&part.layer.collection_id).first(view)?;
    let dropped_index = newest.map_or(0, |(Reverse(index), _)| index);
    namesakes::existed_at(view, &part.name.namespace, dropped_index)
}

/// The layers that the client may monitor, the oldest first, with the sizes of their rows.
fn parts(view: &dyn View, client: &RegisteredClient) -> Result<Vec<Part>, StateError> {
    let stores = state::stores(view)?.current;
    let is_operator = client.require_operate().is_ok();
    let mut parts = Vec::new();
    for row in LAYERS.scan().rows(view) {
        let (id, layer) = row?;
        let descriptor = catalog::descriptor_at(view, layer.collection_id, Index::MAX)?;
        let name = match &descriptor {
            Some(descriptor) => Some(catalog::name_in(descriptor)?),
            None => catalog::owner(view, layer.collection_id)?,
        };
        let Some(name) = name else { continue };
        if client.may_monitor(&name.namespace) {
            let used = rows_of_layer(view, id, &layer)?;
            parts.push(Part {
                id,
                layer,
                hides_duplicates: !is_operator && stores.contains_key(name.namespace.as_str()),
                name,
                is_incoming: descriptor.is_none(),
                is_dropped: descriptor.is_some_and(|descriptor| descriptor.dropped),
                used,
                is_estimate: false,
            });
        }
    }
    Ok(parts)
}

fn rows_of_layer(view: &dyn View, id: LayerId, layer: &Layer) -> Result<UsedBytes, StateError> {
    let size = |range: KeyRange, raw_bytes: u64| -> Result<u64, StateError> {
        if raw_bytes < MEASURED_BYTES_MIN || layer.stored.versions < MEASURED_VERSIONS_MIN {
            return Ok(raw_bytes);
        }
        Ok(view.stored_bytes(range.family, &range.start, &range.end)?)
    };
    let versions_bytes = size(tables::records(id), layer.stored.bytes)?;
    let changes_bytes = size(change_log::rows_to(id, Index::MAX), layer.changes.bytes)?;
    let (newest, all) = newest_share(layer);
    let record_bytes = share(versions_bytes, newest, all);
    Ok(UsedBytes {
        record_bytes,
        history_bytes: versions_bytes - record_bytes + changes_bytes,
        charged_bytes: Some(sizes::charged_bytes(view, id, layer)?),
        ..UsedBytes::default()
    })
}

/// The share of a layer's versions that its collection shows now, as a fraction.
fn newest_share(Layer { stored, counts, below, closed_at, .. }: &Layer) -> (u64, u64) {
    if closed_at.is_some() {
        (0, 1)
    } else if below.is_empty() && !counts.inexact {
        (counts.bytes, stored.bytes)
    } else {
        // The counts of a clone include the records of its source.
        (stored.versions.saturating_sub(stored.superseded + stored.retained), stored.versions)
    }
}

fn share(bytes: u64, part: u64, whole: u64) -> u64 {
    (u128::from(bytes) * u128::from(part.min(whole)) / u128::from(whole.max(1))) as u64
}

/// An upper bound of what a clone reads from the layers below it.
fn add_sources_of_clones(parts: &mut [Part]) {
    let stored =
        |part: &Part| part.used.record_bytes + part.used.file_bytes + part.used.history_bytes;
    let sizes: BTreeMap<LayerId, u64> = parts.iter().map(|part| (part.id, stored(part))).collect();
    for part in parts.iter_mut().filter(|part| part.layer.closed_at.is_none()) {
        let below: u64 = part.layer.below.iter().filter_map(|below| sizes.get(&below.layer)).sum();
        part.used.shared_bytes = part.used.shared_bytes.saturating_add(below);
    }
}

/// Sums the parts for each collection, the largest collection first.
fn by_collection(parts: &[Part]) -> Vec<(UsedBytes, Vec<&Part>)> {
    let mut collections = BTreeMap::<CollectionId, (UsedBytes, Vec<&Part>)>::new();
    for part in parts {
        let (used, parts) = collections.entry(part.layer.collection_id).or_default();
        add(used, &part.used);
        parts.push(part);
    }
    let mut collections: Vec<_> = collections.into_values().collect();
    collections.sort_by_key(|(used, parts)| (Reverse(used.own_bytes), &parts[0].name));
    collections
}

/// Sums the parts for each namespace, the largest namespace first. Empty namespaces are included.
fn by_namespace(
    view: &dyn View,
    parts: &[Part],
    is_listed: impl Fn(&Name) -> bool,
) -> Result<Vec<v1::NamespaceUsage>, StateError> {
    let charged = |bytes| UsedBytes { charged_bytes: Some(bytes), ..UsedBytes::default() };
    let existing = NAMESPACES.scan().all(view)?.into_iter().filter(|(name, _)| is_listed(name));
    let mut sums: BTreeMap<Name, UsedBytes> =
        existing.map(|(name, _)| (name, charged(0))).collect();
    for (name, uploads) in ratoon_files::uploads_by_namespace(view)? {
        if is_listed(&name) {
            sums.insert(name, charged(ratoon_quotas::clamped(uploads.total())));
        }
    }
    for row in tables::LOANS.scan().rows(view) {
        let (id, loans) = row?;
        for (name, debt) in tables::debts(id, loans).into_iter().filter(|(name, _)| is_listed(name))
        {
            add(sums.entry(name).or_default(), &charged(ratoon_quotas::clamped(debt.total())));
        }
    }
    for part in parts {
        add(sums.entry(part.name.namespace.clone()).or_default(), &part.used);
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|(_, used)| Reverse(used.own_bytes));
    let describe = |(name, used): (Name, UsedBytes)| {
        Ok(v1::NamespaceUsage {
            namespace: name.to_string(),
            used: Some(used),
            quota: ratoon_quotas::quota_of(view, &name)?,
        })
    };
    sums.into_iter().map(describe).collect()
}

/// What may retain the history of one collection, in human-readable form.
fn holders(
    view: &dyn View,
    parts: &[&Part],
    slots: &[(CollectionName, Slot)],
    client: &RegisteredClient,
) -> Result<Vec<String>, StateError> {
    let mut holders = Vec::new();
    for part in parts {
        for row in RETENTIONS.of(&part.id).rows(view).take(HOLDERS_LISTED_MAX) {
            let ((_, owner), _) = row?;
            holders.push(holder(view, &owner, client)?);
        }
    }
    let Part { name, layer, .. } = parts[parts.len() - 1];
    let slots = slots.iter().filter(|(slot_name, slot)| {
        slot_name.namespace == name.namespace
            && [CollectionId(0), layer.collection_id].contains(&slot.collection_id)
    });
    holders.extend(slots.map(|(slot_name, _)| format!("watch {}", slot_name.name)));
    holders.dedup();
    if layer.settings.history_ms > 0 && !layer.is_out_of_history() {
        holders.truncate(HOLDERS_LISTED_MAX - 1);
        holders.push(format!("history of {}", ShownDuration(layer.settings.history())));
    }
    holders.truncate(HOLDERS_LISTED_MAX);
    Ok(holders)
}

fn holder(
    view: &dyn View,
    owner: &RetainedBy,
    client: &RegisteredClient,
) -> Result<String, StateError> {
    Ok(match owner {
        RetainedBy::Tag { name, .. } => format!("tag {name}"),
        RetainedBy::Log(_) => "undo of merges and imports".to_owned(),
        RetainedBy::MergeBase(_) => "the base of a merge".to_owned(),
        RetainedBy::Merge(_) => "a running merge".to_owned(),
        RetainedBy::Layer(clone) => match read::collection_of(view, *clone)? {
            Some(name) if client.may_monitor(&name.namespace) => format!("clone {name}"),
            Some(_) => "a clone in another namespace".to_owned(),
            None => "a dropped clone".to_owned(),
        },
    })
}

fn metadata_bytes(view: &dyn View) -> Result<u64, StateError> {
    let sizes = [Family::Meta, Family::Times, Family::Ranges]
        .map(|family| view.stored_bytes(family, &[], &[0xff; 9]));
    Ok(sizes.into_iter().sum::<Result<_, _>>()?)
}
