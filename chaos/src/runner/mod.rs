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
//!                                                     and proxies      and checks
//! ```

mod artifacts;
mod audit;
mod campaign;
mod checks;
mod clones;
mod cluster;
mod controls;
mod course;
mod dataset;
pub mod demo;
mod html;
mod kind;
mod load;
mod monitor;
mod net;
mod picture;
mod plan;
mod pull;
mod report;
mod scenario;
mod timeline;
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
use ratoon_harness::{Launcher, TemporaryDirectory};

use crate::power::PowerFs;

pub use audit::{Audit, Scope};
pub use campaign::{all_plans, campaign, summary};
pub use checks::{Check, Finding};
pub use cluster::{ChaosCluster, ClusterOptions, NodeSetup};
pub use controls::{Controls, Done, NodeState, StepError};
pub use plan::{FileError, Plan, UserData};
pub use report::{Report, Unchecked, Verdict};
pub use scenario::{FAULTY, PREVIOUS};
pub use timeline::{OnProgress, Timeline};

use plan::Faults;
use scenario::Scenario;
use workload::Workload;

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
    let directory = TemporaryDirectory::new().context("create a temporary directory")?;
    let result = run_in(directory.path(), plan, options, on_progress).await;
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
    let program_digest = artifacts::digest_of(&options.program)?;
    let timeline = Arc::new(Timeline::new(on_progress));
    timeline.note(format!("{}, seed {}: {}", plan.name, options.seed, plan.about));
    timeline.note(format!("this takes about {}", rounded(plan.estimate())));
    let mut cluster = start_cluster(directory, plan, options, timeline.clone()).await?;
    Audit::prepare(&cluster.admin).await?;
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
        program_digest,
        duration_seconds: plan.duration().unwrap_or_default().as_secs(),
        ..report
    })
}

async fn start_cluster(
    directory: &Path,
    plan: &Plan,
    options: &RunOptions,
    timeline: Arc<Timeline>,
) -> Result<ChaosCluster> {
    let needs = |what: fn(&Scenario) -> bool| matches!(plan.faults, Faults::Rounds(scenario, _) if what(scenario));
    let previous = options.program.with_file_name(PREVIOUS);
    let begins_with_previous = needs(|scenario| scenario.upgrades) && previous.is_file();
    let first_program = if begins_with_previous { previous } else { options.program.clone() };
    let power = needs(|scenario| scenario.loses_power).then(PowerFs::is_available);
    let cluster_options = ClusterOptions {
        launcher: Launcher::new(first_program, directory),
        program: options.program.clone(),
        nodes: plan.nodes,
        set_up: cluster::with_settings(plan.settings.clone()),
        seed: options.seed,
        can_lose_power: power == Some(Ok(())),
        is_shared_with_user: false,
    };
    let mut cluster = ChaosCluster::start(cluster_options, timeline).await?;
    cluster.unsupported.extend(power.and_then(Result::err));
    Ok(cluster)
}

/// Rounds to the precision that an estimate has.
fn rounded(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..90 => format!("{} s", seconds.next_multiple_of(10)),
        seconds => format!("{} min", seconds.div_ceil(60)),
    }
}
