//! The clients and the operator of each of the two clusters.

use bytes::Bytes;
use futures::FutureExt;
use ratoon_core::features::mirrors::SinglePush;
use ratoon_core::host::Priority;
use ratoon_core::store::read::{self, describe};
use ratoon_model::kv::View;
use ratoon_model::proto::v1::{self, ReplicationState};
use ratoon_model::types::{
    CloneCollection, CollectionName, Command, CreateTag, DeleteRange, Dependants, Expiry, Name,
    OnConflict, RegisteredClient, ReplicationAction, Revision, SetSlot, SettingsChange, Write,
};

use super::{NAMESPACE, Replications};
use crate::world::World;

pub fn collection(name: &str) -> CollectionName {
    CollectionName::parse(NAMESPACE, name).expect("the names are valid")
}

pub fn name(text: &str) -> Name {
    collection(text).name
}

impl Replications {
    pub(super) fn act_at(&mut self, world: &mut World, at: usize) {
        let ended = self.pushes[at].as_mut().and_then(|push| push.now_or_never());
        if ended.is_some() {
            self.pushes[at] = None;
        }
        let is_operating =
            self.random.chance(if self.is_calm() { 100 } else { self.plan.operating });
        // Only a few clients write to a cluster that is not meant to accept writes.
        let writes = self.plan.writes / if self.oracle.is_primary(at) { 1 } else { 30 };
        let command = match self.set_up(at) {
            Some(command) => Some(command),
            None if is_operating => self.operate(&*world.clusters[at].reference().newest(), at),
            None if self.is_calm() || !self.random.chance(writes) => None,
            None if self.random.chance(self.plan.restructuring) => Some(self.restructure(at)),
            // The other cluster was promoted by force, so a failback will have to undo this.
            None if self.oracle.replication(1 - at).fencing && self.random.chance(400) => {
                Some(self.delete_range(collection("a")))
            }
            None => Some(self.write(at)),
        };
        match command {
            Some(Command::StartReplication(options)) if self.plan.is_push => {
                self.push(world, at, options);
            }
            Some(drop @ Command::DropCollection(_)) if self.oracle.is_primary(at) => {
                world.clusters[at].propose(drop);
                // Often a mirror never sees that its source is missing.
                let create = Command::create_collection_with(collection("a"), self.settings());
                world.clusters[at].propose(create);
            }
            Some(command) => world.clusters[at].propose(command),
            None => {}
        }
    }

    /// Asks a node of the other cluster to push into this one.
    fn push(&mut self, world: &mut World, at: usize, options: v1::StartReplicationRequest) {
        let Some(host) = world.clusters[1 - at].some_host() else { return };
        let request =
            v1::PushRequest { remote: options.remote.clone(), replication: Some(options) };
        let starting = SinglePush::new(host.clone(), RegisteredClient::first([0; 32]), request);
        let pushing = host.spawn(Priority::Normal, async { starting.await?.run().await });
        self.pushes[at] = Some(pushing);
    }

    fn settings(&self) -> SettingsChange {
        SettingsChange { history_ms: Some(self.plan.history_ms), ..SettingsChange::default() }
    }

    fn set_up(&mut self, at: usize) -> Option<Command> {
        let has_remote = self.oracle.has_remote(at);
        let has_namespace = self.oracle.has_namespace(at);
        if !self.random.chance(200) {
            return None;
        }
        if !has_remote {
            let remote = v1::Remote {
                name: "other".into(),
                endpoints: "other:1".into(),
                heartbeat_ms: *self.random.pick(&[0, 1_000]),
                ..Default::default()
            };
            return Some(Command::set_remote(remote, false));
        }
        if !has_namespace {
            return Some(Command::create_namespace(name(NAMESPACE)));
        }
        if let Some(lost) = self.oracle.names(at).into_iter().find(|it| it.contains("lost")) {
            return Some(Command::drop_collection_with(collection(lost), Dependants::Detach));
        }
        let is_missing = self.oracle.is_primary(at) && !self.oracle.names(at).contains(&"a");
        is_missing.then(|| Command::create_collection_with(collection("a"), self.settings()))
    }

