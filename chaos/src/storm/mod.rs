//! A storm is a test that injects random faults into a cluster of real processes, while clients
//! record every operation. At the end, it checks everything that was observed.
//!
//! Storms cover what the simulation does not have: threads, files, RocksDB, QUIC, and the timing of
//! the operating system. A seed determines the faults of a run, but not their exact moments.

mod artifacts;
mod campaign;
mod checks;
mod clones;
mod cluster;
mod course;
mod dataset;
pub mod demo;
mod kind;
mod load;
mod monitor;
mod net;
mod picture;
mod pull;
mod report;
mod scenario;
mod timeline;
mod unary;

#[cfg(test)]
mod checks_tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use ratoon_harness::measure::shown;
use ratoon_harness::own_program;
use ratoon_history::Outcome;

use crate::power::PowerFs;

pub use campaign::{campaign, summary};
pub use report::{Report, Verdict};
pub use scenario::{SCENARIOS, Scenario, find};
pub use timeline::OnProgress;

use checks::{Minimum, Observations, check_all};
use clones::CloneClient;
use cluster::{ChaosCluster, ClusterOptions, RECOVERY_TIMEOUT};
use course::{Course, latencies_over_time};
use load::Load;
use monitor::{Peak, Transfer};
use report::{Totals, latencies, recoveries};
use timeline::{Timeline, seconds};

/// Time in which all pins must be released once the cluster is healthy.
const PINS_TIMEOUT: Duration = Duration::from_secs(90);
/// The logs contain these strings only if the product has a defect.
const DEFECTS: [&str; 4] = ["panicked at", " CRIT", "this is a bug", "assertion"];
/// Resident memory of one node. It is bounded by settings and limits, whatever the size of the
/// state.
const MEMORY_BYTES_MAX: u64 = 1 << 30;
/// Disk space of one node that does not grow with the dataset.
const DISK_BYTES_FIXED: u64 = 256 << 20;

#[derive(Clone, Debug)]
pub struct RunOptions {
    /// A name from [`SCENARIOS`].
    pub scenario: String,
    /// No round of the scenario begins later than this. None: the duration that the scenario has in
    /// a campaign.
    pub duration: Option<Duration>,
    /// Determines every random choice.
    pub seed: u64,
    pub program: PathBuf,
    /// Keep all files, even if the run passes.
    pub keep: bool,
}

/// The run was stopped by Ctrl-C or SIGTERM.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("interrupted; all processes of the run have ended")]
pub struct Interrupted;

/// Waits for Ctrl-C or SIGTERM.
async fn wait_for_signal() -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminated = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted.context("listen for Ctrl-C"),
        _ = terminated.recv() => Ok(()),
    }
}

/// Runs one scenario and checks the result. Ctrl-C and SIGTERM end the run and all its processes;
/// then the error is [`Interrupted`].
pub async fn run(options: &RunOptions, on_progress: OnProgress) -> Result<Report> {
    let Some(scenario) = find(&options.scenario) else {
        bail!("there is no scenario {}; --list prints all of them", options.scenario);
    };
    let directory = tempfile::Builder::new().prefix("ratoon-chaos-").tempdir()?;
    let result = tokio::select! {
        // The signal handlers must be installed before the run starts processes.
        biased;
        signal = wait_for_signal() => signal.and(Err(Interrupted.into())),
        report = run_scenario(scenario, options, directory.path(), on_progress) => report,
    };
    let is_bad = match &result {
        Ok(report) => report.verdict != Verdict::Passed,
        Err(error) => !error.is::<Interrupted>(),
    };
    if !options.keep && !is_bad {
        return result;
    }
    let kept = directory.keep();
    let report = result.with_context(|| format!("files are kept in {}", kept.display()))?;
    Ok(Report { files: Some(kept), ..report })
}

/// Like `own_program`, for another program in the same directory. None: there is none with this name.
fn own_sibling(program: &Path, name: &str, directory: &Path) -> Result<Option<PathBuf>> {
    let sibling = program.with_file_name(name);
    sibling.is_file().then(|| own_program(&sibling, directory)).transpose()
}

