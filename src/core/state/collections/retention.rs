//! Retention references keep a layer readable at an index below the GC horizon. They belong to
//! clones, tags and retention holds.
//!
//! A reference can be created only where the layer is still readable: at or above its GC horizon,
//! or at an index that is already retained. The entry that creates it checks this, so garbage
//! collection cannot race with it. Holds expire by commit time, or once their collection has grown
//! too much, so a crashed client cannot fill the disk.

use crate::codec::stored::{Commit, CommitTime, Layer, Retention, RetentionHold, Tag};
use crate::limits::{HOLDS_OF_CLIENT_MAX, HOLDS_OPEN_MAX, KIB, RETENTIONS_PER_LAYER_MAX};
use crate::types::{
    Code, CollectionId, CollectionName, Failure, Index, LayerId, Name, Note, OpenHold, Reply,
    Retry, Revision, Scope,
};

use super::decrement;
use crate::state::apply::Execution;
use crate::state::catalog::{self, below_gc_horizon};
use crate::state::error::{RequestError, StateError};
use crate::state::key::{Key, RetainedBy};
use crate::state::read::read_view::{
    ReadView, index_of, namespace_tags, readable_at, resolve, tag_row,
};
use crate::state::rows;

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
        if row.retentions >= RETENTIONS_PER_LAYER_MAX {
            let message = format!(
                "{name} has reached its limit of {RETENTIONS_PER_LAYER_MAX} clones, tags and holds"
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
    pub fn create_tag(
        &mut self,
        scope: &Scope,
        tag: &Name,
        revision: &Revision,
        note: Note,
    ) -> Result<Reply, RequestError> {
        let client = self.client_name().to_owned();
        let Note { author, message } = note;
        let row = Tag { client, author, message, ..Tag::default() };
        let at = match scope.collection() {
            Some(collection) => self.tag_collection(&collection, tag, revision, row)?,
            None => self.tag_namespace(scope, tag, revision, row)?,
        };
        Ok(Reply::Revision { hold: 0, index: at.index, time_unix_ms: at.time.unix_ms })
    }

    fn tag_namespace(
        &mut self,
        scope: &Scope,
        tag: &Name,
        revision: &Revision,
        row: Tag,
    ) -> Result<Commit, RequestError> {
        let index = self.revision_index(scope, revision)?;
        let revision =
            if *revision == Revision::Now { Revision::Now } else { Revision::Index(index) };
        let mut newest = None;
        for (name, entry) in catalog::collections_in(&self.transaction, scope)? {
            self.count_metadata((TAG_COST_BYTES + row.author.len() + row.message.len()) as u64);
            if self.descriptor(entry.collection_id)?.created.index <= index {
                let row = Tag { namespace_index: Some(index), ..row.clone() };
                newest = newest.max(Some(self.tag_collection(&name, tag, &revision, row)?));
            }
        }
        let message = format!("the namespace {scope} has no collection at that revision");
        let newest = newest.ok_or_else(|| Failure::new(Code::CollectionNotFound, message))?;
        Ok(Commit { index, ..newest })
    }

    /// Tags one collection. `row` is the tag's row, complete except for the revision. Creating the
    /// same tag again is a no-op.
    fn tag_collection(
        &mut self,
        collection: &CollectionName,
        tag: &Name,
        revision: &Revision,
        row: Tag,
    ) -> Result<Commit, RequestError> {
        let (collection_id, read_view) = self.own_revision(collection, revision)?;
        let key = Key::Tag { collection_id, name: tag.clone() };
        if let Some(Tag { at, namespace_index, .. }) = self.find(&key)? {
            let is_repeated =
                row.namespace_index.is_none_or(|index| namespace_index == Some(index));
            if at.index == read_view.index && is_repeated {
                return Ok(at);
            }
            let message = format!("{collection} has a tag {tag} already, at index {}", at.index);
            return Err(Failure::new(Code::AlreadyExists, message).into());
        }
        let owner = RetainedBy::Tag { collection_id, name: tag.clone() };
        let (layer, at) = self.retain_read_view(&read_view, owner, collection)?;
        self.transaction.put(&key, &Tag { at, layer, ..row });
        Ok(at)
    }

    pub fn drop_tag(&mut self, scope: &Scope, tag: &Name) -> Result<Reply, RequestError> {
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
            self.transaction.delete(&Key::Tag { collection_id, name: tag.clone() });
            let owner = RetainedBy::Tag { collection_id, name: tag.clone() };
            self.release(row.layer, row.at.index, owner)?;
        }
        Ok(Reply::Done)
    }

    pub fn open_hold(&mut self, hold: &OpenHold) -> Result<Reply, RequestError> {
        let OpenHold { collection, revision, ttl_ms, bytes_max } = hold;
        self.end_holds()?;
        let client = self.client_name().to_owned();
        let own = self.holds()?.into_iter().filter(|(_, hold)| hold.client == client).count();
        if !client.is_empty() && own as u64 >= HOLDS_OF_CLIENT_MAX {
            let message =
                format!("the client {client} has its limit of {HOLDS_OF_CLIENT_MAX} holds");
            return Err(Failure::new(Code::LimitReached, message).into());
        }
        if self.state.counters.holds >= HOLDS_OPEN_MAX {
            let message = format!("the cluster has reached its limit of {HOLDS_OPEN_MAX} holds");
            let failure = Failure::new(Code::LimitReached, message).hint("wait until some end");
            return Err(Failure { retry: Retry::Later, ..failure }.into());
        }
        let (collection_id, read_view) = self.own_revision(collection, revision)?;
        let id = self.index();
        let (layer, at) =
            self.retain_read_view(&read_view, RetainedBy::RetentionHold(id), collection)?;
        let row = RetentionHold {
            collection_id,
            index: at.index,
            layer,
            expires: self.time().deadline(*ttl_ms),
            bytes_max: *bytes_max,
            bytes_then: self.layer(layer)?.stored.bytes,
            client,
        };
        self.transaction.put(&Key::RetentionHold(id), &row);
        self.state.counters.holds += 1;
        Ok(Reply::Revision { hold: id, index: at.index, time_unix_ms: at.time.unix_ms })
    }

    pub fn renew_hold(&mut self, id: u64, ttl_ms: u64) -> Result<Reply, RequestError> {
        let row = self.hold(id)?;
        if self.has_ended(&row)? {
            return Err(no_hold(id).into());
        }
        let expires = self.time().deadline(ttl_ms);
        self.transaction.put(&Key::RetentionHold(id), &RetentionHold { expires, ..row });
        Ok(Reply::Done)
    }

    pub fn close_hold(&mut self, id: u64) -> Result<Reply, RequestError> {
        let row = self.hold(id)?;
        self.end_hold(id, &row)?;
        Ok(Reply::Done)
    }

    fn hold(&self, id: u64) -> Result<RetentionHold, RequestError> {
        let row = self
            .find::<RetentionHold>(&Key::RetentionHold(id))?
            .filter(|row| self.owns(&row.client));
        row.ok_or_else(|| no_hold(id).into())
    }

    fn has_ended(&self, row: &RetentionHold) -> Result<bool, StateError> {
        let layer: Option<Layer> = self.find(&Key::Layer(row.layer))?;
        let grown = layer.map_or(0, |layer| layer.stored.bytes.saturating_sub(row.bytes_then));
        Ok(row.expires.has_passed(self.time()) || grown > row.bytes_max)
    }

    /// Removes all retention holds that have expired.
    pub fn end_holds(&mut self) -> Result<(), StateError> {
        for (id, row) in self.holds()? {
            if self.has_ended(&row)? {
                self.end_hold(id, &row)?;
            }
        }
        Ok(())
    }

    /// Removes the holds of a client that is dropped, so that a later client with the same name
    /// inherits none.
    pub fn end_holds_of(&mut self, client: &Name) -> Result<(), StateError> {
        let mut own = self.holds()?.into_iter().filter(|(_, row)| row.client == client.as_str());
        own.try_for_each(|(id, row)| self.end_hold(id, &row))
    }

    fn holds(&self) -> Result<Vec<(u64, RetentionHold)>, StateError> {
        match self.state.counters.holds {
            0 => Ok(Vec::new()),
            _ => rows::holds().all(&self.transaction),
        }
    }

    /// Excludes copies from the growth of the layer, so that a materialization does not expire a
    /// retention hold. `bytes` is negative when copies are removed.
    pub fn ignore_growth(&mut self, layer: LayerId, bytes: i64) -> Result<(), StateError> {
        for (id, row) in self.holds()? {
            if row.layer == layer {
                let bytes_then = row.bytes_then.saturating_add_signed(bytes);
                self.transaction.put(&Key::RetentionHold(id), &RetentionHold { bytes_then, ..row });
            }
        }
        Ok(())
    }

    fn end_hold(&mut self, id: u64, row: &RetentionHold) -> Result<(), StateError> {
        self.transaction.delete(&Key::RetentionHold(id));
        decrement("holds", &mut self.state.counters.holds)?;
        self.release(row.layer, row.index, RetainedBy::RetentionHold(id))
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
/// base.
fn is_counted(owner: &RetainedBy) -> bool {
    !matches!(owner, RetainedBy::Log(_) | RetainedBy::MergeBase(_))
}

fn no_hold(id: u64) -> Failure {
    Failure::new(Code::HoldExpired, format!("there is no hold {id}, or it has ended"))
}
