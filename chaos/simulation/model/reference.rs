//! The model: the expected behaviour of namespaces, collections, clones, tags, and sessions.
//!
//! Each collection keeps every version of every key forever. A clone is a full copy of its source;
//! truncating a collection starts a new, empty era, which has a layer of its own in the state.
//! Garbage collection deletes nothing here: it only moves the GC horizon, below which reads fail.
//! The model therefore needs no code that searches layers or decides which versions to delete.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ratoon_core::store::DEFAULT_NAMESPACE;
use ratoon_model::limits::{HISTORY_MS_DEFAULT, HISTORY_MS_MAX, VALUE_BYTES_MAX};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Code, CollectionName, EncodedResponse, FeatureLevel, Index, NEWEST_LEVEL, Name, Purged, Record,
    RegisteredClient, Revision, SettingsChange, TokenId,
};
use serde_json::Value as Json;

use super::time::{Running, Steps, Time, sum};

/// The content of a key from one index on.
#[derive(Clone, Debug)]
pub struct Version {
    /// Index of the write.
    pub index: Index,
    /// The value; `None` for a deletion.
    pub value: Option<Value>,
}

#[derive(Clone, Debug)]
pub struct Value {
    /// The stored bytes. The members of a patched document may have another order in the state.
    pub bytes: Bytes,
    /// Set for a patched document, which is compared as JSON.
    pub json: Option<Json>,
    pub content_type: String,
    pub expires: Option<Running>,
}

/// The content of a collection since its creation or a truncation.
#[derive(Clone, Debug)]
pub struct Era {
    /// The id of its layer.
    pub layer: u64,
    /// Index at which it starts.
    pub since: Index,
    /// Index at which the collection was dropped or truncated.
    pub closed: Option<Index>,
    /// All versions, oldest first; inherited versions keep their indexes.
    pub keys: BTreeMap<Bytes, Vec<Version>>,
    /// The layers that a clone reads, each with its maximum version.
    pub through: BTreeMap<u64, Index>,
    /// Index of the first write.
    pub first_write: Option<Index>,
    /// Indexes that still have rows in the family `changes`.
    pub changes: BTreeSet<Index>,
    /// Length of its history, ms.
    pub history_ms: u64,
    /// Maximum value size, bytes.
    pub value_bytes_max: u64,
    /// MIME type of values that are written without one.
    pub content_type: String,
    /// Reads below this index fail, unless a clone or a tag retains exactly that index.
    pub gc_horizon: Index,
    pub gc_horizon_ms: u64,
    /// A pass of garbage collection in progress.
    pub pass: Option<Pass>,
    /// Garbage collection has removed its layer.
    pub removed: bool,
    /// The number of its records is unknown.
    pub uncounted: bool,
    /// It is being materialized.
    pub copying: bool,
    /// The next key to copy; None: everything is copied.
    pub copied_to: Option<Bytes>,
    /// It was materialized.
    pub materialized: bool,
}

/// A pass of garbage collection.
#[derive(Clone, Debug)]
pub struct Pass {
    pub next: Bytes,
    /// The pass deletes the whole layer, which can no longer be read.
    pub everything: bool,
}

#[derive(Clone, Debug)]
pub struct Collection {
    /// Index and time of its creation.
    pub created: (Index, Time),
    /// The source of a clone: its id, the cloned index, and the commit time at which records of the
    /// source counted as expired.
    pub origin: Option<(u64, Index, Time)>,
    /// Its name from each index on; None: dropped.
    pub names: Vec<(Index, Option<CollectionName>)>,
    /// The eras of the collection; never empty.
    pub eras: Vec<Era>,
    pub tags: BTreeMap<Name, Tag>,
}

#[derive(Clone, Debug)]
pub struct Tag {
    /// The retained layer.
    pub layer: u64,
    /// The retained index.
    pub index: Index,
    /// Commit time at which it expires; None: never.
    pub expires: Option<Running>,
    /// The client that created it; None: a node.
    pub client: Option<Name>,
}

#[derive(Clone, Debug, Default)]
pub struct Session {
    /// The client that opened it; None: a node.
    pub client: Option<Name>,
    /// Index of its last use.
    pub used: Index,
    /// Sequence of its last command.
    pub sequence: u64,
    /// That command and its response.
    pub answer: Option<(Bytes, Answer)>,
}

/// The index at which a command was executed, and the result that the model predicts.
pub type Answer = (Index, Result<Prediction, Code>);
/// The same for the state machine.
pub type Actual = (Index, Result<EncodedResponse, Code>);

