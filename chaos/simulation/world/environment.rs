//! What tasks can reach without their cluster: the executor, stored objects, and the running nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use ratoon_history::random::Random;
use ratoon_model::types::NodeId;
use ratoon_testkit::memory::{Executor, MemoryObjects};

use super::NodeHost;
use crate::figures::Figures;

/// The position of a cluster in the world.
pub type Site = usize;

/// A process of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Owner {
    pub site: Site,
    pub node: NodeId,
    /// The number of its boot.
    pub life: u64,
}

pub struct Environment {
    /// Runs the tasks. A task without an owner, such as a request in flight, outlives any node.
    pub executor: Executor<Option<Owner>>,
    state: Mutex<State>,
}

pub struct State {
    pub random: Random,
    pub figures: Figures,
    /// The chance of each kind of fault in a request for an object or to the other cluster, permille.
    pub faults: u64,
    /// Until then, the clusters cannot reach each other.
    pub cut_until_us: u64,
    /// Until then, the volume of the backups is not mounted, and an empty directory takes its place.
    pub unmounted_until_us: u64,
    /// Requests for objects that may still take effect.
    pub requests_under_way: u64,
    /// A cluster that has lost its quorum, and the cluster that has taken over. Any later site is a
    /// rival.
    pub successor: Option<(Site, Site)>,
    /// API addresses of old nodes at which the nodes of a successor are reachable, too.
    pub reused_addresses: Vec<(String, Site)>,
    pub(super) hosts: BTreeMap<(Site, NodeId), Arc<NodeHost>>,
    packs: BTreeMap<(Site, NodeId), Arc<MemoryObjects>>,
    /// See `raft::Input::DiskSpace`. A disk that is not listed has no limit.
    spare_disk_bytes: BTreeMap<(Site, NodeId), u64>,
    /// The object stores, by URL.
    stores: BTreeMap<String, Arc<MemoryObjects>>,
    violation: Option<anyhow::Error>,
}

impl State {
    /// Returns the site for which the other cluster takes this site.
    pub(super) fn place_of(&self, site: Site) -> Site {
        self.successor.filter(|(_, new)| *new <= site).map_or(site, |(old, _)| old)
    }
}

impl Environment {
    pub fn new(mut random: Random) -> Environment {
        let state = State {
            faults: *random.pick(&[0, 3, 10, 30]),
            random,
            figures: Figures::default(),
            cut_until_us: 0,
            unmounted_until_us: 0,
            requests_under_way: 0,
            successor: None,
            reused_addresses: Vec::new(),
            hosts: BTreeMap::new(),
            packs: BTreeMap::new(),
            spare_disk_bytes: BTreeMap::new(),
            stores: BTreeMap::new(),
            violation: None,
        };
        Environment { executor: Executor::default(), state: Mutex::new(state) }
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.try_lock().expect("one thread runs all tasks, and none locks twice")
    }

    pub fn random(&self) -> Random {
        self.lock().random.fork()
    }

    pub fn has_fault(&self) -> bool {
        let State { random, faults, .. } = &mut *self.lock();
        random.chance(*faults)
    }

    /// Sleeps for a time in a range, in which each order of magnitude is equally likely.
    pub fn delay(&self, ms_min: u64, ms_max: u64) -> impl Future<Output = ()> + Send + use<> {
        let ms = self.lock().random.magnitude(ms_min, ms_max);
        self.executor.sleep(ms * 1_000)
    }

    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.executor.spawn(None, work.boxed());
    }

    /// One of the running nodes that are reachable at an API address of the cluster that was taken over.
    pub(super) fn node_at_old_address(&self, endpoint: &str) -> Option<Arc<NodeHost>> {
        let State { successor, reused_addresses, hosts, random, .. } = &mut *self.lock();
        let (old, _) = (*successor)?;
        let answers = |host: &&Arc<NodeHost>| match host.owner.site {
            site if site == old => host.api_address() == endpoint,
            site => reused_addresses.contains(&(endpoint.to_owned(), site)),
        };
        let found: Vec<_> = hosts.values().filter(answers).cloned().collect();
        if found.is_empty() { None } else { Some(random.pick(&found).clone()) }
    }

    /// The packs on the disk of a node.
    pub fn packs(&self, site: Site, node: NodeId) -> Arc<MemoryObjects> {
        self.lock().packs.entry((site, node)).or_default().clone()
    }

    pub fn spare_disk_bytes(&self, site: Site, node: NodeId) -> u64 {
        self.lock().spare_disk_bytes.get(&(site, node)).copied().unwrap_or(u64::MAX)
    }

    pub fn set_spare_disk_bytes(&self, site: Site, node: NodeId, bytes: u64) {
        self.lock().spare_disk_bytes.insert((site, node), bytes);
    }

    pub fn store(&self, url: &str) -> Arc<MemoryObjects> {
        self.lock().stores.entry(url.to_owned()).or_default().clone()
    }

    /// Ends the run if a check in a task has failed.
    pub fn check(&self, result: Result<()>) {
        if let Err(violation) = result {
            self.lock().violation.get_or_insert(violation);
        }
    }

    pub(super) fn take_violation(&self) -> Result<()> {
        self.lock().violation.take().map_or(Ok(()), Err)
    }

    pub(super) fn end_faults(&self) {
        let mut state = self.lock();
        state.faults = 0;
        state.cut_until_us = 0;
        state.unmounted_until_us = 0;
    }
}
