//! Disaster recovery: a cluster loses its quorum, and a new one starts from the disk of a survivor.
//! The counterpart of `src/ratoon/service/recover.rs`.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use ratoon_core::FEATURES;
use ratoon_core::features::files;
use ratoon_core::features::recovery::epochs::{self, ClusterIdentity, NewEpoch};
use ratoon_core::features::recovery::{replay_log, take_over};
use ratoon_core::store::{gaps, read};
use ratoon_model::log::{HardState, LogStart, LogStore};
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::Authority;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::storage::{Generations, StateStorage, Storage};
use ratoon_model::types::{Keyring, Node, NodeId, Role, UnixTime};
use ratoon_testkit::memory::Machine;

use super::boot::addresses;
use super::operator::Operator;
use super::{Cluster, keys};
use crate::checks::Checks;
use crate::world::Site;

/// The old nodes return within this time.
const ABSENCE_US_MAX: u64 = 20_000_000;

fn authority(state: &MemoryState) -> Result<Authority> {
    let view = state.view();
    let mut endpoints = Vec::new();
    let (_, keyring) = read::cluster(&*view)?;
    endpoints.extend(read::nodes(&*view)?.into_iter().map(|node| node.addresses.api));
    let secret = Machine::secret_of(&keyring).to_vec().into();
    Ok(Authority { keyring: Some(keyring), secret, endpoints })
}

impl Cluster {
    /// Chooses the survivor: any node with a state, however far behind. A leader is cut off for the
    /// given time, so that its log gets entries which the others replace.
    pub fn choose_survivor(&mut self, isolation_us: u64) -> Option<NodeId> {
        let mut nodes = self.members();
        nodes.retain(|node| self.machine(*node).disk.state().is_some());
        let leads = |node: &&NodeId| {
            let process = self.machine(**node).process.as_ref();
            process.is_some_and(|process| process.core.status().role == Role::Leader)
        };
        match nodes.iter().find(leads).copied() {
            Some(leader) if self.random.chance(500) => {
                self.isolate(leader, isolation_us);
                Some(leader)
            }
            _ => (!nodes.is_empty()).then(|| *self.random.pick(&nodes)),
        }
    }

    /// Stops all nodes. Each returns at some time, even the old directory of the survivor.
    pub fn lose_quorum(&mut self) -> Result<()> {
        for node in self.machines.keys().copied().collect::<Vec<_>>() {
            self.crash(node)?;
            let absence_us = self.random.magnitude(1_000, ABSENCE_US_MAX);
            self.boot_after(node, absence_us);
        }
        Ok(())
    }

    /// Starts the cluster that takes over, at a new site. Its epoch is `offset` above the one that
    /// the core chooses. Returns `None` if the disk of the node was lost meanwhile.
    pub fn recover(
        &mut self,
        survivor: NodeId,
        site: Site,
        offset: u64,
    ) -> Result<Option<Cluster>> {
        let disk = &self.machine(survivor).disk;
        let log = disk.data.log();
        log.set_unreadable(false);
        disk.data.directory().redo_install_at_boot(log)?;
        let Some(state) = disk.state() else { return Ok(None) };
        let db = MemoryState::from_checkpoint(&state.checkpoint()?);
        let before = authority(&db)?;
        let replayed = replay_log(&db, log, FEATURES).context("the recovery fails")?;
        let authorities = [authority(&db)?, before];
        let old = authorities[0].keyring.clone().unwrap_or_default();
        let view = db.view();
        let now = self.machine(survivor).now(self.now_us).unix;
        let epoch = epochs::first_index(replayed.index, now) + offset;
        let id = epochs::first_node(old.last_node);
        let take_over = take_over(
            epoch,
            UnixTime::from_millis(super::EPOCH_MS + self.now_us / 1_000),
            &authorities,
        )
        .with_lineage(&authorities, &BTreeSet::new());
        let keyring = old.taken_over(Keyring::of_node((id, keys::key(0))), take_over);
        let packs = self.environment.packs(self.site, survivor).content().clone();
        let is_lost =
            |id: PackId, store: &str| store.is_empty() && !packs.contains_key(&id.to_string());
        let lost_packs = files::packs(&*view, |id, row| is_lost(id, &row.store))?;
        let new = NewEpoch {
            epoch,
            node: Node {
                id,
                addresses: addresses(id, 0),
                learner: false,
                lacks_packs: false,
                priority: 0,
            },
            keyring: keys::with_new_authority(keyring),
            identity: ClusterIdentity::TakeOver,
            tail: replayed.tail,
            lost_packs: lost_packs.into_iter().map(|(id, _)| id).collect(),
        };
        db.write(&epochs::begin(&*view, FEATURES, &new)?)?;
        let last = log.last_index();
        ensure!(
            gaps::require_kept(&*db.view(), last).is_ok(),
            "it lacks the entry {last} of the survivor"
        );
        *self.environment.packs(site, id).content() = packs;
        self.successor(site, id, &db, LogStart { index: epoch, term: replayed.term }).map(Some)
    }

    /// Creates the successor, with the same fault settings as this cluster. Its operator only adds
    /// nodes, and it has no clients of its own.
    fn successor(
        &mut self,
        site: Site,
        id: NodeId,
        db: &MemoryState,
        start: LogStart,
    ) -> Result<Cluster> {
        let mut settings = self.settings.clone();
        settings.load.clients = 0;
        settings.faults.operator_ms = 0;
        settings.upgrade_ms = 0;
        let environment = self.environment.clone();
        let random = self.random.fork();
        let mut new = Cluster::empty(site, environment, settings, random, self.trace.listener());
        new.id = self.id;
        new.now_us = self.now_us;
        new.checks = Checks::after_take_over(start.index);
        new.operator = Operator::after_take_over(id);
        if self.settings.upgrade_ms > 0 {
            // The state that it takes over may have the next level.
            new.releases.begin_upgraded(id);
        }
        new.found(id, db, start, HardState { term: start.term, vote: 0, commit: start.index });
        new.begin_reference()?;
        Ok(new)
    }

    /// Called when a node has learned of the takeover, and never boots again.
    pub(super) fn end_replaced(&mut self, node: NodeId) -> Result<()> {
        self.figures.nodes_replaced += 1;
        self.trace.note(self.now_us, node, "replaced", []);
        self.machine_mut(node).is_replaced = true;
        self.crash(node)
    }

    /// A node that is still running although the successor has its address, and a notice for its secret.
    pub fn unstopped_node(&self, successor: &Cluster) -> Option<NodeId> {
        let take_over = successor.reference().state().register().keyring.take_over.clone()?;
        // The takeover has counted one rotation.
        let rotations = successor.reference().state().register().keyring.rotations - 1;
        self.machines.iter().find_map(|(node, machine)| {
            let process = machine.process.as_ref()?;
            let is_known = take_over.endpoints.contains(&addresses(*node, machine.moves).api);
            (is_known && process.live.register().keyring.rotations == rotations).then_some(*node)
        })
    }

    pub fn has_replaced_node(&self) -> bool {
        self.machines.values().any(|machine| machine.is_replaced)
    }
}
