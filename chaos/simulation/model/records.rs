//! Writes and garbage collection in the model.

use std::collections::BTreeMap;

use bytes::Bytes;
use ratoon_model::proto::v1;
use ratoon_model::types::{Action, Code, Condition, CopyBelow, Index, Purge, Write, WriteBatch};
use serde_json::Value as Json;

use super::commands::expiry;
use super::reference::{Era, Pass, Prediction, ReadView, Reference, Shown, Value, Version};

type Result = std::result::Result<Prediction, Code>;

impl Reference {
    pub(super) fn write(&mut self, batch: &WriteBatch) -> Result {
        let mut names: Vec<_> =
            batch.writes.iter().map(|write| (&write.collection, &write.key)).collect();
        names.sort();
        names.dedup();
        if names.len() < batch.writes.len() {
            return Err(Code::DuplicateKey);
        }
        let mut collection_ids = BTreeMap::new();
        for Write { collection, .. } in &batch.writes {
            let collection_id = self.find(collection).ok_or(Code::CollectionNotFound)?;
            collection_ids.insert(collection, collection_id);
        }
        let mut existed = Vec::new();
        let mut sums = Vec::new();
        let mut made = Vec::new();
        for write in &batch.writes {
            let collection_id = collection_ids[&write.collection];
            let shown = self.now(collection_id);
            let stored = ReadView { steps: None, ..shown }.get(&write.key);
            let held = if self.only_hides() { shown.get(&write.key) } else { stored.clone() };
            let is_met = match write.condition {
                Condition::Always => true,
                Condition::Absent => held.is_none(),
                Condition::Present => held.is_some(),
                Condition::Version(version) => {
                    held.as_ref().is_some_and(|held| held.record.version == version)
                }
            };
            if !is_met {
                return Err(Code::ConditionFailed);
            }
            existed.push(held.is_some());
            if let Action::Increment { by, .. } = write.action {
                sums.push(sum(held.as_ref(), by)?);
            }
            let era = self.collections[&collection_id].era();
            // A deleted record must not return with the clock.
            let old = if write.action == Action::Delete { stored } else { held };
            made.push((collection_id, &write.key, self.make(era, &write.action, old)?));
        }
        let index = self.index();
        for (collection_id, key, value) in made {
            let (Some(value), Some(collection)) = (value, self.collections.get_mut(&collection_id))
            else {
                continue;
            };
            let era = collection.era_mut();
            era.first_write.get_or_insert(index);
            era.changes.insert(index);
            era.keys.entry(key.clone()).or_default().push(Version { index, value });
        }
        Ok(Prediction::exactly(&v1::BatchResponse { version: self.index(), existed, sums }))
    }

    /// The content of a key after an action; None: the action writes nothing.
    fn make(
        &self,
        era: &Era,
        action: &Action,
        held: Option<Shown>,
    ) -> std::result::Result<Option<Option<Value>>, Code> {
        let usual = |content_type: &str, otherwise: &str| match content_type.is_empty() {
            true => otherwise.to_owned(),
            false => content_type.to_owned(),
        };
        let updated = |text: String, json| Value {
            bytes: text.into(),
            json,
            content_type: match &held {
                Some(held) => held.record.content_type.clone(),
                None => usual(&era.content_type, "application/json"),
            },
            expires: held.as_ref().and_then(|held| held.expires),
        };
        let value = match action {
            Action::Check => return Ok(None),
            Action::Delete => return Ok(held.is_some().then_some(None)),
            Action::Put { value, content_type, expiry: when } => Value {
                bytes: value.clone(),
                json: None,
                content_type: usual(content_type, &era.content_type),
                expires: expiry(*when, self.clock())?,
            },
            Action::Patch { patch } => {
                let parse = |bytes: &[u8]| serde_json::from_slice::<Json>(bytes);
                let patch = parse(patch).map_err(|_| Code::NotJson)?;
                let before = match &held {
                    None => None,
                    Some(Shown { json: Some(json), .. }) => Some(json.clone()),
                    Some(shown) => Some(parse(&shown.record.value).map_err(|_| Code::NotJson)?),
                };
                let merged = merge(before, &patch);
                updated(merged.to_string(), Some(merged))
            }
            Action::Increment { by, expiry: when } => {
                let mut value = updated(sum(held.as_ref(), *by)?.to_string(), None);
                if held.is_none() {
                    value.expires = expiry(*when, self.clock())?;
                }
                value
            }
        };
        match value.bytes.len() as u64 > era.value_bytes_max {
            true => Err(Code::ValueTooLarge),
            false => Ok(Some(Some(value))),
        }
    }

    /// The era of a layer that garbage collection has not removed.
    fn era_of(&mut self, layer: u64) -> Option<&mut Era> {
        let mut eras = self.collections.values_mut().flat_map(|collection| &mut collection.eras);
        eras.find(|era| era.layer == layer && !era.removed)
    }

    /// Moves the GC horizon to the current start of the history.
    fn advance_horizon(&mut self, layer: u64) {
        let before = self.index() - 1;
        let now = self.clock().running;
        let Some(era) = self.era_of(layer) else { return };
        let since = now.map(|ms| ms.saturating_sub(era.history_ms));
        if let Some(gc_horizon) = self.last_commit(since, before) {
            let time = self.time_of(gc_horizon);
            if let Some(era) = self.era_of(layer).filter(|era| era.gc_horizon < gc_horizon) {
                era.gc_horizon = gc_horizon;
                era.gc_horizon_ms = time;
            }
        }
    }

