//! Finds, measures and corrupts files of nodes. Missing files are ignored, because a running node
//! may delete files at any time.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// All files below a directory, without the directories themselves.
fn walk(directory: &Path) -> Vec<(PathBuf, Metadata)> {
    let mut files = Vec::new();
    let mut pending = vec![directory.to_owned()];
    while let Some(directory) = pending.pop() {
        let Ok(entries) = fs::read_dir(&directory) else { continue };
        for entry in entries.flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending.push(entry.path()),
                Ok(metadata) => files.push((entry.path(), metadata)),
                Err(_) => {}
            }
        }
    }
    files
}

/// Disk usage of a directory, bytes. A file with several hard links counts once.
pub fn directory_bytes(directory: &Path) -> u64 {
    let mut seen = BTreeSet::new();
    let files = walk(directory).into_iter();
    files.filter(|(_, found)| seen.insert(found.ino())).map(|(_, found)| found.blocks() * 512).sum()
}

/// Files below a directory whose paths end with `ending`, largest first.
pub fn files_ending(directory: &Path, ending: &str) -> Vec<PathBuf> {
    let mut found = walk(directory);
    found.retain(|(path, _)| path.to_string_lossy().ends_with(ending));
    found.sort_by_key(|(path, metadata)| (Reverse(metadata.len()), path.clone()));
    found.into_iter().map(|(path, _)| path).collect()
}

/// The table and blob files of the states below a directory, largest first.
pub fn state_files(directory: &Path) -> Vec<PathBuf> {
    let mut found = files_ending(directory, "");
    found.retain(|path| path.extension().is_some_and(|ending| ending == "sst" || ending == "blob"));
    found
}

/// Flips one bit of the byte at `offset`.
pub fn flip_bit(path: &Path, offset: u64) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 0x10;
    file.write_all_at(&byte, offset)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_file_with_two_hard_links_is_counted_once() {
        let directory = tempfile::tempdir().unwrap();
        let inner = directory.path().join("inner");
        fs::create_dir(&inner).unwrap();
        fs::write(inner.join("one"), vec![1; 1 << 20]).unwrap();
        let before = directory_bytes(directory.path());
        assert!(before >= 1 << 20);
        fs::hard_link(inner.join("one"), directory.path().join("two")).unwrap();
        assert_eq!(directory_bytes(directory.path()), before);
    }
}