    fn key(&mut self) -> Bytes {
        format!("{:02}", self.random.below(self.plan.keys)).into()
    }

    fn existing(&mut self, at: usize) -> CollectionName {
        collection(self.random.pick::<&str>(&[self.oracle.names(at), vec!["a"]].concat()))
    }

    fn revision(&mut self, at: usize) -> Revision {
        match self.random.below(4) {
            0 => Revision::Tag(name("tag")),
            1 => Revision::Now,
            _ => Revision::Index(
                self.indexes[at].saturating_sub(self.random.magnitude(1, 80)).max(1),
            ),
        }
    }

    fn delete_range(&mut self, collection: CollectionName) -> Command {
        let start = self.key();
        let end = self.key();
        let end = if end > start { end } else { Bytes::new() };
        Command::delete_range(DeleteRange { collection, start, end })
    }

    fn write(&mut self, at: usize) -> Command {
        let target = self.existing(at);
        let step_rows = self.random.magnitude(1, 30) as u32;
        match self.random.below(30) {
            0 => return self.delete_range(target),
            1 => {
                return Command::restore(&target, self.revision(at), step_rows);
            }
            2..=5 => {
                let on_conflict =
                    *self.random.pick(&[OnConflict::Refuse, OnConflict::Ours, OnConflict::Theirs]);
                return Command::merge_clone(target, on_conflict, step_rows);
            }
            _ => {}
        }
        let mut writes: Vec<Write> = Vec::new();
        for number in 0..self.random.magnitude(1, 8) {
            let target = self.existing(at);
            let key = self.key();
            let value = format!("{at}.{}.{number}", self.tick);
            writes.retain(|other| (&other.collection, &other.key) != (&target, &key));
            writes.push(match self.random.below(8) {
                _ if self.random.chance(self.plan.expiring) => Write::put(&target, key, value)
                    .expires(Expiry::AfterMs(self.random.magnitude(100, 30_000))),
                0 | 1 => Write::delete(&target, key),
                2 => Write::put(&target, key, "same"),
                _ => Write::put(&target, key, value),
            });
        }
        Command::write(writes.into())
    }

    fn restructure(&mut self, at: usize) -> Command {
        let old = self.existing(at);
        let new = collection(self.random.pick::<&str>(&["a", "b", "c"]));
        let away = CollectionName { namespace: name("default"), name: name("away") };
        let revision = self.revision(at);
        let settings = self.settings();
        let tag = name("tag");
        match self.random.below(18) {
            0 => Command::create_collection_with(new, settings),
            1 => Command::drop_collection_with(new, Dependants::Detach),
            2 => Command::restore_dropped(new),
            3 => Command::rename_collection(old, new),
            4 => Command::rename_collection(new, away),
            5 => Command::rename_collection(away, new),
            6 => Command::truncate_collection(old),
            7 => Command::materialize_collection(old, true),
            8 => {
                let settings =
                    SettingsChange { schema_label: Some(self.tick.to_string()), ..settings };
                Command::configure_collection(old, settings)
            }
            9 => Command::create_tag(CreateTag { collection: old, tag, revision }),
            10 => Command::drop_tag(old, tag),
            _ => Command::clone_collection(CloneCollection {
                source: old,
                revision,
                target: new,
                settings,
            }),
        }
    }

