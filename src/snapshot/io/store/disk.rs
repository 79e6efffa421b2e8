//! Snapshots on disk.
//!
//! The store has one directory per snapshot, with `<id>/manifest` and `<id>/parts/`. It is renamed
//! to its id as the last step, so a directory with its final name is complete. At start, the store
//! removes what is left of interrupted builds and removals. It renames a corrupt snapshot to
//! `corrupt-<n>-<id>` and never deletes it. Corrupt or unknown files do not prevent a start.
//!
//! A snapshot may consist of hard links to the files of the live state, so a corrupt block affects
//! both. Every chunk that is read for a receiver is therefore verified against the manifest's CRCs,
//! which were computed when the file was new.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use parking_lot::Mutex;
use ratoon_snapshot_proto::SnapshotId;
use ratoon_snapshot_proto::limits::MANIFEST_BYTES_MAX;
use ratoon_snapshot_proto::manifest::Manifest;

use super::files::{
    PartFile, create_private_directory, link_parts, move_aside, open_part_file, read_bounded,
    remove_directory, sync_directories, sync_directory, sync_files, write_atomically,
};
use super::{
    PartReader, SnapshotStore, StoreError, StoredManifest, is_transient, list_files, no_such_part,
};
use crate::failpoints::{self, at};
use crate::logging::{Logger, emit};

pub(super) const MANIFEST_FILE: &str = "manifest";
pub(super) const PARTS_DIRECTORY: &str = "parts";
/// Name prefix of a snapshot that is being built.
pub(super) const BUILDING: &str = "building-";
/// Name prefix of a snapshot that is being removed.
const REMOVING: &str = "removing-";

/// Keeps snapshots in a directory that only its owner may enter. It survives a crash at any point.
#[derive(Debug)]
pub struct DiskSnapshotStore {
    root: PathBuf,
    manifests: Mutex<BTreeMap<SnapshotId, StoredManifest>>,
}

impl DiskSnapshotStore {
    /// Opens the store, and creates its directory if it does not exist. A corrupt snapshot is renamed
    /// to `corrupt-...`, and stays until you delete it.
    ///
    /// # Errors
    ///
    /// The directory cannot be created or read.
    pub fn open(root: impl AsRef<Path>) -> Result<Self, StoreError> {
        Self::open_with(root.as_ref(), &Logger::default())
    }

    pub(super) fn open_with(root: &Path, logger: &Logger) -> Result<Self, StoreError> {
        let store = DiskSnapshotStore { root: root.to_owned(), manifests: Mutex::default() };
        for id in remove_unfinished(root, logger)?.iter().filter_map(|name| name.parse().ok()) {
            let failed = |cause| StoreError::io(format!("opening snapshot {id}"), cause);
            store.load(id, logger).map_err(failed)?;
        }
        Ok(store)
    }

    /// Decodes a snapshot's manifest and checks that its parts exist, without reading them.
    fn load(&self, id: SnapshotId, logger: &Logger) -> io::Result<()> {
        let path = self.path(id);
        let loaded = match read_bounded(&path.join(MANIFEST_FILE), MANIFEST_BYTES_MAX as u64) {
            Ok(encoded) => {
                StoredManifest::decode(id, encoded.into()).map_err(|error| error.to_string())
            }
            Err(error) if is_transient(&error) => return Err(error),
            Err(error) => Err(format!("its manifest cannot be read: {error}")),
        };
        let parts = path.join(PARTS_DIRECTORY);
        match loaded.and_then(|stored| check_lengths(&parts, &stored.manifest).map(|()| stored)) {
            Ok(stored) => drop(self.manifests.lock().insert(id, stored)),
            Err(problem) => {
                emit!(logger, Warn, "a stored snapshot is corrupt and is quarantined",
                    "snapshot" => id, "problem" => problem);
                if let Err(error) = move_aside(&path) {
                    // The snapshot stays in place but is not served. The next start retries.
                    emit!(logger, Warn, "a corrupt snapshot could not be quarantined",
                        "snapshot" => id, "error" => error);
                }
            }
        }
        Ok(())
    }

    fn path(&self, id: SnapshotId) -> PathBuf {
        self.root.join(id.to_string())
    }

