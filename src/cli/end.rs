//! Ends the process, also by signals.
//!
//! RocksDB has static objects. A normal exit destroys them while background threads still use them,
//! which aborts the process and changes its exit code. Skipping the handlers is safe, because
//! everything acknowledged was already synced.

#![allow(unsafe_code)]

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use super::failure::{CliError, EXIT_SIGNAL};

/// Ends the process with `code`, without flushing buffers. A code above `EXIT_SIGNAL` ends it by
/// that signal: only then does a shell end the loop that runs the command.
pub fn end(code: u8) -> ! {
    if let Some(number @ 1..) = code.checked_sub(EXIT_SIGNAL) {
        let number = i32::from(number);
        // SAFETY: the default action runs no code of this program.
        unsafe {
            libc::signal(number, libc::SIG_DFL);
            libc::raise(number);
        }
        // The first process of a container survives its own signals.
    }
    // SAFETY: `_exit` accepts any number, accesses no memory of this program and never returns.
    unsafe { libc::_exit(i32::from(code)) }
}

/// Handles SIGINT and SIGTERM from now on. The receiver gets the exit code of the first one. Any
/// further signal ends the process at once, and so does the first if the receiver was dropped.
pub fn first_signal() -> Result<oneshot::Receiver<u8>, CliError> {
    let failed = || CliError::file("could not wait for signals");
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed())?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed())?;
    let mut next = async move || {
        let kind = tokio::select! {
            _ = interrupt.recv() => SignalKind::interrupt(),
            _ = terminate.recv() => SignalKind::terminate(),
        };
        EXIT_SIGNAL + kind.as_raw_value() as u8
    };
    let (sender, first) = oneshot::channel();
    tokio::spawn(async move {
        let code = next().await;
        if sender.send(code).is_ok() {
            next().await;
        }
        end(code)
    });
    Ok(first)
}

/// Waits for a signal. Returns the error that ends the command once it has tidied up.
pub async fn interrupted(hint: &str) -> CliError {
    match first_signal() {
        Ok(first) => match first.await {
            Ok(code) => CliError::interrupted(code, hint),
            Err(ended) => CliError::defect(ended),
        },
        Err(error) => error,
    }
}
