//! `lock` runs a command while it holds a lock. `lock list` and `lock break` show and end locks.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use clap::{Args, Subcommand};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::json;

use super::address::{self, Address, Location};
use super::context::Context;
use super::end::first_signal;
use super::failure::{CliError, EXIT_DONE, EXIT_SIGNAL};
use super::output::documents;
use super::{describe, parse, text};
use ratoon_api::types::{Code, LockName};
use ratoon_api::v1;
use ratoon_client::Lock;

const FENCE_VARIABLE: &str = "RATOON_FENCE";
/// The time between SIGTERM and SIGKILL for a command whose lock is lost. The cluster frees the lock
/// 5 s after its holder has given up.
const TERMINATION_MAX: Duration = Duration::from_secs(2);

const EXAMPLES: &str = "\
Waits for the lock, runs the command, and releases the lock. The lock is renewed meanwhile. The
command finds the fencing token in $RATOON_FENCE: every later holder gets a higher number.

If the lock is lost, the command gets SIGTERM, and SIGKILL 2 s later. SIGINT and SIGTERM are passed
on to it. Unless stdin is a terminal, all these signals also reach the processes that it has started.

Examples:
  ratoon lock prod/jobs nightly -- ./report.sh
  ratoon lock prod/jobs nightly --no-wait -- ./report.sh    in the crontab of several machines
  ratoon lock list prod/jobs

The exit code is that of the command; 1 if the lock is held despite --no-wait or --timeout; 3 if the lock was lost.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Arguments {
    #[command(subcommand)]
    pub verb: Option<Verb>,
    /// The collection.
    #[arg(value_name = "NS/NAME", required = true, value_parser = address::collection)]
    target: Option<Address>,
    /// The name of the lock. It is like a key, but has no record.
    #[arg(required = true)]
    key: Option<OsString>,
    /// The command and its arguments.
    #[arg(required = true, last = true)]
    command: Vec<OsString>,
    /// Without a renewal, the lock is lost after this time plus 5 s, and free after 5 s more.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse::duration)]
    ttl: Duration,
    /// Fail if the lock is held, instead of waiting for it.
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List the locks that are held, with their holders.
    List {
        /// The collection, or a whole namespace: NS/.
        #[arg(value_name = "NS/NAME", value_parser = address::location)]
        target: Location,
    },
    /// Free a lock at once, whoever holds it. The holder learns that only at its next renewal, so stop
    /// it first.
    Break {
        /// The collection.
        #[arg(value_name = "NS/NAME", value_parser = address::collection)]
        target: Address,
        /// The lock. Without it: stop waiting for the holders at the former source of a promoted mirror.
        key: Option<OsString>,
    },
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    match arguments.verb {
        Some(Verb::List { target }) => list(context, &target).await,
        Some(Verb::Break { target, key }) => break_lock(context, &target, key).await,
        None => run_locked(context, arguments).await,
    }
}

async fn run_locked(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let lock = acquire(context, &arguments).await?;
    let ended = supervise(&lock, &arguments.command).await;
    match lock.release().await {
        Ok(false) if ended.is_ok() => {
            context.output.note("the lock was lost, perhaps before the command ended");
        }
        Ok(_) => {}
        Err(failure) => {
            context.output.note(&format!("the lock stays until it expires: {}", failure.message));
        }
    }

    let status = ended?;
    let by_signal = || EXIT_SIGNAL + status.signal().unwrap_or(0) as u8;
    match status.code().map_or_else(by_signal, |code| code as u8) {
        EXIT_DONE => Ok(()),
        // The command has reported its own failure.
        exit => Err(CliError { exit, ..CliError::negative("command_failed", "", "") }),
    }
}

async fn acquire(context: &Context, arguments: &Arguments) -> Result<Lock, CliError> {
    let (Some(target), Some(key)) = (&arguments.target, &arguments.key) else {
        unreachable!("clap requires both without a subcommand");
    };
    let client = context.client(target)?;
    let collection = &target.collection;
    let key = parse::key(key, false)?;
    if let Some(lock) = client.try_lock(collection, key.clone(), arguments.ttl).await? {
        return Ok(lock);
    }

    let message = format!("the lock {} of {collection} is held", text::escape(&key));
    let hint = format!("`ratoon lock list {collection}` shows its holder");
    let held = CliError::negative(Code::ConditionFailed.as_str(), &message, &hint);
    if arguments.no_wait {
        return Err(held);
    }
    context.output.note(&format!("waiting: {message}; {hint}"));
    let waiting = client.lock(collection, key, arguments.ttl);
    let limit = context.global.timeout.unwrap_or(Duration::MAX);
    Ok(tokio::time::timeout(limit, waiting).await.map_err(|_| held)??)
}

