//! Small files that are replaced atomically, and directories whose entries are durable.
//!
//! The sequence is always: write a temporary file, fsync, rename, fsync the directory.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use ratoon_api::fault::{self, Point};
use ratoon_model::storage::StorageError;

/// Replaces the file at `path` durably. The failpoint `staged` fires before the rename.
pub fn replace(path: &Path, bytes: &[u8], staged: Point) -> Result<(), StorageError> {
    replace_with(path, bytes, || fault::fail(staged))
}

/// Like `replace`. It calls `staged` before the rename.
pub fn replace_with(
    path: &Path,
    bytes: &[u8],
    staged: impl FnOnce() -> std::io::Result<()>,
) -> Result<(), StorageError> {
    // A temporary file left by a crash is overwritten, never read.
    let temporary = path.with_extension("tmp");
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)
        .map_err(StorageError::io_at("creating", &temporary))?;
    file.write_all(bytes).map_err(StorageError::io_at("writing", &temporary))?;
    file.sync_all().and_then(|()| staged()).map_err(StorageError::io_at("syncing", &temporary))?;
    rename(&temporary, path)
}

/// Renames durably within one directory.
pub fn rename(from: &Path, to: &Path) -> Result<(), StorageError> {
    fs::rename(from, to).map_err(StorageError::io_at("renaming", from))?;
    sync_parent(to)
}

/// Reads the file at `path`; None if it does not exist. A file longer than `bytes_max` is an error.
pub fn read(path: &Path, bytes_max: usize) -> Result<Option<Vec<u8>>, StorageError> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StorageError::io_at("opening", path)(error)),
    };
    let mut bytes = Vec::new();
    file.take(bytes_max as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(StorageError::io_at("reading", path))?;
    if bytes.len() > bytes_max {
        let attempted = format!("reading {}", path.display());
        return Err(StorageError::corrupt(attempted, format!("longer than {bytes_max} bytes")));
    }
    Ok(Some(bytes))
}

/// Removes the file at `path` durably. Succeeds if it does not exist.
pub fn remove(path: &Path) -> Result<(), StorageError> {
    match fs::remove_file(path) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(StorageError::io_at("removing", path)(error)),
    }
    sync_parent(path)
}

/// Removes the directory tree at `path` durably. Succeeds if it does not exist.
pub fn remove_directory(path: &Path) -> Result<(), StorageError> {
    match fs::remove_dir_all(path) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(StorageError::io_at("removing", path)(error)),
    }
    sync_parent(path)
}

/// Syncs the entries of the directory at `path`.
pub fn sync_directory(path: &Path) -> Result<(), StorageError> {
    File::open(path)
        .and_then(|directory| directory.sync_all())
        .map_err(StorageError::io_at("syncing the directory", path))
}

/// Syncs the directory that contains `path`.
pub fn sync_parent(path: &Path) -> Result<(), StorageError> {
    sync_directory(parent(path))
}

/// The parent directory of `path`; the current directory for a bare name.
pub fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}
