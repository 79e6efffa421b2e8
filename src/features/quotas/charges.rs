//! What rows cost, and which namespace pays.
//!
//! | row | costs | is charged to |
//! |---|---|---|
//! | a layer | its versions with their files (visible, staged or old), and its change log | its `owner` |
//! | the loans of a layer (`store/gc/loans.rs`) | the old versions that only foreign clones keep | their namespaces, instead of its `owner` |
//! | metadata (`metadata.rs`) | its size | the `owner` of its collection |
//! | a row of a feature | what its table declares | whom its table names |
//!
//! Sizes are measured before compression and deduplication. So they are the same on every node, and
//! reveal nothing about other namespaces.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use ratoon_api::files::UPLOADS_COLLECTION;
use ratoon_model::kv::{Batch, Family, View};
use ratoon_model::types::{CollectionId, CollectionName, Name};
use ratoon_store::catalog::owner;
use ratoon_store::error::StateError;
use ratoon_store::sizes::{credit_bytes, layers, version_bytes};
use ratoon_store::stored::{Charge, Layer};
use ratoon_store::table::{AnyTable, Charges};
use ratoon_store::tables::{DESCRIPTORS, INCOMING, LAYERS, LOANS, LOG, RANGES, TAGS};
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::overlay::Overlay;

use super::metadata;

/// The tables of the store on which the charge of a collection depends. The row of a layer has the
/// sums of its versions and changes.
const OF_COLLECTIONS: [&dyn AnyTable; 6] = [&DESCRIPTORS, &INCOMING, &LAYERS, &LOG, &RANGES, &TAGS];

/// What an entry has changed in a charge.
#[derive(Clone, Copy, Default)]
pub struct Change {
    pub growth: Charge,
    /// The part of the stored growth that is never refused.
    pub exempt_bytes: i128,
}

/// The charges of the wanted namespaces, including dropped ones. It reads the row of every layer.
pub fn count(
    tx: &Transaction<'_>,
    is_wanted: impl Fn(&Name) -> bool,
) -> Result<BTreeMap<Name, Charge>, StateError> {
    let mut charges = BTreeMap::<Name, Charge>::new();
    for table in charged_tables(tx) {
        for row in table.range().rows(tx) {
            let (key, value) = row?;
            for (namespace, charge) in table.charges(&key, &value)? {
                *charges.entry(namespace).or_default() += charge;
            }
        }
    }
    charges.retain(|namespace, _| is_wanted(namespace));

    let mut collections = BTreeSet::new();
    for row in LAYERS.scan().rows(tx) {
        let (_, layer) = row?;
        collections.insert(layer.collection_id);
    }
    for id in collections {
        if let Some(owner) = owner(tx, id)?
            && is_wanted(&owner.namespace)
        {
            let charge = of_collection(tx, id, &owner)?;
            *charges.entry(owner.namespace).or_default() += charge;
        }
    }
    Ok(charges)
}

/// By how much a transaction has changed the result of `count`. It reads only what the transaction
/// has touched.
pub fn changes(tx: &Transaction<'_>) -> Result<BTreeMap<Name, Change>, StateError> {
    let tables = Vec::from_iter(charged_tables(tx));
    let affects_charges = |family, key: &[u8]| {
        OF_COLLECTIONS.iter().chain(&tables).any(|table| table.has_key(family, key))
    };
    let mut undo = tx.rows.undo_of(affects_charges)?;
    let written = written_keys(&undo);
    let before = &Overlay::new(tx, &mut undo);
    let moved = moved_collections(&written, before, tx)?;
    let mut touched =
        Touched { tables: &tables, written: &written, moved, owners: BTreeMap::new() };

    let mut changes = BTreeMap::<Name, Change>::new();
    for (namespace, charge) in touched.charges(before)? {
        changes.entry(namespace).or_default().growth -= charge;
    }
    for (namespace, charge) in touched.charges(tx)? {
        changes.entry(namespace).or_default().growth += charge;
    }

    for (id, bytes) in &tx.ledger.tombstone_bytes {
        if let Some(owner) = owner(tx, *id)? {
            changes.entry(owner.namespace).or_default().exempt_bytes += i128::from(*bytes);
        }
    }
    Ok(changes)
}

