//! Executes commands on the model.

use ratoon_model::types::Expiry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ratoon_model::codec;
use ratoon_model::limits::{CLONE_DEPTH_MAX, SESSIONS_MAX, TTL_MS_MAX};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Capability, CloneCollection, Code, CollectionName, Command, CreateTag, DeleteRange, Dependants,
    Index, Name, Request, Revision, SessionSequence, SettingsChange, TokenId,
};

use super::fields::{collection_in, name_of, revision_in, scope_of, valid};
use super::reference::{Answer, Collection, Era, Prediction, ReadView, Reference, Session, Tag};
use super::time::{Running, Time, sum};

/// As in the state machine.
const EXPIRED_PER_ENTRY_MAX: usize = 16;

type Result = std::result::Result<Prediction, Code>;

impl Reference {
    /// Applies the next entry.
    pub fn apply(&mut self, time: u64, request: &Request) -> Answer {
        self.skip(time);
        let index = self.index();
        let client = request.client.as_ref().map(|sender| &sender.name);
        if let Some(sender) = &request.client
            && self.clients.get(&sender.name).is_some_and(|known| known.key[..8] != sender.key)
            && !self.access_tokens.contains(&(sender.name.clone(), TokenId(sender.key)))
        {
            return (index, Err(Code::Unauthenticated));
        }
        if let Some(client) = client
            && let Err(code) = self.authorize(client, &request.command)
        {
            return (index, Err(code));
        }
        let Some(SessionSequence { session: id, sequence }) = request.session else {
            return (index, self.execute(client, &request.command));
        };
        if id == u64::MAX
            && let Some(client) = client
        {
            return self.apply_keyed(client, sequence, request);
        }
        let own = self.sessions.get_mut(&id).filter(|session| session.client.as_ref() == client);
        let Some(session) = own else {
            return (index, Err(Code::SessionExpired));
        };
        session.used = index;
        let bytes = codec::encode_request(request);
        if sequence < session.sequence {
            return (index, Err(Code::SequenceStale));
        }
        if sequence == session.sequence {
            return match session.answer.clone() {
                Some((command, answer)) if command == bytes => answer,
                _ => (index, Err(Code::InvalidArgument)),
            };
        }
        let answer = match request.command {
            Command::OpenSession(_) => {
                (index, Ok(Prediction::exactly(&v1::OpenSessionResponse { session: id })))
            }
            _ => (index, self.execute(client, &request.command)),
        };
        if let Some(session) = self.sessions.get_mut(&id) {
            session.sequence = sequence;
            session.answer = Some((bytes, answer.clone()));
        }
        answer
    }

    /// Applies a command with an idempotency key. A run is too short for a key to expire.
    fn apply_keyed(&mut self, client: &Name, key: u64, request: &Request) -> Answer {
        let index = self.index();
        let bytes = codec::encode_request(request);
        match self.keyed.get(&(client.clone(), key)) {
            Some((command, answer)) if *command == bytes => return answer.clone(),
            Some(_) => return (index, Err(Code::InvalidArgument)),
            None => {}
        }
        let answer = (index, self.execute(Some(client), &request.command));
        self.keyed.insert((client.clone(), key), (bytes, answer.clone()));
        answer
    }

    fn execute(&mut self, client: Option<&Name>, command: &Command) -> Result {
        self.sender = client.cloned();
        let result = self.perform(client, command);
        self.sender = None;
        result
    }