/// What the model knows about a response.
#[derive(Clone, PartialEq, Debug)]
pub enum Prediction {
    /// It is empty, or has only the index of the command.
    Done,
    Exactly(EncodedResponse),
    /// The model does not know how many rows garbage collection deletes.
    Purged {
        done: bool,
    },
    /// The state only estimates the number of records.
    Restored {
        from_index: Index,
    },
    /// The model has no notes.
    Tagged {
        index: Index,
        unix_ms: u64,
    },
}

impl Prediction {
    pub fn exactly(response: &impl prost::Message) -> Prediction {
        Prediction::Exactly(EncodedResponse::of(response))
    }

    fn fits(&self, index: Index, actual: &EncodedResponse) -> bool {
        match self {
            Prediction::Done => {
                actual.0.is_empty()
                    || *actual == EncodedResponse::of(&v1::DropTagResponse { index })
            }
            Prediction::Exactly(expected) => actual == expected,
            Prediction::Purged { done } => actual.decode().is_ok_and(|it: Purged| it.done == *done),
            Prediction::Restored { from_index } => {
                actual.decode().is_ok_and(|it: v1::MergeResponse| {
                    it.index == index && it.from_index == *from_index
                })
            }
            Prediction::Tagged { index, unix_ms } => {
                let tag = actual.decode().ok().and_then(|it: v1::CreateTagResponse| it.tag);
                tag.is_some_and(|tag| tag.index == *index && tag.unix_ms == *unix_ms)
            }
        }
    }
}

pub fn agree(actual: &Actual, expected: &Answer) -> anyhow::Result<()> {
    let fits = match (&actual.1, &expected.1) {
        (Ok(response), Ok(prediction)) => prediction.fits(actual.0, response),
        (response, prediction) => response.as_ref().err() == prediction.as_ref().err(),
    };
    anyhow::ensure!(
        fits && actual.0 == expected.0,
        "it answers {actual:?}, the model {expected:?}"
    );
    Ok(())
}

#[derive(Clone, Debug)]
pub struct Reference {
    /// Commit time of each index. The first entry has index 2; indexes 0 and 1 have the time at
    /// which the cluster was founded.
    pub times: Vec<Time>,
    /// Steps of the time of day.
    pub steps: Steps,
    pub level: FeatureLevel,
    /// Earlier commit times are no longer known.
    pub times_from: u64,
    /// The lowest GC horizon that a deletion of commit times has found.
    pub times_floor_ms: u64,
    /// The namespaces, each with the index of its creation.
    pub namespaces: BTreeMap<Name, Index>,
    pub collections: BTreeMap<u64, Collection>,
    /// The next id of a collection or an era.
    pub next_id: u64,
    pub sessions: BTreeMap<u64, Session>,
    /// Each command with an idempotency key and its response, by client and key.
    pub keyed: BTreeMap<(Name, u64), (Bytes, Answer)>,
    pub clients: BTreeMap<Name, RegisteredClient>,
    /// The access tokens, by client. They outlast every run.
    pub access_tokens: BTreeSet<(Name, TokenId)>,
    /// The client whose command is being executed.
    pub sender: Option<Name>,
    /// The tags that yield if the command is an `Expire`, by the id of their collection.
    pub yielding: BTreeSet<(u64, Name)>,
}

/// What a read sees: an era up to an index.
#[derive(Clone, Copy, Debug)]
pub struct ReadView<'a> {
    /// The era's collection.
    pub collection_id: u64,
    pub era: &'a Era,
    /// Newer versions are invisible.
    pub index: Index,
    /// Added to the expiry of records, ms. Records of a clone's source expire later in the clone.
    pub shift: Running,
    /// Commit time of the read: records that expired by then are invisible.
    pub clock: Time,
    /// The steps of the time of day that hide further records. None: all stored ones are visible.
    pub steps: Option<&'a Steps>,
}

impl Collection {
    /// Its name at an index.
    pub fn name_at(&self, index: Index) -> Option<&CollectionName> {
        let (_, name) = self.names.iter().rev().find(|(since, _)| *since <= index)?;
        name.as_ref()
    }

    pub fn name(&self) -> Option<&CollectionName> {
        self.name_at(Index::MAX)
    }

    /// Its current content.
    pub fn era(&self) -> &Era {
        self.eras.last().expect("a collection has an era from the beginning")
    }

    pub fn era_mut(&mut self) -> &mut Era {
        self.eras.last_mut().expect("a collection has an era from the beginning")
    }
}

