//! The directories of `ratoon cluster recover`. It builds a new node beside the old node, and then swaps
//! them.
//!
//! | directory in DATA | has | after a crash |
//! |---|---|---|
//! | `recovering/old` | a checkpoint of the log and the state, which may be changed | it is deleted |
//! | `recovering/new` | the new node | the same, unless it has its identity |
//! | `before-recovery.partial` | the files of the old node that were moved so far | the swap continues |
//! | `before-recovery-<N>` | the whole old node | it stays until an operator deletes it |
//!
//! An undo is the same swap, with the old node in the role of the new node. The recovered node then
//! becomes `undone-recovery-<N>`.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use ratoon_api::fault::{self, Point};
use ratoon_model::storage::StorageError;
use walkdir::WalkDir;

use super::data_dir::{IDENTITY, NODE_FILES};
use super::{DataDir, durable_file, set_aside};

const SETTINGS: &str = "ratoon.toml";
const OLD_PREFIX: &str = "before-recovery-";
const UNDONE_PREFIX: &str = "undone-recovery-";
/// A marker file that exists if `recovering/new` is an old node that returns.
const UNDO_MARK: &str = "recovering/UNDO";

/// A recovery that has not been completed. Dropping it deletes what it has built.
pub struct RecoveryDirectory(PathBuf);

impl RecoveryDirectory {
    /// Begins a recovery by copying the node's log and state to `recovering/old`. Only immutable
    /// files are shared with the node, so the node's own files never change.
    pub fn begin(data: &DataDir) -> Result<RecoveryDirectory, StorageError> {
        let work = RecoveryDirectory(data.path().join("recovering"));
        durable_file::remove_directory(&work.0)?;
        let is_table =
            |path: &Path| path.extension().is_some_and(|end| end == "sst" || end == "blob");
        let names = ["raft", "raft.lost", "state"].into_iter();
        for name in names.filter(|name| data.path().join(name).exists()) {
            copy_tree(&data.path().join(name), &work.old().join(name), is_table)?;
        }
        for name in ["raft.witness", "LOST"] {
            let from = data.path().join(name);
            if from.exists() {
                copy_file(&from, &work.old().join(name))
                    .map_err(StorageError::io_at("copying", &from))?;
            }
        }
        fault::point(Point::RecoveryCheckpointed);
        copy_tree(&data.path().join("packs"), &work.new_node().join("packs"), |_| true)?;
        Ok(work)
    }

    pub fn old(&self) -> PathBuf {
        self.0.join("old")
    }

    pub fn new_node(&self) -> PathBuf {
        self.0.join("new")
    }
}

impl Drop for RecoveryDirectory {
    fn drop(&mut self) {
        if !self.new_node().join(IDENTITY).exists() {
            // The next recovery deletes what remains.
            let _removed = durable_file::remove_directory(&self.0);
        }
    }
}

/// Copies a directory tree. A directory that does not exist is copied as an empty directory.
fn copy_tree(
    from: &Path,
    to: &Path,
    is_immutable: impl Fn(&Path) -> bool,
) -> Result<(), StorageError> {
    let create = |path: &Path| fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    let copy = || -> io::Result<()> {
        create(to)?;
        if !from.exists() {
            return fs::File::open(to)?.sync_all();
        }
        let mut directories = vec![to.to_owned()];
        for entry in WalkDir::new(from).min_depth(1) {
            let entry = entry?;
            let target = to.join(entry.path().strip_prefix(from).map_err(io::Error::other)?);
            if entry.file_type().is_dir() {
                create(&target)?;
                directories.push(target);
            } else if !is_immutable(entry.path()) || fs::hard_link(entry.path(), &target).is_err() {
                copy_file(entry.path(), &target)?;
            }
        }
        directories.iter().try_for_each(|directory| fs::File::open(directory)?.sync_all())
    };
    copy().map_err(StorageError::io_at("copying", from))
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    fs::File::open(to)?.sync_all()
}

fn move_if_there(name: &str, from: &Path, to: &Path) -> Result<(), StorageError> {
    if from.join(name).exists() {
        durable_file::rename(&from.join(name), &to.join(name))?;
        durable_file::sync_directory(from)?;
        fault::point(Point::RecoveryFileMoved);
    }
    Ok(())
}

/// The highest number of a directory `<prefix><number>`.
fn last_number(data: &Path, prefix: &str) -> Result<Option<u32>, StorageError> {
    let entries = fs::read_dir(data).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    // A name without a number is not one of these directories.
    let number =
        |entry: &fs::DirEntry| entry.file_name().to_str()?.strip_prefix(prefix)?.parse().ok();
    Ok(entries.map_err(StorageError::io_at("listing", data))?.iter().filter_map(number).max())
}

fn last_name(data: &Path, prefix: &str) -> Result<Option<PathBuf>, StorageError> {
    Ok(last_number(data, prefix)?.map(|number| data.join(format!("{prefix}{number}"))))
}

fn next_name(data: &Path, prefix: &str) -> Result<PathBuf, StorageError> {
    Ok(data.join(format!("{prefix}{}", last_number(data, prefix)?.unwrap_or(0) + 1)))
}

/// Creates an empty directory `identity` if the node has lost it, because the swap recognizes the
/// old node by that directory.
pub fn mark_as_node(data: &DataDir) -> Result<(), StorageError> {
    let path = data.identity();
    fs::create_dir_all(&path).map_err(StorageError::io_at("creating", &path))?;
    durable_file::sync_parent(&path)
}

