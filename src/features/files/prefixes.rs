//! Decides where the S3 objects of a *top-level prefix*, like `photos/`, are stored.
//!
//! A bucket is a namespace. One log entry clones, tags, publishes or drops all its collections, so
//! their number is limited, while the number of its prefixes is not. Therefore only the first
//! prefixes get collections. The others share the *root* collection:
//!
//! ```text
//! photos/a.jpg     the key `a.jpg` in `photos`
//! user4711/a.jpg   the key `user4711/a.jpg` in `s3.root`
//! ```
//!
//! Two rules keep this invisible to S3 clients.
//!
//! **A prefix has one place.** If a collection has the name of a prefix, the root has no key with
//! that prefix. Every entry that would break this is refused. So a reader only checks whether the
//! collection exists.
//!
//! **Branches agree.** A merge compares collection with collection, so a prefix that two branches
//! add must get the same place in both. A namespace and all its clones form a *family*, which
//! shares one list of the prefixes that get collections. Once a prefix does not fit, the list is
//! closed. The shared list also keeps the collections of many branches from adding up in their
//! source.

use std::sync::LazyLock;

use ratoon_api::files::UPLOADS_COLLECTION;
use ratoon_model::kv::View;
use ratoon_model::limits::{
    MIB, PREFIX_COLLECTIONS_MAX, SCAN_PAGE_READ_BYTES_MAX, SCAN_PAGE_ROWS_MAX,
};
use ratoon_model::types::{Action, Code, CollectionName, Failure, Name, Revision, Scope, Write};
use ratoon_store::catalog;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::history::retention;
use ratoon_store::read::merge_iterator::{Keys, MergeIterator, Next, ScanBudget};
use ratoon_store::read::read_view::{ReadView, resolve};
use ratoon_store::read::{self, ROW_COST_BYTES};
use ratoon_store::stored::Namespace;
use ratoon_store::tables::{COLLECTIONS, NAMESPACES};
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{self, Proposal};

use crate::tables::PREFIX_LISTS;

/// The name of the collection, in each namespace, that holds the objects whose prefix has no
/// collection.
pub const ROOT_COLLECTION: &str = "s3.root";

/// The maximum number of ancestors that are followed to find a family's list. A clone that is
/// further from the first namespace of its family uses another list.
const GENERATIONS_MAX: usize = 64;
/// What a put may read to place its prefix. If that does not suffice, the root is always safe.
const PLACEMENT_BUDGET: ScanBudget = ScanBudget { rows: 1_000, bytes: MIB as u64 };
/// What one check may read to prove that prefixes have one place.
const PROOF_BUDGET: ScanBudget =
    ScanBudget { rows: SCAN_PAGE_ROWS_MAX, bytes: SCAN_PAGE_READ_BYTES_MAX };

/// Where new objects of a prefix belong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place {
    /// In the collection with its name, which may not exist yet.
    Collection,
    Root,
    /// The command `PlacePrefix` must decide first.
    Undecided,
}

/// What the root has below a prefix.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Occupancy {
    Empty,
    Objects,
    /// The budget was spent on deleted objects.
    Unknown,
}

/// Splits an S3 key into the collection that its prefix would have, and its key there. None: the
/// object is always in the root.
pub fn split_key<'a>(namespace: &Name, key: &'a str) -> Option<(CollectionName, &'a str)> {
    let (prefix, rest) = key.split_once('/')?;
    let name = Name::parse("collection", prefix).ok()?;
    // The key of a record cannot be empty.
    if rest.is_empty() || is_reserved(&name) {
        return None;
    }
    Some((CollectionName { namespace: namespace.clone(), name }, rest))
}

pub fn has_collection(view: &dyn View, prefix: &CollectionName) -> Result<bool, StateError> {
    Ok(COLLECTIONS.get(view, prefix)?.is_some())
}

