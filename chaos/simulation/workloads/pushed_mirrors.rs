//! The first cluster, the site, pushes one collection without a history to two mirrors at the
//! second, the hub. One of them is an archive: it keeps deleted records.
//!
//! After every entry of the hub, the mirror must equal the site at the index that it names, and the
//! archive must have the last value of every key that the site had written by then. The replication
//! workload supplies the remote, and cuts the connection.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use bytes::Bytes;
use ratoon_core::features::mirrors;
use ratoon_core::store::read::contacts::Contacts;
use ratoon_core::store::read::{self, describe};
use ratoon_history::random::Random;
use ratoon_model::kv::View;
use ratoon_model::proto::v1::{self, ReplicationState};
use ratoon_model::types::{
    Code, CollectionName, Command, DeleteRange, Expiry, Index, Record, ReplicationAction,
    ScanOptions, SettingsChange, Write,
};

use super::{Stage, Workload};
use crate::cluster::Entry;
use crate::world::{Site, World};

const SITE: Site = 0;
const CENTRE: Site = 1;
const REMOTE: &str = "other";
const SOURCE: &str = "sales/till";
const MIRROR: &str = "sales/mirror";
const ARCHIVE: &str = "sales/archive";
const KEYS: u64 = 30;

type Values = BTreeMap<Bytes, Bytes>;

#[derive(Clone, Default, PartialEq)]
struct Expected {
    /// The site's records that do not expire.
    lasting: Values,
    /// The last value of each key that the site has had.
    archived: Values,
}

#[derive(Default)]
pub struct PushedMirrors {
    /// The expected content, by the index of the site from which on it holds.
    expected: BTreeMap<Index, Expected>,
}

fn collection(name: &str) -> CollectionName {
    name.parse().expect("the names are valid")
}

/// Returns the records of a collection; empty if it does not exist.
fn records(view: &dyn View, name: &str) -> Vec<Record> {
    read::scan(view, &collection(name), &ScanOptions::default()).unwrap_or_default().records
}

fn lasting(view: &dyn View, name: &str) -> Values {
    let lasting = records(view, name).into_iter().filter(|record| record.expires_unix_ms.is_none());
    lasting.map(|record| (record.key, record.value)).collect()
}

fn replication(view: &dyn View, name: &str, contacts: &Contacts) -> Result<v1::Replication> {
    let found = mirrors::next_request(view, &name.parse()?, read::time(view)?, contacts);
    Ok(found.map(|(replication, _)| replication).unwrap_or_default())
}

fn pushes(world: &World) -> Result<Vec<v1::Replication>> {
    let view = world.clusters[SITE].reference().newest();
    let contacts = world.clusters[SITE].contacts();
    let mut pushes = mirrors::list_pushes(&*view, read::time(&*view)?, &contacts)?;
    pushes.retain(|push| push.source == SOURCE);
    Ok(pushes)
}

fn start(target: &str, overwrite: u64) -> v1::StartPushRequest {
    let replication = v1::StartReplicationRequest {
        scope: target.into(),
        source: SOURCE.into(),
        mirror: true,
        keep_deleted: target == ARCHIVE,
        overwrite,
        ..Default::default()
    };
    v1::StartPushRequest {
        remote: REMOTE.into(),
        replication: Some(replication),
        accept_loss: true,
        session: None,
    }
}

/// Sends the next command that the mirrors still need. Returns whether both are started.
fn set_up(world: &mut World) -> Result<bool> {
    let source = collection(SOURCE);
    for cluster in &mut world.clusters {
        let view = cluster.reference().newest();
        if read::require_namespace(&*view, &source.namespace).is_err() {
            cluster.propose(Command::create_namespace(source.namespace));
            return Ok(false);
        }
    }
    let started = pushes(world)?;
    let is_missing = |target: &&str| started.iter().all(|push| push.scope != *target);
    let Some(target) = [ARCHIVE, MIRROR].into_iter().find(is_missing) else { return Ok(true) };
    let site = &mut world.clusters[SITE];
    if describe::describe(&*site.reference().newest(), &source).is_ok() {
        site.propose(start(target, 0));
    } else {
        let settings = SettingsChange { history_ms: Some(0), ..SettingsChange::default() };
        site.propose(Command::create_collection_with(source, settings));
    }
    Ok(false)
}

/// Accepts a gap in the archive, as its operator would. A resynchronised archive cannot tell that
/// it has the records which the site has collected since, and waits for its operator. If it really
/// lacks any, `check_centre` fails.
fn accept_gap(world: &mut World) -> Result<()> {
    let mut failures = pushes(world)?.into_iter().filter_map(|push| push.failure);
    if failures.any(|failure| failure.code == Code::BelowGcHorizon.as_str()) {
        world.clusters[SITE].propose(start(ARCHIVE, 0));
    }
    Ok(())
}

