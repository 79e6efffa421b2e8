//! Runs the user's own program (the workload) alongside the test clients.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use ratoon_harness::group_watchdog;
use ratoon_model::limits::ACCESS_TOKEN_TTL_MAX;
use ratoon_model::types::Name;
use tokio_util::task::AbortOnDropHandle;

use super::audit::Scope;
use super::checks::{Observed, check};
use super::cluster::ChaosCluster;
use super::report::Unchecked;
use super::timeline::seconds;

const CHECK: &str = "your workload succeeds";
/// How long the workload may run after the last fault.
const END_TIMEOUT: Duration = Duration::from_secs(600);
/// How much of the tail of its output the report shows.
const OUTPUT_BYTES_SHOWN: u64 = 4_000;

/// The running workload. Dropping it kills the program, and all that it has started.
pub struct Workload {
    /// The exit status of the program, and the time of its exit in the timeline.
    ending: AbortOnDropHandle<(std::io::Result<ExitStatus>, u64)>,
    output: PathBuf,
    done: PathBuf,
}

/// Kills a process group when it is dropped, or when this process is killed.
struct Group(Child);

impl Drop for Group {
    fn drop(&mut self) {
        // Waiting closes its input. It fails only if the group is already gone.
        let _ended = self.0.wait();
    }
}

impl Workload {
    /// Starts the program; `None` if `words` is empty.
    pub async fn start(cluster: &ChaosCluster, words: &[OsString]) -> Result<Option<Workload>> {
        let Some((program, arguments)) = words.split_first() else { return Ok(None) };
        let admin = Name::parse("client", "admin")?;
        let ttl = ACCESS_TOKEN_TTL_MAX;
        let token = cluster.client().create_access_token(&admin, ttl).await?.token;
        let urls = cluster.nodes.values().map(|node| format!("http://{}", node.addresses.http));
        let urls: Vec<String> = urls.collect();
        // The command `ratoon` works even if it is not installed.
        let mut path: Vec<PathBuf> =
            std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect();
        path.extend(cluster.launcher.program.parent().map(Path::to_owned));
        let output = cluster.directory().join("workload.log");
        let done = cluster.directory().join("faults-are-over");
        let log = File::create(&output)?;

        let mut command = tokio::process::Command::from(cluster.launcher.other_command(program));
        ratoon_cli::child::restore_umask(command.as_std_mut());
        command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        command.env("RATOON_URL", &urls[0]).env("RATOON_URLS", urls.join(","));
        command.env("RATOON_TOKEN", token).env("RATOON_CHAOS_DONE", &done);
        command.env("PATH", std::env::join_paths(path)?).kill_on_drop(true);
        let mut process =
            command.spawn().with_context(|| format!("start the workload {}", program.display()))?;
        let marker = format!("RATOON_CHAOS_DONE={}", done.display());
        let group =
            Group(group_watchdog(process.id().context("the workload has no id")?, &marker)?);
        let timeline = cluster.timeline.clone();
        timeline.note(format!("your workload starts; its output goes to {}", output.display()));
        let ending = AbortOnDropHandle::new(tokio::spawn(async move {
            let status = process.wait().await;
            drop(group);
            if let Ok(status) = &status {
                timeline.note(format!("your workload has ended with {status}"));
            }
            (status, timeline.now_us())
        }));
        Ok(Some(Workload { ending, output, done }))
    }

    /// Waits for the program to exit, and adds its check. Returns false if no fault happened while it ran.
    pub async fn finish(self, cluster: &mut ChaosCluster, scope: &mut Scope) -> bool {
        let marked =
            fs::write(&self.done, "").context("tell the workload that the faults are over");
        cluster.note_error("at the end", marked);
        if !self.ending.is_finished() {
            let minutes = END_TIMEOUT.as_secs() / 60;
            cluster.timeline.note(format!(
                "the faults are over; waiting up to {minutes} min for your workload"
            ));
        }
        let (failure, ended_us) = match tokio::time::timeout(END_TIMEOUT, self.ending).await {
            Ok(Ok((Ok(status), ended_us))) => {
                ((!status.success()).then(|| status.to_string()), ended_us)
            }
            Ok(Ok((Err(error), ended_us))) => (Some(error.to_string()), ended_us),
            Ok(Err(error)) => (Some(error.to_string()), u64::MAX),
            Err(_) => (Some("it has not ended; see RATOON_CHAOS_DONE".to_owned()), u64::MAX),
        };
        let detail = match &failure {
            Some(failure) => format!("{failure}; its output ends with:\n{}", tail(&self.output)),
            None => format!("it ended at {:.1} s", seconds(ended_us)),
        };
        scope.findings.push(check(CHECK, Observed(1, "exit"), failure.is_none(), detail));
        let why = "only its exit code is known";
        scope.unchecked.push(Unchecked::new("the reads and writes of your workload", why));
        if std::env::var_os("AWS_ENDPOINT_URL").is_some() {
            let why = "AWS_ENDPOINT_URL names another server; only `ratoon dev` serves S3";
            scope.unchecked.push(Unchecked::new("the S3 requests of your workload", why));
        }
        let faults = cluster.timeline.faults();
        let missed = faults.iter().filter(|fault| fault.began_us > ended_us).count();
        if missed > 0 {
            let what = format!("your workload during {missed} of {} faults", faults.len());
            let why = "it had ended; repeat it until the file $RATOON_CHAOS_DONE exists";
            scope.unchecked.push(Unchecked::new(what, why));
        }
        missed == 0 || missed < faults.len()
    }
}

fn tail(path: &Path) -> String {
    let read = || -> std::io::Result<String> {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(OUTPUT_BYTES_SHOWN)))?;
        let mut bytes = Vec::new();
        file.take(OUTPUT_BYTES_SHOWN).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).trim_end().to_owned())
    };
    read().unwrap_or_else(|error| format!("({} cannot be read: {error})", path.display()))
}
