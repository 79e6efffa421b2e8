//! The world of a run: one clock, one executor, one or two clusters of real replicas, and the object stores
//! and the connection between them.

mod environment;
mod host;
mod objects;
mod wire;

use std::sync::Arc;

use anyhow::{Context, Result};
use futures::FutureExt;

use crate::cluster::Cluster;
use crate::figures::Figures;
use crate::settings::Settings;
use crate::trace::Listener;
use ratoon_history::random::Random;

pub use environment::{Environment, Owner, Site};
pub use host::{Effect, NodeHost, NodeParts, Readings, Reply};

pub struct World {
    pub environment: Arc<Environment>,
    /// The clusters, by site.
    pub clusters: Vec<Cluster>,
    /// The random numbers for the workloads.
    pub random: Random,
}

/// Runs work that waits for nothing.
pub fn at_once<T>(work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    // Buffered streams yield now and then.
    loop {
        if let Some(result) = work.as_mut().now_or_never() {
            return result;
        }
    }
}

impl World {
    /// Founds a cluster for each of the settings.
    pub fn new(settings: Vec<Settings>, mut random: Random, listener: &Listener) -> World {
        let environment = Arc::new(Environment::new(random.fork()));
        let found = |(site, settings)| {
            Cluster::new(site, environment.clone(), settings, random.fork(), listener)
        };
        let clusters = settings.into_iter().enumerate().map(found).collect();
        World { environment, clusters, random }
    }

    pub fn now_us(&self) -> u64 {
        self.environment.executor.now_us()
    }

    /// The events that the clusters have processed.
    pub fn steps(&self) -> u64 {
        self.clusters.iter().map(|cluster| cluster.figures.steps).sum()
    }

    /// Advances to the next event or timer, and runs the tasks that it wakes.
    pub fn step(&mut self) -> Result<()> {
        let events = self.clusters.iter().map(Cluster::next_event_us).zip(0..);
        let (event_us, site) = events.min().expect("a world has a cluster");
        let timer_us = self.environment.executor.next_timer_us().unwrap_or(u64::MAX);
        let now_us = event_us.min(timer_us);
        self.environment.executor.advance_to(now_us);
        self.clusters.iter_mut().for_each(|cluster| cluster.advance_to(now_us));
        let stepped = if event_us < timer_us { self.clusters[site].step() } else { Ok(()) };
        let at = || format!("at {:.3} ms", now_us as f64 / 1000.0);
        stepped.and_then(|()| self.run_tasks()).with_context(at)
    }

    fn run_tasks(&mut self) -> Result<()> {
        let executor = &self.environment.executor;
        while let Some((task, owner)) = executor.next_woken() {
            let Some(Owner { site, node, .. }) = owner else {
                executor.poll(task);
                continue;
            };
            match self.clusters[site].prepare_poll(node) {
                Ok(()) => {
                    executor.poll(task);
                    self.clusters[site].take_effects(node)?;
                }
                Err(pause_us) => executor.spawn(None, executor.postpone(task, pause_us)),
            }
        }
        self.environment.take_violation()
    }

    /// Begins the liveness phase in each cluster. Stores and the connection between the clusters
    /// become reliable.
    pub fn begin_liveness(&mut self) -> Result<()> {
        self.environment.end_faults();
        self.clusters.iter_mut().try_for_each(Cluster::begin_liveness)
    }

    pub fn end_faults(&mut self) {
        self.environment.end_faults();
        self.clusters.iter_mut().for_each(Cluster::end_faults);
    }

    pub fn figures(&self) -> Figures {
        let mut figures = self.environment.lock().figures.clone();
        self.clusters.iter().for_each(|cluster| figures.add(&cluster.count()));
        Figures { seeds: 1, simulated_ms: self.now_us() / 1000, ..figures }
    }

    pub fn trace_hash(&self) -> u64 {
        self.clusters.iter().fold(0, |hash, cluster| hash.rotate_left(1) ^ cluster.trace.hash())
    }
}

/// Breaks a reference cycle: tasks refer to their hosts, and the hosts to the environment that has
/// the tasks.
impl Drop for World {
    fn drop(&mut self) {
        self.clusters.clear();
        self.environment.executor.cancel(|_| true);
    }
}
