//! Child processes that write, report what they have written, and are killed.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Environment variable with the directory that a child writes to.
const DIRECTORY: &str = "RATOON_POWER_TEST_DIRECTORY";

/// In the child: the directory to write to. None if `kill_after` did not start this process.
pub fn directory() -> Option<PathBuf> {
    std::env::var_os(DIRECTORY).map(PathBuf::from)
}

/// Runs `test` in a child process, and kills the child after it has printed `reports` lines of the
/// form "name index". In the child, the function `directory` returns the given directory. Returns
/// the last index for each name.
pub fn kill_after(test: &str, directory: &Path, reports: u64) -> BTreeMap<String, u64> {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture", "--include-ignored"])
        .env(DIRECTORY, directory)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut last = BTreeMap::new();
    let mut count = 0;
    // Lines that the child printed before it was killed count even if they are read later.
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        let Some((what, index)) = line.split_once(' ') else { continue };
        let Ok(index) = index.parse() else { continue };
        last.insert(what.to_owned(), index);
        count += 1;
        if count == reports {
            child.kill().unwrap();
        }
    }
    let status = child.wait().unwrap();
    assert!(status.code().is_none(), "the child ended before it was killed: {status}");
    last
}
