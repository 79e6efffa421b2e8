//! Measures what garbage collection costs clients in the long run.
//!
//! One cluster keeps a short history, and is written in long turns. After each, a new cluster gets a short
//! turn, in which it collects nothing. The speed of a shared machine drifts within minutes, so only adjacent
//! turns are compared. That cluster is new each time because its state grows, which would make it slower.
//! The first cluster is paused meanwhile, so that it does not disturb the other. It catches up only during the
//! five seconds of reads after its turn.

use std::path::Path;
use std::time::Duration;

use super::figures::Figures;
use super::load::{self, Timing};
use super::store::{Calls, Store};
use super::support::idle::wait_until_idle;
use super::support::{Failed, cluster, report};
use super::workload::{Load, Mix};
use super::{Flags, NODES};

const HISTORY: Duration = Duration::from_secs(10);
/// Two minutes of load. After the warm-up, the cluster deletes as many versions as it writes.
const COLLECTING: Timing =
    Timing { warm_up: Duration::from_secs(20), duration: Duration::from_secs(100) };
/// About one cycle of flushes and compactions.
const KEEPING: Timing =
    Timing { warm_up: Duration::from_secs(5), duration: Duration::from_secs(20) };
/// Reads follow each turn, while the versions of its last seconds are collected.
const READING: Timing =
    Timing { warm_up: Duration::from_secs(1), duration: Duration::from_secs(4) };
/// The interval of passes with this history.
const IDLE_WINDOW: Duration = Duration::from_secs(5);

/// Adds the measurements of `flags.garbage_turns` pairs of turns to `figures`. Returns notes on them.
pub async fn run(
    (name, calls): (&str, Calls),
    parent: &Path,
    flags: &Flags,
    figures: &mut Figures,
) -> Result<Vec<String>, Failed> {
    let start = async |name: &str, directory: &Path| {
        let cluster = cluster::start(&flags.common.program, directory, NODES).await?;
        let store = Store::ratoon(name, cluster, calls);
        store.fill(flags.keys, flags.value_bytes).await?;
        Ok::<_, Failed>(store)
    };
    let mut measure = async |store: &mut Store, timing| {
        let gets = Load { mix: Mix::Get, ..flags.garbage_load };
        for (load, timing) in [(flags.garbage_load, timing), (gets, READING)] {
            let measured = load::measure(store, &load, timing, flags).await?;
            let name = store.name();
            let mib = store.state_bytes() >> 20;
            report::progress(format!("{name}, {load}: {measured}, a state of {mib} MiB"));
            figures.add(name, &load, measured);
        }
        Ok::<_, Failed>(())
    };
    let directory = tempfile::tempdir_in(parent)?;
    let mut collecting = start(&format!("{name}, collecting"), directory.path()).await?;
    collecting.keep_history(HISTORY).await?;
    for _ in 0..flags.garbage_turns {
        measure(&mut collecting, COLLECTING).await?;
        collecting.pause()?;
        let directory = tempfile::tempdir_in(parent)?;
        measure(&mut start(name, directory.path()).await?, KEEPING).await?;
        collecting.resume().await?;
    }
    let mut notes = figures.comparisons(collecting.name(), |other| other == name);
    // This shows a backlog of rows that are too small to be noticed in the size of the state.
    let seconds = wait_until_idle(&collecting.pids(), IDLE_WINDOW).await?.as_secs();
    notes.push(format!("{}: the rest of the garbage took {seconds} s", collecting.name()));
    Ok(notes)
}
