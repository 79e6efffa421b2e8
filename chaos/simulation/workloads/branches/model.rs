//! Computes from whole maps what both namespaces must contain after each entry, and what their
//! commit histories keep.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ratoon_core::features::branches;
use ratoon_core::store::read::{self, log};
use ratoon_model::kv::View;
use ratoon_model::proto::{collection_from, v1};
use ratoon_model::types::{Code, CollectionName, Command, Index, Revision, ScanOptions};

use super::replacement::Replacement;
use super::{CLONE, SOURCE, collection, exists, name};
use crate::cluster::Entry;
use crate::figures::Figures;
use crate::model::fields::{collection_in, revision_in};
use crate::responses::is_running;
use crate::workloads::three_way::three_way;

type Records = BTreeMap<Bytes, Bytes>;
/// The records of a namespace, by the name of the collection.
type Namespace = BTreeMap<String, Records>;
type Content = BTreeMap<String, Namespace>;

#[derive(Default)]
pub struct Model {
    now: Content,
    /// The content from each index on.
    past: BTreeMap<Index, Rc<Content>>,
    /// The last common content of the two namespaces.
    base: Namespace,
    /// The index at which the current clone was created.
    cloned_at: Index,
    may_expire: bool,
    running: Vec<Merge>,
    /// The loads (atomic imports), by the index at which they began.
    loads: BTreeMap<Index, Load>,
}

struct Load {
    target: CollectionName,
    replacement: Option<Replacement>,
    /// The new value of each key; `None` for a deletion.
    values: BTreeMap<Bytes, Option<Bytes>>,
    /// The keys that other clients have changed since it began.
    written: BTreeSet<Bytes>,
}

struct Merge {
    began_index: Index,
    request: v1::MergeRequest,
    base: Namespace,
    theirs: Namespace,
    /// Whether the merge has had a conflict. A conflict that a later write removes may still fail
    /// the merge.
    has_seen_conflict: bool,
}

impl Merge {
    fn target(&self) -> &'static str {
        if self.request.update { CLONE } else { SOURCE }
    }

    /// Returns the expected result of the merge; `None` if there is a conflict.
    fn result(&self, ours: &Namespace) -> Option<Namespace> {
        let rules = self.request.rules.clone().unwrap_or_default();
        let mut merged = ours.clone();
        for (name, theirs) in &self.theirs {
            let [base, ours] =
                [&self.base, ours].map(|side| side.get(name).cloned().unwrap_or_default());
            let records = merged.entry(name.clone()).or_default();
            for key in base.keys().chain(theirs.keys()) {
                let mut resolutions = rules.resolutions.iter();
                let chosen = resolutions.find(|rule| (&rule.collection, &rule.key) == (name, key));
                let side = chosen.map_or(rules.on_conflict(), v1::Resolution::take);
                match three_way([&base, &ours, theirs].map(|records| records.get(key)), side)? {
                    Some(value) => records.insert(key.clone(), value.clone()),
                    None => records.remove(key),
                };
            }
        }
        Some(merged)
    }
}

fn scan(view: &dyn View, name: &CollectionName, revision: Revision) -> Result<Records> {
    let page = read::scan(view, name, &ScanOptions { revision, ..ScanOptions::default() })?;
    Ok(page.records.into_iter().map(|record| (record.key, record.value)).collect())
}

fn content(view: &dyn View) -> Result<Content> {
    let mut content = Content::new();
    for namespace in [SOURCE, CLONE].into_iter().filter(|namespace| exists(view, namespace)) {
        let collections = content.entry(namespace.to_owned()).or_default();
        for listed in read::list_collections(view, Some(&name(namespace)), &Bytes::new(), |_| true)?
            .collections
        {
            let name = collection_from(listed.name)?;
            let records = scan(view, &name, Revision::Now)?;
            ensure!(
                listed.inexact || listed.records == records.len() as u64,
                "{name} miscounts its records"
            );
            collections.insert(name.name.to_string(), records);
        }
    }
    Ok(content)
}

impl Model {
    pub fn collections(&self) -> Vec<CollectionName> {
        let all = self.now.iter();
        all.flat_map(|(namespace, names)| names.keys().map(|name| collection(namespace, name)))
            .collect()
    }

    pub fn is_merging(&self) -> bool {
        !self.running.is_empty() || !self.loads.is_empty()
    }

    fn at(&self, index: Index, namespace: &str) -> Namespace {
        let content = self.past.range(..=index).next_back();
        content.and_then(|(_, content)| content.get(namespace).cloned()).unwrap_or_default()
    }