    fn perform(&mut self, client: Option<&Name>, command: &Command) -> Result {
        match command {
            Command::CreateNamespace(create) => self.create_namespace(name_of(&create.name)),
            Command::DropNamespace(drop) => self.drop_namespace(&name_of(&drop.name)),
            Command::CreateClone(clone) if scope_of(&clone.source).name.is_none() => {
                let source = name_of(&clone.source);
                let target = name_of(&clone.target);
                self.clone_namespace(client, &source, &target, &revision_in(&clone.revision))
            }
            Command::DeleteRange(range) => self.delete_range(&valid(range.clone().try_into())),
            Command::CreateClient(_) | Command::UpdateClient(_) | Command::DropClient(_) => {
                self.client_command(command)
            }
            Command::CreateAccessToken(create) => self.create_access_token(create),
            Command::RevokeAccessToken(revoke) => self.revoke_access_token(revoke),
            Command::Purge(purge) => self.purge(purge),
            Command::TrimChanges(trim) => {
                self.trim_changes(trim.layer, trim.to);
                Ok(Prediction::Purged { done: true })
            }
            Command::TrimTimes(trim) => {
                self.trim_times(trim.to_ms);
                Ok(Prediction::Purged { done: true })
            }
            Command::CopyBelow(step) => self.copy_below(step),
            Command::EndCopy(end) => {
                self.end_copy(end.layer, end.proved);
                Ok(Prediction::Done)
            }
            Command::Batch(batch) => self.write(&valid(batch.clone().try_into())),
            Command::OpenSession(_) => Ok(self.open_session(client)),
            Command::StepClock(step) => {
                let confirmed_ms = self.step_clock(step.by_ms, step.is_confirmed);
                Ok(Prediction::exactly(&v1::ConfirmClockResponse {
                    confirmed_ms,
                    index: self.index(),
                }))
            }
            Command::CreateTag(create) => {
                let tag = CreateTag {
                    collection: collection_in(&create.collection),
                    tag: name_of(&create.tag),
                    revision: revision_in(&create.revision),
                };
                self.create_tag(client, &tag, create.ttl_ms)
            }
            Command::DropTag(drop) => {
                self.drop_tag(&collection_in(&drop.collection), &name_of(&drop.tag))
            }
            Command::Expire(_) => {
                self.remove_yielding_tags();
                self.expire_tags();
                Ok(Prediction::Done)
            }
            _ => self.collection_command(client, command),
        }
    }

    fn collection_command(&mut self, client: Option<&Name>, command: &Command) -> Result {
        let settings_in = |field: &Option<SettingsChange>| field.clone().unwrap_or_default();
        match command {
            Command::CreateCollection(create) => {
                self.create(&collection_in(&create.collection), &settings_in(&create.settings))
            }
            Command::ConfigureCollection(change) => {
                self.configure(&collection_in(&change.collection), &settings_in(&change.settings))
            }
            Command::RenameCollection(rename) => {
                self.rename(&collection_in(&rename.from), &collection_in(&rename.to))
            }
            Command::DropCollection(drop) => {
                self.drop_collection(client, &collection_in(&drop.collection), drop.dependants())
            }
            Command::Restore(restore) if restore.revision.is_none() => self.restore_dropped(
                client,
                &restore.scope.parse().expect("the model draws only collections"),
            ),
            Command::CreateClone(clone) => self.clone_collection(&CloneCollection {
                source: valid(clone.source.parse()),
                revision: revision_in(&clone.revision),
                target: valid(clone.target.parse()),
                settings: settings_in(&clone.settings),
            }),
            Command::MaterializeCollection(request) => {
                let era = self.collection(&collection_in(&request.collection))?.era_mut();
                let under_way = era.want_copies(!request.cancel);
                Ok(Prediction::exactly(&v1::MaterializeCollectionResponse {
                    under_way,
                    index: self.index(),
                }))
            }
            // Nodes, join tokens and pins are not modelled.
            _ => Ok(Prediction::Done),
        }
    }

    fn create_namespace(&mut self, name: Name) -> Result {
        if self.namespaces.contains_key(&name) {
            return Err(Code::AlreadyExists);
        }
        self.namespaces.insert(name, self.index());
        Ok(Prediction::Done)
    }

