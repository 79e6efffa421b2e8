//! Materialization: copies all records that a clone reads from other layers, so that it no longer
//! needs its source.
//!
//! The leader proposes one range of keys at a time, and every replica copies it from its own
//! layers: the Raft log contains no records. A copy has the version of its original. That version
//! is older than all writes of the clone, so reads return the same whether a key was copied or not.
//! Clone and source stay readable and writable. Once the leader has verified that every copy equals
//! its original, one entry removes the layers below from the clone and releases them.
//!
//! A pass of garbage collection removes the copies of an unfinished materialization. If it was
//! cancelled, nothing remains of it. Otherwise it starts over.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ratoon_model::kv::{Family, View};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Code, CollectionName, Command, CopyBelow, Failure, LayerId, Permission, RunningTime,
};

use super::estimate;
use crate::catalog;
use crate::error::{RequestError, StateError};
use crate::expiries::{ExpiryKey, upkeep};
use crate::history::retention::release_all;
use crate::key::{RetainedBy, version_row, versions_of};
use crate::layers::put_layer;
use crate::read::merge_iterator::{Keys, MergeIterator, Next, ScanBudget};
use crate::read::read_view::{BEFORE_EXPIRY, ReadView};
use crate::sizes::{type_charge, with_overhead};
use crate::stored::{self, CollectionEntry, Copies, Layer, LayerRef, Record as Row};
use crate::table::Writer;
use crate::tables::{LAYERS, RETENTIONS};
use crate::transaction::Transaction;
use crate::transaction::hooks::{self, Proposal};
use crate::visibility::adoption;
use crate::write::earliest;

/// Starts or cancels a materialization.
pub fn materialize(
    tx: &mut Transaction<'_>,
    name: &CollectionName,
    wanted: bool,
) -> Result<v1::MaterializeCollectionResponse, RequestError> {
    let layer = tx.collection(name)?.layer;
    let under_way = want_copies(tx, layer, wanted)?;
    if wanted && under_way {
        let bytes = estimate_copies(tx, &tx.layer(layer)?)?;
        hooks::check(tx, Proposal::Grow { namespace: &name.namespace, bytes })?;
    }
    Ok(v1::MaterializeCollectionResponse { under_way, index: tx.index() })
}

/// The bytes that are left to copy.
fn estimate_copies(tx: &Transaction<'_>, layer: &Layer) -> Result<u64, RequestError> {
    let bytes = with_overhead(
        layer.counts.bytes.saturating_sub(layer.copies.bytes),
        layer.counts.records.saturating_sub(layer.copies.records),
    );
    let Some(next_key) = layer.copies.next_key.clone() else { return Ok(bytes) };
    let below = ReadView::below_layer(layer, tx.index(), BEFORE_EXPIRY);
    let mut budget = ScanBudget::of_step(0);
    Ok(bytes.saturating_add(estimate::estimate_file_bytes(
        tx,
        &below,
        next_key.into(),
        &mut budget,
    )?))
}

pub(super) fn want_copies(
    tx: &mut Transaction<'_>,
    id: LayerId,
    wanted: bool,
) -> Result<bool, StateError> {
    let mut layer = tx.layer(id)?;
    if layer.below.is_empty() || !(wanted || layer.copies.wanted) {
        return Ok(false);
    }
    layer.copies.wanted = wanted;
    LAYERS.put(tx, &id, &layer);
    Ok(true)
}

/// Starts to materialize the direct clones of a source. Clones of these clones need no copies
/// of their own: they will read the copies of the direct clones.
pub fn materialize_all(
    tx: &mut Transaction<'_>,
    clones: &BTreeMap<CollectionName, CollectionEntry>,
) -> Result<(), RequestError> {
    let layers: BTreeSet<LayerId> = clones.values().map(|clone| clone.layer).collect();
    for (name, clone) in clones {
        if clone.below.iter().any(|below| layers.contains(&below.layer)) {
            continue;
        }
        // The copies count for the quota of the clone's namespace.
        if let Some(client) = &tx.client {
            client
                .require_indirect(&name.namespace, Permission::Own, "the namespace of a clone")
                .map_err(|refusal| refusal.hint("--detach leaves the clones as they are"))?;
        }
        want_copies(tx, clone.layer, true)?;
    }
    Ok(())
}

