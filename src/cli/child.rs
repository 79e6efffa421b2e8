//! The umask of this process, and of the programs that it starts for the user.

#![allow(unsafe_code)]

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::OnceLock;

use rustix::fs::Mode;
use rustix::process::umask;

static CALLERS_UMASK: OnceLock<Mode> = OnceLock::new();

/// Makes data, exports and profiles private, also inside a directory that others can read.
pub(crate) fn keep_own_files_private() {
    CALLERS_UMASK.get_or_init(|| umask(Mode::RWXG | Mode::RWXO));
}

/// Gives a program of the user the umask that it would have if the user had started it.
pub fn restore_umask(command: &mut Command) {
    let Some(&mask) = CALLERS_UMASK.get() else { return };
    // SAFETY: the closure makes one system call, and does not allocate.
    unsafe {
        command.pre_exec(move || {
            umask(mask);
            Ok(())
        });
    }
}
