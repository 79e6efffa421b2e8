//! `ratoon-faulty`: `ratoon` with failpoints, for tests that kill the process between two steps.
//!
//! `RATOON_FAULT` names the failpoint and the fault to inject; see `fault::Plan`. This is a
//! separate binary so that `ratoon` contains no failpoints.
//!
//! It also supports `TEST_LEVEL`, so tests can upgrade a cluster from `ratoon` to this binary.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use ratoon_api::fault::{self, Action, Plan, Point};
use rustix::process::{Signal, getpid, kill_process};

const VARIABLE: &str = "RATOON_FAULT";
/// Flag that prints all failpoints, one per line.
const LIST: &str = "--list-faults";

fn main() -> ExitCode {
    if std::env::args_os().nth(1).as_deref() == Some(OsStr::new(LIST)) {
        return list();
    }
    if let Some(text) = std::env::var_os(VARIABLE) {
        match Plan::parse(&text.to_string_lossy()) {
            Ok(plan) => arm(plan),
            Err(problem) => {
                // If stderr is closed, the message is lost; the exit code remains.
                let _ignored = writeln!(io::stderr(), "error: {VARIABLE}: {problem}");
                return ExitCode::from(ratoon_cli::EXIT_USAGE);
            }
        }
    }
    ratoon_cli::main(ratoon::commands::run)
}

fn arm(plan: Plan) {
    fault::arm(move |point| carry_out(&plan, point));
    ratoon_snapshot_io::failpoints::arm(|name| {
        let point = Point::ALL.iter().find(|point| point.name() == name);
        fault::fail(*point.expect("a test checks that all are listed"))
    });
}

fn list() -> ExitCode {
    let names: String = Point::ALL.iter().map(|point| format!("{}\n", point.name())).collect();
    match io::stdout().write_all(names.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn carry_out(plan: &Plan, point: Point) -> io::Result<()> {
    let Some(action) = plan.pass(point) else { return Ok(()) };
    // If stderr is closed, the message is lost; the fault is injected all the same.
    let _ignored = writeln!(io::stderr(), "fault: {}: {action:?}", point.name());
    match action {
        Action::Kill => {
            kill_process(getpid(), Signal::KILL)?;
            // The signal may be delivered late; execution must not continue past the failpoint.
            loop {
                std::thread::park();
            }
        }
        Action::Error => Err(io::Error::other(format!("failpoint {}", point.name()))),
        Action::Sleep(milliseconds) => {
            std::thread::sleep(Duration::from_millis(milliseconds));
            Ok(())
        }
        Action::Panic => panic!("failpoint {}", point.name()),
    }
}
