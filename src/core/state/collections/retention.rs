//! Retention references keep a layer readable at an index below the GC horizon. They belong to
//! clones and tags.
//!
//! A reference can be created only where the layer is still readable: at or above its GC horizon,
//! or at an index that is already retained. The entry that creates it checks this, so garbage
//! collection cannot race with it.
//!
//! The TTL of a tag is a deadline (`deadlines.rs`). `isolation.rs` limits the temporary tags of readers.

use ratoon_model::limits::{KIB, RETENTIONS_PER_LAYER_MAX};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Code, CollectionId, CollectionName, CommitTime, Failure, Index, LayerId, Name, Note, Revision,
    Scope,
};

use super::decrement;
use crate::state::apply::Execution;
use crate::state::catalog::{self, below_gc_horizon};
use crate::state::deadlines::deadline_of;
use crate::state::error::{RequestError, StateError};
use crate::state::key::{Expiring, Key, RetainedBy};
use crate::state::read::read_view::{
    ReadView, index_of, namespace_tags, readable_at, resolve, tag_row,
};
use crate::state::rows;
use crate::state::stored::{Commit, Layer, Retention, Tag};

/// The work of tagging one collection, without the note.
const TAG_COST_BYTES: usize = 4 * KIB;

impl Execution<'_> {
    /// Adds a retention reference; returns the commit time of the index.
    pub fn retain(
        &mut self,
        layer: LayerId,
        index: Index,
        owner: RetainedBy,
        name: &CollectionName,
    ) -> Result<CommitTime, RequestError> {
        let row = self.layer(layer)?;
        let known = rows::retentions_at(layer, index).first(&self.transaction)?;
        let time = match known {
            Some((_, known)) => known.time,
            None if index == self.index() => self.time(),
            None => match readable_at(&self.transaction, layer, &row, index)? {
                Some(read_view) => read_view.time,
                None => {
                    let revision = format_args!("index {index}");
                    return Err(below_gc_horizon(name, revision, row.gc_horizon).into());
                }
            },
        };
        if is_counted(&owner) && row.retentions >= RETENTIONS_PER_LAYER_MAX {
            let message = format!(
                "{name} has reached its limit of {RETENTIONS_PER_LAYER_MAX} clones and tags"
            );
            return Err(Failure::new(Code::LimitReached, message)
                .hint("drop some that are no longer needed")
                .into());
        }
        self.retain_readable(layer, Commit { index, time }, owner)?;
        Ok(time)
    }

    /// Adds a retention reference at a commit that the caller knows to be readable.
    pub fn retain_readable(
        &mut self,
        layer: LayerId,
        Commit { index, time }: Commit,
        owner: RetainedBy,
    ) -> Result<(), StateError> {
        if is_counted(&owner) {
            let mut row = self.layer(layer)?;
            row.retentions += 1;
            self.transaction.put(&Key::Layer(layer), &row);
        }
        self.transaction.put(&Key::Retention { layer, index, owner }, &Retention { time });
        Ok(())
    }

    /// Removes a retention reference. Versions that the layer kept because of references count as
    /// superseded again.
    pub fn release(
        &mut self,
        layer: LayerId,
        index: Index,
        owner: RetainedBy,
    ) -> Result<(), StateError> {
        let was_counted = is_counted(&owner);
        self.transaction.delete(&Key::Retention { layer, index, owner });
        let Some(mut row) = self.find::<Layer>(&Key::Layer(layer))? else { return Ok(()) };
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
        self.transaction.put(&Key::Layer(layer), &row);
        Ok(())
    }

    /// Tags a collection, or all collections that a namespace had at the revision and still has.
    /// Returns the tag, which keeps its creator and note if it existed.
    pub fn create_tag(
        &mut self,
        scope: &Scope,
        tag: &Name,
        revision: &Revision,
        note: Note,
        ttl_ms: Option<u64>,
    ) -> Result<v1::Tag, RequestError> {
        let client = self.client_name().to_owned();
        let Note { author, message } = note;
        let row = Tag { client, author, message, ..Tag::default() };
        let Tag { at, client, author, message, .. } = match scope.collection() {
            Some(collection) => self.tag_collection(&collection, tag, revision, row, ttl_ms)?,
            None => self.tag_namespace(scope, tag, revision, row)?,
        };

        let expires_unix_ms = ttl_ms.map(|ttl_ms| self.time().unix_ms + ttl_ms);
        let (index, unix_ms) = (at.index, at.time.unix_ms);
        Ok(v1::Tag {
            name: tag.to_string(),
            index,
            unix_ms,
            client,
            author,
            message,
            expires_unix_ms,
        })
    }

    fn tag_namespace(
        &mut self,
        scope: &Scope,
        tag: &Name,
        revision: &Revision,
        row: Tag,
    ) -> Result<Tag, RequestError> {
        let index = self.revision_index(scope, revision)?;
        let revision =
            if *revision == Revision::Now { Revision::Now } else { Revision::Index(index) };
        let mut tags = Vec::new();
        for (name, entry) in catalog::collections_in(&self.transaction, scope)? {
            self.count_metadata((TAG_COST_BYTES + row.author.len() + row.message.len()) as u64);
            if self.descriptor(entry.collection_id)?.created.index <= index {
                let row = Tag { namespace_index: Some(index), ..row.clone() };
                tags.push(self.tag_collection(&name, tag, &revision, row, None)?);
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
        &mut self,
        collection: &CollectionName,
        tag: &Name,
        revision: &Revision,
        row: Tag,
        ttl_ms: Option<u64>,
    ) -> Result<Tag, RequestError> {
        let (collection_id, read_view) = self.own_revision(collection, revision)?;
        let key = Key::Tag { collection_id, name: tag.clone() };
        let expiring = Expiring::Tag(collection_id, tag.clone());

        if let Some(known) = self.find::<Tag>(&key)? {
            let Tag { at, namespace_index, .. } = known;
            let has_ttl = deadline_of(&self.transaction, &expiring)?.is_some();
            let is_repeated = at.index == read_view.index
                && has_ttl == ttl_ms.is_some()
                && row.namespace_index.is_none_or(|index| namespace_index == Some(index));
            if !is_repeated {
                let message =
                    format!("{collection} has a tag {tag} already, at index {}", at.index);
                return Err(Failure::new(Code::AlreadyExists, message).into());
            }
            self.require_creator_or_owner(&known.client, &collection.namespace)?;
            self.set_deadline(expiring, ttl_ms)?;
            return Ok(known);
        }

        if tag.is_temporary_tag() {
            self.require_room_for_temporary_tag()?;
        }
        let owner = RetainedBy::Tag { collection_id, name: tag.clone() };
        let (layer, at) = self.retain_read_view(&read_view, owner, collection)?;
        let row = Tag { at, layer, ..row };
        self.transaction.put(&key, &row);
        self.set_deadline(expiring, ttl_ms)?;
        Ok(row)
    }

    pub fn drop_tag(&mut self, scope: &Scope, tag: &Name) -> Result<(), RequestError> {
        // This fails if there is no such tag.
        index_of(&self.transaction, scope, &Revision::Tag(tag.clone()))?;
        let tagged = match scope.collection() {
            Some(name) => vec![name],
            None => {
                let found = namespace_tags(&self.transaction, &scope.namespace, tag)?;
                found.into_iter().map(|(name, _)| name).collect()
            }
        };

        for collection in &tagged {
            let collection_id = self.collection(collection)?.collection_id;
            let row = tag_row(&self.transaction, collection, collection_id, tag)?;
            self.require_creator_or_owner(&row.client, &scope.namespace)?;
            self.remove_tag(collection_id, tag)?;
        }
        Ok(())
    }

    /// Removes a tag that exists, with its deadline and its retention reference.
    pub fn remove_tag(
        &mut self,
        collection_id: CollectionId,
        tag: &Name,
    ) -> Result<(), StateError> {
        let key = Key::Tag { collection_id, name: tag.clone() };
        let row: Tag = rows::required(&self.transaction, &key)?;
        self.transaction.delete(&key);
        self.set_deadline(Expiring::Tag(collection_id, tag.clone()), None)?;
        self.release(row.layer, row.at.index, RetainedBy::Tag { collection_id, name: tag.clone() })
    }

    /// Resolves a revision, which must not be before the collection's creation. `Now` is this
    /// entry.
    pub fn own_revision(
        &self,
        collection: &CollectionName,
        revision: &Revision,
    ) -> Result<(CollectionId, ReadView), RequestError> {
        let id = self.collection(collection)?.collection_id;
        if *revision == Revision::Now {
            return Ok((id, self.current_read_view(id)?));
        }
        let (_, read_view) = resolve(&self.transaction, collection, &self.earlier(revision)?)?;
        if let Some(nearest) = read_view.layers.first()
            && self.layer(nearest.layer)?.collection_id == id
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
        &mut self,
        read_view: &ReadView,
        owner: RetainedBy,
        name: &CollectionName,
    ) -> Result<(LayerId, Commit), RequestError> {
        let own = read_view.layers[0];
        let time = self.retain(own.layer, own.max_version, owner, name)?;
        Ok((own.layer, Commit { index: own.max_version, time }))
    }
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
