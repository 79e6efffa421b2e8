//! Triggers every failpoint of the product in a real cluster: a process crashes there, restarts
//! without the fault, and must still have every acknowledged write. In a second run, the process is
//! only slow there, so that its background jobs see the half-finished change.
//!
//! Nodes are processes of `ratoon-faulty`, with real disks and sockets. The run fails if a node
//! does not recover, or if a failpoint is never reached. This does not test power losses: what a
//! killed process has written is still in the page cache.

mod boot;
mod files;
mod membership;
mod pulls;
mod recovery;
mod repair;
mod running;
mod scenarios;
mod snapshots;
mod table;
mod test_cluster;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use self::scenarios::{CRASH_SCENARIOS, CrashScenario};
pub use self::table::{Row, Table};
pub(crate) use self::test_cluster::{FAULT_VARIABLE, crashed_at};
use self::test_cluster::{TestCluster, name_of, slow};

#[derive(Clone, Debug)]
pub struct FailpointOptions {
    /// Path of `ratoon-faulty`.
    pub program: PathBuf,
    /// Prefixes of failpoint names; empty: all failpoints.
    pub only: Vec<String>,
    /// Parent directory for the files of the clusters.
    pub directory: PathBuf,
}

/// Triggers every selected failpoint and calls `on_row` with each result.
pub async fn run(options: &FailpointOptions, mut on_row: impl FnMut(&Row)) -> Result<Table> {
    let names = list(&options.program)?;
    for prefix in &options.only {
        ensure!(
            has_scenario(prefix),
            "--only {prefix}: no failpoint of a scenario has this prefix"
        );
    }
    let mut table = Table::default();
    let mut test: Option<TestCluster> = None;
    for (scenario, failpoint) in faults() {
        let failpoint = failpoint.as_str();
        let name = name_of(failpoint);
        ensure!(names.contains(name), "a scenario names {name}, which is not a failpoint");
        if !options.only.is_empty() && !options.only.iter().any(|it| failpoint.starts_with(it)) {
            continue;
        }
        let started = Instant::now();
        if test.is_none() && scenario != CrashScenario::Init {
            let cluster = TestCluster::start(&options.program, &options.directory).await;
            test = Some(cluster.context("start a cluster without any fault")?);
        }
        let mut outcome = run_scenario(options, test.as_mut(), scenario, failpoint).await;
        if outcome.is_err()
            && let Some(test) = test.take()
        {
            // The next scenario gets a new cluster, so that this failure cannot affect it.
            let kept = test.keep();
            outcome = outcome.with_context(|| format!("files are kept in {}", kept.display()));
        }
        if scenario == CrashScenario::Recover {
            // The scenario has shut down the cluster.
            test = None;
        }
        let row = Row::new(scenario, failpoint, outcome, started.elapsed());
        on_row(&row);
        table.rows.push(row);
    }
    let reached: BTreeSet<&str> = table.rows.iter().map(Row::name).collect();
    if options.only.is_empty() {
        table.unreached = names.into_iter().filter(|name| !reached.contains(&**name)).collect();
    }
    Ok(table)
}

/// Every fault of a run, in the format of `RATOON_FAULT`, with its scenario.
fn faults() -> Vec<(CrashScenario, String)> {
    let mut faults = Vec::new();
    for &(scenario, failpoints) in CRASH_SCENARIOS {
        for &failpoint in failpoints {
            faults.push((scenario, failpoint.to_owned()));

            let is_crash = !failpoint.contains('=') && scenario != CrashScenario::WrongEntry;
            if is_crash && scenario.has_background_jobs() {
                faults.push((scenario, slow(failpoint)));
            }
        }
    }
    faults
}

/// Whether a scenario triggers a failpoint with this prefix.
fn has_scenario(prefix: &str) -> bool {
    CRASH_SCENARIOS.iter().any(|(_, failpoints)| failpoints.iter().any(|it| it.starts_with(prefix)))
}

async fn run_scenario(
    options: &FailpointOptions,
    test: Option<&mut TestCluster>,
    scenario: CrashScenario,
    failpoint: &str,
) -> Result<String> {
    let test = match test {
        Some(test) if scenario != CrashScenario::Init => test,
        _ => return membership::init(options, failpoint).await,
    };
    match scenario {
        CrashScenario::Init => membership::init(options, failpoint).await,
        CrashScenario::Join => membership::join(test, failpoint).await,
        CrashScenario::Rollback => membership::rollback(test, failpoint).await,
        CrashScenario::Pull => pulls::pull(test, failpoint).await,
        CrashScenario::PullRanges => pulls::pull_ranges(test, failpoint).await,
        CrashScenario::Redo => pulls::redo(test, failpoint).await,
        CrashScenario::Reopen => pulls::reopen(test, failpoint).await,
        CrashScenario::Reuse => pulls::reuse(test, failpoint).await,
        CrashScenario::Adopt => pulls::adopt(test, failpoint).await,
        CrashScenario::Build => snapshots::build(test, failpoint).await,
        CrashScenario::Quarantine => snapshots::quarantine(test, failpoint).await,
        CrashScenario::Compact => running::compact(test, failpoint).await,
        CrashScenario::Lead => running::lead(test, failpoint).await,
        CrashScenario::Upload => files::upload(test, failpoint).await,
        CrashScenario::FetchPack => files::fetch_pack(test, failpoint).await,
        CrashScenario::DeletePack => files::delete_pack(test, failpoint).await,
        CrashScenario::Backup => files::backup(test, failpoint).await,
        CrashScenario::Restore => files::restore(test, failpoint).await,
        CrashScenario::Recover => recovery::recover(test, failpoint).await,
        CrashScenario::Repair => repair::repair(test, failpoint).await,
        CrashScenario::WrongEntry => repair::wrong_entry(test, failpoint).await,
        CrashScenario::TornLog => boot::torn_log(test, failpoint).await,
    }
}

/// The names of all failpoints in `program`.
pub(crate) fn list(program: &Path) -> Result<BTreeSet<String>> {
    let output = Command::new(program)
        .arg("--list-faults")
        .output()
        .with_context(|| format!("run {}", program.display()))?;
    let names: BTreeSet<String> =
        String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect();
    ensure!(
        output.status.success() && !names.is_empty(),
        "{} lists no failpoints",
        program.display()
    );
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_node_crashes_at_a_failpoint_and_is_also_slow_there() {
        let faults = faults();
        for fault in ["current.staged", "current.staged=sleep=3000"] {
            assert!(faults.contains(&(CrashScenario::Pull, fault.to_owned())), "{fault}");
            assert_eq!(name_of(fault), "current.staged");
        }
    }

    #[test]
    fn a_prefix_without_a_scenario_is_recognized() {
        assert!(has_scenario("install") && has_scenario("install.begun"));
        assert!(!has_scenario("instal.begun") && !has_scenario("install.begun.twice"));
    }
}