/// Copies one range. A step that does not start where the last one ended copies nothing: the
/// leader that proposed it had not applied an earlier step yet. A step that exceeds a quota
/// cancels the materialization, and the clone keeps reading its source.
pub fn copy_below(tx: &mut Transaction<'_>, step: &CopyBelow) -> Result<(), RequestError> {
    if !step.to.is_empty() && step.to <= step.from {
        let message = "the step ends before it begins";
        return Err(Failure::new(Code::InvalidArgument, message).into());
    }
    let id = LayerId(step.layer);
    let Some(layer) = copying_layer(tx, id)? else { return Ok(()) };
    if layer.copies.next_key.as_deref() != Some(&step.from[..]) {
        return Ok(());
    }
    let copied = tx.attempt(|tx| {
        copy_range(tx, step, layer)?;
        hooks::check(tx, Proposal::KeepWrites)
    });
    if let Err(error) = copied {
        let _refusal = error.into_refusal()?;
        want_copies(tx, id, false)?;
    }
    Ok(())
}

fn copy_range(
    tx: &mut Transaction<'_>,
    step: &CopyBelow,
    mut layer: Layer,
) -> Result<(), StateError> {
    let id = LayerId(step.layer);
    let keys = Keys { start: step.from.clone(), end: step.to.clone(), ..Keys::default() };
    let below = ReadView::below_layer(&layer, tx.index(), BEFORE_EXPIRY);
    let mut originals = MergeIterator::new(tx, &below, &keys, false, ScanBudget::UNLIMITED)?;
    let adoption = adoption(tx, id)?;

    let mut copies = Vec::new();
    let mut expiries = Vec::new();
    let mut bytes = 0;
    while let Next::Record(original) = originals.next()? {
        bytes += original.bytes();
        layer.type_bytes += type_charge(original.content_type.len());
        let next = &mut layer.stored.next_expiry;
        *next = earliest(*next, original.expires);
        layer.stored.has_expiry |= original.expires.is_some();

        let row = version_row(&versions_of(id, &original.key), original.version);
        let copy = Row::Value {
            expires: original.expires,
            content_type: original.content_type,
            value: original.value,
        };
        let chunks = copy.references()?;
        let stamp = adoption.unwrap_or(original.published).stamp_of_copy(original.version);
        copies.push((row, stored::encode_version(copy, stamp, original.increment), chunks));
        if let Some(deadline) = original.expires {
            expiries.push(ExpiryKey::stored(id, &original.key, original.version, deadline));
        }
    }
    drop(originals);

    for row in expiries {
        upkeep::put_expiry(tx, row);
    }

    layer.stored.versions += copies.len() as u64;
    layer.stored.bytes += bytes;
    let progress = &mut layer.copies;
    progress.records += copies.len() as u64;
    progress.bytes += bytes;
    progress.last_from = step.from.to_vec();
    progress.next_key = (!step.to.is_empty()).then(|| step.to.to_vec());

    let mut file_bytes = 0_u64;
    for (row, copy, chunks) in copies {
        let named_bytes = hooks::count_references(tx, layer.collection_id, &chunks, 1)?;
        file_bytes = file_bytes.saturating_add(named_bytes);
        tx.rows.put_bytes(Family::Records, row, copy);
    }
    layer.stored.file_bytes = layer.stored.file_bytes.saturating_add(file_bytes);

    LAYERS.put(tx, &id, &layer);
    Ok(())
}

/// The layer, if records may be copied into it now.
fn copying_layer(tx: &Transaction<'_>, id: LayerId) -> Result<Option<Layer>, StateError> {
    let layer = LAYERS.get(tx, &id)?;
    Ok(layer.filter(|layer| layer.is_copying() && layer.pass.is_none()))
}