fn charged_tables(tx: &Transaction<'_>) -> impl Iterator<Item = &'static dyn AnyTable> + use<> {
    tx.state.features.tables().filter(|table| table.is_charged())
}

fn of_collection(
    view: &dyn View,
    id: CollectionId,
    owner: &CollectionName,
) -> Result<Charge, StateError> {
    let mut charge = metadata::of_collection(view, id)?;
    for (id, layer) in layers(view, id)? {
        charge += of_layer(&layer, owner);
        charge.stored_bytes -= i128::from(credit_bytes(view, id)?);
    }
    Ok(charge)
}

/// The parts of an S3 upload count as uploaded, not as stored. Otherwise they would leave no room for
/// their object.
fn of_layer(layer: &Layer, owner: &CollectionName) -> Charge {
    let mut charge = Charge {
        stored_bytes: version_bytes(layer).into(),
        change_bytes: layer.changes.bytes.into(),
        ..Charge::default()
    };
    let file_bytes = i128::from(layer.stored.file_bytes);
    if owner.name.as_str() == UPLOADS_COLLECTION {
        charge.uploaded_bytes += file_bytes;
    } else {
        charge.stored_bytes += file_bytes;
    }
    charge
}

fn written_keys(batch: &Batch) -> Vec<(Family, Vec<u8>)> {
    let of_family = |family| {
        let written = batch.family(family);
        written.puts.keys().chain(written.deletions.keys()).map(move |key| (family, key.clone()))
    };
    Family::ALL.into_iter().flat_map(of_family).collect()
}

/// The collections that a transaction has moved to another namespace, or to or from the name of S3
/// uploads.
fn moved_collections(
    written: &[(Family, Vec<u8>)],
    before: &dyn View,
    after: &dyn View,
) -> Result<BTreeSet<CollectionId>, StateError> {
    let payer =
        |owner: CollectionName| (owner.namespace, owner.name.as_str() == UPLOADS_COLLECTION);
    let mut moved = BTreeSet::new();
    for (_, key) in written.iter().filter(|(family, _)| *family == Family::Meta) {
        let described = DESCRIPTORS.decode_key(key).map(|(id, _)| id);
        if let Some(id) = described.or_else(|| INCOMING.decode_key(key))
            && owner(before, id)?.map(payer) != owner(after, id)?.map(payer)
        {
            moved.insert(id);
        }
    }
    Ok(moved)
}

/// The part of the state whose charge a transaction may have changed.
struct Touched<'a> {
    /// The tables that declare their charges.
    tables: &'a [&'static dyn AnyTable],
    written: &'a [(Family, Vec<u8>)],
    /// All rows of these collections count, written or not.
    moved: BTreeSet<CollectionId>,
    /// A cache of the owners of the collections that are not in `moved`.
    owners: BTreeMap<CollectionId, Option<CollectionName>>,
}

impl Touched<'_> {
    fn charges(&mut self, view: &dyn View) -> Result<Charges, StateError> {
        let mut charges = Vec::new();
        for id in &self.moved {
            if let Some(owner) = owner(view, *id)? {
                let charge = of_collection(view, *id, &owner)?;
                charges.push((owner.namespace, charge));
            }
        }

        for (family, key) in self.written {
            let Some(value) = view.get(*family, key)? else { continue };
            match self.tables.iter().find(|table| table.has_key(*family, key)) {
                Some(table) => charges.extend(table.charges(key, &value)?),
                None => charges.extend(self.charge_of_collection(view, *family, key, &value)?),
            }
            if LOANS.has_key(*family, key) {
                charges.extend(self.credit(view, key)?);
            }
        }
        Ok(charges)
    }

    /// What the loans with this key take from the charge of the lender.
    fn credit(
        &mut self,
        view: &dyn View,
        key: &[u8],
    ) -> Result<Option<(Name, Charge)>, StateError> {
        let Some(id) = LOANS.decode_key(key) else { return Ok(None) };
        let stored_bytes = -i128::from(credit_bytes(view, id)?);
        let owner = self.owner_unless_moved(view, LAYERS.require(view, &id)?.collection_id)?;
        Ok(owner.map(|it| (it.namespace.clone(), Charge { stored_bytes, ..Charge::default() })))
    }

    /// What one row of `OF_COLLECTIONS` costs.
    fn charge_of_collection(
        &mut self,
        view: &dyn View,
        family: Family,
        key: &[u8],
        value: &[u8],
    ) -> Result<Option<(Name, Charge)>, StateError> {
        if LAYERS.has_key(family, key) {
            let layer = LAYERS.decode_value(value)?;
            let owner = self.owner_unless_moved(view, layer.collection_id)?;
            return Ok(owner.map(|owner| (owner.namespace.clone(), of_layer(&layer, owner))));
        }

        let Some(id) = metadata::collection_of(view, family, key)? else { return Ok(None) };
        let charge = metadata::cost(family, key, value)?;
        Ok(self.owner_unless_moved(view, id)?.map(|owner| (owner.namespace.clone(), charge)))
    }

    fn owner_unless_moved(
        &mut self,
        view: &dyn View,
        id: CollectionId,
    ) -> Result<Option<&CollectionName>, StateError> {
        if self.moved.contains(&id) {
            return Ok(None);
        }
        let cached = match self.owners.entry(id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(owner(view, id)?),
        };
        Ok(cached.as_ref())
    }
}