    fn drop_namespace(&mut self, name: &Name) -> Result {
        if !self.namespaces.contains_key(name) {
            return Err(Code::NamespaceNotFound);
        }
        let mut names = self.collections.values().filter_map(Collection::name);
        if names.any(|other| other.namespace == *name) {
            return Err(Code::NamespaceNotEmpty);
        }
        self.namespaces.remove(name);
        if Capability::GrantsEndWithNamespace.is_in(self.level) {
            for client in self.clients.values_mut() {
                client.grants.namespaces.remove(name);
            }
        }
        Ok(Prediction::Done)
    }

    fn require_free(&self, name: &CollectionName) -> std::result::Result<(), Code> {
        match (self.namespaces.contains_key(&name.namespace), self.find(name)) {
            (false, _) => Err(Code::NamespaceNotFound),
            (true, Some(_)) => Err(Code::AlreadyExists),
            (true, None) => Ok(()),
        }
    }

    fn collection(&mut self, name: &CollectionName) -> std::result::Result<&mut Collection, Code> {
        let collection_id = self.find(name).ok_or(Code::CollectionNotFound)?;
        self.collections.get_mut(&collection_id).ok_or(Code::CollectionNotFound)
    }

    /// Adds a collection that this entry creates.
    fn begin(&mut self, name: &CollectionName, era: Era, origin: Option<(u64, Index, Time)>) {
        let created = (self.index(), self.clock());
        let names = vec![(self.index(), Some(name.clone()))];
        let eras = vec![era];
        let collection = Collection { created, origin, names, eras, tags: BTreeMap::new() };
        self.collections.insert(self.next_id, collection);
        self.next_id += 1;
    }

    fn create(&mut self, name: &CollectionName, settings: &SettingsChange) -> Result {
        let mut era = Era::new(self.next_id, self.index(), self.time());
        if !era.configure(settings) {
            return Err(Code::InvalidArgument);
        }
        self.require_free(name)?;
        let collection_id = self.next_id;
        self.begin(name, era, None);
        let collection = Some(v1::Collection {
            name: Some(name.into()),
            collection_id,
            created_index: self.index(),
            created_unix_ms: self.clock().unix_ms,
            ..Default::default()
        });
        Ok(Prediction::exactly(&v1::CreateCollectionResponse { collection, index: self.index() }))
    }

    fn configure(&mut self, name: &CollectionName, settings: &SettingsChange) -> Result {
        let collection = self.collection(name)?;
        if !collection.era_mut().configure(settings) {
            return Err(Code::InvalidArgument);
        }
        let history_ms = collection.era().history_ms;
        collection.eras.iter_mut().for_each(|era| era.history_ms = history_ms);
        Ok(Prediction::Done)
    }

    fn rename(&mut self, from: &CollectionName, to: &CollectionName) -> Result {
        self.collection(from)?;
        self.require_free(to)?;
        let index = self.index();
        self.collection(from)?.names.push((index, Some(to.clone())));
        Ok(Prediction::Done)
    }

    fn drop_collection(
        &mut self,
        client: Option<&Name>,
        name: &CollectionName,
        dependants: Dependants,
    ) -> Result {
        let first = self.find(name).ok_or(Code::CollectionNotFound)?;
        let mut dropped = BTreeSet::from([first]);
        let mut waiting = vec![first];
        while let Some(source) = waiting.pop() {
            let clones = match dependants {
                Dependants::Detach => BTreeSet::new(),
                _ => self.dependants(source),
            };
            if dependants == Dependants::Refuse && !clones.is_empty() {
                return Err(Code::HasDependants);
            }
            if dependants == Dependants::Materialize {
                self.materialize_all(client, &clones)?;
                continue;
            }
            waiting.extend(clones.into_iter().filter(|clone| dropped.insert(*clone)));
        }
        self.require_owner(client, &dropped)?;
        let index = self.index();
        for collection_id in &dropped {
            if let Some(collection) = self.collections.get_mut(collection_id) {
                collection.names.push((index, None));
                collection.era_mut().closed = Some(index);
            }
        }
        Ok(Prediction::exactly(&v1::DropCollectionResponse {
            index,
            dropped: dropped.len() as u64,
        }))
    }

