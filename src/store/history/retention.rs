//! Retention references keep a layer readable at an index below the GC horizon. They belong to
//! clones, tags, running merges, merge bases and the entries of a commit history.
//!
//! A reference can be created only where the layer is still readable: at or above its GC horizon,
//! or at an index that is already retained. The entry that creates it checks this, so garbage
//! collection cannot race with it.
//!
//! The TTL of a tag is a deadline (`deadlines.rs`). `temporary_tags.rs` limits the tags of readers.

use std::time::Duration;

use ratoon_model::limits::{KIB, RETENTIONS_PER_LAYER_MAX};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Capability, Code, CollectionId, CollectionName, CommitTime, Failure, Index, LayerId, Name,
    Note, Permission, Revision, Scope,
};

use super::temporary_tags;
use crate::catalog::{self, below_gc_horizon};
use crate::deadlines::{self, deadline_of};
use crate::error::{RequestError, StateError, decrement};
use crate::key::{Expiring, RetainedBy};
use crate::read::read_view::{ReadView, index_of, namespace_tags, readable_at, resolve, tag_row};
use crate::stored::{Commit, Layer, LayerRef, Retention, Tag};
use crate::tables::{LAYERS, RETENTIONS, TAGS};
use crate::transaction::{Transaction, permissions};

/// The work of tagging one collection, without the note.
const TAG_COST_BYTES: usize = 4 * KIB;
/// The references of a layer that are reserved for its owners, so that the clones of readers cannot
/// keep them from tagging and cloning.
const RETENTIONS_OF_OWNERS: u64 = RETENTIONS_PER_LAYER_MAX / 10;

/// Adds a retention reference; returns the commit time of the index.
pub fn retain(
    tx: &mut Transaction<'_>,
    layer: LayerId,
    index: Index,
    owner: RetainedBy,
    name: &CollectionName,
) -> Result<CommitTime, RequestError> {
    let row = tx.layer(layer)?;
    let known = RETENTIONS.with_prefix(&(layer, index)).first(tx)?;
    let time = match known {
        Some((_, known)) => known.time,
        None if index == tx.index() => tx.time(),
        None => match readable_at(tx, layer, &row, index)? {
            Some(read_view) => read_view.time,
            None => {
                let revision = format_args!("index {index}");
                return Err(below_gc_horizon(name, revision, row.gc_horizon).into());
            }
        },
    };
    let limit = retentions_max(tx, &row)?;
    if is_counted(&owner) && row.retentions >= limit {
        let message = format!("{name} has reached its limit of {limit} clones and tags");
        return Err(Failure::new(Code::LimitReached, message)
            .hint("drop some that are no longer needed")
            .into());
    }
    retain_readable(tx, layer, Commit { index, time }, owner)?;
    Ok(time)
}

/// The number of references up to which the client of this entry may add one to a layer.
fn retentions_max(tx: &Transaction<'_>, layer: &Layer) -> Result<u64, StateError> {
    if let Some(client) = &tx.client
        && tx.state.has(Capability::ClonesPayForHistory)
        && let Some(owner) = catalog::owner(tx, layer.collection_id)?
        && !client.has(&owner.namespace, Permission::Own)
    {
        return Ok(RETENTIONS_PER_LAYER_MAX - RETENTIONS_OF_OWNERS);
    }
    Ok(RETENTIONS_PER_LAYER_MAX)
}

/// Adds a retention reference at a commit that the caller knows to be readable.
pub fn retain_readable(
    tx: &mut Transaction<'_>,
    layer: LayerId,
    Commit { index, time }: Commit,
    owner: RetainedBy,
) -> Result<(), StateError> {
    if is_counted(&owner) {
        let mut row = tx.layer(layer)?;
        row.retentions += 1;
        LAYERS.put(tx, &layer, &row);
    }
    RETENTIONS.put(tx, &(layer, index, owner), &Retention { time });
    Ok(())
}