    fn operate(&mut self, view: &dyn View, at: usize) -> Option<Command> {
        let replication = self.oracle.replication(at).clone();
        let other = self.oracle.replication(1 - at).clone();
        let scope = self.plan.scope.clone();
        let is_primary = self.oracle.is_primary(at);
        // Of two clusters that both accept writes, or both refuse them, the first one wins in the end.
        let is_tied = self.is_calm()
            && is_primary == self.oracle.is_primary(1 - at)
            && !replication.fencing
            && !other.fencing;
        let is_receiving = !matches!(
            replication.state(),
            ReplicationState::Unspecified | ReplicationState::Copied | ReplicationState::Failed
        );

        // Clones of lost writes pile up until the mirror asks for room.
        let lost = format!("{NAMESPACE}.lost");
        if replication.failure.as_ref().is_some_and(|failure| failure.hint.ends_with(&lost)) {
            let drop =
                v1::DropNamespaceRequest { name: lost, recursive: true, ..Default::default() };
            return Some(drop.into());
        }

        let action = match (replication.state(), self.random.below(10)) {
            _ if self.is_calm() && self.pushes[at].is_some() => return None,
            // The node that pushed has crashed. A push of another revision needs a new replication.
            (_, 0) if self.plan.is_push && is_receiving && self.pushes[at].is_none() => {
                ReplicationAction::Drop
            }
            _ if self.plan.is_push && is_receiving && self.pushes[at].is_none() => {
                return Some(self.start(view, at, false));
            }
            _ if is_tied && at == 0 && !is_primary => ReplicationAction::Drop,
            _ if is_tied && at == 1 && is_primary => return Some(self.start(view, at, true)),
            (ReplicationState::Diverged, _)
                if replication.source_index == 0 && self.random.chance(500) =>
            {
                ReplicationAction::Drop
            }
            (ReplicationState::Diverged | ReplicationState::Failed, _) => {
                return Some(self.start(view, at, true));
            }
            (ReplicationState::Fenced, draw) if draw == 0 || self.oracle.is_primary(1 - at) => {
                return Some(self.start(view, at, false));
            }
            (ReplicationState::Unspecified | ReplicationState::Copied, draw) if !is_primary => {
                return Some(self.start(view, at, draw < 3));
            }
            (ReplicationState::Promoted, _) if replication.failure.is_some() => {
                ReplicationAction::CancelPromotion
            }
            _ if self.is_calm() => return None,
            (_, 0 | 2 | 3) if is_primary && !other.watch.is_empty() => {
                let slot = SetSlot { bytes_max: 1, ..SetSlot::new(scope, name(&other.watch), 0) };
                return Some(Command::set_slot(slot));
            }
            (_, 1) if is_primary && other.fencing => ReplicationAction::Fence,
            (_, 0..=2 | 7 | 8) if replication.is_mirror => ReplicationAction::Promote,
            (_, 3 | 4 | 9) if replication.is_mirror => ReplicationAction::ForcePromote,
            (_, 5) if replication.is_mirror => ReplicationAction::Verify,
            (_, 6) if !is_primary && self.random.chance(100) => ReplicationAction::Drop,
            // It is created anew while the mirror still follows the first epoch.
            (ReplicationState::Unspecified, 7 | 8)
                if self.plan.drops_source && other.state() == ReplicationState::Following =>
            {
                self.plan.drops_source = false;
                return Some(Command::drop_collection_with(collection("a"), Dependants::Detach));
            }
            _ => return Some(self.restructure(at)),
        };
        Some(Command::change_replication(&scope, action))
    }

    fn start(&mut self, view: &dyn View, at: usize, overwrites: bool) -> Command {
        let scope = self.plan.scope.clone();
        let id = match scope.collection() {
            Some(name) => describe::describe(view, &name).ok().map(|it| it.collection_id),
            None => read::list_namespaces(view)
                .into_iter()
                .flatten()
                .find(|it| it.name == NAMESPACE)
                .map(|it| it.created_index),
        };
        // The oracle knows collections by the names that they had at that revision.
        let has_source = self.oracle.names(1 - at).contains(&"a");
        let is_earlier = !self.is_calm()
            && !self.plan.is_mirror
            && scope.name.is_some()
            && self.random.chance(200)
            && has_source;
        let options = v1::StartReplicationRequest {
            scope: scope.to_string(),
            remote: "other".into(),
            source: scope.to_string(),
            mirror: self.plan.is_mirror,
            revision: if is_earlier {
                (&Revision::Index(self.indexes[1 - at])).into()
            } else {
                None
            },
            overwrite: if overwrites { id.unwrap_or(0) } else { 0 },
            lag_ms_max: if self.plan.is_mirror && self.random.chance(150) { 5_000 } else { 0 },
            ..Default::default()
        };
        Command::StartReplication(options)
    }
}