fn some_write(name: &str, random: &mut Random) -> Command {
    let collection = collection(name);
    let key = Bytes::from(random.below(KEYS).to_string());
    let put = Write::put(&collection, key.clone(), random.next_u64().to_string());
    let write = match random.below(16) {
        0 => return Command::truncate_collection(collection),
        1 => {
            return Command::delete_range(DeleteRange {
                collection,
                start: key,
                end: Bytes::new(),
            });
        }
        2..=5 => Write::delete(&collection, key),
        6..=9 => put.expires(Expiry::AfterMs(random.magnitude(100, 3_000))),
        _ => put,
    };
    Command::write([write].into())
}

impl PushedMirrors {
    fn expected_at(&self, index: Index) -> Expected {
        let last = self.expected.range(..=index).next_back();
        last.map(|(_, expected)| expected.clone()).unwrap_or_default()
    }

    fn note_site(&mut self, index: Index, view: &dyn View) {
        let before = self.expected_at(index);
        let mut archived = before.archived.clone();
        archived.extend(records(view, SOURCE).into_iter().map(|record| (record.key, record.value)));
        let now = Expected { lasting: lasting(view, SOURCE), archived };
        if now != before {
            self.expected.insert(index, now);
        }
    }

    fn check_centre(&self, view: &dyn View, contacts: &Contacts) -> Result<()> {
        for target in [MIRROR, ARCHIVE] {
            let index = replication(view, target, contacts)?.source_index;
            // During a resynchronisation, a replication does not know what its readers see.
            if index == 0 {
                continue;
            }
            let expected = self.expected_at(index);
            let expected = if target == ARCHIVE { expected.archived } else { expected.lasting };
            let found = lasting(view, target);
            ensure!(
                found == expected,
                "{target} has {found:?} instead of {expected:?}, at index {index} of the site"
            );
        }
        Ok(())
    }
}

impl Workload for PushedMirrors {
    fn check_entry(&mut self, _: &mut World, site: Site, entry: &Entry) -> Result<()> {
        let view = entry.state.view();
        if site == CENTRE {
            return self.check_centre(&*view, &Contacts::default());
        }
        self.note_site(entry.index, &*view);
        Ok(())
    }

    fn act(&mut self, world: &mut World) -> Result<()> {
        if !world.random.chance(300) {
            return Ok(());
        }
        let is_set_up = set_up(world)?;
        if !is_set_up {
            return Ok(());
        }
        accept_gap(world)?;
        let target = *world.random.pick(&[MIRROR, ARCHIVE]);
        let centre = world.clusters[CENTRE].reference().newest();
        // A heartbeat must confirm only what is true.
        self.check_centre(&*centre, &world.clusters[CENTRE].contacts())?;
        let id = read::scope_id(&*centre, &target.parse()?).unwrap_or(0);
        let (site, command) = match world.random.below(60) {
            0 => (SITE, start(target, 0).into()),
            // A full resynchronisation.
            1 => (SITE, start(target, id).into()),
            2 => (CENTRE, Command::change_replication(&target.parse()?, ReplicationAction::Verify)),
            3 => (CENTRE, some_write(target, &mut world.random)),
            _ => (SITE, some_write(SOURCE, &mut world.random)),
        };
        world.clusters[site].propose(command);
        Ok(())
    }

    fn finish(&mut self, world: &mut World, stage: Stage) -> Result<Option<String>> {
        let pushes = pushes(world)?;
        if stage == Stage::Converge {
            accept_gap(world)?;
            let last_change = self.expected.keys().next_back().copied().unwrap_or(0);
            let is_behind = |push: &&v1::Replication| {
                push.state() != ReplicationState::Following || push.source_index < last_change
            };
            return Ok(pushes
                .iter()
                .find(is_behind)
                .map(|push| format!("a pushed mirror stays behind: {push:?}")));
        }
        let Expected { lasting, archived } = self.expected_at(Index::MAX);
        world.environment.lock().figures.kept_records = (archived.len() - lasting.len()) as u64;
        let Some(v1::Replication { remote, scope, .. }) = pushes.into_iter().next() else {
            return Ok(None);
        };
        world.clusters[SITE].propose(v1::DropPushRequest { remote, scope, session: None });
        Ok(Some("a pushed mirror is not dropped".to_owned()))
    }
}
