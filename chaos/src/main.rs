//! `ratoon-chaos`: runs the scenarios of `ratoon dev chaos` against any build, and the scenarios that
//! need root, FUSE or failpoints. None of this is in the binary `ratoon`.
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod power;
mod scenarios;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use ratoon_harness::{TemporaryDirectory, own_program};
use ratoon_runner::{Plan, Report, RunOptions, Verdict};
use tokio::signal::unix::{SignalKind, signal};

use scenarios::{AUDITED, SCRIPTS, Script, Selection};

/// The build with failpoints, and with a feature level above that of `ratoon`.
const FAULTY: &str = "ratoon-faulty";

/// The name under which the binary of `--upgrade-from` is linked.
const PREVIOUS: &str = "ratoon-previous";

const EXAMPLES: &str = "\
Examples:
  ratoon-chaos --list
  ratoon-chaos demo --picture demo.svg
  ratoon-chaos cuts --duration 30s --seed 7
  ratoon-chaos failpoints --only install.
  ratoon-chaos upgrade --upgrade-from /usr/bin/ratoon

Exit codes: 0 passed, 1 a check failed, 2 usage error, 70 the run itself failed, 130 interrupted.";

/// Run a cluster of real processes under faults, and check what its clients see.
#[derive(Debug, Parser)]
#[command(name = "ratoon-chaos", version, after_help = EXAMPLES, max_term_width = 100)]
struct Arguments {
    #[arg(required_unless_present_any = ["list", "power_disk"])]
    scenario: Option<String>,
    /// List the scenarios.
    #[arg(long)]
    list: bool,
    /// For random faults: start no new round after this time [default: 3 or 10 minutes].
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
    #[command(flatten)]
    selection: Selection,
    /// Seed of the faults and the load.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Write the report to this file as JSON.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Draw the transfers, the faults and the latency of clients into this file, as SVG.
    #[arg(long, value_name = "FILE")]
    picture: Option<PathBuf>,
    /// The `ratoon` binary to test [default: the one next to this binary].
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// For `upgrade`: start with this binary of the previous release, and upgrade to the one under test.
    #[arg(long, value_name = "PATH")]
    upgrade_from: Option<PathBuf>,
    /// Keep data and logs even if the run passes.
    #[arg(long)]
    keep_data: bool,
    /// For tests in Python: mount a disk here until stdin ends. Each line on stdin is the seed of a power loss.
    #[arg(long, value_name = "DIR", hide = true)]
    power_disk: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let result = tokio::select! {
        // The signal handlers must be installed before the run starts processes.
        biased;
        Ok(()) = wait_for_signal() => {
            eprintln!("interrupted; all processes of the run have ended");
            return ExitCode::from(130);
        }
        result = execute(Arguments::parse()) => result,
    };
    result.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::from(70)
    })
}

/// Waits for Ctrl-C or SIGTERM.
async fn wait_for_signal() -> std::io::Result<()> {
    let mut terminated = signal(SignalKind::terminate())?;
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted,
        _ = terminated.recv() => Ok(()),
    }
}

fn plans() -> impl Iterator<Item = Plan> {
    Plan::built_in().into_iter().chain(AUDITED.iter().map(Plan::of_rounds))
}

async fn execute(arguments: Arguments) -> Result<ExitCode> {
    if let Some(directory) = &arguments.power_disk {
        return serve_power_disk(directory).map(|()| ExitCode::SUCCESS);
    }
    let Some(name) = &arguments.scenario else {
        plans().for_each(|plan| println!("{:<16} {}", plan.name, plan.about));
        SCRIPTS.iter().for_each(|script| println!("{:<16} {}", script.name, script.about));
        return Ok(ExitCode::SUCCESS);
    };

    let programs = TemporaryDirectory::new()?;
    let mut program = link_programs(arguments.program.as_deref(), programs.path())?;
    if let Some(previous) = &arguments.upgrade_from {
        anyhow::ensure!(name == "upgrade", "--upgrade-from is only for the scenario `upgrade`");
        program = link_previous(previous, &program)?;
    }
    let options = RunOptions {
        seed: arguments.seed,
        program,
        keep: arguments.keep_data,
        workload: Vec::new(),
    };
    let report = match SCRIPTS.iter().find(|script| script.name == name) {
        Some(script) => Script::run(script, &options, &arguments.selection).await?,
        None => run_plan(name, arguments.duration, &options).await?,
    };

    println!("{}", report.text());
    if let Some(path) = &arguments.report {
        write(path, &serde_json::to_string_pretty(&report)?)?;
    }
    if let Some(path) = &arguments.picture {
        write(path, &report.picture())?;
    }
    Ok(if report.verdict == Verdict::Passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn run_plan(name: &str, duration: Option<Duration>, options: &RunOptions) -> Result<Report> {
    let unknown = || format!("there is no scenario {name}; --list prints all of them");
    let mut plan = plans().find(|plan| plan.name == name).with_context(unknown)?;
    if let Some(duration) = duration {
        plan.set_duration(duration).map_err(anyhow::Error::msg)?;
    }
    ratoon_runner::run(&plan, options, Box::new(|line| eprintln!("{line}"))).await
}

/// Prints a line when the disk is mounted, and the number of lost blocks after each power loss.
fn serve_power_disk(directory: &Path) -> Result<()> {
    let blocks = directory.with_extension("blocks");
    let disk = power::PowerFs::mount(&blocks, directory).context("mount a FUSE file system")?;
    println!("mounted");
    for seed in std::io::stdin().lines() {
        println!("{}", disk.lose_power(seed?.parse()?)?.blocks_lost);
    }
    Ok(())
}

/// Links the binaries of the nodes into `directory`, so that a build during the run replaces none
/// of them. Returns the path of the binary to test.
fn link_programs(given: Option<&Path>, directory: &Path) -> Result<PathBuf> {
    let this = std::env::current_exe().context("find the running binary")?;
    let built = this.with_file_name("ratoon");
    let program = given.unwrap_or(&built);
    if this.with_file_name(FAULTY).is_file() && !program.ends_with(FAULTY) {
        own_program(&this.with_file_name(FAULTY), directory)?;
    }
    own_program(program, directory)
}

/// Puts the binary of the previous release beside `program`, and returns its path there.
fn link_previous(previous: &Path, program: &Path) -> Result<PathBuf> {
    let copy = program.with_file_name(PREVIOUS);
    std::fs::copy(previous, &copy).with_context(|| format!("copy {}", previous.display()))?;
    std::fs::rename(program, program.with_file_name("ratoon"))?;
    Ok(copy)
}

/// The binary to which a cluster of `program` is upgraded.
fn successor_of(program: &Path) -> Result<PathBuf> {
    if program.ends_with(PREVIOUS) {
        return Ok(program.with_file_name("ratoon"));
    }
    faulty_beside(program)
}

/// The path of [`FAULTY`], for a run that tests `program`.
fn faulty_beside(program: &Path) -> Result<PathBuf> {
    let faulty = program.with_file_name(FAULTY);
    anyhow::ensure!(faulty.is_file(), "this scenario needs {FAULTY}, which `make chaos` builds");
    Ok(faulty)
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("write {}", path.display()))
}