    pub fn check(&mut self, entry: &Entry, figures: &mut Figures) -> Result<()> {
        let view = &*entry.state.view();
        match &entry.command {
            Some(Command::Merge(request)) if request.clone == CLONE => {
                self.begin(entry, request, figures)?
            }
            Some(command) if entry.reply.is_ok() => self.apply(entry.index, command),
            _ => {}
        }
        self.end_loads(view)?;
        for mut merge in std::mem::take(&mut self.running) {
            merge.has_seen_conflict |= merge.result(&self.now[merge.target()]).is_none();
            let status = branches::describe_merge(view, &name(CLONE), merge.began_index)?;
            match status.index {
                0 => self.running.push(merge),
                _ => self.end(
                    merge,
                    status.failure.and_then(|failure| Code::parse(&failure.code)),
                    figures,
                )?,
            }
        }
        if self.may_expire && !exists(view, CLONE) && self.now.remove(CLONE).is_some() {
            figures.expired_clones += 1;
        }
        let shown = content(view)?;
        ensure!(
            shown == self.now,
            "readers of the branches see {shown:?} instead of {:?}",
            self.now
        );
        if self.past.last_key_value().is_none_or(|(_, last)| **last != shown) {
            self.past.insert(entry.index, Rc::new(shown));
            self.check_log(view)?;
            self.check_versions(view, entry.index)?;
        }
        Ok(())
    }

    fn apply(&mut self, index: Index, command: &Command) {
        match command {
            Command::CreateNamespace(create) if create.name == SOURCE => {
                self.now.insert(SOURCE.to_owned(), Namespace::new());
            }
            Command::CreateClone(clone) if clone.target == CLONE => {
                self.base = self.now[SOURCE].clone();
                self.now.insert(CLONE.to_owned(), self.base.clone());
                self.cloned_at = index;
                self.may_expire = clone.ttl_ms > 0;
            }
            Command::DropNamespace(dropped) => drop(self.now.remove(&dropped.name)),
            Command::CreateCollection(create) => {
                let CollectionName { namespace, name } = collection_in(&create.collection);
                if let Some(collections) = self.now.get_mut(namespace.as_str()) {
                    collections.insert(name.to_string(), Records::new());
                }
            }
            Command::BeginLoad(begin) => {
                let target = collection_in(&begin.collection);
                if self.now.contains_key(target.namespace.as_str()) {
                    self.loads.insert(
                        index,
                        Load {
                            target,
                            replacement: begin.replace.clone().map(Replacement::new),
                            values: BTreeMap::new(),
                            written: BTreeSet::new(),
                        },
                    );
                }
            }
            Command::Load(run) => {
                let Some(load) = self.loads.get_mut(&run.began_index) else { return };
                if let Some(replacement) = &mut load.replacement {
                    replacement.receive(run);
                }
                if let (Some(keys), Some(values)) = (&run.keys, &run.values) {
                    for (key, value) in keys.iter().zip(values.iter()) {
                        load.values.insert(key.to_vec().into(), Some(value.to_vec().into()));
                    }
                }
                load.values.extend(run.records.iter().cloned().map(|record| match record.action {
                    Some(v1::loaded_record::Action::Put(put)) => (record.key, Some(put.value)),
                    _ => (record.key, None),
                }));
            }
            Command::Batch(batch) => batch.writes.iter().for_each(|write| self.write(write)),
            _ => {}
        }
    }

    fn write(&mut self, write: &v1::Write) {
        let target = collection_in(&write.collection);
        let Some(records) = self.records(&target) else { return };
        let has_changed = match &write.action {
            Some(v1::write::Action::Put(put)) => {
                records.insert(write.key.clone(), put.value.clone());
                true
            }
            _ => records.remove(&write.key).is_some(),
        };
        for load in self.loads.values_mut().filter(|load| has_changed && load.target == target) {
            load.written.insert(write.key.clone());
        }
    }

    fn records(&mut self, of: &CollectionName) -> Option<&mut Records> {
        self.now.get_mut(of.namespace.as_str())?.get_mut(of.name.as_str())
    }