/// Runs a command to its end, or until the lock is lost.
async fn supervise(lock: &Lock, command: &[OsString]) -> Result<ExitStatus, CliError> {
    let failed = || CliError::file(format!("could not run {}", command[0].display()));
    let signal = first_signal();
    let mut process = Process::start(command, lock.fence()).map_err(failed())?;

    // The lock stays held while an interrupted command cleans up.
    let target = process.target;
    let until_exit = async {
        tokio::select! {
            status = process.child.wait() => return status,
            Ok(code) = signal => {
                let received = Signal::from_named_raw((code - EXIT_SIGNAL).into());
                target.send(received.unwrap_or(Signal::TERM));
            }
        }
        process.child.wait().await
    };
    tokio::select! {
        biased;
        status = until_exit => return status.map_err(failed()),
        () = lock.lost() => {}
    }

    target.send(Signal::TERM);
    // Whatever the outcome, the processes that are left must end.
    let _ended = tokio::time::timeout(TERMINATION_MAX, process.child.wait()).await;
    if target.is_group || process.child.id().is_some() {
        target.send(Signal::KILL);
    }
    Err(CliError::refused(
        "lock_lost",
        "the lock was broken or could not be renewed, so the command was ended",
        "check what the command has done; a longer --ttl survives longer outages",
    ))
}

struct Process {
    child: tokio::process::Child,
    target: SignalTarget,
}

#[derive(Clone, Copy)]
struct SignalTarget {
    pid: Pid,
    is_group: bool,
}

impl Process {
    fn start(words: &[OsString], fence: u64) -> io::Result<Process> {
        let mut command = tokio::process::Command::new(&words[0]);
        command.args(&words[1..]).env(FENCE_VARIABLE, fence.to_string());
        crate::child::restore_umask(command.as_std_mut());

        // A process outside the foreground group cannot read from the terminal.
        let is_group = !io::stdin().is_terminal();
        if is_group {
            command.process_group(0);
        }

        // If this process is killed, nobody renews the lock.
        #[cfg(target_os = "linux")]
        #[allow(unsafe_code)]
        // SAFETY: the closure makes one system call, and does not allocate.
        unsafe {
            command.pre_exec(|| {
                Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?)
            });
        }

        let child = command.spawn()?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let pid = pid.expect("a process has an id until it is awaited");
        Ok(Process { child, target: SignalTarget { pid, is_group } })
    }
}

impl SignalTarget {
    fn send(self, signal: Signal) {
        let kill = if self.is_group { kill_process_group } else { kill_process };
        // An error means that the processes have exited.
        let _sent = kill(self.pid, signal);
    }
}

async fn list(context: &Context, target: &Location) -> Result<(), CliError> {
    let client = context.client_of(target.profile.as_deref())?;
    let locks = client.list_locks(&target.what.scope()).await?;

    let header = ["COLLECTION", "LOCK", "CLIENT", "FENCE", "ACQUIRED", "EXPIRES", "HOLDER"];
    let table = text::table(&header, &[3], locks.iter().map(row).collect());
    context.output.result(json!({"locks": documents(&locks)}), &table)
}

fn row(lock: &v1::Lock) -> Vec<String> {
    let (key, client) = if lock.key.is_empty() {
        ("(all)".to_owned(), "(former source)".to_owned())
    } else {
        (text::escape(&lock.key), lock.client.clone())
    };
    vec![
        describe::full_name(lock.collection.as_ref()),
        key,
        client,
        if lock.fence == 0 { "revoked".to_owned() } else { lock.fence.to_string() },
        text::time(lock.acquired_unix_ms),
        text::time(lock.expires_unix_ms),
        lock.holder.clone(),
    ]
}

async fn break_lock(
    context: &Context,
    target: &Address,
    key: Option<OsString>,
) -> Result<(), CliError> {
    let collection = &target.collection;
    let key = key.map(|key| parse::key(&key, false)).transpose()?;
    let name = LockName { collection: collection.clone(), key: key.clone().unwrap_or_default() };
    let response = context.client(target)?.call(name.break_request()).await?;

    let shown = match key {
        Some(key) => format!("broke the lock {} of {collection}", text::escape(&key)),
        None => format!("{collection} grants locks again"),
    };
    context.output.response(&response, &shown)
}