    /// Starts to materialize these clones. A clone that reads the layer of another of these clones
    /// is skipped, because it will read the copies in that layer.
    fn materialize_all(&mut self, client: Option<&Name>, clones: &BTreeSet<u64>) -> Result {
        let era_of = |clone: &u64| self.collections[clone].era();
        let layers: Vec<u64> = clones.iter().map(|clone| era_of(clone).layer).collect();
        let mut direct = clones.clone();
        direct
            .retain(|clone| !layers.iter().any(|layer| era_of(clone).through.contains_key(layer)));
        self.require_owner(client, &direct)?;
        for clone in &direct {
            let Some(collection) = self.collections.get_mut(clone) else { continue };
            collection.era_mut().want_copies(true);
        }
        Ok(Prediction::Done)
    }

    fn require_owner(&self, client: Option<&Name>, collections: &BTreeSet<u64>) -> Result {
        let Some(client) = client else { return Ok(Prediction::Done) };
        for name in collections.iter().filter_map(|id| self.collections[id].name()) {
            self.authorize(client, &Command::drop_collection(name.clone()))?;
        }
        Ok(Prediction::Done)
    }

    /// The clones that read data of this collection.
    fn dependants(&self, source: u64) -> BTreeSet<u64> {
        let eras = self.collections[&source].eras.iter().filter(|era| !era.removed);
        let layers: BTreeSet<u64> = eras.map(|era| era.layer).collect();
        let depends = |(collection_id, collection): &(&u64, &Collection)| {
            let mut through = collection.era().through.keys();
            **collection_id != source
                && collection.name().is_some()
                && through.any(|layer| layers.contains(layer))
        };
        self.collections.iter().filter(depends).map(|(collection_id, _)| *collection_id).collect()
    }

    fn restore_dropped(&mut self, client: Option<&Name>, name: &CollectionName) -> Result {
        self.require_free(name)?;
        let dropped_at = |collection: &Collection| match &collection.names[..] {
            [.., (_, Some(before)), (index, None)] if before == name => Some(*index),
            _ => None,
        };
        let candidates = self.collections.iter().filter_map(|(collection_id, collection)| {
            let is_there = !collection.era().removed;
            is_there.then(|| dropped_at(collection).map(|at| (at, *collection_id))).flatten()
        });
        let first = self.first_reachable(client, &name.namespace);
        let (dropped_index, collection_id) =
            candidates.filter(|(at, _)| *at >= first).max().ok_or(Code::CollectionNotFound)?;
        let index = self.index();
        let collection =
            self.collections.get_mut(&collection_id).ok_or(Code::CollectionNotFound)?;
        let era = collection.era();
        // Garbage collection may already have deleted a part of the records.
        let is_past = era.closed.is_some_and(|closed| closed <= era.gc_horizon);
        if is_past || era.pass.as_ref().is_some_and(|pass| pass.everything) {
            return Err(Code::CollectionNotFound);
        }
        collection.era_mut().closed = None;
        collection.names.push((index, Some(name.clone())));
        Ok(Prediction::Restored { from_index: dropped_index - 1 })
    }

    fn truncate(&mut self, name: &CollectionName) -> Result {
        let index = self.index();
        let time = self.time();
        let layer = self.next_id;
        let collection = self.collection(name)?;
        let before = collection.era_mut();
        before.closed = Some(index);
        let era = Era {
            history_ms: before.history_ms,
            value_bytes_max: before.value_bytes_max,
            content_type: before.content_type.clone(),
            ..Era::new(layer, index, time)
        };
        collection.eras.push(era);
        self.next_id += 1;
        Ok(Prediction::Done)
    }