impl Era {
    /// An empty era.
    pub fn new(layer: u64, index: Index, time: u64) -> Era {
        Era {
            layer,
            since: index,
            closed: None,
            keys: BTreeMap::new(),
            through: BTreeMap::new(),
            first_write: None,
            changes: BTreeSet::new(),
            history_ms: HISTORY_MS_DEFAULT,
            value_bytes_max: VALUE_BYTES_MAX as u64,
            content_type: String::new(),
            gc_horizon: index,
            gc_horizon_ms: time,
            pass: None,
            removed: false,
            uncounted: false,
            copying: false,
            copied_to: Some(Bytes::new()),
            materialized: false,
        }
    }

    /// Changes settings; false: one of them exceeds a limit.
    pub fn configure(&mut self, change: &SettingsChange) -> bool {
        let history_ms = change.history_ms.unwrap_or(self.history_ms);
        let value_bytes_max = change.value_bytes_max.unwrap_or(self.value_bytes_max);
        if history_ms > HISTORY_MS_MAX || value_bytes_max > VALUE_BYTES_MAX as u64 {
            return false;
        }
        self.history_ms = history_ms;
        self.value_bytes_max = value_bytes_max;
        if let Some(content_type) = &change.content_type {
            self.content_type = content_type.clone();
        }
        true
    }

    /// Starts or cancels a materialization; false: there is nothing to copy, or to cancel.
    pub fn want_copies(&mut self, wanted: bool) -> bool {
        let is_concerned = !self.through.is_empty() && (wanted || self.copying);
        if is_concerned {
            self.copying = wanted;
        }
        is_concerned
    }

    /// Whether any of its values expires.
    pub fn expires(&self) -> bool {
        let mut versions = self.keys.values().flatten();
        versions.any(|version| version.value.as_ref().is_some_and(|value| value.expires.is_some()))
    }
}

impl ReadView<'_> {
    /// The record under a key.
    pub fn get(&self, key: &[u8]) -> Option<Shown> {
        let versions = self.era.keys.get(key)?;
        let version = versions.iter().rev().find(|version| version.index <= self.index)?;
        let value = version.value.as_ref()?;
        let expires_unix_ms = match value.expires {
            None => None,
            Some(expires) => {
                let end = sum(expires, self.shift);
                let skipped = self.steps.map_or(0, |steps| steps.skipped(end, self.clock));
                Some(self.clock.plus([skipped, 0]).end_of(end)?)
            }
        };
        let record = Record {
            key: Bytes::copy_from_slice(key),
            value: value.bytes.clone(),
            version: version.index,
            content_type: value.content_type.clone(),
            expires_unix_ms,
        };
        let expires = value.expires.map(|expires| sum(expires, self.shift));
        Some(Shown { record, expires, json: value.json.clone() })
    }

    pub fn all(&self) -> Vec<Shown> {
        self.era.keys.keys().filter_map(|key| self.get(key)).collect()
    }
}

#[derive(Clone, Debug)]
pub struct Shown {
    pub record: Record,
    /// When the record expires, as this reader sees it.
    pub expires: Option<Running>,
    pub json: Option<Json>,
}

impl Shown {
    /// Whether a read returned this record.
    pub fn is(&self, got: &Record) -> bool {
        let value = match &self.json {
            Some(json) => serde_json::from_slice::<Json>(&got.value).is_ok_and(|got| got == *json),
            None => self.record.value == got.value,
        };
        value && Record { value: got.value.clone(), ..self.record.clone() } == *got
    }
}

impl Reference {
    /// A new cluster.
    pub fn new(founded_ms: u64) -> Reference {
        let first = RegisteredClient::first([0; 32]);
        let default = Name::parse("namespace", DEFAULT_NAMESPACE);
        Reference {
            times: vec![Time::new(founded_ms); 2],
            steps: Steps::default(),
            level: NEWEST_LEVEL,
            times_from: founded_ms,
            times_floor_ms: 0,
            namespaces: BTreeMap::from([(default.expect("the constant is a name"), 1)]),
            collections: BTreeMap::new(),
            next_id: 1,
            sessions: BTreeMap::new(),
            keyed: BTreeMap::new(),
            access_tokens: BTreeSet::new(),
            sender: None,
            yielding: BTreeSet::new(),
            clients: BTreeMap::from([(first.name.clone(), first)]),
        }
    }

    pub fn index(&self) -> Index {
        self.times.len() as Index - 1
    }

    /// The collection with a name.
    pub fn find(&self, name: &CollectionName) -> Option<u64> {
        let named = |entry: &(&u64, &Collection)| entry.1.name() == Some(name);
        self.collections.iter().find(named).map(|(collection_id, _)| *collection_id)
    }