    fn end_loads(&mut self, view: &dyn View) -> Result<()> {
        for (began_index, load) in std::mem::take(&mut self.loads) {
            let status = branches::describe_merge(view, &load.target.namespace, began_index)?;
            if status.index == 0 {
                self.loads.insert(began_index, load);
            } else if status.failure.is_none() {
                let has_conflict = load.written.iter().any(|key| load.values.contains_key(key));
                ensure!(!has_conflict, "a load misses a conflict");
                let records = self.records(&load.target).context("a load has lost its target")?;
                if let Some(replacement) = &load.replacement {
                    replacement.publish(records, status.removed)?;
                }
                for (key, value) in load.values {
                    match value {
                        _ if load.written.contains(&key) => None,
                        Some(value) => records.insert(key, value),
                        None => records.remove(&key),
                    };
                }
            }
        }
        Ok(())
    }

    fn begin(
        &mut self,
        entry: &Entry,
        request: &v1::MergeRequest,
        figures: &mut Figures,
    ) -> Result<()> {
        let index = match revision_in(&request.revision) {
            Revision::Index(index) => index,
            _ => entry.index,
        };
        let theirs = self.at(index, if request.update { SOURCE } else { CLONE });
        let request = request.clone();
        let base = self.base.clone();
        let mut merge =
            Merge { began_index: entry.index, request, base, theirs, has_seen_conflict: false };
        merge.has_seen_conflict = merge.result(&self.at(entry.index, merge.target())).is_none();
        match &entry.reply {
            reply if is_running(reply) => {
                self.running.push(merge);
                Ok(())
            }
            reply => self.end(merge, reply.as_ref().err().map(|failure| failure.code), figures),
        }
    }

    fn end(&mut self, merge: Merge, failure: Option<Code>, figures: &mut Figures) -> Result<()> {
        if let Some(code) = failure {
            ensure!(
                code != Code::MergeConflict || merge.has_seen_conflict,
                "a merge reports a false conflict"
            );
            return Ok(());
        }
        let ours = &self.now[merge.target()];
        if let Revision::Index(index) = revision_in(&merge.request.if_unchanged_since) {
            let then = self.at(index, merge.target());
            let is_unchanged = merge.theirs.keys().all(|name| {
                ours.get(name).filter(|records| !records.is_empty())
                    == then.get(name).filter(|records| !records.is_empty())
            });
            ensure!(is_unchanged, "a merge ignores its condition");
        }
        let merged = merge.result(ours).context("a merge misses a conflict")?;
        self.now.insert(merge.target().to_owned(), merged);
        // The clone may have been purged meanwhile.
        if self.cloned_at < merge.began_index {
            self.base.extend(merge.theirs);
        }
        figures.namespace_merges += 1;
        Ok(())
    }

    /// Checks that each record that this entry has changed has the entry's index as its version.
    fn check_versions(&self, view: &dyn View, index: Index) -> Result<()> {
        for name in self.collections() {
            let namespace = self.at(index - 1, name.namespace.as_str());
            let Some(before) = namespace.get(name.name.as_str()) else { continue };
            for record in read::scan(view, &name, &ScanOptions::default())?.records {
                let is_unchanged = before.get(&record.key) == Some(&record.value);
                ensure!(
                    is_unchanged || record.version == index,
                    "{name} shows {record:?} only from index {index} on"
                );
            }
        }
        Ok(())
    }

    /// Checks that the content before and after a merge is readable for as long as the commit
    /// history says.
    fn check_log(&self, view: &dyn View) -> Result<()> {
        for namespace in self.now.keys() {
            for entry in
                log::log(view, &(&name(namespace)).into(), Index::MAX)?.entries.into_iter().take(4)
            {
                let name = collection_from(entry.collection)?;
                for index in entry.undo_index.into_iter().flat_map(|before| [before, entry.index]) {
                    let shown = scan(view, &name, Revision::Index(index))
                        .context("a merge cannot be undone")?;
                    let expected = self.at(index, namespace).remove(name.name.as_str());
                    ensure!(
                        Some(&shown) == expected.as_ref(),
                        "{name}@{index} has {shown:?}, not {expected:?}"
                    );
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn namespace(collection: &str, value: &'static str) -> Namespace {
        [(collection.to_owned(), [("k".into(), value.into())].into())].into()
    }

    #[test]
    fn a_new_collection_is_added_and_two_new_ones_with_one_name_have_an_empty_base() {
        let theirs = namespace("b", "1");
        let merge = Merge {
            began_index: 1,
            request: Default::default(),
            base: Namespace::new(),
            theirs,
            has_seen_conflict: false,
        };
        assert_eq!(merge.result(&namespace("a", "2")).map(|merged| merged.len()), Some(2));
        assert_eq!(merge.result(&namespace("b", "2")), None);
    }
}