    fn clone_collection(&mut self, clone: &CloneCollection) -> Result {
        self.require_free(&clone.target)?;
        let before = self.index() - 1;
        let read_view = self.resolve(&clone.source, &clone.revision, before)?;
        let source = self.find(&clone.source).ok_or(Code::CollectionNotFound)?;
        let (mut era, origin) = self.copy(&read_view, source)?;
        if !era.configure(&clone.settings) {
            return Err(Code::InvalidArgument);
        }
        let collection_id = self.next_id;
        self.begin(&clone.target, era, Some(origin));
        Ok(Prediction::exactly(&v1::CreateCloneResponse {
            index: self.index(),
            collection_id,
            created_unix_ms: self.clock().unix_ms,
            ..Default::default()
        }))
    }

    /// Creates the first era of a clone: a copy of all versions up to the read view.
    fn copy(
        &self,
        read_view: &ReadView<'_>,
        source: u64,
    ) -> std::result::Result<(Era, (u64, Index, Time)), Code> {
        let era = read_view.era;
        let mut through = era.through.clone();
        if era.first_write.is_some_and(|first| first <= read_view.index) {
            through.insert(era.layer, read_view.index);
        }
        if through.len() > CLONE_DEPTH_MAX {
            return Err(Code::DepthExceeded);
        }
        let shift = sum(read_view.shift, self.clock().since(read_view.clock));
        let mut keys = BTreeMap::new();
        for (key, versions) in &era.keys {
            let mut kept = versions.clone();
            kept.retain(|version| version.index <= read_view.index);
            for value in kept.iter_mut().filter_map(|version| version.value.as_mut()) {
                value.expires = value.expires.map(|expires| sum(expires, shift));
            }
            keys.insert(key.clone(), kept);
        }
        let settings = self.collections[&source].era();
        let copy = Era {
            keys,
            through,
            history_ms: settings.history_ms,
            value_bytes_max: settings.value_bytes_max,
            content_type: settings.content_type.clone(),
            uncounted: read_view.index != self.index() || era.uncounted,
            ..Era::new(self.next_id, self.index(), self.time())
        };
        Ok((copy, (source, read_view.index, read_view.clock)))
    }

    fn clone_namespace(
        &mut self,
        client: Option<&Name>,
        source: &Name,
        target: &Name,
        revision: &Revision,
    ) -> Result {
        if !self.namespaces.contains_key(source) {
            return Err(Code::NamespaceNotFound);
        }
        let before = self.index() - 1;
        let index = match revision {
            Revision::SourceIndex(_) | Revision::Within(_) => {
                unreachable!("one cluster has no mirrors")
            }
            Revision::Now => self.index(),
            Revision::Index(index) => *index,
            Revision::Time(time) => self.index_at(*time, before)?,
            Revision::Ago(ms) => self.index_at(self.clock().unix_ms.saturating_sub(*ms), before)?,
            // The model tags only single collections.
            Revision::Tag(_) => return Err(Code::TagNotFound),
        };
        if index < self.first_reachable(client, source) {
            return Err(Code::NamespaceNotFound);
        }
        let mut sources = Vec::new();
        for (collection_id, collection) in &self.collections {
            // Nothing is known of a dropped collection once garbage collection has removed it.
            if collection.name().is_none()
                && (collection.era().removed || *revision == Revision::Now)
            {
                continue;
            }
            if let Some(name) = name_in(collection, index, source)? {
                if index != self.index() {
                    self.read_view_at(*collection_id, index, before)?;
                }
                sources.push((*collection_id, name));
            }
        }
        if self.namespaces.contains_key(target) {
            return Err(Code::AlreadyExists);
        }
        let mut changed = self.clone();
        changed.namespaces.insert(target.clone(), self.index());
        for (collection_id, name) in &sources {
            let read_view = match index == changed.index() {
                true => changed.now(*collection_id),
                false => changed.read_view_at(*collection_id, index, before)?,
            };
            let (era, origin) = changed.copy(&read_view, *collection_id)?;
            let name = CollectionName { namespace: target.clone(), name: name.clone() };
            changed.begin(&name, era, Some(origin));
        }
        *self = changed;
        let index = if sources.is_empty() { self.index() } else { index };
        Ok(Prediction::exactly(&v1::CreateCloneResponse {
            index: self.index(),
            collections: sources.len() as u64,
            source_index: index,
            ..Default::default()
        }))
    }

