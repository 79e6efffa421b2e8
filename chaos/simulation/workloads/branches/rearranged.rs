//! A second namespace and its clone, in which clients also drop and rename collections, revert
//! merges, and protect the source. Instead of repeating the rules of a merge, it checks properties
//! that follow from them:
//!
//! - A merge into a side without changes of its own has no conflict, and makes it equal to the other side.
//! - A merge that chooses no side keeps every key that only its target has had.
//! - A revert of the newest change restores the content before it.
//! - Nothing else changes a namespace, except a successful command of a client while it is not protected.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use bytes::Bytes;
use ratoon_core::features::branches;
use ratoon_core::store::read;
use ratoon_history::random::Random;
use ratoon_model::kv::View;
use ratoon_model::proto::{collection_from, v1};
use ratoon_model::types::{
    Code, Command, Dependants, Index, MergeOptions, OnConflict, Revision, ScanOptions, Write,
};

use super::{collection, create, exists, name};
use crate::cluster::Entry;
use crate::model::fields::collection_in;
use crate::responses::is_running;
use crate::workloads::{Stage, Workload};
use crate::world::{Site, World};

const NAMESPACES: [&str; 2] = ["stem", "shoot"];
const SOURCE: usize = 0;
const CLONE: usize = 1;
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// The keys of each collection. Every write has a key of its own.
type Content = BTreeMap<String, Vec<Bytes>>;

#[derive(Default)]
pub struct Rearranged {
    sides: [Side; 2],
    running: Vec<Merge>,
    is_protected: bool,
}

#[derive(Default)]
struct Side {
    content: Content,
    /// The last change that has not come from the other side.
    changed_index: Index,
    /// The other side has received the changes up to here.
    shared_index: Index,
    /// The keys that clients have written here, by their index.
    written: BTreeMap<Index, Vec<Bytes>>,
    /// The last merge or revert, and the content before it, unless a client has changed something since.
    undo: Option<(Index, Content)>,
}

struct Merge {
    began_index: Index,
    target: usize,
    /// The index of the change that is reverted; `None` if this is not a revert.
    reverted_index: Option<Index>,
    chooses_side: bool,
    theirs: Content,
}

fn side_of(namespace: &str) -> Option<usize> {
    NAMESPACES.iter().position(|known| *known == namespace)
}

fn content(view: &dyn View, namespace: &str) -> Result<Content> {
    let mut content = Content::new();
    if !exists(view, namespace) {
        return Ok(content);
    }
    let listed = read::list_collections(view, Some(&name(namespace)), &Bytes::new(), |_| true)?;
    for listed in listed.collections {
        let name = collection_from(listed.name)?;
        let records = read::scan(view, &name, &ScanOptions::default())?.records;
        content
            .insert(name.name.to_string(), records.into_iter().map(|record| record.key).collect());
    }
    Ok(content)
}

fn has_key(content: &Content, key: &Bytes) -> bool {
    content.values().any(|keys| keys.contains(key))
}

fn protection(is_protected: bool) -> Command {
    Command::set_protection(NAMESPACES[SOURCE], is_protected)
}

/// The side that a command changes without a merge.
fn changed_side(command: &Command) -> Option<usize> {
    let named = match command {
        Command::Batch(batch) => &batch.writes.first()?.collection,
        Command::CreateCollection(create) => &create.collection,
        Command::DropCollection(drop) => &drop.collection,
        Command::RenameCollection(rename) => &rename.from,
        Command::CreateClone(clone) => return side_of(&clone.target),
        Command::DropNamespace(drop) => return side_of(&drop.name),
        _ => return None,
    };
    side_of(collection_in(named).namespace.as_str())
}

impl Rearranged {
    /// A write to one of the collections of a side.
    fn write(&self, side: usize, random: &mut Random) -> Command {
        let target = collection(NAMESPACES[side], self.any_name(side, random));
        let writes: Vec<Write> =
            (0..2).map(|_| Write::put(&target, random.below(u64::MAX).to_string(), "")).collect();
        Command::write(writes.into())
    }