async fn run_scenario(
    scenario: &'static Scenario,
    options: &RunOptions,
    directory: &Path,
    on_progress: OnProgress,
) -> Result<Report> {
    let program = own_program(&options.program, directory)?;
    let program_digest = artifacts::digest_of(&program)?;
    own_sibling(&options.program, scenario::FAULTY, directory)?;
    let previous = own_sibling(&options.program, scenario::PREVIOUS, directory)?;
    let first_program = match previous {
        Some(previous) if scenario.upgrades => previous,
        _ => program.clone(),
    };
    let timeline = Arc::new(Timeline::new(on_progress));
    timeline.note(format!("{}, seed {}: {}", scenario.name, options.seed, scenario.about));
    let power_unsupported = if scenario.loses_power { PowerFs::is_available().err() } else { None };
    let duration = options.duration.unwrap_or(scenario.duration);
    let cluster_options = ClusterOptions {
        can_lose_power: scenario.loses_power && power_unsupported.is_none(),
        program,
        first_program,
        directory: directory.to_owned(),
        settings: scenario.settings(),
        seed: options.seed,
        duration,
    };
    let mut cluster = ChaosCluster::start(cluster_options, timeline.clone()).await?;
    cluster.unsupported.extend(power_unsupported);
    let _monitoring = cluster.monitor.start(timeline.clone());
    let size = shown(scenario.dataset_bytes);
    timeline.note(format!("three voters run; writing a dataset of {size}"));
    dataset::fill(&mut cluster, scenario.dataset_bytes).await?;
    timeline.note("every node has a snapshot of the dataset; the clients start");
    let load = Load::start(&cluster.profile, timeline.clone(), &mut cluster.random.fork())?;
    let clone_client =
        CloneClient::start(&cluster.profile, timeline.clone(), cluster.random.fork());
    let began_us = timeline.now_us();
    cluster.start_clock();
    // The checks run even after an error of the scenario, which they report as well.
    let result = (scenario.run)(&mut cluster).await;
    cluster.note_error("the scenario failed", result);
    let mut observations = finish(&mut cluster, load, clone_client).await;
    // If this machine cannot run every part, the minimum does not apply.
    if observations.unsupported.is_empty() {
        let writes = scenario.writes_per_minute_min * duration.as_secs() / 60;
        let writes = writes.max(scenario.minimum.writes);
        observations.minimum = Minimum { writes, ..scenario.minimum };
    }
    let checks = check_all(&observations);
    let verdict = Report::verdict_of(&checks, observations.unsupported.is_empty());
    let history = &observations.load.history;
    if options.keep || verdict != Verdict::Passed {
        let written = artifacts::write_history(history, directory);
        cluster.note_error("write the history", written);
    }
    Ok(Report {
        scenario: scenario.name.to_owned(),
        seed: options.seed,
        seconds: seconds(timeline.now_us() - began_us),
        verdict,
        program_digest,
        duration_seconds: duration.as_secs(),
        checks,
        latencies: latencies(history, &observations.faults),
        recoveries: recoveries(history, &observations.faults),
        totals: totals(&mut cluster, &observations).await,
        course: Course {
            progress: cluster.monitor.progress(),
            latencies: latencies_over_time(history),
        },
        transfers: observations.transfers,
        faults: observations.faults,
        events: timeline.events(),
        files: None,
    })
}