    fn publish(
        &self,
        building: &Path,
        directory: &Path,
        stored: &StoredManifest,
    ) -> io::Result<()> {
        let manifest = &stored.manifest;
        let parts = building.join(PARTS_DIRECTORY);
        fs::create_dir(building)?;
        failpoints::fail(at!("snapshot.frame.made"))?;
        match fs::rename(directory, &parts) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                link_parts(directory, manifest, &parts, |_| false)?;
            }
            moved => moved?,
        }
        failpoints::fail(at!("snapshot.parts.moved"))?;

        remove_unknown_files(&parts, manifest)?;
        let names: Vec<&str> = manifest.parts.iter().map(|part| part.name.as_str()).collect();
        sync_files(&parts, &names)?;
        sync_directories(&parts, manifest)?;
        failpoints::fail(at!("snapshot.parts.synced"))?;

        write_atomically(
            &building.join(MANIFEST_FILE),
            &stored.encoded,
            at!("snapshot.manifest.staged"),
        )?;
        failpoints::fail(at!("snapshot.manifest.written"))?;
        // An earlier attempt may have failed after this step.
        remove_directory(&self.path(stored.id))?;
        fs::rename(building, self.path(stored.id))?;
        failpoints::fail(at!("snapshot.published"))?;
        sync_directory(&self.root)
    }

    /// Deletes a snapshot. Renames it first, so that a crash never leaves a partial snapshot under
    /// its id.
    fn delete(&self, id: SnapshotId) -> Result<(), StoreError> {
        let doomed = self.root.join(format!("{REMOVING}{id}"));
        remove_directory(&doomed)?;
        let failed = |cause| StoreError::io(format!("removing snapshot {id}"), cause);
        match fs::rename(self.path(id), &doomed) {
            Err(cause) if cause.kind() != io::ErrorKind::NotFound => return Err(failed(cause)),
            _ => self.manifests.lock().remove(&id),
        };

        sync_directory(&self.root).map_err(failed)?;
        failpoints::point(at!("snapshot.removal.renamed"));
        remove_directory(&doomed)?;
        failpoints::point(at!("snapshot.removal.done"));
        Ok(())
    }
}

impl SnapshotStore for DiskSnapshotStore {
    fn save(&self, stored: &StoredManifest, directory: &Path) -> Result<(), StoreError> {
        if self.metadata(stored.id).is_ok() {
            return Ok(());
        }
        let building = self.root.join(format!("{BUILDING}{}", stored.id));
        remove_directory(&building)?;
        if let Err(cause) = self.publish(&building, directory, stored) {
            // If this fails too, the next start removes it.
            let _ = remove_directory(&building);
            return Err(StoreError::io("saving a snapshot", cause));
        }
        self.manifests.lock().insert(stored.id, stored.clone());
        Ok(())
    }

    fn stream(&self, id: SnapshotId, part: u32) -> Result<Arc<dyn PartReader>, StoreError> {
        let manifest = self.metadata(id)?.manifest;
        let name = &manifest.parts.get(part as usize).ok_or_else(|| no_such_part(part))?.name;
        let file = open_part_file(&self.path(id).join(PARTS_DIRECTORY).join(name))
            .map_err(|cause| StoreError::io(format!("opening part {name} of {id}"), cause))?;
        Ok(Arc::new(PartFile(file)))
    }

    fn metadata(&self, id: SnapshotId) -> Result<StoredManifest, StoreError> {
        self.manifests.lock().get(&id).cloned().ok_or(StoreError::Unknown(id))
    }

    fn list(&self) -> Result<Vec<SnapshotId>, StoreError> {
        Ok(self.manifests.lock().keys().copied().collect())
    }

    fn compact(&self, keep: &dyn Fn(SnapshotId) -> bool) -> Result<(), StoreError> {
        self.list()?.into_iter().filter(|id| !keep(*id)).try_for_each(|id| self.delete(id))
    }

    fn quarantine(&self, id: SnapshotId) -> Result<(), StoreError> {
        let moved = move_aside(&self.path(id));
        // Only the sync may have failed.
        if !self.path(id).exists() {
            self.manifests.lock().remove(&id);
        }
        moved.map_err(|cause| StoreError::io(format!("quarantining snapshot {id}"), cause))
    }

    fn directory(&self, id: SnapshotId) -> Option<PathBuf> {
        Some(self.path(id).join(PARTS_DIRECTORY))
    }
}

/// Creates `root`, or removes from it what never had its final name, or was being removed. Returns
/// the names of all other entries.
pub(super) fn remove_unfinished(root: &Path, logger: &Logger) -> Result<Vec<String>, StoreError> {
    let failed = |cause| StoreError::io(format!("opening {}", root.display()), cause);
    create_private_directory(root).map_err(failed)?;

    let mut others = Vec::new();
    for entry in fs::read_dir(root).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        if !name.starts_with(BUILDING) && !name.starts_with(REMOVING) {
            others.push(name);
            continue;
        }
        emit!(logger, Info, "removing an unfinished snapshot", "name" => name);
        if let Err(error) = remove_directory(&root.join(&name)) {
            emit!(logger, Warn, "an unfinished snapshot was not removed", "name" => name, "error" => error);
        }
    }
    Ok(others)
}

/// Checks the existence and length of every part.
pub(super) fn check_lengths(parts: &Path, manifest: &Manifest) -> Result<(), String> {
    for part in &manifest.parts {
        let metadata = fs::symlink_metadata(parts.join(&part.name))
            .map_err(|error| format!("part {}: {error}", part.name))?;
        if !metadata.is_file() || metadata.len() != part.bytes {
            let name = &part.name;
            let found = metadata.len();
            let expected = part.bytes;
            return Err(format!("part {name} has {found} bytes instead of {expected}"));
        }
    }
    Ok(())
}

fn remove_unknown_files(parts: &Path, manifest: &Manifest) -> io::Result<()> {
    let names: BTreeSet<&str> = manifest.parts.iter().map(|part| part.name.as_str()).collect();
    for name in list_files(parts)? {
        if !names.contains(name.as_str()) {
            fs::remove_file(parts.join(name))?;
        }
    }
    Ok(())
}
