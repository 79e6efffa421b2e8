//! Clients that run loads (atomic imports) of records into the collections of another workload.
//! That workload checks the result.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use ratoon_core::features::branches;
use ratoon_core::store::read;
use ratoon_history::random::Random;
use ratoon_model::kv::View;
use ratoon_model::proto::v1::cancel_merge_request::Which;
use ratoon_model::proto::v1::replacement::RemovedMax;
use ratoon_model::proto::{Run, v1};
use ratoon_model::types::{Command, Expiry, Index, Name};

use super::{Stage, Workload};
use crate::cluster::Entry;
use crate::model::fields::collection_in;
use crate::world::{Site, World};

pub struct Loads {
    namespaces: &'static [&'static str],
    /// The keys are the numbers below this, with two digits.
    keys: u64,
    /// The share of the ticks at which a load begins if none is open, permille.
    frequency: u64,
    /// The open loads, by site and index.
    open: BTreeMap<(Site, Index), Open>,
}

struct Open {
    namespace: Name,
    received: u64,
    replaces: bool,
}

impl Loads {
    pub fn new(namespaces: &'static [&'static str], keys: u64, frequency: u64) -> Loads {
        Loads { namespaces, keys, frequency, open: BTreeMap::new() }
    }

    /// Begins a load, or cancels whatever writes to a collection.
    fn begin(&self, view: &dyn View, random: &mut Random) -> Result<Option<Command>> {
        let namespace = Name::parse("namespace", random.pick::<&str>(self.namespaces))?;
        let names = read::collection_names(view, &namespace).unwrap_or_default();
        let target = names.get(random.below(names.len().max(1) as u64) as usize);
        let Some(target) = target else { return Ok(None) };

        if random.chance(150) {
            return Ok(Some(cancel(&namespace, Which::Target(target.name.to_string()))));
        }
        let replace = random.chance(500).then(|| replacement(random));
        let begin = v1::BeginLoadRequest {
            collection: Some(target.into()),
            idle_ms: random.magnitude(300, 3_000),
            step_rows: random.magnitude(1, 30) as u32,
            replace,
            ..Default::default()
        };
        Ok(Some(begin.into()))
    }

    /// Draws a run of records for a load. Its range often overlaps the range of an earlier run, so
    /// it may repeat that run's keys.
    fn run(&self, load: &Open, random: &mut Random) -> Run {
        let first = random.below(self.keys);
        let stride = random.between(1, 2) as usize;
        let mut run = Run::default();
        for number in (first..self.keys).step_by(stride).take(random.below(7) as usize) {
            let key = format!("{number:02}").into_bytes();
            match random.below(6) {
                0 if !load.replaces => run.delete(&key),
                0 | 5 => run.keep(&key),
                value => run.put(&key, value.to_string().as_bytes(), "", Expiry::Never),
            }
        }
        run
    }
}

fn replacement(random: &mut Random) -> v1::Replacement {
    let removed_max = match random.below(3) {
        0 => None,
        1 => Some(RemovedMax::Records(random.below(4))),
        _ => Some(RemovedMax::PartsPerMillion(250_000 * random.below(4) as u32)),
    };
    let prefix = *random.pick(&["", "0"]);
    v1::Replacement { prefix: prefix.into(), removed_max, allow_empty: random.chance(500) }
}

fn cancel(namespace: &Name, which: Which) -> Command {
    v1::CancelMergeRequest { namespace: namespace.to_string(), which: Some(which), session: None }
        .into()
}

impl Workload for Loads {
    fn check_entry(&mut self, world: &mut World, site: Site, entry: &Entry) -> Result<()> {
        let executed = if entry.reply.is_ok() { entry.command.as_ref() } else { None };
        match executed {
            Some(Command::BeginLoad(begin)) => {
                let namespace = collection_in(&begin.collection).namespace;
                if self.namespaces.contains(&namespace.as_str()) {
                    self.open.insert(
                        (site, entry.index),
                        Open { namespace, received: 0, replaces: begin.replace.is_some() },
                    );
                }
            }
            Some(Command::Load(run)) => {
                if let Some(load) = self.open.get_mut(&(site, run.began_index)) {
                    load.received += run.record_count() as u64;
                }
            }
            Some(Command::EndLoad(end)) if !end.cancel => {
                if let Some(load) = self.open.remove(&(site, end.began_index)) {
                    ensure!(load.received == end.records, "a load is published without a run");
                    world.environment.lock().figures.loads += 1;
                }
            }
            _ => {}
        }
        let view = entry.state.view();
        self.open.retain(|(at, began_index), load| {
            let status = || branches::describe_merge(&*view, &load.namespace, *began_index);
            *at != site || status().is_ok_and(|status| status.failure.is_none())
        });
        Ok(())
    }

    fn act(&mut self, world: &mut World) -> Result<()> {
        let random = &mut world.random;
        let Some((&(site, began_index), load)) = self.open.first_key_value() else {
            if random.chance(self.frequency) {
                let cluster = random.below(world.clusters.len() as u64) as usize;
                let cluster = &mut world.clusters[cluster];
                let begin = self.begin(&*cluster.reference().newest(), random)?;
                begin.into_iter().for_each(|begin| cluster.propose(begin));
            }
            return Ok(());
        };
        let namespace = load.namespace.to_string();
        let command: Command = match random.below(12) {
            0..=5 => {
                let run = self.run(load, random);
                let is_packed = random.chance(700);
                let request =
                    if is_packed { run.into_packed_request() } else { run.into_request() };
                v1::LoadRequest { namespace, began_index, ..request }.into()
            }
            // A run may still be in flight.
            6..=8 => {
                let records = load.received;
                let cancel = random.chance(150);
                v1::EndLoadRequest { namespace, began_index, records, cancel, session: None }.into()
            }
            9 if random.chance(200) => cancel(&load.namespace, Which::BeganIndex(began_index)),
            _ => return Ok(()),
        };
        world.clusters[site].propose(command);
        Ok(())
    }

    fn finish(&mut self, _: &mut World, _: Stage) -> Result<Option<String>> {
        Ok((!self.open.is_empty()).then(|| "a load without runs does not end".to_owned()))
    }
}