/// Removes a retention reference. Versions that the layer kept because of references count as
/// superseded again.
pub fn release(
    tx: &mut Transaction<'_>,
    layer: LayerId,
    index: Index,
    owner: RetainedBy,
) -> Result<(), StateError> {
    let was_counted = is_counted(&owner);
    RETENTIONS.delete(tx, &(layer, index, owner));
    let Some(mut row) = LAYERS.get(tx, &layer)? else { return Ok(()) };
    if was_counted {
        decrement("retention references", &mut row.retentions)?;
    }
    // A reference at or above the horizon retained nothing.
    if index < row.gc_horizon.index {
        row.stored.superseded += std::mem::take(&mut row.stored.retained);
        if let Some(pass) = &mut row.pass {
            // The next pass checks what the current one has kept.
            pass.deferred += std::mem::take(&mut pass.retained);
        }
    }
    LAYERS.put(tx, &layer, &row);
    Ok(())
}

/// Tags a collection, or all collections that a namespace had at the revision and still has.
/// Returns the tag, which keeps its creator and note if it existed.
pub fn create_tag(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    tag: &Name,
    revision: &Revision,
    note: Note,
    ttl: Option<Duration>,
) -> Result<v1::Tag, RequestError> {
    let client = tx.client_name().to_owned();
    let Note { author, message } = note;
    let row = Tag { client, author, message, ..Tag::default() };
    let Tag { at, client, author, message, .. } = match scope.collection() {
        Some(collection) => tag_collection(tx, &collection, tag, revision, row, ttl)?,
        None => tag_namespace(tx, scope, tag, revision, row)?,
    };

    let expires_unix_ms = ttl.map(|ttl| tx.time().after(ttl).unix.as_millis());
    let (index, unix_ms) = (at.index, at.time.unix.as_millis());
    Ok(v1::Tag { name: tag.to_string(), index, unix_ms, client, author, message, expires_unix_ms })
}

fn tag_namespace(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    tag: &Name,
    revision: &Revision,
    row: Tag,
) -> Result<Tag, RequestError> {
    let index = revision_index(tx, scope, revision)?;
    let revision = if *revision == Revision::Now { Revision::Now } else { Revision::Index(index) };
    let mut tags = Vec::new();
    for (name, entry) in catalog::collections_in(tx, scope)? {
        tx.count_metadata((TAG_COST_BYTES + row.author.len() + row.message.len()) as u64);
        if tx.descriptor(entry.collection_id)?.created.index <= index {
            let row = Tag { namespace_index: Some(index), ..row.clone() };
            tags.push(tag_collection(tx, &name, tag, &revision, row, None)?);
        }
    }
    let message = format!("the namespace {scope} has no collection at that revision");
    let newest = tags.into_iter().max_by_key(|tag| tag.at);
    let newest = newest.ok_or_else(|| Failure::new(Code::CollectionNotFound, message))?;
    Ok(Tag { at: Commit { index, ..newest.at }, ..newest })
}

/// Tags one collection. `row` is the tag's row, complete except for the revision. Creating the
/// same tag again only renews its TTL.
fn tag_collection(
    tx: &mut Transaction<'_>,
    collection: &CollectionName,
    tag: &Name,
    revision: &Revision,
    row: Tag,
    ttl: Option<Duration>,
) -> Result<Tag, RequestError> {
    let (collection_id, read_view) = own_revision(tx, collection, revision)?;
    let key = (collection_id, tag.clone());
    let expiring = Expiring::Tag(collection_id, tag.clone());

    if let Some(known) = TAGS.get(tx, &key)? {
        let Tag { at, namespace_index, .. } = known;
        let has_ttl = deadline_of(tx, &expiring)?.is_some();
        let is_repeated = at.index == read_view.index
            && has_ttl == ttl.is_some()
            && row.namespace_index.is_none_or(|index| namespace_index == Some(index));
        if !is_repeated {
            let message = format!("{collection} has a tag {tag} already, at index {}", at.index);
            return Err(Failure::new(Code::AlreadyExists, message).into());
        }
        permissions::require_creator_or_owner(tx, &known.client, &collection.namespace)?;
        deadlines::set_deadline(tx, expiring, ttl)?;
        return Ok(known);
    }

    if tag.is_temporary_tag() {
        temporary_tags::require_room_for_temporary_tag(tx)?;
    }
    let owner = RetainedBy::Tag { collection_id, name: tag.clone() };
    let (layer, at) = retain_read_view(tx, &read_view, owner, collection)?;
    let row = Tag { at, layer, ..row };
    TAGS.put(tx, &key, &row);
    deadlines::set_deadline(tx, expiring, ttl)?;
    Ok(row)
}