    fn delete_range(&mut self, range: &DeleteRange) -> Result {
        let DeleteRange { collection, start, end } = range;
        if !end.is_empty() && start >= end {
            return Err(Code::InvalidArgument);
        }
        if start.is_empty() && end.is_empty() {
            return self.truncate(collection);
        }
        let index = self.index();
        let era = self.collection(collection)?.era_mut();
        for (key, versions) in &mut era.keys {
            if key >= start && (end.is_empty() || key < end) {
                versions.push(super::reference::Version { index, value: None });
            }
        }
        era.first_write.get_or_insert(index);
        era.changes.insert(index);
        era.uncounted = true;
        Ok(Prediction::Done)
    }

    /// Resolves a revision to a collection, its layer and an index. Revisions before the
    /// collection's creation are invalid, because it has no layer that could be retained for them.
    fn own_revision(
        &self,
        name: &CollectionName,
        revision: &Revision,
    ) -> std::result::Result<(u64, u64, Index), Code> {
        let read_view = self.resolve(name, revision, self.index() - 1)?;
        let collection_id = self.find(name).ok_or(Code::CollectionNotFound)?;
        match read_view.collection_id == collection_id && read_view.index >= read_view.era.since {
            true => Ok((collection_id, read_view.era.layer, read_view.index)),
            false => Err(Code::InvalidArgument),
        }
    }

    fn create_tag(&mut self, client: Option<&Name>, create: &CreateTag, ttl_ms: u64) -> Result {
        let (collection_id, layer, index) =
            self.own_revision(&create.collection, &create.revision)?;
        let expires = (ttl_ms > 0).then(|| sum(self.clock().running, [ttl_ms; 2]));
        let mut tag = Tag { layer, index, expires, client: client.cloned() };

        // A tag may be created again at the same index, which renews its TTL.
        if let Some(known) = self.collections[&collection_id].tags.get(&create.tag) {
            if known.index != index || known.expires.is_some() != expires.is_some() {
                return Err(Code::AlreadyExists);
            }
            if !self.may_change(known.client.as_ref(), &create.collection.namespace) {
                return Err(Code::PermissionDenied);
            }
            tag = Tag { expires, ..known.clone() };
        }
        self.collection(&create.collection)?.tags.insert(create.tag.clone(), tag);
        Ok(Prediction::Tagged { index, unix_ms: self.clock_of(index).unix_ms })
    }

    fn drop_tag(&mut self, collection: &CollectionName, name: &Name) -> Result {
        let tag = self.collection(collection)?.tags.get(name).ok_or(Code::TagNotFound)?.clone();
        if !self.may_change(tag.client.as_ref(), &collection.namespace) {
            return Err(Code::PermissionDenied);
        }
        self.collection(collection)?.tags.remove(name);
        Ok(Prediction::Done)
    }

    /// Only a temporary tag may yield, and only if it retains more than the history does.
    fn may_yield(&self, name: &Name, tag: &Tag) -> bool {
        let is_past = |(_, era): (u64, &Era)| era.layer == tag.layer && tag.index < era.gc_horizon;
        name.is_temporary_tag() && self.eras().any(is_past)
    }

    pub fn may_any_tag_yield(&self) -> bool {
        let mut tags = self.collections.values().flat_map(|collection| &collection.tags);
        tags.any(|(name, tag)| self.may_yield(name, tag))
    }

