//! How the store calls the features on top of it, without knowing them.
//!
//! A feature may refuse a [`Proposal`], and keeps its own rows in step with each [`Event`]. Both run
//! in the transaction of the command, so a later refusal rolls them back. The core lists
//! the features, in the order in which they are called. That order decides the order of their writes,
//! which the hash chain covers: once a release has shipped, a change of it needs a feature level.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use ratoon_api::files::ChunkRef;
use ratoon_model::kv::View;
use ratoon_model::pack::PackId;
use ratoon_model::types::{
    ClusterTime, CollectionId, CollectionName, Command, CommitTime, Index, Name, NodeId, Register,
    Scope, Write,
};

use super::Transaction;
use super::plan::Planned;
use crate::error::{RequestError, StateError};
use crate::stored::{Commit, Layer, Namespace};
use crate::table::AnyTable;
use crate::tables;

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
    /// A dropped namespace was created again, for the content that it had at this index. The feature
    /// `branches` announces it.
    NamespaceRestored(&'a Name, Index),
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
    /// The deadline of the row with this encoded key has passed. Its feature must remove the deadline.
    DeadlinePassed(&'a [u8]),
    /// A client was disabled or dropped, so all that it keeps alive must end. The feature `access`
    /// announces it.
    ClientEvicted(&'a Name),
    /// The certificate authority was replaced, and the old one is refused at once.
    AuthorityRevoked,
    /// Raft has added a learner.
    LearnerAdded(NodeId),
    /// The pin of a node is set or renewed, so the node may be receiving a snapshot.
    SnapshotPinned(NodeId),
    /// A fenced source still has holders of locks in the collection that this one copies, for this
    /// long. The feature `mirrors` announces it.
    HeldAtSource {
        collection: &'a CollectionName,
        left: Duration,
    },
    /// A copy begins to accept writes instead of its source, which has reported this fencing token.
    /// The feature `mirrors` announces it.
    Promoted {
        scope: &'a Scope,
        last_fence: u64,
    },
    /// This is the first entry after a restore or a recovery. The feature `recovery` announces it.
    EpochBegun(&'a Epoch<'a>),
}

/// How a state continues after a restore or a recovery.
pub struct Epoch<'a> {
    /// The only node.
    pub node: NodeId,
    /// Whether the cluster has a new identity. The old one may then still run.
    pub is_new_cluster: bool,
    /// Whether the node holds the packs that were in object stores.
    pub leaves_stores: bool,
    /// Packs whose content the node could not get.
    pub lost_packs: &'a BTreeSet<PackId>,
    /// The old cluster may have had other entries after this index.
    pub uncertain_after: Option<Index>,
}

/// How little space is left for a collection.
#[derive(Clone, Copy)]
pub enum Shortage {
    /// Its garbage may soon make writes fail.
    Scarce,
    /// The next large write may fail.
    NearlyFull,
}

/// What features keep from garbage collection, beyond the histories and retention references.
#[derive(Default)]
pub struct Holds {
    /// The highest GC horizon that the layers of a collection may have.
    pub horizons: BTreeMap<CollectionId, Commit>,
    pub readers: Vec<Box<dyn ChangeReaders>>,
}

/// Readers that have yet to receive changes.
pub trait ChangeReaders {
    /// The highest version up to `index` whose changes they do not need.
    fn read_up_to(
        &self,
        view: &dyn View,
        layer: &Layer,
        index: Index,
        now: CommitTime,
    ) -> Result<Index, StateError>;
}

impl Holds {
    /// Lowers the horizon that the length of a layer's history would permit.
    pub fn limit(&self, layer: &Layer, horizon: Commit) -> Commit {
        self.horizons.get(&layer.collection_id).map_or(horizon, |limit| horizon.min(*limit))
    }
}

/// The hooks of one feature. Like commands, they must be deterministic.
pub trait Feature: Sync {
    fn tables(&self) -> &'static [&'static dyn AnyTable];

    // ---- In the transaction of an entry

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

    // ---- For garbage collection

    fn hold(&self, _view: &dyn View, _holds: &mut Holds) -> Result<(), StateError> {
        Ok(())
    }

    fn has_shortage(
        &self,
        _view: &dyn View,
        _collection: CollectionId,
        _shortage: Shortage,
    ) -> Result<bool, StateError> {
        Ok(false)
    }

    /// The next step of the first background task that has begun at or after an index, and the index
    /// at which it has begun. The leader proposes these steps between those of garbage collection.
    fn next_step(
        &self,
        _view: &dyn View,
        _from: Index,
        _is_disk_full: bool,
    ) -> Result<Option<(Index, Command)>, StateError> {
        Ok(None)
    }

    // ---- For nodes and other features

    /// Adds the credentials that every request may need.
    fn load_register(&self, _view: &dyn View, _register: &mut Register) -> Result<(), StateError> {
        Ok(())
    }

    /// Why the state may be wrong.
    fn doubt(&self, _view: &dyn View) -> Result<Option<String>, StateError> {
        Ok(None)
    }

    /// For how long clients still hold something in a collection, unless they renew it.
    fn held_for(
        &self,
        _view: &dyn View,
        _collection: &CollectionName,
        _now: CommitTime,
    ) -> Result<Option<Duration>, StateError> {
        Ok(None)
    }

    /// The monotonic time up to which the feature has copied all packs that it needs.
    fn copied_up_to(&self, _view: &dyn View, now: CommitTime) -> Result<ClusterTime, StateError> {
        Ok(now.monotonic)
    }
}

