//! One node of a development cluster, as a child process that never outlives its parent.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use ratoon_cli::failure::CliError;
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::time::sleep;

use crate::config::Config;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RESTART_PAUSE: Duration = Duration::from_secs(1);
const LOG_LINES_SHOWN: usize = 2;

pub struct NodeProcess {
    pub config: Config,
    settings: Vec<(String, String)>,
    child: Child,
}

impl NodeProcess {
    /// Call it on the main thread: the kernel kills the child when the calling thread ends.
    pub fn start(config: Config, settings: Vec<(String, String)>) -> Result<NodeProcess, CliError> {
        Ok(NodeProcess { child: spawn(&config, &settings)?, config, settings })
    }

    pub async fn restart(&mut self) -> Result<(), CliError> {
        sleep(RESTART_PAUSE).await;
        self.child = spawn(&self.config, &self.settings)?;
        Ok(())
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn url(&self) -> String {
        let scheme = if self.config.http.certificate_file.is_empty() { "http" } else { "https" };
        format!("{scheme}://{}", self.config.listen.http)
    }

    pub fn log(&self) -> PathBuf {
        log_of(&self.config)
    }

    /// Waits until a signal has ended the node. Fails if it ends with an error, which a restart would repeat.
    pub async fn killed(&mut self) -> Result<(), CliError> {
        loop {
            match self
                .child
                .try_wait()
                .map_err(CliError::file("could not wait for a node"))?
                .map(|status| status.code())
            {
                None => sleep(POLL_INTERVAL).await,
                Some(None | Some(0)) => return Ok(()),
                Some(Some(_)) => return Err(self.failure()),
            }
        }
    }

    /// A temporary log is deleted with the cluster, so its end becomes the message.
    fn failure(&self) -> CliError {
        let log = fs::read_to_string(self.log()).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let last = lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n  ");
        CliError::refused(
            "local_fault",
            format!("a node has failed:\n  {last}"),
            "solve that, and start again",
        )
    }
}

impl Drop for NodeProcess {
    /// A node has synced all that it has acknowledged, so it needs no orderly shutdown.
    fn drop(&mut self) {
        // An error means that it has already ended.
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

fn log_of(config: &Config) -> PathBuf {
    config.data.with_extension("log")
}

fn spawn(config: &Config, settings: &[(String, String)]) -> Result<Child, CliError> {
    let start = || {
        let log = File::options().create(true).append(true).open(log_of(config))?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("start").arg("--data").arg(&config.data);
        command.args(settings.iter().map(|(key, value)| format!("--set={key}={value}")));
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"RATOON_"))
        {
            command.env_remove(name);
        }
        // In its own group, it does not get the Ctrl-C of the terminal.
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).process_group(0);
        // SAFETY: the closure makes one system call, and neither allocates nor takes a lock.
        #[allow(unsafe_code)]
        unsafe {
            command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?));
        }
        command.spawn()
    };
    start().map_err(CliError::file("could not start a node"))
}
