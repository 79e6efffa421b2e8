//! Runs the commands of a `ratoon` binary.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use ratoon_client::Profile;
use ratoon_model::types::Failure;

/// The usual `Launcher::profile_name`.
pub const PROFILE: &str = "test";

/// Result of a finished command.
#[derive(Debug)]
pub struct Outcome {
    /// The exit code; `None` if a signal terminated the process.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Outcome {
    /// The output as a JSON document; None if it is not JSON.
    pub fn document(&self) -> Option<serde_json::Value> {
        serde_json::from_str(&self.stdout).ok()
    }
}

/// A `ratoon` binary and the directory for the files of its nodes.
#[derive(Clone, Debug)]
pub struct Launcher {
    pub program: PathBuf,
    pub directory: PathBuf,
    /// The directory with the client profile that `init` writes and all commands use.
    pub config_directory: PathBuf,
    pub profile_name: &'static str,
}

impl Launcher {
    pub fn new(program: PathBuf, directory: &Path) -> Launcher {
        let config_directory = directory.join("profiles");
        Launcher {
            program,
            directory: directory.to_owned(),
            config_directory,
            profile_name: PROFILE,
        }
    }

    /// Like `new`, with a hard link of the binary in `directory`; see [`own_program`].
    pub fn linked(program: &Path, directory: &Path) -> Result<Launcher> {
        Ok(Launcher::new(own_program(program, directory)?, directory))
    }

    /// The administrator's profile, which `init` wrote.
    pub fn profile(&self) -> Result<Profile, Failure> {
        Profile::load_from(&self.config_directory, self.profile_name)
    }

    /// The binary without arguments. Its environment has none of the user's `RATOON_*` variables.
    pub fn command(&self) -> Command {
        let mut command = self.other_command(self.program.as_os_str());
        command.current_dir(&self.directory);
        command
    }

    /// Any program, with the same environment as `command`.
    pub fn other_command(&self, program: &OsStr) -> Command {
        use std::os::unix::process::CommandExt as _;
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("RATOON_") {
                command.env_remove(name);
            }
        }
        command
            .env("RATOON_CONFIG_DIR", &self.config_directory)
            .env("RATOON_YES", "1")
            .env("RATOON_PROFILE", self.profile_name);
        // The child gets its own process group, so that Ctrl-C reaches only the parent, which then
        // stops its children in order.
        command.process_group(0);
        command
    }

    /// Runs a command and waits for it to exit.
    pub fn run(
        &self,
        arguments: &[impl AsRef<OsStr>],
        environment: &[(&str, &str)],
    ) -> Result<Outcome> {
        let mut command = self.command();
        command.args(arguments).envs(environment.iter().copied()).stdin(Stdio::null());
        let output = command.output().with_context(|| format!("run {}", self.program.display()))?;
        Ok(Outcome {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }
}

/// Hard-links or copies the binary to `directory`, so that a concurrent build does not replace the
/// binary from which nodes are started.
pub fn own_program(program: &Path, directory: &Path) -> Result<PathBuf> {
    let path = || program.display().to_string();
    let program = program.canonicalize().with_context(path)?;
    let copy = directory.join(program.file_name().with_context(path)?);
    if std::fs::hard_link(&program, &copy).is_err() {
        // Hard links do not work across file systems.
        std::fs::copy(&program, &copy).with_context(path)?;
    }
    Ok(copy)
}