    /// Keeps a tag that must not yield, so that the model then differs from the state.
    fn remove_yielding_tags(&mut self) {
        for (id, name) in std::mem::take(&mut self.yielding) {
            let tag = self.collections.get(&id).and_then(|collection| collection.tags.get(&name));
            if tag.is_some_and(|tag| self.may_yield(&name, tag))
                && let Some(collection) = self.collections.get_mut(&id)
            {
                collection.tags.remove(&name);
            }
        }
    }

    /// Removes the expired tags among those with the earliest deadlines.
    fn expire_tags(&mut self) {
        let mut deadlines = Vec::new();
        for (id, collection) in &self.collections {
            for (name, tag) in &collection.tags {
                deadlines.extend(tag.expires.map(|end| (end, *id, name.clone())));
            }
        }
        deadlines.sort_by_key(|([monotonic_ms, _], ..)| *monotonic_ms);

        let now = self.clock();
        for (end, id, name) in deadlines.into_iter().take(EXPIRED_PER_ENTRY_MAX) {
            if now.end_of(end).is_none()
                && let Some(collection) = self.collections.get_mut(&id)
            {
                collection.tags.remove(&name);
            }
        }
    }

    fn open_session(&mut self, client: Option<&Name>) -> Prediction {
        if self.sessions.len() >= SESSIONS_MAX {
            // The client with the most sessions loses its oldest session.
            let mut counts: BTreeMap<Option<Name>, usize> = BTreeMap::new();
            for session in self.sessions.values() {
                *counts.entry(session.client.clone()).or_default() += 1;
            }
            let most = counts.into_iter().map(|(client, count)| (count, client)).max();
            let client = most.and_then(|(_, client)| client);
            let own = self.sessions.iter().filter(|(_, session)| session.client == client);
            let oldest = own.min_by_key(|(_, session)| session.used).map(|(id, _)| *id);
            oldest.and_then(|id| self.sessions.remove(&id));
        }
        let index = self.index();
        let used = index;
        let client = client.cloned();
        self.sessions.insert(index, Session { used, client, ..Session::default() });
        Prediction::exactly(&v1::OpenSessionResponse { session: index })
    }
}

/// The name of a collection at an index, if it was in the namespace then.
///
/// Garbage collection removes the names of an era together with the era. A neighbouring era then
/// decides whether the collection was in the namespace. If it was, the index is below the GC
/// horizon.
fn name_in(
    collection: &Collection,
    index: Index,
    namespace: &Name,
) -> std::result::Result<Option<Name>, Code> {
    let Some(position) = collection.eras.iter().rposition(|era| era.since <= index) else {
        return Ok(None);
    };
    let in_namespace = |name: &&CollectionName| name.namespace == *namespace;
    if !collection.eras[position].removed {
        let name = collection.name_at(index).filter(in_namespace);
        return Ok(name.map(|name| name.name.clone()));
    }
    let (before, after) = collection.eras.split_at(position);
    let known = match before.iter().rfind(|era| !era.removed) {
        Some(era) => era.closed,
        None => after.iter().find(|era| !era.removed).map(|era| era.since),
    };
    match known.and_then(|index| collection.name_at(index)).filter(in_namespace) {
        Some(_) => Err(Code::BelowGcHorizon),
        None => Ok(None),
    }
}

/// When a new value expires; an error if that is in the past or too far away.
pub(super) fn expiry(expiry: Expiry, now: Time) -> std::result::Result<Option<Running>, Code> {
    let ttl_ms = match expiry {
        Expiry::Never => return Ok(None),
        Expiry::AfterMs(ms) => ms,
        Expiry::AtUnixMs(time) => time.saturating_sub(now.unix_ms),
    };
    match (1..=TTL_MS_MAX).contains(&ttl_ms) {
        true => Ok(Some(sum(now.running, [ttl_ms; 2]))),
        false => Err(Code::InvalidArgument),
    }
}

/// Whether a key is in a range. An empty bound does not limit the range.
pub fn is_within(key: &[u8], start: &Bytes, end: &Bytes) -> bool {
    *key >= start[..] && (end.is_empty() || *key < end[..])
}
