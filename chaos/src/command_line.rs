//! The command line of `ratoon-chaos`: the chaos tests of contributors, which can test any build.
//!
//! It is not in `main.rs`, because the compiler compiles an async function again in each crate that
//! awaits it.
#![allow(clippy::print_stderr)]

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use crate::faults::{self, FailpointOptions};
use crate::pair;
use crate::runner::{self, OnProgress, RunOptions, Verdict};
use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand};
use ratoon_harness::{TemporaryDirectory, own_program};
use tokio::signal::unix::{SignalKind, signal};

const EXAMPLES: &str = "\
Examples:
  ratoon-chaos --list
  ratoon-chaos --scenario demo --picture demo.svg --report out.json
  ratoon-chaos --scenario cuts --duration 30s --seed 7
  ratoon-chaos campaign --results results        run it again to resume
  ratoon-chaos summary --results results

Exit codes: 0 passed, 1 a check failed, 2 usage error, 3 incomplete: this machine cannot run every
part, 70 the run itself failed, 130 interrupted.";

/// Run a cluster of real processes under random faults, and check every client operation.
#[derive(Debug, Parser)]
#[command(name = "ratoon-chaos", version, after_help = EXAMPLES, max_term_width = 100)]
#[command(args_conflicts_with_subcommands = true)]
struct CommandLine {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run all scenarios in order; skip those that have already passed.
    Campaign(CampaignArgs),
    /// Print a Markdown table of all results.
    Summary {
        /// Directory of the results.
        #[arg(long, value_name = "DIR")]
        results: PathBuf,
    },
    /// Crash and delay a node at every failpoint; it must recover with all acknowledged writes.
    Failpoints(FailpointArgs),
    /// Copy, watch and mirror between two clusters, with kills and cuts.
    Pair {
        #[command(flatten)]
        options: pair::Options,
        /// The `ratoon` binary to test [default: the one next to this binary].
        #[arg(long, value_name = "PATH")]
        program: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
struct RunArgs {
    /// Scenario to run; --list prints all of them.
    #[arg(long, value_name = "NAME", default_value = "cuts")]
    scenario: String,
    /// Start no new round after this time, but complete the current one [default: as in a
    /// campaign].
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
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
    /// Keep data and logs even if the run passes.
    #[arg(long)]
    keep: bool,
    /// List the scenarios.
    #[arg(long)]
    list: bool,
}

#[derive(Debug, Args)]
struct CampaignArgs {
    /// Directory of the results: a JSON file and a text file for each scenario.
    #[arg(long, value_name = "DIR")]
    results: PathBuf,
    /// Run only these scenarios, separated by commas.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    only: Vec<String>,
    /// Seed of the faults and the load.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// The `ratoon` binary to test [default: the one next to this binary].
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct FailpointArgs {
    /// Run only failpoints whose names have this prefix; can be repeated.
    #[arg(long, value_name = "PREFIX")]
    only: Vec<String>,
    /// The `ratoon-faulty` binary to test [default: the one next to this binary].
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// Parent directory for the files of the clusters [default: the directory for temporary files].
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
}

/// Runs the command line and returns its exit code.
#[tokio::main]
pub async fn run() -> ExitCode {
    let result = tokio::select! {
        // The signal handlers must be installed before the run starts processes.
        biased;
        Ok(()) = wait_for_signal() => {
            eprintln!("interrupted; all processes of the run have ended");
            return ExitCode::from(130);
        }
        result = execute(CommandLine::parse()) => result,
    };
    match result {
        Ok(Verdict::Passed) => ExitCode::SUCCESS,
        Ok(Verdict::Failed) => ExitCode::FAILURE,
        Ok(Verdict::Incomplete) => ExitCode::from(3),
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(70)
        }
    }
}

/// Waits for Ctrl-C or SIGTERM.
async fn wait_for_signal() -> std::io::Result<()> {
    let mut terminated = signal(SignalKind::terminate())?;
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted,
        _ = terminated.recv() => Ok(()),
    }
}

async fn execute(line: CommandLine) -> Result<Verdict> {
    match line.command {
        Some(Command::Campaign(args)) => run_campaign(args).await,
        Some(Command::Summary { results }) => {
            print(&runner::summary(&results)?)?;
            Ok(Verdict::Passed)
        }
        Some(Command::Failpoints(args)) => run_failpoints(args).await,
        Some(Command::Pair { options, program: given }) => {
            let program = program(given, "ratoon")?;
            let mut verdict = Verdict::Passed;
            for scenario in &options.scenarios {
                print(&match pair::run(&program, *scenario, &options).await {
                    Ok(checked) => format!("{scenario:?} passed: {checked}"),
                    Err(error) => {
                        verdict = Verdict::Failed;
                        format!("{scenario:?} BROKEN: {error:#}")
                    }
                })?;
            }
            Ok(verdict)
        }
        None if line.run.list => {
            for scenario in runner::all_plans() {
                print(&format!("{:<16} {}", scenario.name, scenario.about))?;
            }
            Ok(Verdict::Passed)
        }
        None => run_scenario(line.run).await,
    }
}

async fn run_scenario(args: RunArgs) -> Result<Verdict> {
    let mut plans = runner::all_plans().into_iter();
    let mut plan = plans.find(|plan| plan.name == args.scenario).with_context(|| {
        format!("there is no scenario {}; --list prints all of them", args.scenario)
    })?;
    if let Some(duration) = args.duration {
        plan.set_duration(duration).map_err(anyhow::Error::msg)?;
    }
    let (program, _copies) = own_programs(&program(args.program, "ratoon")?)?;
    let options = RunOptions { seed: args.seed, program, keep: args.keep, ..RunOptions::default() };
    let report = runner::run(&plan, &options, print_progress()).await?;
    print(&report.text())?;
    if let Some(path) = args.report {
        write(&path, &serde_json::to_string_pretty(&report)?)?;
    }
    if let Some(path) = args.picture {
        write(&path, &report.picture())?;
        print(&format!("A picture of the run is in {}", path.display()))?;
    }
    Ok(report.verdict)
}

/// Copies the binary and the other builds beside it, so that a build during the run replaces none
/// of them. Returns the path of the copied binary, and the directory of all copies.
fn own_programs(program: &Path) -> Result<(PathBuf, TemporaryDirectory)> {
    let directory = TemporaryDirectory::new()?;
    for sibling in [runner::FAULTY, runner::PREVIOUS].map(|name| program.with_file_name(name)) {
        if sibling.is_file() && sibling != program {
            own_program(&sibling, directory.path())?;
        }
    }
    Ok((own_program(program, directory.path())?, directory))
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("write {}", path.display()))
}

