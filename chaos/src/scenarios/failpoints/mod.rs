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
mod points;
mod pulls;
mod recovery;
mod repair;
mod rig;
mod running;
mod snapshots;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use ratoon_runner::Check;

use self::points::{CRASH_SCENARIOS, CrashScenario};
use self::rig::{Rig, name_of, slow};
use super::{Selection, Stage, check};

/// Triggers the selected failpoints. Returns a check for each one that has failed, and two for all.
pub async fn run(stage: &Stage<'_>) -> Result<Vec<Check>> {
    let program = crate::faulty_beside(stage.program)?;
    let Selection { sample, only } = stage.selection;
    let selected = faults().into_iter().filter(|(_, fault)| fault.starts_with(only));
    let selected: Vec<_> = selected.step_by(sample.get()).collect();
    ensure!(!selected.is_empty(), "no failpoint begins with {only}");

    let mut checks = Vec::new();
    let mut rig = None;
    for (number, (scenario, fault)) in selected.iter().enumerate() {
        let began = Instant::now();
        // The path of a backup in it must not look like a URL.
        let directory = stage.directory.join(format!("{number}-{}", fault.replace(':', "-")));
        std::fs::create_dir(&directory)?;
        let result = trigger(&mut rig, &program, &directory, *scenario, fault).await;

        let checked = check(format!("{fault} in {scenario:?}"), result);
        let mark = if checked.ok { "ok    " } else { "BROKEN" };
        eprintln!("{mark} {:50} {:5.1?}  {}", checked.name, began.elapsed(), checked.detail);
        // A failure must not affect the next fault, and a recovery shuts the cluster down.
        if !checked.ok || *scenario == CrashScenario::Recover {
            rig = None;
        }
        checks.extend((!checked.ok).then_some(checked));
    }

    let detail = format!("{} of {} faults", selected.len() - checks.len(), selected.len());
    let name = "nodes recover with all acknowledged writes".to_owned();
    checks.push(Check { name, ok: checks.is_empty(), detail });
    checks.push(check("every failpoint has a scenario", compare_names(&program)));
    Ok(checks)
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

/// Triggers one fault. Most share the cluster of `rig`, which is started in `directory` if there is none.
async fn trigger(
    rig: &mut Option<Rig>,
    program: &Path,
    directory: &Path,
    scenario: CrashScenario,
    failpoint: &str,
) -> Result<String> {
    let rig = match rig {
        _ if scenario == CrashScenario::Init => {
            return membership::init(program, directory, failpoint).await;
        }
        Some(rig) => rig,
        None => rig.insert(Rig::start(program, directory).await.context("start a cluster")?),
    };
    match scenario {
        CrashScenario::Init => unreachable!("it needs no cluster"),
        CrashScenario::Join => membership::join(rig, failpoint).await,
        CrashScenario::Rollback => membership::rollback(rig, failpoint).await,
        CrashScenario::Pull => pulls::pull(rig, failpoint).await,
        CrashScenario::PullRanges => pulls::pull_ranges(rig, failpoint).await,
        CrashScenario::Redo => pulls::redo(rig, failpoint).await,
        CrashScenario::Reopen => pulls::reopen(rig, failpoint).await,
        CrashScenario::Reuse => pulls::reuse(rig, failpoint).await,
        CrashScenario::Adopt => pulls::adopt(rig, failpoint).await,
        CrashScenario::Build => snapshots::build(rig, failpoint).await,
        CrashScenario::Quarantine => snapshots::quarantine(rig, failpoint).await,
        CrashScenario::Compact => running::compact(rig, failpoint).await,
        CrashScenario::Lead => running::lead(rig, failpoint).await,
        CrashScenario::Upload => files::upload(rig, failpoint).await,
        CrashScenario::FetchPack => files::fetch_pack(rig, failpoint).await,
        CrashScenario::DeletePack => files::delete_pack(rig, failpoint).await,
        CrashScenario::Backup => files::backup(rig, failpoint).await,
        CrashScenario::Restore => files::restore(rig, failpoint).await,
        CrashScenario::Recover => recovery::recover(rig, failpoint).await,
        CrashScenario::Repair => repair::repair(rig, failpoint).await,
        CrashScenario::WrongEntry => repair::wrong_entry(rig, failpoint).await,
        CrashScenario::TornLog => boot::torn_log(rig, failpoint).await,
    }
}

/// Fails unless the scenarios trigger exactly the failpoints that `program` has.
fn compare_names(program: &Path) -> Result<String> {
    let listed = String::from_utf8(Command::new(program).arg("--list-faults").output()?.stdout)?;
    let listed: BTreeSet<&str> = listed.lines().collect();
    let faults = faults();
    let triggered = faults.iter().map(|(_, fault)| name_of(fault)).collect();

    let unmatched: Vec<_> = listed.symmetric_difference(&triggered).collect();
    ensure!(unmatched.is_empty(), "only the binary or only a scenario has {unmatched:?}");
    Ok(format!("{} failpoints", listed.len()))
}