pub fn drop_tag(tx: &mut Transaction<'_>, scope: &Scope, tag: &Name) -> Result<(), RequestError> {
    // This fails if there is no such tag.
    index_of(tx, scope, &Revision::Tag(tag.clone()))?;
    let tagged = match scope.collection() {
        Some(name) => vec![name],
        None => {
            let found = namespace_tags(tx, &scope.namespace, tag)?;
            found.into_iter().map(|(name, _)| name).collect()
        }
    };

    for collection in &tagged {
        let collection_id = tx.collection(collection)?.collection_id;
        let row = tag_row(tx, collection, collection_id, tag)?;
        permissions::require_creator_or_owner(tx, &row.client, &scope.namespace)?;
        remove_tag(tx, collection_id, tag)?;
    }
    Ok(())
}

/// Removes a tag that exists, with its deadline and its retention reference.
pub fn remove_tag(
    tx: &mut Transaction<'_>,
    collection_id: CollectionId,
    tag: &Name,
) -> Result<(), StateError> {
    let key = (collection_id, tag.clone());
    let row = TAGS.require(tx, &key)?;
    TAGS.delete(tx, &key);
    deadlines::set_deadline(tx, Expiring::Tag(collection_id, tag.clone()), None)?;
    release(tx, row.layer, row.at.index, RetainedBy::Tag { collection_id, name: tag.clone() })
}

/// Resolves a revision, which must not be before the collection's creation. `Now` is this
/// entry.
pub fn own_revision(
    tx: &Transaction<'_>,
    collection: &CollectionName,
    revision: &Revision,
) -> Result<(CollectionId, ReadView), RequestError> {
    let id = tx.collection(collection)?.collection_id;
    if *revision == Revision::Now {
        return Ok((id, current_read_view(tx, id)?));
    }
    let (_, read_view) = resolve(tx, collection, &tx.earlier(revision)?)?;
    if let Some(nearest) = read_view.layers.first()
        && tx.layer(nearest.layer)?.collection_id == id
    {
        return Ok((id, read_view));
    }
    let message = format!("{collection} was created after that revision");
    Err(Failure::new(Code::InvalidArgument, message)
        .hint("use its source instead: it had the same content")
        .into())
}

/// Retains the first layer of a read view, which retains the layers below it.
fn retain_read_view(
    tx: &mut Transaction<'_>,
    read_view: &ReadView,
    owner: RetainedBy,
    name: &CollectionName,
) -> Result<(LayerId, Commit), RequestError> {
    let own = read_view.layers[0];
    let time = retain(tx, own.layer, own.max_version, owner, name)?;
    Ok((own.layer, Commit { index: own.max_version, time }))
}

/// Whether a reference counts toward the limit of a collection's clones and tags. The references
/// that merges leave do not: the commit history has its own limit, and a clone has only one merge
/// base. Nor do temporary tags, or readers could use up the limit.
fn is_counted(owner: &RetainedBy) -> bool {
    match owner {
        RetainedBy::Log(_) | RetainedBy::MergeBase(_) => false,
        RetainedBy::Tag { name, .. } => !name.is_temporary_tag(),
        RetainedBy::Layer(_) | RetainedBy::Merge(_) => true,
    }
}

/// Releases the retention references that a clone's layer has on the layers below it.
pub fn release_all(
    tx: &mut Transaction<'_>,
    id: LayerId,
    below: &[LayerRef],
) -> Result<(), StateError> {
    below
        .iter()
        .try_for_each(|below| release(tx, below.layer, below.max_version, RetainedBy::Layer(id)))
}

/// A collection as of this entry.
pub fn current_read_view(tx: &Transaction<'_>, id: CollectionId) -> Result<ReadView, StateError> {
    let layer = tx.descriptor(id)?.layer;
    Ok(ReadView::published(layer, &tx.layer(layer)?, tx.index(), tx.time()))
}

/// Resolves a revision to an index. `Now` resolves to the index of this entry.
pub fn revision_index(
    tx: &Transaction<'_>,
    scope: &Scope,
    revision: &Revision,
) -> Result<Index, RequestError> {
    match tx.earlier(revision)? {
        Revision::Now => Ok(tx.index()),
        revision => index_of(tx, scope, &revision),
    }
}