async fn run_campaign(args: CampaignArgs) -> Result<Verdict> {
    let (program, _copies) = own_programs(&program(args.program, "ratoon")?)?;
    let options = RunOptions { seed: args.seed, program, ..RunOptions::default() };
    let verdict = runner::campaign(&args.results, &args.only, &options, print_progress).await?;
    print(&runner::summary(&args.results)?)?;
    Ok(verdict)
}

async fn run_failpoints(args: FailpointArgs) -> Result<Verdict> {
    let options = FailpointOptions {
        program: program(args.program, "ratoon-faulty")?,
        only: args.only,
        directory: args.directory.unwrap_or_else(std::env::temp_dir),
    };
    let table = faults::run(&options, |row| eprintln!("{row}")).await?;
    print(&table.to_string())?;
    Ok(if table.is_ok() { Verdict::Passed } else { Verdict::Failed })
}

/// Prints to stdout. A closed pipe is not an error: `head` closes it after the first lines.
fn print(text: &str) -> Result<()> {
    use std::io::Write as _;
    match writeln!(std::io::stdout().lock(), "{text}") {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("print"),
    }
}

fn print_progress() -> OnProgress {
    Box::new(|line| eprintln!("{line}"))
}

/// `given`, or the binary called `name` in the directory of this binary.
fn program(given: Option<PathBuf>, name: &str) -> Result<PathBuf> {
    let program = match given {
        Some(program) => program,
        None => std::env::current_exe().context("find the running binary")?.with_file_name(name),
    };
    program.canonicalize().with_context(|| {
        format!("find {}; build it, or pass its path with --program", program.display())
    })
}