    /// Whether the layer can no longer be read.
    fn is_dead(&self, layer: u64) -> bool {
        let Some((collection_id, era)) = self.eras().find(|(_, era)| era.layer == layer) else {
            return true;
        };
        let collection = &self.collections[&collection_id];
        let is_cloned = self.eras().any(|(_, era)| era.through.contains_key(&layer));
        let is_tagged = collection.tags.values().any(|tag| tag.layer == layer);
        let takes_everything = |era: &Era| era.pass.as_ref().is_some_and(|pass| pass.everything);
        let last = collection.era();
        let may_come_back = last.layer != layer && !last.removed && !takes_everything(last);
        takes_everything(era)
            || era.closed.is_some_and(|closed| closed <= era.gc_horizon)
                && !is_cloned
                && !(is_tagged && (collection.name().is_some() || may_come_back))
    }

    pub(super) fn purge(&mut self, purge: &Purge) -> Result {
        let reply = |done| Ok(Prediction::Purged { done });
        if !purge.to.is_empty() && purge.to < purge.from {
            return Err(Code::InvalidArgument);
        }
        let Some(era) = self.era_of(purge.layer) else { return reply(false) };
        let everything = match era.pass.clone() {
            Some(pass) if pass.next == purge.from => pass.everything,
            None if purge.from.is_empty() => {
                era.copied_to = Some(Bytes::new());
                self.advance_horizon(purge.layer);
                self.is_dead(purge.layer)
            }
            Some(_) | None => return reply(false),
        };
        let Some(era) = self.era_of(purge.layer) else { return reply(false) };
        let ends = purge.to.is_empty() && (!everything || era.changes.is_empty());
        era.pass = (!ends).then(|| Pass { next: purge.to.clone(), everything });
        if ends && everything {
            era.removed = true;
            for collection in self.collections.values_mut() {
                collection.tags.retain(|_, tag| tag.layer != purge.layer);
            }
        }
        reply(ends)
    }

    /// The era of a layer into which records may be copied.
    fn copying(&mut self, layer: u64) -> Option<&mut Era> {
        self.era_of(layer).filter(|era| era.copying && era.closed.is_none() && era.pass.is_none())
    }

    pub(super) fn copy_below(&mut self, step: &CopyBelow) -> Result {
        if !step.to.is_empty() && step.to <= step.from {
            return Err(Code::InvalidArgument);
        }
        if let Some(era) = self.copying(step.layer)
            && era.copied_to.as_ref() == Some(&step.from)
        {
            era.copied_to = (!step.to.is_empty()).then(|| step.to.clone());
        }
        Ok(Prediction::Done)
    }

    /// Ends the materialization of a layer. The model copied all records when it created the clone,
    /// so it now only removes the references of the layer and its clones to the layers below.
    pub(super) fn end_copy(&mut self, layer: u64, proved: bool) {
        let Some(era) = self.copying(layer) else { return };
        if !proved {
            era.copying = false;
        }
        if !proved || era.copied_to.is_some() {
            return;
        }
        let through = std::mem::take(&mut era.through);
        era.copying = false;
        era.copied_to = Some(Bytes::new());
        era.materialized = true;
        era.first_write = through.values().copied().max();
        let eras = self.collections.values_mut().flat_map(|collection| &mut collection.eras);
        for clone in eras.filter(|era| era.through.contains_key(&layer)) {
            clone.through.retain(|other, _| !through.contains_key(other));
        }
    }

    pub(super) fn trim_times(&mut self, to_ms: u64) {
        if self.times_floor_ms < to_ms {
            let movable = self.eras().filter(|(_, era)| era.pass.is_none());
            let movable: Vec<u64> = movable.map(|(_, era)| era.layer).collect();
            movable.into_iter().for_each(|layer| self.advance_horizon(layer));
            let horizons = self.eras().map(|(_, era)| era.gc_horizon_ms);
            let lowest_ms = horizons.fold(self.clock().running[0], u64::min);
            self.times_floor_ms = self.times_floor_ms.max(lowest_ms);
        }
        let to = to_ms.min(self.times_floor_ms);
        if let Some(index) = self.last_commit([to, u64::MAX], self.index() - 1) {
            self.times_from = self.times_from.max(self.time_of(index));
        }
    }

    pub(super) fn trim_changes(&mut self, layer: u64, to: Index) {
        let is_dead = self.is_dead(layer);
        let Some(era) = self.era_of(layer) else { return };
        let gc_horizon = match (is_dead, era.pass.is_some()) {
            (true, _) => Index::MAX,
            (false, true) => era.gc_horizon,
            (false, false) => {
                self.advance_horizon(layer);
                self.era_of(layer).map_or(0, |era| era.gc_horizon)
            }
        };
        if let Some(era) = self.era_of(layer) {
            era.changes.retain(|index| *index > to.min(gc_horizon));
        }
    }
}

fn sum(held: Option<&Shown>, by: i64) -> std::result::Result<i64, Code> {
    let parse = |shown: &Shown| serde_json::from_slice::<i64>(&shown.record.value).ok();
    held.map_or(Some(0), parse).and_then(|old| old.checked_add(by)).ok_or(Code::NotInteger)
}

/// The merge algorithm of RFC 7396.
fn merge(target: Option<Json>, patch: &Json) -> Json {
    let Json::Object(patch) = patch else { return patch.clone() };
    let mut merged = match target {
        Some(Json::Object(members)) => members,
        _ => serde_json::Map::new(),
    };
    for (name, value) in patch {
        let before = merged.remove(name);
        if !value.is_null() {
            merged.insert(name.clone(), merge(before, value));
        }
    }
    Json::Object(merged)
}

pub(super) fn keys_of(era: &Era) -> Vec<Bytes> {
    era.keys.keys().cloned().collect()
}