pub fn place_of(view: &dyn View, prefix: &CollectionName) -> Result<Place, RequestError> {
    if let Some(place) = present_place(view, prefix)? {
        return Ok(place);
    }
    for namespace in ancestors(view, &prefix.namespace)? {
        let inherited = CollectionName { namespace, name: prefix.name.clone() };
        if let Some(place) = present_place(view, &inherited)? {
            return Ok(place);
        }
    }
    let key = list_key(view, &prefix.namespace)?;
    let list = PREFIX_LISTS.get(view, &key)?.unwrap_or_default();
    if list.names.iter().any(|name| name == prefix.name.as_str()) {
        Ok(Place::Collection)
    } else if list.is_closed {
        Ok(Place::Root)
    } else {
        Ok(Place::Undecided)
    }
}

/// Adds an undecided prefix to the list of its family, or closes the list.
pub fn place_prefix(tx: &mut Transaction<'_>, prefix: &CollectionName) -> Result<(), RequestError> {
    hooks::check(tx, Proposal::TakeName(prefix))?;
    let view = &tx.rows;
    if place_of(view, prefix)? != Place::Undecided {
        return Ok(());
    }
    let key = list_key(view, &prefix.namespace)?;
    let mut list = PREFIX_LISTS.get(view, &key)?.unwrap_or_default();
    let existing = catalog::count_collections(view, &prefix.namespace, PREFIX_COLLECTIONS_MAX)?;
    if list.names.len().max(existing) < PREFIX_COLLECTIONS_MAX {
        list.names.push(prefix.name.to_string());
    } else {
        list.is_closed = true;
    }
    PREFIX_LISTS.put(tx, &key, &list);
    Ok(())
}

/// Deletes the list of a dropped namespace. If it was the last clone of its source, the source
/// starts a new list, so that discarded branches do not use it up.
pub fn leave_family(
    tx: &mut Transaction<'_>,
    name: &Name,
    dropped: &Namespace,
) -> Result<(), StateError> {
    let source = catalog::source_of(tx, dropped)?;
    for owner in [name.clone()].into_iter().chain(source) {
        if PREFIX_LISTS.get(tx, &owner)?.is_some() && !has_clones(tx, &owner)? {
            PREFIX_LISTS.delete(tx, &owner);
        }
    }
    Ok(())
}

/// Fails if a write would give the root an object that a collection hides.
pub fn require_reachable(tx: &Transaction<'_>, write: &Write) -> Result<(), RequestError> {
    if write.collection.name.as_str() != ROOT_COLLECTION
        || matches!(write.action, Action::Delete | Action::Check)
    {
        return Ok(());
    }
    let key = String::from_utf8_lossy(&write.key);
    match split_key(&write.collection.namespace, &key) {
        Some((prefix, _)) if has_collection(tx, &prefix)? => {
            Err(in_two_places(&prefix).hint(format!("write to {prefix}")).into())
        }
        _ => Ok(()),
    }
}

/// Fails if a prefix now has two places. Call it after this entry has given a collection its
/// name, or has published records in the scope.
pub fn require_one_place(tx: &Transaction<'_>, changed: &Scope) -> Result<(), RequestError> {
    let name = changed.collection().unwrap_or_else(|| root_of(&changed.namespace));
    require_one_place_each(tx, &changed.namespace, vec![name])
}

/// Like `require_one_place`, for some collections of a namespace. The check of other prefixes
/// could fail for lack of budget, so they are left alone unless the root has changed.
pub fn require_one_place_each(
    tx: &Transaction<'_>,
    namespace: &Name,
    changed: Vec<CollectionName>,
) -> Result<(), RequestError> {
    let root_name = root_of(namespace);
    let Some(root) = COLLECTIONS.get(tx, &root_name)? else {
        return Ok(());
    };
    let root = retention::current_read_view(tx, root.collection_id)?;
    let prefixes =
        if changed.contains(&root_name) { read::collection_names(tx, namespace)? } else { changed };
    let mut budget = PROOF_BUDGET;
    for prefix in prefixes.iter().filter(|prefix| !is_reserved(&prefix.name)) {
        let (occupancy, spent) = search(tx, &root, &prefix.name, budget)?;
        tx.count_metadata(spent.bytes + (spent.rows * ROW_COST_BYTES) as u64);
        budget = budget.minus(spent);
        let hint = match occupancy {
            Occupancy::Empty => continue,
            Occupancy::Objects => {
                "give the collection another name, or move those objects to another prefix"
            }
            Occupancy::Unknown => {
                "too many deleted objects remain to rule that out; give the collection \
                 another name, or wait until they have left the history"
            }
        };
        return Err(in_two_places(prefix).hint(hint).into());
    }
    Ok(())
}