    fn any_name(&self, side: usize, random: &mut Random) -> &str {
        let content = &self.sides[side].content;
        let position = random.below(content.len().max(1) as u64) as usize;
        content.keys().nth(position).map_or(NAMES[0], String::as_str)
    }

    fn commands(&self, view: &dyn View, random: &mut Random) -> Vec<Command> {
        let [source, clone] = NAMESPACES.map(name);
        let side = *random.pick(&[SOURCE, CLONE]);
        let old = collection(NAMESPACES[side], self.any_name(side, random));
        let new = collection(NAMESPACES[side], random.pick::<&str>(&NAMES));
        let step_rows = random.magnitude(1, 4) as u32;
        let command = match random.below(20) {
            _ if !exists(view, NAMESPACES[SOURCE]) => Command::create_namespace(source),
            _ if !exists(view, NAMESPACES[CLONE]) => {
                Command::clone_namespace(source, clone, Revision::Now)
            }
            0 => protection(random.chance(300)),
            1..=4 => create(random, new),
            5 | 6 => Command::drop_collection_with(old, Dependants::Detach),
            7 => Command::rename_collection(old, new),
            8..=10 => {
                let index = self.sides[side].undo.as_ref().map_or(1, |(index, _)| *index);
                v1::RevertRequest {
                    scope: NAMESPACES[side].into(),
                    index,
                    step_rows,
                    ..Default::default()
                }
                .into()
            }
            11..=17 => {
                let choices =
                    [OnConflict::Refuse, OnConflict::Refuse, OnConflict::Ours, OnConflict::Theirs];
                let options =
                    MergeOptions { update: side == CLONE, ..(*random.pick(&choices)).into() };
                let mut commands = vec![
                    self.write(1 - side, random),
                    Command::merge_with(&(&clone).into(), &options, step_rows),
                ];
                if random.chance(400) {
                    commands.push(self.write(side, random));
                }
                return commands;
            }
            _ => self.write(side, random),
        };
        vec![command]
    }

    fn merge_in(&self, entry: &Entry) -> Option<Merge> {
        let (target, reverted_index, rules) = match entry.command.as_ref()? {
            Command::Merge(merge) if merge.clone == NAMESPACES[CLONE] => {
                (if merge.update { CLONE } else { SOURCE }, None, &merge.rules)
            }
            Command::Revert(revert) => (side_of(&revert.scope)?, Some(revert.index), &revert.rules),
            _ => return None,
        };
        Some(Merge {
            began_index: entry.index,
            target,
            reverted_index,
            chooses_side: rules
                .as_ref()
                .is_some_and(|rules| rules.on_conflict() != OnConflict::Refuse),
            theirs: self.sides[1 - target].content.clone(),
        })
    }

