//! Small files that must not change while the node runs.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use ratoon_api::fault::Point;
use ratoon_model::storage::StorageError;

use super::durable_file;

/// Paths with their content.
pub struct PinnedFiles(Vec<(PathBuf, Vec<u8>)>);

impl PinnedFiles {
    pub fn read(paths: impl IntoIterator<Item = PathBuf>) -> Result<PinnedFiles, StorageError> {
        let mut files = Vec::new();
        for path in paths {
            let content = fs::read(&path).map_err(StorageError::io_at("reading", &path))?;
            files.push((path, content));
        }
        Ok(PinnedFiles(files))
    }

    /// Rewrites the files that were deleted or changed, and says what was wrong with each.
    pub fn restore(&self) -> Result<Vec<String>, StorageError> {
        let mut problems = Vec::new();
        for (path, content) in &self.0 {
            match fs::read(path) {
                Ok(found) if found == *content => continue,
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(StorageError::io_at("reading", path)(error));
                }
                _ => restore_directory(durable_file::parent(path))?,
            }
            durable_file::replace(path, content, Point::SettingsStaged)?;
            problems.push(format!("{} was deleted or changed", path.display()));
        }
        Ok(problems)
    }
}

fn restore_directory(path: &Path) -> Result<(), StorageError> {
    if !path.exists() {
        DirBuilder::new()
            .mode(0o700)
            .create(path)
            .map_err(StorageError::io_at("creating", path))?;
    }
    durable_file::sync_parent(path)
}
