//! Chaos tests: faults hit a cluster of real processes, while clients record every operation. At the
//! end, everything that was observed is checked.
//!
//! They cover what the simulation does not have: threads, files, RocksDB, QUIC, and the scheduling
//! of the operating system. A seed determines the faults of a run, but not their exact times.
//!
//! ```text
//! Plan ──► rounds of random faults (scenario/) ──┐
//!      └─► steps or demo.rs ─┐                   ├──► ChaosCluster ──► Audit ──► Report
//! `ratoon dev` ──────────────┴──► Controls ──────┘    processes        clients
//!                                                     and relays       and checks
//! ```

mod artifacts;
mod audit;
mod checks;
mod clones;
pub mod cluster;
mod controls;
mod course;
mod dataset;
pub mod demo;
mod html;
pub mod kind;
mod load;
mod monitor;
mod picture;
mod plan;
pub mod pull;
mod report;
pub mod scenario;
pub mod timeline;
mod unary;
mod user_data;
mod workload;

#[cfg(test)]
mod checks_tests;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use ratoon_harness::measure::shown;
use ratoon_harness::{ClusterOptions, Launcher, TemporaryDirectory};

pub use audit::{Audit, Scope};
pub use checks::{Check, Finding, Minimum};
pub use cluster::ChaosCluster;
pub use controls::{Controls, Done, NodeState, StepError};
pub use plan::{FileError, Plan, UserData};
pub use report::{Report, Unchecked, Verdict};
pub use timeline::{OnProgress, Timeline};

use plan::Faults;
use workload::Workload;

/// The settings of all nodes: little memory, so that the state has several files and its snapshots
/// several parts.
const SETTINGS: [&str; 3] = [
    "storage.memtable_bytes=16777216",
    "storage.block_cache_bytes=8388608",
    "storage.flush_log_bytes=16777216",
];

#[derive(Clone, Debug, Default)]
pub struct RunOptions {
    /// The seed, which determines every random choice.
    pub seed: u64,
    /// The absolute path of the binary to test.
    pub program: PathBuf,
    /// Keep all files, even if the run passes.
    pub keep: bool,
    /// A program of the user and its arguments; empty: none.
    pub workload: Vec<OsString>,
}

/// Runs one scenario and checks the result. The files of a run that has not passed are kept for a week.
///
/// Cancellation safe: dropping the future kills all its processes, and deletes their files.
///
/// # Errors
///
/// The cluster, its data or the workload could not be set up.
pub async fn run(plan: &Plan, options: &RunOptions, on_progress: OnProgress) -> Result<Report> {
    in_directory(options, async |directory| run_in(directory, plan, options, on_progress).await)
        .await
}

/// Gives a run a temporary directory, which is kept unless the run passes.
pub async fn in_directory(
    options: &RunOptions,
    run: impl AsyncFnOnce(&Path) -> Result<Report>,
) -> Result<Report> {
    let directory = TemporaryDirectory::new().context("create a temporary directory")?;
    let result = run(directory.path()).await;
    let has_passed = result.as_ref().is_ok_and(|report| report.verdict == Verdict::Passed);
    if has_passed && !options.keep {
        return result;
    }
    let kept = directory.keep();
    let report = result.with_context(|| format!("logs are kept in {}", kept.display()))?;
    Ok(Report { files: Some(kept), ..report })
}

async fn run_in(
    directory: &Path,
    plan: &Plan,
    options: &RunOptions,
    on_progress: OnProgress,
) -> Result<Report> {
    let timeline = Arc::new(Timeline::new(on_progress));
    timeline.note(format!("{}, seed {}: {}", plan.name, options.seed, plan.about));
    timeline.note(format!("this takes about {}", rounded(plan.estimate())));
    let mut cluster = start_cluster(directory, plan, options, timeline.clone()).await?;
    Audit::prepare(cluster.client()).await?;
    if let Some(data) = &plan.data {
        user_data::import(&cluster, data).await?;
    }
    timeline.note(format!("the voters run; writing a dataset of {}", shown(plan.dataset_bytes)));
    dataset::fill(&mut cluster, plan.dataset_bytes).await?;
    timeline.note("every node has a snapshot of the dataset; the clients start");
    let has_user = plan.data.is_some() || !options.workload.is_empty();
    if has_user {
        cluster.monitor.expect_packs();
    }
    let audit = Audit::start(&mut cluster)?;
    let workload = Workload::start(&cluster, &options.workload).await?;
    let has_own_timing = matches!(plan.faults, Faults::Steps(_))
        && plan.settings.iter().any(|setting| setting.starts_with("raft."));
    let mut scope = Scope {
        minimum: plan.minimum,
        has_user,
        has_own_timing,
        keeps_history: options.keep,
        ..Scope::default()
    };
    // The checks run even after an error of the scenario, which they report as well.
    let result = match &plan.faults {
        Faults::Rounds(scenario, duration) => {
            let writes = scenario.writes_per_minute_min * duration.as_secs() / 60;
            scope.minimum.writes = scope.minimum.writes.max(writes);
            cluster.start_clock(*duration);
            (scenario.run)(&mut cluster).await
        }
        Faults::Steps(steps) => Controls::new(&mut cluster).run_all(steps).await,
        Faults::Demo => demo::run(&mut cluster).await,
    };
    cluster.note_error("the scenario failed", result);
    let repaired = cluster.repair();
    cluster.note_error("repair the cluster", repaired);
    cluster.timeline.end_all(cluster.fault_totals());
    let mut is_complete = true;
    if let Some(workload) = workload {
        is_complete = workload.finish(&mut cluster, &mut scope).await;
    }
    if let Some(data) = &plan.data {
        scope.findings.push(user_data::check_import(&cluster, data).await);
    }
    let mut report = audit.finish(&mut cluster, scope).await;
    if report.verdict == Verdict::Passed && !is_complete {
        report.verdict = Verdict::Incomplete;
    }
    Ok(Report {
        scenario: plan.name.clone(),
        about: plan.about.clone(),
        seed: options.seed,
        ..report
    })
}

async fn start_cluster(
    directory: &Path,
    plan: &Plan,
    options: &RunOptions,
    timeline: Arc<Timeline>,
) -> Result<ChaosCluster> {
    let mut cluster_options = ClusterOptions::with_settings(&SETTINGS);
    cluster_options.settings.extend_from_slice(&plan.settings);
    if let Faults::Rounds(scenario, _) = plan.faults {
        cluster_options.set_up = Box::new(|node, _| (scenario.set_up)(node));
    }
    let launcher = Launcher::new(options.program.clone(), directory);
    ChaosCluster::start(launcher, cluster_options, plan.nodes, options.seed, timeline).await
}

/// Returns pseudo-random bytes, which do not compress.
pub fn random_bytes(seed: u64, length: usize) -> bytes::Bytes {
    let mut random = ratoon_history::random::Random::new(seed);
    let words = std::iter::repeat_with(|| random.next_u64().to_le_bytes());
    words.flatten().take(length).collect()
}

/// Rounds to the precision that an estimate has.
fn rounded(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..90 => format!("{} s", seconds.next_multiple_of(10)),
        seconds => format!("{} min", seconds.div_ceil(60)),
    }
}