    /// Follows a successful command other than a merge.
    fn apply(&mut self, view: &dyn View, index: Index, command: &Command) -> Result<()> {
        if let Command::ConfigureNamespace(request) = command
            && request.namespace == NAMESPACES[SOURCE]
            && let Some(is_protected) = request.is_protected
        {
            self.is_protected = is_protected;
        }
        let Some(number) = changed_side(command) else { return Ok(()) };
        ensure!(
            number == CLONE || !self.is_protected,
            "a client has changed a protected namespace"
        );
        let side = &mut self.sides[number];
        side.content = content(view, NAMESPACES[number])?;
        side.changed_index = index;
        side.undo = None;
        match command {
            Command::Batch(batch) => {
                side.written
                    .insert(index, batch.writes.iter().map(|write| write.key.clone()).collect());
            }
            Command::CreateClone(_) => {
                self.sides.iter_mut().for_each(|side| side.shared_index = index)
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks the result of a merge that has ended. Returns whether the merge has changed which
    /// collections there are.
    fn end(
        &mut self,
        view: &dyn View,
        index: Index,
        merge: &Merge,
        refusal: Option<Code>,
    ) -> Result<bool> {
        let side = &mut self.sides[merge.target];
        let expected = match (merge.reverted_index, &side.undo) {
            (None, _) if side.changed_index <= side.shared_index => Some(&merge.theirs),
            (Some(reverted), Some((newest, before))) if reverted == *newest => Some(before),
            _ => None,
        };
        if let Some(code) = refusal {
            // A revert may find that the time to restore a dropped collection has passed.
            let is_false =
                code == Code::MergeConflict && expected.is_some() && merge.reverted_index.is_none();
            ensure!(!is_false, "a merge into an unchanged namespace has a conflict");
            return Ok(false);
        }
        let after = content(view, NAMESPACES[merge.target])?;
        ensure!(
            expected.is_none_or(|expected| *expected == after),
            "a merge leaves {after:?}, not {expected:?}"
        );
        if !merge.chooses_side && merge.reverted_index.is_none() {
            for key in side.written.range(side.shared_index + 1..).flat_map(|(_, keys)| keys) {
                ensure!(
                    has_key(&after, key) || !has_key(&side.content, key),
                    "a merge has lost a write"
                );
            }
        }
        let is_rearranged = !after.keys().eq(side.content.keys());
        side.undo = Some((index, std::mem::replace(&mut side.content, after)));
        match merge.reverted_index {
            Some(_) => side.changed_index = index,
            None => self.sides[1 - merge.target].shared_index = merge.began_index,
        }
        Ok(is_rearranged)
    }
}

impl Workload for Rearranged {
    fn check_entry(&mut self, world: &mut World, site: Site, entry: &Entry) -> Result<()> {
        if site != 0 {
            return Ok(());
        }
        let view = &*entry.state.view();
        let mut ended = Vec::new();
        match (self.merge_in(entry), &entry.reply, &entry.command) {
            (Some(merge), reply, _) if is_running(reply) => self.running.push(merge),
            (Some(merge), reply, _) => {
                ended.push((merge, reply.as_ref().err().map(|failure| failure.code)))
            }
            (None, Ok(_), Some(command)) => self.apply(view, entry.index, command)?,
            (None, ..) => {}
        }
        for merge in std::mem::take(&mut self.running) {
            let named = if merge.reverted_index.is_some() { merge.target } else { CLONE };
            let status =
                branches::describe_merge(view, &name(NAMESPACES[named]), merge.began_index)?;
            match status.index {
                0 => self.running.push(merge),
                _ => ended
                    .push((merge, status.failure.and_then(|failure| Code::parse(&failure.code)))),
            }
        }
        for (merge, refusal) in ended {
            let is_rearranged = self.end(view, entry.index, &merge, refusal)?;
            world.environment.lock().figures.rearranging_merges += u64::from(is_rearranged);
        }
        for (side, namespace) in self.sides.iter().zip(NAMESPACES) {
            ensure!(content(view, namespace)? == side.content, "{namespace} has changed by itself");
        }
        Ok(())
    }

    fn act(&mut self, world: &mut World) -> Result<()> {
        if !world.random.chance(200) {
            return Ok(());
        }
        let view = world.clusters[0].reference().newest();
        for command in self.commands(&*view, &mut world.random) {
            world.clusters[0].propose(command);
        }
        Ok(())
    }

    fn finish(&mut self, world: &mut World, stage: Stage) -> Result<Option<String>> {
        if !self.running.is_empty() {
            return Ok(Some("a merge or a revert does not end".to_owned()));
        }
        let view = world.clusters[0].reference().newest();
        let remaining = NAMESPACES.into_iter().rfind(|namespace| exists(&*view, namespace));
        let (Stage::Delete, Some(namespace)) = (stage, remaining) else { return Ok(None) };
        let command = if self.is_protected {
            protection(false)
        } else {
            Command::purge_namespace(name(namespace))
        };
        world.clusters[0].propose(command);
        Ok(Some(format!("the namespace {namespace} is not purged")))
    }
}
