//! A mirror of a namespace with few keys that change often, so that two histories write the same
//! keys.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use bytes::Bytes;
use ratoon_core::features::mirrors;
use ratoon_core::store::read::contacts::Contacts;
use ratoon_core::store::read::{self, describe};
use ratoon_history::random::Random;
use ratoon_model::kv::View;
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Action, CollectionName, Command, Condition, Dependants, Expiry, Index, Name, Record,
    ScanOptions, Write,
};

use crate::cluster::{Cluster, Entry};

/// The mirrored namespace. The file workload writes to it, too.
pub const SOURCE: &str = "files";
pub const COPY: &str = "copy";
pub const LOST: &str = "copy.lost";

/// The values by collection and key.
pub type Content = BTreeMap<(Name, Bytes), Bytes>;

fn name(text: &str) -> Name {
    Name::parse("name", text).expect("the names are valid")
}

/// The records of a namespace that do not expire; none if it does not exist.
pub fn records(view: &dyn View, namespace: &str) -> Result<Vec<(CollectionName, Record)>> {
    let mut all = Vec::new();
    for collection in read::collection_names(view, &name(namespace)).unwrap_or_default() {
        let mut page = read::scan(view, &collection, &ScanOptions::default())?.records;
        page.retain(|record| record.expires_unix_ms.is_none());
        all.extend(page.into_iter().map(|record| (collection.clone(), record)));
    }
    Ok(all)
}

pub fn content(view: &dyn View, namespace: &str) -> Result<Content> {
    let all = records(view, namespace)?.into_iter();
    Ok(all.map(|(collection, record)| ((collection.name, record.key), record.value)).collect())
}

fn replication(view: &dyn View) -> Option<v1::Replication> {
    confirmed_replication(view, &Contacts::default())
}

pub fn confirmed_replication(view: &dyn View, contacts: &Contacts) -> Option<v1::Replication> {
    Some(mirrors::list_replications(view, read::time(view).ok()?, contacts).ok()?.pop()?.1)
}

/// Sends the next command that the mirror still needs, if any.
pub fn set_up(receiver: &mut Cluster) {
    let view = receiver.reference().newest();
    if mirrors::remote(&*view, "centre").is_err() {
        let name = "centre".into();
        let endpoints = "centre:1".into();
        receiver.propose(Command::set_remote(
            v1::Remote { name, endpoints, ..Default::default() },
            false,
        ));
    } else if !exists(&*view, COPY) {
        receiver.propose(Command::create_namespace(name(COPY)));
    } else if replication(&*view).is_none() {
        let scope = COPY.into();
        let source = SOURCE.into();
        let remote = "centre".into();
        receiver.propose(v1::StartReplicationRequest {
            scope,
            source,
            remote,
            mirror: true,
            ..Default::default()
        });
    }
}

pub fn write_something(source: &mut Cluster, random: &mut Random) {
    let collection = CollectionName {
        namespace: name(SOURCE),
        name: name(random.pick::<&str>(&["m", "m", "m", "n"])),
    };
    if describe::describe(&*source.reference().newest(), &collection).is_err() {
        source.propose(Command::create_namespace(name(SOURCE)));
        return source.propose(Command::create_collection(collection));
    }
    let action = match random.below(100) {
        0 => return source.propose(Command::drop_collection_with(collection, Dependants::Detach)),
        1..=15 => Action::Delete,
        _ => {
            let value = random.next_u64().to_string().into();
            Action::Put { value, content_type: String::new(), expiry: Expiry::Never }
        }
    };
    let key = random.below(2).to_string().into();
    source.propose(Command::write(
        vec![Write { collection, key, condition: Condition::Always, action }].into(),
    ));
}

/// Watches a mirror whose source has been taken over.
pub struct Mirror {
    epoch: Index,
    /// The newest content from the old cluster, with its index there.
    old: (Index, Content),
    has_new_content: bool,
}

impl Mirror {
    pub fn new(epoch: Index, receiver: &dyn View) -> Result<Mirror> {
        let index = replication(receiver).map_or(0, |replication| replication.source_index);
        Ok(Mirror { epoch, old: (index, content(receiver, COPY)?), has_new_content: false })
    }

    /// Checks the content of the mirror. `source_had` says whether the new cluster has the content
    /// that the old cluster had at an index.
    pub fn check(
        &mut self,
        entry: &Entry,
        source_had: impl Fn(Index, &Content) -> bool,
    ) -> Result<()> {
        let view = entry.state.view();
        let index = replication(&*view).map_or(0, |replication| replication.source_index);
        if index < self.epoch {
            ensure!(
                !self.has_new_content,
                "the mirror goes back to index {index} of the old epoch"
            );
            if index != self.old.0 {
                self.old = (index, content(&*view, COPY)?);
            }
        } else if !std::mem::replace(&mut self.has_new_content, true) {
            let (index, old) = &self.old;
            let is_kept = source_had(*index, old) || content(&*view, LOST)? == *old;
            ensure!(
                is_kept,
                "the mirror has discarded writes that only it had, up to index {index}"
            );
        }
        Ok(())
    }
}

pub fn exists(view: &dyn View, namespace: &str) -> bool {
    read::require_namespace(view, &name(namespace)).is_ok()
}
