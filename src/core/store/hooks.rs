//! How the store calls the features on top of it, without knowing them.
//!
//! A feature may refuse a [`Proposal`], and keeps its own rows in step with each [`Event`]. Both run
//! in the transaction of the command, so a later refusal rolls them back. `features/mod.rs` lists
//! the features, in the order in which they are called. That order decides the order of their writes,
//! which the hash chain covers: once a release has shipped, a change of it needs a feature level.

use ratoon_api::files::ChunkRef;
use ratoon_model::types::{CollectionId, CollectionName, Index, Name, NodeId, Scope, Write};

use super::error::{RequestError, StateError};
use super::key::Expiring;
use super::stored::{Layer, Namespace};
use super::transaction::Transaction;
use crate::features::ALL;

/// A change that the store is about to make, unless a feature refuses it.
#[derive(Clone, Copy)]
pub enum Proposal<'a> {
    /// A client changes records of this collection.
    ChangeRecords(&'a CollectionName, &'a Layer),
    /// One write of a batch.
    Write(&'a Write),
    /// A write stores this value.
    StoreValue { content_type: &'a str, value: &'a [u8] },
    /// A client gives a collection this name, which is free.
    TakeName(&'a CollectionName),
    /// A collection keeps the name that this entry has given it.
    KeepName(&'a Scope),
    /// A collection loses its name, by a rename or a drop.
    GiveUpName(&'a CollectionName, CollectionId),
    /// A namespace is dropped or protected, so nothing may fill it any more.
    CloseNamespace(&'a Name),
    /// The entry keeps what it has written so far. Background work asks this within
    /// [`Transaction::attempt`], so that it can abort instead of retrying a refused step.
    KeepWrites,
    /// A namespace will store this much more than the entry has written. Nothing is reserved.
    Grow { namespace: &'a Name, bytes: u64 },
}

/// A change that this entry makes. The store may not have written its own rows yet, so a feature
/// relies only on the fields of the event, and on its own rows.
#[derive(Clone, Copy)]
pub enum Event<'a> {
    NamespaceCloned {
        clone: &'a Name,
        source_index: Index,
    },
    NamespaceDropped(&'a Name, &'a Namespace),
    /// A collection leaves its name. `to` is `None` for a drop, and for a rename by a merge. The
    /// renames of a mirror are not announced, so key your rows by the id of the collection.
    CollectionMoved {
        from: &'a CollectionName,
        to: Option<&'a CollectionName>,
    },
    /// A client or a TTL has dropped a collection. A merge, a restore or a mirror that drops one
    /// does not announce this, because the name may stay.
    NameEnded(&'a CollectionName),
    /// Garbage collection has removed the last layer of a collection.
    CollectionRemoved(CollectionId),
    /// A write has stored a version that references these chunks.
    FileStored(CollectionId, &'a [ChunkRef]),
    /// The changes of a layer are lost up to this index.
    ChangesTrimmed(&'a Layer, Index),
    /// A deadline has passed. Its owner must remove it.
    DeadlinePassed(&'a Expiring),
    /// A client was disabled or dropped, so all that it keeps alive must end. The feature `access`
    /// announces it.
    ClientEvicted(&'a Name),
    /// The certificate authority was replaced, and the old one is refused at once.
    AuthorityRevoked,
    /// Raft has added a learner.
    LearnerAdded(NodeId),
    /// The pin of a node is set or renewed, so the node may be receiving a snapshot.
    SnapshotPinned(NodeId),
}

/// The hooks of one feature. Like commands, they must be deterministic.
pub trait Feature: Sync {
    fn check(&self, _tx: &Transaction<'_>, _proposal: Proposal<'_>) -> Result<(), RequestError> {
        Ok(())
    }

    fn react(&self, _tx: &mut Transaction<'_>, _event: Event<'_>) -> Result<(), StateError> {
        Ok(())
    }

    /// Whether the condition of a write refers to something other than a record, and is met.
    fn meets_condition(&self, _tx: &Transaction<'_>, _write: &Write) -> Result<bool, StateError> {
        Ok(false)
    }

    /// Adds `by` to the references of a collection to these chunks. Returns the size of their content.
    fn count_references(
        &self,
        _tx: &mut Transaction<'_>,
        _collection: CollectionId,
        _chunks: &[ChunkRef],
        _by: i64,
    ) -> Result<u64, StateError> {
        Ok(0)
    }

    /// Charges all that a command has written. Fails if that exceeds a limit, unless it `may_overdraw`.
    fn settle(&self, _tx: &mut Transaction<'_>, _may_overdraw: bool) -> Result<(), RequestError> {
        Ok(())
    }
}

/// Fails if a feature refuses the proposal.
pub fn check(tx: &Transaction<'_>, proposal: Proposal<'_>) -> Result<(), RequestError> {
    ALL.iter().try_for_each(|feature| feature.check(tx, proposal))
}

pub fn announce(tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
    ALL.iter().try_for_each(|feature| feature.react(tx, event))
}

pub(super) fn meets_condition(tx: &Transaction<'_>, write: &Write) -> Result<bool, StateError> {
    for feature in ALL {
        if feature.meets_condition(tx, write)? {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(super) fn count_references(
    tx: &mut Transaction<'_>,
    collection: CollectionId,
    chunks: &[ChunkRef],
    by: i64,
) -> Result<u64, StateError> {
    // Most versions are not files.
    if chunks.is_empty() {
        return Ok(0);
    }
    ALL.iter().map(|feature| feature.count_references(tx, collection, chunks, by)).sum()
}

/// Call it once, after the effect of a command has succeeded.
pub fn settle(tx: &mut Transaction<'_>, may_overdraw: bool) -> Result<(), RequestError> {
    ALL.iter().try_for_each(|feature| feature.settle(tx, may_overdraw))
}