    /// The eras that garbage collection has not removed.
    pub fn eras(&self) -> impl Iterator<Item = (u64, &Era)> {
        self.collections.iter().flat_map(|(collection_id, collection)| {
            let kept = collection.eras.iter().filter(|era| !era.removed);
            kept.map(|era| (*collection_id, era))
        })
    }

    /// Whether a clone or a tag retains a layer at exactly this index.
    pub fn is_retained(&self, layer: u64, index: Index) -> bool {
        self.eras().any(|(_, era)| era.through.get(&layer) == Some(&index))
            || self
                .collections
                .values()
                .any(|it| it.tags.values().any(|tag| (tag.index, tag.layer) == (index, layer)))
    }

    /// What a read of a collection sees at a revision. `last` is the newest index that exists.
    pub fn resolve(
        &self,
        name: &CollectionName,
        revision: &Revision,
        last: Index,
    ) -> Result<ReadView<'_>, Code> {
        let collection_id = self.find(name).ok_or(Code::CollectionNotFound)?;
        let index = match revision {
            Revision::SourceIndex(_) | Revision::Within(_) => {
                unreachable!("one cluster has no mirrors")
            }
            Revision::Now => return Ok(self.now(collection_id)),
            Revision::Index(index) => *index,
            Revision::Time(time) => self.index_at(*time, last)?,
            Revision::Ago(ms) => self.index_at(self.clock().unix_ms.saturating_sub(*ms), last)?,
            Revision::Tag(tag) => {
                let tags = &self.collections[&collection_id].tags;
                tags.get(tag).ok_or(Code::TagNotFound)?.index
            }
        };
        self.read_view_at(collection_id, index, last)
    }

    /// The newest index whose time of day is not after `unix_ms`.
    pub fn index_at(&self, unix_ms: u64, last: Index) -> Result<Index, Code> {
        if unix_ms > self.clock().unix_ms {
            return Err(Code::InvalidArgument);
        }
        let times = &self.times[..=last as usize];
        let newest = times.iter().rposition(|time| time.unix_ms <= unix_ms);
        let is_known = |index: &usize| times[*index].running[0] >= self.times_from;
        newest.filter(is_known).map(|index| index as Index).ok_or(Code::BelowGcHorizon)
    }

    /// The current content of a collection.
    pub fn now(&self, collection_id: u64) -> ReadView<'_> {
        let era = self.collections[&collection_id].era();
        let steps = Some(&self.steps);
        ReadView {
            collection_id,
            era,
            index: self.index(),
            shift: [0; 2],
            clock: self.clock(),
            steps,
        }
    }

    /// What a read of a collection sees at an index. If the collection is a clone and did not exist
    /// then, the read sees its source.
    pub fn read_view_at(
        &self,
        collection_id: u64,
        index: Index,
        last: Index,
    ) -> Result<ReadView<'_>, Code> {
        if index > last {
            return Err(Code::Unavailable);
        }
        let mut collection_id = collection_id;
        let mut shift = [0; 2];
        let steps = Some(&self.steps);
        loop {
            let collection = &self.collections[&collection_id];
            let (created, created_at) = collection.created;
            if index >= created {
                let era = collection.eras.iter().rev().find(|era| era.since <= index);
                let era = era.expect("the first era begins with the collection");
                let is_going = era.pass.as_ref().is_some_and(|pass| pass.everything);
                let is_kept =
                    !is_going && (index >= era.gc_horizon || self.is_retained(era.layer, index));
                return match (era.removed, collection.name_at(index), is_kept) {
                    (true, _, _) => Err(Code::BelowGcHorizon),
                    (false, None, _) => Err(Code::CollectionNotFound),
                    (false, Some(_), false) => Err(Code::BelowGcHorizon),
                    (false, Some(_), true) => {
                        let clock = self.clock_of(index).plus(shift);
                        Ok(ReadView { collection_id, era, index, shift, clock, steps })
                    }
                };
            }
            let era = &collection.eras[0];
            if era.removed {
                return Err(Code::BelowGcHorizon);
            }
            let Some((source, taken, taken_at)) = collection.origin else {
                return Err(Code::CollectionNotFound);
            };
            if era.materialized {
                return Err(Code::BelowGcHorizon);
            }
            if index >= taken {
                let clock = created_at.plus(shift);
                return Ok(ReadView { collection_id, era, index, shift, clock, steps });
            }
            if !self.may_read_source(source) {
                return Err(Code::BelowGcHorizon);
            }
            shift = sum(shift, created_at.since(taken_at));
            collection_id = source;
        }
    }
}
