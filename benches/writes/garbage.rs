//! Measures what garbage collection costs writers in the long run.
//!
//! One cluster keeps a short history, and is written in long turns. After each, a new cluster gets a short
//! turn, in which it collects nothing. The speed of a shared machine drifts within minutes, so only adjacent
//! turns are compared. That cluster is new each time because its state grows, which would make it slower.
//! The first cluster is paused meanwhile, so that it neither disturbs the other nor catches up.

use std::path::Path;
use std::time::{Duration, Instant};

use ratoon_harness::Node;
use ratoon_harness::measure::cpu_seconds;

use super::figures::Figures;
use super::load::{self, Timing};
use super::store::{Calls, Store};
use super::support::{Failed, cluster, report};
use super::workload::{Load, Mix, Pace, Targets};
use super::{Flags, NODES};

const HISTORY: Duration = Duration::from_secs(10);
/// Two minutes of load. After the warm-up, the cluster deletes as many versions as it writes.
const COLLECTING: Timing =
    Timing { warm_up: Duration::from_secs(20), duration: Duration::from_secs(100) };
/// About one cycle of flushes and compactions.
const KEEPING: Timing =
    Timing { warm_up: Duration::from_secs(5), duration: Duration::from_secs(20) };
/// Nodes that were paused may elect another leader.
const ELECTION: Duration = Duration::from_secs(3);
/// A cluster is idle if its nodes together use less than this for a whole window.
const IDLE_CORES_MAX: f64 = 0.15;
const IDLE_WINDOW: Duration = Duration::from_secs(5);
const LOAD: Load = Load { mix: Mix::Put, pace: Pace::Clients(512), targets: Targets::Leader };

/// Adds the measurements of `flags.garbage_turns` pairs of turns to `figures`. Returns notes on them.
pub async fn run(
    (name, calls): (&str, Calls),
    parent: &Path,
    flags: &Flags,
    figures: &mut Figures,
) -> Result<Vec<String>, Failed> {
    let start = async |name: &str, directory: &Path| {
        let cluster = cluster::start(&flags.common.program, directory, NODES).await?;
        let mut store = Store::ratoon(name, cluster, calls);
        load::fill(&mut store, flags.keys, flags.value_bytes).await?;
        Ok::<_, Failed>(store)
    };
    let mut measure = async |store: &mut Store, timing| {
        let measured = load::measure(store, &LOAD, timing, flags).await?;
        let mib = store.state_bytes() >> 20;
        report::progress(format!("{}: {measured}, a state of {mib} MiB", store.name()));
        figures.add(store.name(), &LOAD, measured);
        Ok::<_, Failed>(())
    };
    let directory = tempfile::tempdir_in(parent)?;
    let mut collecting = start(&format!("{name}, collecting"), directory.path()).await?;
    collecting.keep_history(HISTORY).await?;
    for _ in 0..flags.garbage_turns {
        measure(&mut collecting, COLLECTING).await?;
        collecting.nodes().iter().try_for_each(Node::pause)?;
        let directory = tempfile::tempdir_in(parent)?;
        measure(&mut start(name, directory.path()).await?, KEEPING).await?;
        collecting.nodes().iter().try_for_each(Node::resume)?;
        tokio::time::sleep(ELECTION).await;
    }
    let mut notes = figures.comparisons(collecting.name(), |other| other == name);
    let seconds = time_until_idle(&collecting).await?.as_secs();
    notes.push(format!("{}: the rest of the garbage took {seconds} s", collecting.name()));
    Ok(notes)
}

/// Shows a backlog of rows that are too small to be noticed in the size of the state.
async fn time_until_idle(store: &Store) -> Result<Duration, Failed> {
    let cpu_seconds = || store.pids().into_iter().map(cpu_seconds).sum::<Result<f64, _>>();
    let began = Instant::now();
    loop {
        let (elapsed, before) = (began.elapsed(), cpu_seconds()?);
        tokio::time::sleep(IDLE_WINDOW).await;
        if cpu_seconds()? - before < IDLE_CORES_MAX * IDLE_WINDOW.as_secs_f64() {
            return Ok(elapsed);
        }
    }
}