/// All features of a program.
pub struct Features {
    pub all: &'static [&'static dyn Feature],
    /// Validates a command of the store or of any feature. Every replica comes to the same result.
    pub plan: fn(Command) -> Planned,
}

impl Features {
    /// The tables of the store and of all features.
    pub fn tables(&self) -> impl Iterator<Item = &'static dyn AnyTable> + use<> {
        tables::ALL.iter().chain(self.all.iter().flat_map(|feature| feature.tables())).copied()
    }

    pub fn holds(&self, view: &dyn View) -> Result<Holds, StateError> {
        let mut holds = Holds::default();
        self.all.iter().try_for_each(|feature| feature.hold(view, &mut holds))?;
        Ok(holds)
    }

    pub fn has_shortage(
        &self,
        view: &dyn View,
        collection: CollectionId,
        shortage: Shortage,
    ) -> Result<bool, StateError> {
        self.all
            .iter()
            .try_fold(false, |has, it| Ok(has || it.has_shortage(view, collection, shortage)?))
    }

    /// The first answer that a feature has.
    pub fn find<T>(
        &self,
        ask: impl Fn(&dyn Feature) -> Result<Option<T>, StateError>,
    ) -> Result<Option<T>, StateError> {
        self.all.iter().find_map(|feature| ask(*feature).transpose()).transpose()
    }
}

/// A program has one list, so states do not differ in it.
impl PartialEq for Features {
    fn eq(&self, _: &Features) -> bool {
        true
    }
}

impl fmt::Debug for Features {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Features").finish_non_exhaustive()
    }
}

/// Fails if a feature refuses the proposal.
pub fn check(tx: &Transaction<'_>, proposal: Proposal<'_>) -> Result<(), RequestError> {
    tx.state.features.all.iter().try_for_each(|feature| feature.check(tx, proposal))
}

pub fn announce(tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
    tx.state.features.all.iter().try_for_each(|feature| feature.react(tx, event))
}

pub(crate) fn meets_condition(tx: &Transaction<'_>, write: &Write) -> Result<bool, StateError> {
    for feature in tx.state.features.all {
        if feature.meets_condition(tx, write)? {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(crate) fn count_references(
    tx: &mut Transaction<'_>,
    collection: CollectionId,
    chunks: &[ChunkRef],
    by: i64,
) -> Result<u64, StateError> {
    // Most versions are not files.
    if chunks.is_empty() {
        return Ok(0);
    }
    tx.state
        .features
        .all
        .iter()
        .map(|feature| feature.count_references(tx, collection, chunks, by))
        .sum()
}

/// Call it once, after the effect of a command has succeeded.
pub fn settle(tx: &mut Transaction<'_>, may_overdraw: bool) -> Result<(), RequestError> {
    tx.state.features.all.iter().try_for_each(|feature| feature.settle(tx, may_overdraw))
}
