//! `chaos`: runs `ratoon-chaos` from the directory of this program.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use clap::Args;

use super::failure::CliError;
use ratoon_api::types::{Code, Failure};

const PROGRAM: &str = "ratoon-chaos";

#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct Arguments {
    /// Arguments of `ratoon-chaos`; `--help` lists them.
    #[arg(value_name = "ARGUMENTS", trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process with `ratoon-chaos`; returns only on failure.
pub fn run(arguments: &Arguments) -> Result<(), CliError> {
    let own = std::env::current_exe()
        .map_err(CliError::file("could not find the path of the running program"))?;
    let program = own.with_file_name(PROGRAM);
    if !program.is_file() {
        return Err(missing(&program).into());
    }
    let error = Command::new(&program).args(&arguments.arguments).exec();
    Err(CliError::file(format!("could not run {}", program.display()))(error))
}

fn missing(program: &Path) -> Failure {
    let message = format!("{} does not exist", program.display());
    Failure::new(Code::LocalFault, message)
        .hint("build it from the sources: `make chaos`, or `cargo build -p ratoon-chaos`")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_program_is_reported_with_a_hint() {
        // There is no `ratoon-chaos` in the directory of the test binary.
        let report = run(&Arguments { arguments: Vec::new() }).unwrap_err();
        assert!(report.message.contains(PROGRAM) && report.hint.contains("make chaos"));
    }
}
