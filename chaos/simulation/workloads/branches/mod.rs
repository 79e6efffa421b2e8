//! A namespace and a clone of it, beside the other workloads. Clients write to both, also during merges,
//! updates and loads. The clone is purged, or expires, and is created anew.

mod model;
mod rearranged;
mod replacement;

use anyhow::Result;
use bytes::Bytes;
use ratoon_core::store::read;
use ratoon_model::kv::View;
use ratoon_model::proto::v1;
use ratoon_model::types::{
    CollectionName, Command, MergeOptions, MergeRules, Name, OnConflict, Resolution, Revision,
    SettingsChange, Write,
};

use self::model::Model;
pub use self::rearranged::Rearranged;
use super::loads::Loads;
use super::{Stage, Workload};
use crate::cluster::Entry;
use crate::world::{Site, World};
use ratoon_history::random::Random;

const SOURCE: &str = "trunk";
const CLONE: &str = "branch";
const COLLECTIONS: [&str; 3] = ["a", "b", "c"];
const KEYS: u64 = 12;

#[derive(Default)]
pub struct Branches {
    model: Model,
}

pub fn loads() -> Loads {
    Loads::new(&[SOURCE, CLONE], KEYS, 40)
}

fn name(text: &str) -> Name {
    Name::parse("namespace", text).expect("the constants are names")
}

fn collection(namespace: &str, name: &str) -> CollectionName {
    CollectionName::parse(namespace, name).expect("the constants are names")
}

fn exists(view: &dyn View, namespace: &str) -> bool {
    read::require_namespace(view, &name(namespace)).is_ok()
}

fn key(random: &mut Random) -> Bytes {
    format!("{:02}", random.below(KEYS)).into()
}

fn create(random: &mut Random, target: CollectionName) -> Command {
    let history_ms = random.magnitude(1, 10_000);
    let undo_ms = random.magnitude(1_000, 60_000);
    let settings = SettingsChange {
        history_ms: Some(history_ms),
        undo_ms: Some(undo_ms),
        ..Default::default()
    };
    Command::create_collection_with(target, settings)
}

fn merge(random: &mut Random, applied: u64) -> Command {
    let earlier =
        |random: &mut Random| Revision::Index(applied.saturating_sub(random.below(20)).max(1));
    let side = |random: &mut Random| {
        i32::from(*random.pick(&[OnConflict::Refuse, OnConflict::Ours, OnConflict::Theirs]))
    };
    let resolution =
        Resolution { collection: "a".into(), key: key(random), take: side(random).max(1) };
    let update = random.chance(400);
    let options = MergeOptions {
        update,
        revision: if !update && random.chance(300) { earlier(random) } else { Revision::Now },
        rules: MergeRules {
            on_conflict: side(random),
            resolutions: vec![resolution],
            by_field: false,
        },
        if_unchanged_since: random.chance(100).then(|| earlier(random)),
        ..MergeOptions::default()
    };
    Command::merge_with(&(&name(CLONE)).into(), &options, random.magnitude(1, 30) as u32)
}

impl Branches {
    fn write(&self, random: &mut Random) -> Option<Command> {
        let collections = self.model.collections();
        let target = collections.get(random.below(collections.len().max(1) as u64) as usize)?;
        let mut writes: Vec<Write> = Vec::new();
        for _ in 0..random.magnitude(1, 6) {
            let key = key(random);
            writes.retain(|write| write.key != key);
            writes.push(match random.below(5) {
                0 => Write::delete(target, key),
                value => Write::put(target, key, value.to_string()),
            });
        }
        Some(Command::write(writes.into()))
    }

    fn commands(&self, view: &dyn View, random: &mut Random) -> Result<Vec<Command>> {
        let command = match random.below(40) {
            _ if !exists(view, SOURCE) => Command::create_namespace(name(SOURCE)),
            _ if self.model.collections().is_empty() => create(random, collection(SOURCE, "a")),
            _ if !exists(view, CLONE) => {
                let ttl_ms = if random.chance(300) { random.magnitude(1_000, 20_000) } else { 0 };
                let source = SOURCE.to_owned();
                let target = CLONE.to_owned();
                v1::CreateCloneRequest { source, target, ttl_ms, ..Default::default() }.into()
            }
            0 => Command::purge_namespace(name(CLONE)),
            1 | 2 => {
                let target = collection(
                    random.pick::<&str>(&[SOURCE, CLONE]),
                    random.pick::<&str>(&COLLECTIONS),
                );
                create(random, target)
            }
            3..=10 => {
                let merge = merge(random, read::applied(view)?);
                let writes = (0..random.below(4)).filter_map(|_| self.write(random));
                return Ok([merge].into_iter().chain(writes).collect());
            }
            _ => return Ok(self.write(random).into_iter().collect()),
        };
        Ok(vec![command])
    }
}

impl Workload for Branches {
    fn check_entry(&mut self, world: &mut World, site: Site, entry: &Entry) -> Result<()> {
        match site {
            0 => self.model.check(entry, &mut world.environment.lock().figures),
            _ => Ok(()),
        }
    }

    fn act(&mut self, world: &mut World) -> Result<()> {
        if world.random.chance(300) {
            let view = world.clusters[0].reference().newest();
            for command in self.commands(&*view, &mut world.random)? {
                world.clusters[0].propose(command);
            }
        }
        Ok(())
    }

    fn finish(&mut self, world: &mut World, stage: Stage) -> Result<Option<String>> {
        let view = world.clusters[0].reference().newest();
        if self.model.is_merging() {
            return Ok(Some("a merge of namespaces does not end".to_owned()));
        }
        if stage != Stage::Delete {
            return Ok(None);
        }
        let remaining = [CLONE, SOURCE].into_iter().find(|namespace| exists(&*view, namespace));
        let Some(namespace) = remaining else { return Ok(None) };
        world.clusters[0].propose(Command::purge_namespace(name(namespace)));
        Ok(Some(format!("the namespace {namespace} is not purged")))
    }
}