fn is_reserved(name: &Name) -> bool {
    [ROOT_COLLECTION, UPLOADS_COLLECTION].contains(&name.as_str())
}

fn root_of(namespace: &Name) -> CollectionName {
    static ROOT: LazyLock<Name> =
        LazyLock::new(|| Name::parse("collection", ROOT_COLLECTION).expect("it is a name"));
    CollectionName { namespace: namespace.clone(), name: ROOT.clone() }
}

fn in_two_places(prefix: &CollectionName) -> Failure {
    let root = root_of(&prefix.namespace);
    let message = format!("the S3 prefix {}/ would be both in {prefix} and in {root}", prefix.name);
    Failure::new(Code::InvalidName, message)
}

/// The current place of a prefix; None if its namespace does not use the prefix.
fn present_place(view: &dyn View, prefix: &CollectionName) -> Result<Option<Place>, RequestError> {
    if has_collection(view, prefix)? {
        return Ok(Some(Place::Collection));
    }
    let root = root_of(&prefix.namespace);
    if !has_collection(view, &root)? {
        return Ok(None);
    }
    let (_, root) = resolve(view, &root, &Revision::Now)?;
    let (occupancy, _) = search(view, &root, &prefix.name, PLACEMENT_BUDGET)?;
    Ok((occupancy != Occupancy::Empty).then_some(Place::Root))
}

/// Looks for an object below a prefix. Also returns what it has read.
fn search(
    view: &dyn View,
    root: &ReadView,
    prefix: &Name,
    budget: ScanBudget,
) -> Result<(Occupancy, ScanBudget), StateError> {
    if budget.is_spent() {
        return Ok((Occupancy::Unknown, ScanBudget::default()));
    }
    // The object `PREFIX/` itself is always in the root, so the search starts after it.
    let start = format!("{prefix}/\0").into();
    let keys = Keys { prefix: format!("{prefix}/").into(), start, ..Keys::default() };
    let mut records = MergeIterator::new(view, root, &keys, false, budget)?;
    let occupancy = match records.next()? {
        Next::End => Occupancy::Empty,
        Next::Record(_) => Occupancy::Objects,
        Next::Paused(_) => Occupancy::Unknown,
    };
    let bytes = records.spent.bytes + records.setup_bytes();
    Ok((occupancy, ScanBudget { bytes, ..records.spent }))
}

/// The source of a namespace, the source of that, and so on.
fn ancestors(view: &dyn View, namespace: &Name) -> Result<Vec<Name>, RequestError> {
    let mut ancestors = Vec::new();
    let mut row = catalog::require_namespace(view, namespace)?;
    while ancestors.len() < GENERATIONS_MAX
        && let Some(source) = catalog::source_of(view, &row)?
    {
        row = catalog::require_namespace(view, &source)?;
        ancestors.push(source);
    }
    Ok(ancestors)
}

/// The key of the prefix list of a namespace's family. The list is stored with the first namespace
/// of the family.
fn list_key(view: &dyn View, namespace: &Name) -> Result<Name, RequestError> {
    let first = ancestors(view, namespace)?.pop();
    Ok(first.unwrap_or_else(|| namespace.clone()))
}

/// Whether a namespace has clones. False for a namespace that was dropped.
fn has_clones(view: &dyn View, name: &Name) -> Result<bool, StateError> {
    let Some(own) = NAMESPACES.get(view, name)? else {
        return Ok(false);
    };
    for row in NAMESPACES.scan().rows(view) {
        let (_, other) = row?;
        if other.source.is_some_and(|source| source.created_index == own.created_index) {
            return Ok(true);
        }
    }
    Ok(false)
}