/// Ends a materialization. If `proved`, the leader found all copies equal to their originals.
/// Otherwise it found a copy that differs, and the materialization is cancelled.
pub fn end_copy(tx: &mut Transaction<'_>, id: LayerId, proved: bool) -> Result<(), RequestError> {
    let Some(mut layer) = copying_layer(tx, id)? else { return Ok(()) };
    if !proved {
        layer.copies.wanted = false;
        LAYERS.put(tx, &id, &layer);
        return Ok(());
    }
    if layer.copies.next_key.is_some() {
        return Ok(());
    }
    shorten_clones(tx, id)?;
    let below = std::mem::take(&mut layer.below);
    release_all(tx, id, &below)?;
    let stored = &mut layer.stored;
    let copies = std::mem::take(&mut layer.copies);
    stored.first_write = below.first().map_or(stored.first_write, |below| below.max_version);
    // The clone's own writes may have superseded copies.
    stored.superseded += stored.versions.saturating_sub(copies.records);
    layer.copies.complete = true;
    put_layer(tx, id, &layer)?;
    Ok(())
}

/// Removes the layers below a materialized layer from the clones of that layer, which read its
/// copies instead. The entry that does this must also complete the materialization. Otherwise a
/// pass of garbage collection could remove copies that a clone already reads.
fn shorten_clones(tx: &mut Transaction<'_>, id: LayerId) -> Result<(), StateError> {
    for ((_, owner), _) in RETENTIONS.of(&id).all(tx)? {
        let RetainedBy::Layer(clone) = owner else { continue };
        let mut row = tx.layer(clone)?;
        let position = row.below.iter().position(|below| below.layer == id);
        let deeper = row.below.split_off(position.map_or(row.below.len(), |at| at + 1));
        if !deeper.is_empty() {
            release_all(tx, clone, &deeper)?;
            put_layer(tx, clone, &row)?;
        }
    }
    Ok(())
}

/// The next step of a materialization: a range of keys that takes about `budget` to read, or the
/// command that ends the materialization.
pub fn next_step(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    budget: ScanBudget,
) -> Result<Command, StateError> {
    if !is_last_range_equal(view, id, layer)? {
        return Ok(Command::end_copy(id, false));
    }
    let Some(next) = &layer.copies.next_key else {
        return Ok(Command::end_copy(id, true));
    };
    let from = Bytes::copy_from_slice(next);
    // Includes the clone's own layer. Comparing the copies will also read the clone's own writes,
    // so these must count towards the budget.
    let read_view = ReadView::of_layer(id, layer, layer.copies_to(), BEFORE_EXPIRY);
    let keys = Keys { start: from.clone(), ..Keys::default() };
    let mut records = MergeIterator::new(view, &read_view, &keys, false, budget)?;
    let to = loop {
        match records.next()? {
            Next::Record(_) => {}
            Next::Paused(key) => break key,
            Next::End => break Bytes::new(),
        }
    };
    Ok(Command::CopyBelow(CopyBelow { layer: id.0, from, to }))
}

/// Whether the copies in the last range equal what the clone read when it was created. Ignores
/// records that had expired by then, because garbage collection may have removed their originals.
fn is_last_range_equal(view: &dyn View, id: LayerId, layer: &Layer) -> Result<bool, StateError> {
    let Copies { last_from, next_key, .. } = &layer.copies;
    if !layer.copies.have_begun() {
        return Ok(true);
    }

    let keys = Keys {
        start: last_from.clone().into(),
        end: next_key.clone().unwrap_or_default().into(),
        ..Keys::default()
    };

    let max_version = layer.copies_to();
    let created = catalog::newest_descriptor(view, layer.collection_id)?.created;
    let below = ReadView::below_layer(layer, max_version, created.time);
    let own = LayerRef {
        layer: id,
        max_version,
        hidden: None,
        shift: RunningTime::default(),
        ranges: false,
    };
    let own = ReadView { layers: vec![own], ..below.clone() };

    let records =
        |read_view| MergeIterator::new(view, read_view, &keys, false, ScanBudget::UNLIMITED);
    let mut copies = records(&own)?;
    let mut originals = records(&below)?;

    loop {
        let copy = copies.next()?;
        let mut original = originals.next()?;
        if let (Next::Record(copy), Next::Record(original)) = (&copy, &mut original) {
            // These legitimately differ after an adoption or a takeover.
            original.published = copy.published;
        }
        if copy != original {
            return Ok(false);
        }
        if copy == Next::End {
            return Ok(true);
        }
    }
}
