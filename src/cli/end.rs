//! Process exit and signal handling.
//!
//! The first SIGINT or SIGTERM stops every command, by default immediately. A command that needs to
//! clean up listens for the signal, and gets a grace period. A second signal cuts that short.
//!
//! RocksDB has static objects. A normal exit destroys them while background threads still use them,
//! which aborts the process and changes its exit code. Skipping the handlers is safe, because
//! everything acknowledged was already synced.

#![allow(unsafe_code)]

use std::ffi::{CString, OsString};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use super::failure::{CliError, EXIT_SIGNAL};

/// Deadline for the cleanup after a signal, which may block on an unresponsive cluster or reader.
const TIDYING_MAX: Duration = Duration::from_secs(3);

static LISTENERS: Listeners = Listeners::new();

/// Exits with `code`, without flushing buffers. For the code of an interruption, the process dies by
/// that signal instead: only then does a shell abort a loop that runs the command.
pub fn end(code: u8) -> ! {
    let number = i32::from(code) - i32::from(EXIT_SIGNAL);
    if [libc::SIGINT, libc::SIGTERM, libc::SIGPIPE].contains(&number) {
        // SAFETY: the default action runs no code of this binary.
        unsafe {
            libc::signal(number, libc::SIG_DFL);
            libc::raise(number);
        }
        // PID 1 of a container survives its own signals.
    }
    // SAFETY: `_exit` accepts any number, accesses no memory of this process and never returns.
    unsafe { libc::_exit(i32::from(code)) }
}

/// Exits after `TIDYING_MAX` at the latest. Call it before a node prints its last messages: a write
/// to a pipe that nobody reads blocks forever, and a supervisor restarts only a process that has
/// exited.
pub fn end_soon(code: u8) {
    // Without this thread, the process still exits unless stderr is blocked.
    let _spawned = std::thread::Builder::new().spawn(move || {
        std::thread::sleep(TIDYING_MAX);
        end(code);
    });
}

/// Replaces the process image, and returns only on failure. The first of `arguments` is `argv[0]`.
///
/// `Command::exec` first restores the default action of SIGPIPE. The other threads still run then,
/// and one that writes to a closed socket would kill the process.
pub fn exec(program: OsString, arguments: impl Iterator<Item = OsString>) -> io::Error {
    let terminated = |text: OsString| {
        CString::new(text.into_vec()).expect("paths and arguments have no zero byte")
    };
    let program = terminated(program);
    let arguments: Vec<_> = arguments.map(terminated).collect();
    let Err(errno) = nix::unistd::execv(&program, &arguments);
    errno.into()
}

/// Handles SIGINT and SIGTERM until the process exits. PID 1 of a container ignores signals that it
/// does not handle.
///
/// The handler has its own thread, so that it also works while a command is blocked by a pipe or a
/// disk, and after the command's runtime has shut down.
pub(crate) fn handle_signals() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut interrupt, mut terminate) = {
        let _entered = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    let mut next = async move || {
        let kind = tokio::select! {
            _ = interrupt.recv() => SignalKind::interrupt(),
            _ = terminate.recv() => SignalKind::terminate(),
        };
        EXIT_SIGNAL + kind.as_raw_value() as u8
    };
    let handler = async move {
        let code = next().await;
        let grace = LISTENERS.notify(code);
        tokio::select! {
            () = tokio::time::sleep(grace) => code,
            _ = next() => code,
        }
    };
    let thread = std::thread::Builder::new().name("signals".to_owned());
    thread.spawn(move || end(runtime.block_on(handler))).map(drop)
}

/// Waits for a signal. Returns the error to exit with after cleanup, which may take `TIDYING_MAX`.
pub async fn interrupted(hint: &str) -> CliError {
    match LISTENERS.add(TIDYING_MAX).await {
        Ok(code) => CliError::interrupted(code, hint),
        Err(ended) => CliError::defect(ended),
    }
}

/// Subscribes to the first signal without a deadline, for a node, whose graceful shutdown may take
/// any time. The receiver gets the exit code of the signal.
pub fn first_signal() -> oneshot::Receiver<u8> {
    LISTENERS.add(Duration::MAX)
}

/// Like `first_signal`, for a command that must exit within `grace` even if it is blocked.
pub fn signal_with_grace(grace: Duration) -> oneshot::Receiver<u8> {
    LISTENERS.add(grace)
}

/// The parts of a command that clean up after a signal.
struct Listeners(Mutex<Vec<Listener>>);

struct Listener {
    exit_code: oneshot::Sender<u8>,
    grace: Duration,
}

impl Listeners {
    const fn new() -> Self {
        Listeners(Mutex::new(Vec::new()))
    }

    fn add(&self, grace: Duration) -> oneshot::Receiver<u8> {
        let (exit_code, receiver) = oneshot::channel();
        self.0.lock().push(Listener { exit_code, grace });
        receiver
    }

    /// Notifies the listeners of a signal, and returns how long the process may still run.
    fn notify(&self, code: u8) -> Duration {
        let listeners = std::mem::take(&mut *self.0.lock());
        let graces = listeners
            .into_iter()
            .filter_map(|listener| listener.exit_code.send(code).ok().map(|()| listener.grace));
        graces.max().unwrap_or(Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_pipe_does_not_end_a_process_that_replaces_its_program() {
        const IN_CHILD: &str = "REPLACE_THE_PROGRAM";
        if std::env::var_os(IN_CHILD).is_some() {
            let arguments = ["sh", "-c", "kill -PIPE $$; exit 42"].map(OsString::from);
            panic!("{}", exec("/bin/sh".into(), arguments.into_iter()));
        }
        let mut child =
            std::process::Command::new(std::env::current_exe().expect("the test has a path"));
        let output = child
            .arg("end::tests::a_broken_pipe")
            .env(IN_CHILD, "1")
            .output()
            .expect("the test starts");
        assert_eq!(output.status.code(), Some(42), "{output:?}");
    }

    #[test]
    fn a_signal_waits_only_for_listeners_that_still_exist() {
        let listeners = Listeners::new();
        assert_eq!(listeners.notify(130), Duration::ZERO);
        drop(listeners.add(Duration::MAX));
        let mut tidying = listeners.add(TIDYING_MAX);
        assert_eq!(listeners.notify(143), TIDYING_MAX);
        assert_eq!(tidying.try_recv(), Ok(143));
    }
}