/// Whether `data` has a complete new node that is not in its place yet.
pub fn is_swap_due(data: &Path) -> bool {
    data.join("recovering/new").join(IDENTITY).exists()
}

/// Whether the swap that is due belongs to an undo.
pub fn is_undo_due(data: &Path) -> bool {
    is_swap_due(data) && data.join(UNDO_MARK).exists()
}

/// Puts a complete new node in its place. The caller has locked `data`. The old identity goes first
/// and the new identity comes last, so the directory is not a node in between.
pub(super) fn swap(data: &Path) -> Result<(), StorageError> {
    if !is_swap_due(data) {
        return Ok(());
    }
    let work = data.join("recovering");
    let partial = data.join("before-recovery.partial");
    let others = || NODE_FILES.into_iter().chain([set_aside::RECORD_NAME]);
    if data.join(IDENTITY).exists() {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&partial);
        created.map_err(StorageError::io_at("creating", &partial))?;
    }
    if partial.exists() {
        for name in [IDENTITY].into_iter().chain(others()) {
            move_if_there(name, data, &partial)?;
        }
        // The settings never leave, because a start reads them before it completes the swap.
        if data.join(SETTINGS).exists() {
            let copied = copy_file(&data.join(SETTINGS), &partial.join(SETTINGS));
            copied.map_err(StorageError::io_at("copying the settings to", &partial))?;
            durable_file::sync_directory(&partial)?;
        }
        let prefix = if data.join(UNDO_MARK).exists() { UNDONE_PREFIX } else { OLD_PREFIX };
        durable_file::rename(&partial, &next_name(data, prefix)?)?;
    }
    for name in others().chain([SETTINGS, IDENTITY]) {
        move_if_there(name, &work.join("new"), data)?;
    }
    durable_file::remove_directory(&work)
}

/// Where the last recovery has left the old node.
pub fn last_old_node(data: &Path) -> Result<Option<PathBuf>, StorageError> {
    last_name(data, OLD_PREFIX)
}

/// Where the last undo has left the recovered node.
pub fn last_undone_node(data: &Path) -> Result<Option<PathBuf>, StorageError> {
    last_name(data, UNDONE_PREFIX)
}

/// Puts the node in `old` back.
pub fn undo_recovery(data: &DataDir, old: &Path) -> Result<(), StorageError> {
    // Fails if a node runs there.
    let _locked = DataDir::open(old)?;
    let data = data.path();
    let work = data.join("recovering");
    durable_file::remove_directory(&work)?;
    let marked = fs::create_dir(&work).and_then(|()| fs::File::create(data.join(UNDO_MARK)));
    marked.map_err(StorageError::io_at("creating", &work))?;
    durable_file::sync_directory(&work)?;
    durable_file::sync_directory(data)?;
    durable_file::rename(old, &work.join("new"))?;
    swap(data)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn write_node(path: &Path, text: &str) {
        for name in ["identity/key", "state/1/1.sst", "state/1/MANIFEST", "packs/p"] {
            fs::create_dir_all(path.join(name).parent().unwrap()).unwrap();
            // A pack is a hard link, which must not be written through.
            let _absent = fs::remove_file(path.join(name));
            fs::write(path.join(name), text).unwrap();
        }
    }

    fn manifest(path: &Path) -> String {
        fs::read_to_string(path.join("state/1/MANIFEST")).unwrap()
    }

    #[test]
    fn an_unfinished_recovery_changes_nothing_and_leaves_nothing() {
        let top = tempfile::tempdir().unwrap();
        write_node(top.path(), "old");
        let work = RecoveryDirectory::begin(&DataDir::open(top.path()).unwrap()).unwrap();
        fs::write(work.old().join("state/1/MANIFEST"), "changed").unwrap();
        drop(work);
        assert_eq!(manifest(top.path()), "old");
        assert!(!top.path().join("recovering").exists());
    }

    #[test]
    fn the_next_command_completes_the_swap_and_keeps_the_old_node() {
        let top = tempfile::tempdir().unwrap();
        write_node(top.path(), "old");
        let work = RecoveryDirectory::begin(&DataDir::open(top.path()).unwrap()).unwrap();
        write_node(&work.new_node(), "new");
        drop(work);
        DataDir::open(top.path()).unwrap();
        assert_eq!(manifest(top.path()), "new");
        assert_eq!(manifest(&last_old_node(top.path()).unwrap().unwrap()), "old");
    }

    #[test]
    fn an_undo_returns_to_the_last_old_node_and_keeps_the_recovered_one() {
        let top = tempfile::tempdir().unwrap();
        write_node(top.path(), "recovered");
        write_node(&top.path().join("before-recovery-2"), "older");
        write_node(&top.path().join("before-recovery-10"), "old");
        let old = last_old_node(top.path()).unwrap().unwrap();
        undo_recovery(&DataDir::open(top.path()).unwrap(), &old).unwrap();
        let undone = last_undone_node(top.path()).unwrap().unwrap();
        assert_eq!(manifest(top.path()), "old");
        assert_eq!(manifest(&undone), "recovered");
        assert_eq!(manifest(&last_old_node(top.path()).unwrap().unwrap()), "older");
    }
}