/// Repairs everything, waits until the cluster is healthy, stops the load and collects what the
/// checks need. Errors become problems for the checks, so that every run gets a verdict.
async fn finish(cluster: &mut ChaosCluster, load: Load, clone_client: CloneClient) -> Observations {
    let repaired = cluster.repair();
    cluster.note_error("repair the cluster", repaired);
    cluster.timeline.end_all(cluster.fault_totals());
    cluster.timeline.note("all faults are repaired");
    let healthy = cluster.wait_until_healthy().await;
    // An unhealthy cluster fails the checks anyway, so the remaining requests get short timeouts.
    let is_healthy = healthy.is_ok();
    cluster.note_error("at the end", healthy);
    if is_healthy {
        let ended = wait_for_transfers(cluster).await;
        cluster.note_error("at the end", ended);
    }
    let clones = clone_client.finish().await;
    let acknowledged = load.acknowledged();
    let timeout = Duration::from_secs(if is_healthy { 300 } else { 3 });
    let load = load.finish(&cluster.admin.with_timeout(timeout)).await;
    let dataset = dataset::read(cluster, timeout).await;
    let mut pins = Vec::new();
    if is_healthy {
        let compared = cluster.compare_digests().await;
        cluster.note_error("compare digests", compared);
        pins.extend(wait_for_pins(cluster).await.err().map(|error| format!("{error:#}")));
    }
    cluster.monitor.poll(&cluster.timeline).await;
    let checked = cluster.check_processes();
    cluster.note_error("at the end", checked);
    // The state, stored and staged snapshots of it, and the log including its pinned part.
    let disk = 4 * cluster.dataset.bytes + DISK_BYTES_FIXED;
    Observations {
        load,
        clones,
        acknowledged,
        digests: std::mem::take(&mut cluster.digests),
        transfers: cluster.monitor.transfers(),
        faults: cluster.timeline.faults(),
        problems: cluster.problems.clone(),
        log_lines: defects_in(&cluster.logs),
        pins,
        peaks: cluster.monitor.peaks(),
        bounds: Peak { memory: MEMORY_BYTES_MAX, disk },
        dataset,
        minimum: Minimum::default(),
        unsupported: cluster.unsupported.clone(),
    }
}

async fn wait_for_transfers(cluster: &mut ChaosCluster) -> Result<()> {
    cluster
        .wait_for("the end of all transfers", RECOVERY_TIMEOUT, async |cluster| {
            cluster.monitor.poll(&cluster.timeline).await;
            Ok((!cluster.monitor.transfers().iter().any(Transfer::is_live)).then_some(()))
        })
        .await
}

async fn wait_for_pins(cluster: &mut ChaosCluster) -> Result<()> {
    cluster
        .wait_for("the release of all pins", PINS_TIMEOUT, async |cluster| {
            let Ok(status) = cluster.admin.status(false).await else { return Ok(None) };
            Ok(status.nodes.iter().all(|node| node.pins.is_empty()).then_some(()))
        })
        .await
}

/// Log lines that show a defect of the product.
fn defects_in(logs: &[PathBuf]) -> Vec<String> {
    let mut found = Vec::new();
    for log in logs {
        let text = std::fs::read(log).unwrap_or_default();
        for line in String::from_utf8_lossy(&text).lines() {
            if DEFECTS.iter().any(|defect| line.contains(defect)) {
                found.push(format!("{}: {line}", log.display()));
            }
        }
    }
    found
}

async fn totals(cluster: &mut ChaosCluster, observations: &Observations) -> Totals {
    let operations = &observations.load.history.operations;
    let outcomes = operations.iter().map(|operation| operation.ended.as_ref().map(|it| &it.1));
    let net = cluster.net.totals();
    // The checks have already reported a cluster that does not answer.
    let status = cluster.admin.status(false).await.unwrap_or_default();
    Totals {
        operations: operations.len(),
        acknowledged: observations.acknowledged,
        unknown: outcomes.filter(|it| matches!(it, None | Some(Outcome::Unknown))).count(),
        proxied_bytes: net.bytes,
        dropped_datagrams: net.dropped_datagrams,
        elections: status.nodes.iter().map(|node| node.elections).max().unwrap_or(0),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_log_line_that_shows_a_defect_is_found() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("node-1.log");
        std::fs::write(&log, "ready\nthread 'raft' panicked at src/x.rs\n").unwrap();
        let found = defects_in(&[log, directory.path().join("none")]);
        assert!(found.len() == 1 && found[0].contains("src/x.rs"), "{found:?}");
    }
}
