//! Snapshots on disk. A pull begins in the store's staging area, and ends as a stored snapshot.
//!
//! The store has one directory per snapshot, with `<id>/manifest` and `<id>/parts/`. It is renamed
//! to its id as the last step, so a directory with its final name is complete. At start, the store
//! removes what is left of interrupted builds and removals. It renames a corrupt snapshot to
//! `corrupt-<n>-<id>` and never deletes it. Corrupt or unknown files do not prevent a start.
//!
//! A snapshot may consist of hard links to the files of the live state, so a corrupt block affects
//! both. Every read for a receiver is therefore verified against the manifest's CRCs, which were
//! computed when the file was new.

mod build;
mod files;
mod inspect;
mod snapshot;
mod staging;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fs, io};

use parking_lot::{Mutex, MutexGuard};
use slog::{Logger, info, warn};

use self::files::{
    identify, move_aside, open_part_file, read_bounded, remove_directory, sum_file,
    sync_directories, sync_directory, sync_files, write_atomically,
};
use super::pins::Pins;
use super::{
    DigestCache, PartReader, PartSource, PinPolicy, Retained, SnapshotMeta, SnapshotStore,
    StoreError, StoredManifest, VerifyReport, compare, describe, is_exhaustion, newest_first,
};
use crate::failpoints::{self, at};
use crate::limits::{MANIFEST_BYTES_MAX, PULL_RECORD_BYTES_MAX};
use crate::manifest::{Manifest, decode_manifest, encode_manifest};
use crate::{Digest, Index, Instant, NodeId, SnapshotId};

pub use build::{BuildOptions, build_manifest, list_files};
pub use files::{FreeBytes, link_parts};
#[cfg(feature = "tokio")]
pub(crate) use files::{copy, link_or_copy};
pub use snapshot::Snapshot;
pub use staging::{StagedPull, Staging, StagingOptions};

const MANIFEST_FILE: &str = "manifest";
const PARTS_DIRECTORY: &str = "parts";
/// Digests of immutable files.
const DIGESTS_FILE: &str = "digests";
/// Name prefix of a snapshot that is being built.
const BUILDING: &str = "building-";
/// Name prefix of a snapshot that is being removed.
const REMOVING: &str = "removing-";

/// Keeps snapshots in a directory. It survives a crash at any point.
#[derive(Debug)]
pub struct DiskSnapshotStore {
    root: PathBuf,
    staging: Staging,
    policy: PinPolicy,
    digests: DigestCache,
    logger: Logger,
    inner: Mutex<Inner>,
    /// Held while a snapshot is added, because two threads may add the same one.
    adding: Mutex<()>,
}

#[derive(Default, Debug)]
struct Inner {
    stored: BTreeMap<SnapshotId, StoredManifest>,
    by_digest: BTreeSet<(Digest, SnapshotId, u32)>,
    pins: Pins,
    /// The snapshots that have handles. An entry is alive while there is a [`Snapshot`] for it.
    held: BTreeMap<SnapshotId, Weak<()>>,
    /// The snapshots that `retain` has decided to remove. They cannot get a new handle.
    doomed: BTreeSet<SnapshotId>,
    builds: u64,
}

impl DiskSnapshotStore {
    /// Opens the store; creates its directory if it does not exist. `staging` should be on the same
    /// file system, and its disk reserve applies to builds, too.
    pub fn open(
        root: &Path,
        staging: Staging,
        policy: PinPolicy,
        logger: Logger,
    ) -> Result<Self, StoreError> {
        let failed = |cause| StoreError::io(format!("opening {}", root.display()), cause);
        fs::create_dir_all(root).map_err(failed)?;
        let store = DiskSnapshotStore {
            root: root.to_owned(),
            staging,
            policy,
            digests: load_digests(&root.join(DIGESTS_FILE)),
            logger,
            inner: Mutex::new(Inner::default()),
            adding: Mutex::new(()),
        };
        for entry in fs::read_dir(root).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
            store.load_entry(&name).map_err(failed)?;
        }
        Ok(store)
    }

    /// The area for the snapshots that are being pulled.
    pub fn staging(&self) -> &Staging {
        &self.staging
    }

    /// Returns a path for a new checkpoint, which `save` will take over. Fails if free disk space
    /// is below the reserve.
    pub fn building_directory(&self) -> Result<PathBuf, StoreError> {
        self.check_reserve()?;
        self.unused_path()
    }

    pub(crate) fn check_reserve(&self) -> Result<(), StoreError> {
        let StagingOptions { reserve_bytes, free_bytes, .. } = self.staging.options();
        let free = free_bytes(&self.root)
            .map_err(|cause| StoreError::io("measuring free space", cause))?;
        if free < *reserve_bytes {
            return Err(StoreError::DiskFull { needed: *reserve_bytes, free });
        }
        Ok(())
    }

    fn unused_path(&self) -> Result<PathBuf, StoreError> {
        let path = {
            let mut inner = self.lock();
            inner.builds += 1;
            self.root.join(format!("{BUILDING}{}", inner.builds))
        };
        remove_directory(&path)?;
        Ok(path)
    }

    /// Removes the files of a failed build; the next start would remove them, too.
    pub fn remove_building(&self, directory: &Path) {
        if let Err(error) = remove_directory(directory) {
            warn!(self.logger, "the files of a failed build were not removed"; "error" => %error);
        }
    }

    /// Takes over a finished checkpoint directory and its manifest, then applies the retention
    /// policy. The snapshot is durable when this returns, and the given directory no longer exists.
    pub fn save(
        &self,
        directory: &Path,
        manifest: &Manifest,
        now: Instant,
    ) -> Result<SnapshotMeta, StoreError> {
        let id = self.add_built(directory, manifest)?.id();
        self.retain(now);
        self.metadata(id).ok_or(StoreError::Unknown(id))
    }

    /// Like `save`, but removes no snapshot.
    pub(crate) fn add_built(
        &self,
        directory: &Path,
        manifest: &Manifest,
    ) -> Result<Snapshot, StoreError> {
        let (_, encoded) = encode_manifest(manifest)?;
        let stored = StoredManifest { manifest: Arc::new(manifest.clone()), encoded };
        let snapshot = self.add(directory, stored)?;
        if let Err(error) = self.save_digests() {
            // After a restart without the cache, the next build has to read the files again.
            warn!(self.logger, "the digests of immutable files were not saved"; "error" => %error);
        }
        Ok(snapshot)
    }

    /// Adds a snapshot that a pull has made durable. The files are hard-linked, not moved:
    /// otherwise a crash in between would lose them.
    pub fn adopt(&self, id: SnapshotId) -> Result<Snapshot, StoreError> {
        let stored = self.staging.durable_manifest(id)?;
        self.adopt_with(|directory| {
            link_parts(&self.staging.durable_parts(id), &stored.manifest, directory, |_| true)?;
            Ok(stored)
        })
    }

    /// Like `adopt`, for a pull that has assembled files of its own, for example from rows. `link`
    /// creates the given directory, hard-links the files into it, and describes them. Unlike a
    /// build, this ignores the disk reserve, because the files take their space already.
    pub fn adopt_assembled(
        &self,
        link: impl FnOnce(&Path) -> Result<Manifest, StoreError>,
    ) -> Result<Snapshot, StoreError> {
        self.adopt_with(|directory| {
            let manifest = link(directory)?;
            let (_, encoded) = encode_manifest(&manifest)?;
            Ok(StoredManifest { manifest: Arc::new(manifest), encoded })
        })
    }

    fn adopt_with(
        &self,
        link: impl FnOnce(&Path) -> Result<StoredManifest, StoreError>,
    ) -> Result<Snapshot, StoreError> {
        let directory = self.unused_path()?;
        let adopted = link(&directory).and_then(|stored| self.add(&directory, stored));
        if adopted.is_err() {
            self.remove_building(&directory);
        }
        adopted
    }

    /// Returns a handle to a snapshot. `retain` spares the snapshot while the handle exists.
    pub fn hold(&self, id: SnapshotId) -> Result<Snapshot, StoreError> {
        self.lock().hold(id, &self.directory(id))
    }

    fn save_digests(&self) -> Result<(), StoreError> {
        let content = self.digests.encode();
        write_atomically(&self.root.join(DIGESTS_FILE), &content, at!("snapshot.digests.staged"))?;
        failpoints::point(at!("snapshot.digests.saved"));
        Ok(())
    }

    /// Digests of immutable files, for `build_manifest`.
    pub fn digests(&self) -> &DigestCache {
        &self.digests
    }

    fn directory(&self, id: SnapshotId) -> PathBuf {
        self.root.join(id.to_string())
    }

    /// Loads or cleans up one entry of the store's directory at start.
    fn load_entry(&self, name: &str) -> io::Result<()> {
        let path = self.root.join(name);
        if name.starts_with(BUILDING) || name.starts_with(REMOVING) {
            // It never had its final name, or was being removed, so nothing refers to it.
            info!(self.logger, "removing an unfinished snapshot"; "name" => name);
            if let Err(error) = remove_directory(&path) {
                warn!(self.logger, "an unfinished snapshot was not removed";
                    "name" => name, "error" => %error);
            }
            return Ok(());
        }
        let Ok(id) = name.parse::<SnapshotId>() else { return Ok(()) };
        let loaded = match read_bounded(&path.join(MANIFEST_FILE), MANIFEST_BYTES_MAX as u64) {
            Ok(encoded) => load(&path, id, encoded),
            Err(error) if is_exhaustion(&error) => return Err(error),
            Err(error) => Err(format!("its manifest cannot be read: {error}")),
        };
        match loaded {
            Ok(stored) => self.lock().insert(id, stored),
            Err(problem) => {
                warn!(self.logger, "a stored snapshot is corrupt and is quarantined";
                    "snapshot" => %id, "problem" => &problem);
                if let Err(error) = move_aside(&path) {
                    // The snapshot stays in place but is not served. The next start retries.
                    warn!(self.logger, "a corrupt snapshot could not be quarantined";
                        "snapshot" => %id, "error" => %error);
                }
            }
        }
        Ok(())
    }

    fn add(&self, directory: &Path, stored: StoredManifest) -> Result<Snapshot, StoreError> {
        let id = Digest::of(&stored.encoded);
        let _adding = self.adding.lock();
        if let Ok(known) = self.hold(id) {
            remove_directory(directory)?;
            return Ok(known);
        }
        let building = self.unused_path()?;
        let published = self.publish(&building, directory, &stored.manifest, (id, &stored.encoded));
        if published.is_err() {
            self.remove_building(&building);
        }
        published?;
        let mut inner = self.lock();
        inner.insert(id, stored);
        inner.hold(id, &self.directory(id))
    }

    fn publish(
        &self,
        building: &Path,
        directory: &Path,
        manifest: &Manifest,
        (id, encoded): (SnapshotId, &[u8]),
    ) -> Result<(), StoreError> {
        let parts = building.join(PARTS_DIRECTORY);
        let attempt = || -> io::Result<()> {
            fs::create_dir(building)?;
            failpoints::fail(at!("snapshot.frame.made"))?;
            fs::rename(directory, &parts)?;
            failpoints::fail(at!("snapshot.parts.moved"))?;
            remove_unknown_files(&parts, manifest)?;
            let names: Vec<&str> = manifest.parts.iter().map(|part| part.name.as_str()).collect();
            sync_files(&parts, &names)?;
            sync_directories(&parts, manifest)?;
            failpoints::fail(at!("snapshot.parts.synced"))
        };
        attempt().map_err(|cause| StoreError::io("saving a snapshot", cause))?;
        let manifest = building.join(MANIFEST_FILE);
        write_atomically(&manifest, encoded, at!("snapshot.manifest.staged"))?;
        let rename = || -> io::Result<()> {
            failpoints::fail(at!("snapshot.manifest.written"))?;
            fs::rename(building, self.directory(id))?;
            failpoints::fail(at!("snapshot.published"))?;
            sync_directory(&self.root)
        };
        rename().map_err(|cause| StoreError::io("publishing a snapshot", cause))
    }

    /// Deletes a snapshot. Renames it first, so that a crash never leaves a partial snapshot under
    /// its id.
    fn delete(&self, id: SnapshotId) -> Result<(), StoreError> {
        let doomed = self.root.join(format!("{REMOVING}{id}"));
        remove_directory(&doomed)?;
        let failed = |cause| StoreError::io(format!("removing snapshot {id}"), cause);
        match fs::rename(self.directory(id), &doomed) {
            Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
                return Err(failed(cause));
            }
            _ => self.lock().forget(id),
        }
        sync_directory(&self.root).map_err(failed)?;
        failpoints::point(at!("snapshot.removal.renamed"));
        remove_directory(&doomed)?;
        failpoints::point(at!("snapshot.removal.done"));
        Ok(())
    }

    /// Records which files of a corrupt snapshot are affected, because the live state may share
    /// them.
    fn note_corrupt(&self, id: SnapshotId, manifest: &Manifest) {
        let parts = self.directory(id).join(PARTS_DIRECTORY);
        for part in &manifest.parts {
            // Unreadable files are reported when they are hard-linked or digested.
            let Ok(file) = open_part_file(&parts.join(&part.name)) else { continue };
            let (Ok(sums), Ok(metadata)) = (sum_file(&file, manifest.chunk_bytes), file.metadata())
            else {
                continue;
            };
            if compare(part, &sums).is_some() {
                self.digests.note_corrupt(identify(0, &metadata));
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl SnapshotStore for DiskSnapshotStore {
    fn list(&self) -> Vec<SnapshotMeta> {
        let inner = self.lock();
        let newest_first = newest_first(inner.stored.iter());
        newest_first.into_iter().filter_map(|(id, ..)| inner.metadata(id)).collect()
    }

    fn metadata(&self, id: SnapshotId) -> Option<SnapshotMeta> {
        self.lock().metadata(id)
    }

    fn manifest(&self, id: SnapshotId) -> Result<StoredManifest, StoreError> {
        self.lock().stored.get(&id).cloned().ok_or(StoreError::Unknown(id))
    }

    fn open_part(&self, id: SnapshotId, part: u32) -> Result<Arc<dyn PartReader>, StoreError> {
        self.hold(id)?.open_part(part)
    }

    fn find_part(&self, digest: Digest, bytes: u64) -> Option<PartSource> {
        let inner = self.lock();
        let from = (digest, Digest([0; 32]), 0);
        let (found, id, part) = inner.by_digest.range(from..).next()?;
        let part = &inner.stored.get(id)?.manifest.parts[*part as usize];
        (*found == digest && part.bytes == bytes)
            .then(|| PartSource::File(self.directory(*id).join(PARTS_DIRECTORY).join(&part.name)))
    }

    fn pin(&self, id: SnapshotId, receiver: NodeId, now: Instant) -> Result<(), StoreError> {
        let mut inner = self.lock();
        if !inner.stored.contains_key(&id) {
            return Err(StoreError::Unknown(id));
        }
        inner.pins.pin(id, receiver, now);
        Ok(())
    }

    fn unpin(&self, receiver: NodeId) {
        self.lock().pins.unpin(receiver);
    }

    fn log_starts_at(&self, index: Index) {
        self.lock().pins.log_starts_at(index);
    }

    fn retain(&self, now: Instant) -> Retained {
        let retained = self.lock().retain(&self.policy, now);
        for (receiver, snapshot) in &retained.broken {
            warn!(self.logger, "a pin exceeds its budget and is released";
                "receiver" => receiver, "snapshot" => %snapshot);
        }
        for id in &retained.removed {
            if let Err(error) = self.delete(*id) {
                // The next call retries.
                warn!(self.logger, "an old snapshot was not removed";
                    "snapshot" => %id, "error" => %error);
            }
        }
        retained
    }

    fn remove(&self, id: SnapshotId) -> Result<(), StoreError> {
        self.manifest(id)?;
        self.delete(id)
    }

    fn verify(
        &self,
        id: SnapshotId,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<VerifyReport, StoreError> {
        let manifest = self.manifest(id)?.manifest;
        let parts = self.directory(id).join(PARTS_DIRECTORY);
        let mut report = VerifyReport::default();
        for part in &manifest.parts {
            if !is_wanted() {
                report.problems.push("the verification was cancelled".to_owned());
                break;
            }
            let sums = open_part_file(&parts.join(&part.name))
                .and_then(|file| sum_file(&file, manifest.chunk_bytes));
            match sums {
                Ok(sums) => {
                    report.bytes += sums.bytes;
                    report.problems.extend(compare(part, &sums));
                }
                Err(error) if is_exhaustion(&error) => {
                    return Err(StoreError::io(format!("verifying snapshot {id}"), error));
                }
                Err(error) => report.problems.push(format!("part {}: {error}", part.name)),
            }
        }
        Ok(report)
    }

    fn set_aside(&self, id: SnapshotId, reason: &str) -> Result<(), StoreError> {
        let manifest = self.manifest(id)?.manifest;
        self.note_corrupt(id, &manifest);
        let moved = move_aside(&self.directory(id));
        // Only the sync may have failed.
        if !self.directory(id).exists() {
            self.lock().forget(id);
        }
        let path =
            moved.map_err(|cause| StoreError::io(format!("quarantining snapshot {id}"), cause))?;
        warn!(self.logger, "a corrupt snapshot was quarantined";
            "snapshot" => %id, "reason" => reason, "to" => %path.display());
        Ok(())
    }
}

impl Inner {
    fn insert(&mut self, id: SnapshotId, stored: StoredManifest) {
        for (position, part) in (0..).zip(&stored.manifest.parts) {
            self.by_digest.insert((part.digest, id, position));
        }
        self.stored.insert(id, stored);
    }

    fn forget(&mut self, id: SnapshotId) {
        if let Some(stored) = self.stored.remove(&id) {
            for (position, part) in (0..).zip(&stored.manifest.parts) {
                self.by_digest.remove(&(part.digest, id, position));
            }
        }
        self.pins.forget(id);
        self.held.remove(&id);
        self.doomed.remove(&id);
    }

    fn hold(&mut self, id: SnapshotId, directory: &Path) -> Result<Snapshot, StoreError> {
        let Some(stored) = self.stored.get(&id) else { return Err(StoreError::Unknown(id)) };
        if self.doomed.contains(&id) {
            return Err(StoreError::Unknown(id));
        }
        let token = self.held.get(&id).and_then(Weak::upgrade).unwrap_or_default();
        self.held.insert(id, Arc::downgrade(&token));
        Ok(Snapshot::new(id, stored.clone(), directory.join(PARTS_DIRECTORY), token))
    }

    fn metadata(&self, id: SnapshotId) -> Option<SnapshotMeta> {
        let stored = self.stored.get(&id)?;
        Some(describe(id, stored, self.pins.receivers_of(id)))
    }

    fn retain(&mut self, policy: &PinPolicy, now: Instant) -> Retained {
        let mut retained = self.pins.retain(policy, &newest_first(self.stored.iter()), now);
        self.held.retain(|_, token| token.strong_count() > 0);
        retained.removed.retain(|id| !self.held.contains_key(id));
        self.doomed = retained.removed.iter().copied().collect();
        retained
    }
}

/// Loads the digest cache; a missing or corrupt file counts as empty.
fn load_digests(path: &Path) -> DigestCache {
    let content = read_bounded(path, PULL_RECORD_BYTES_MAX as u64).unwrap_or_default();
    DigestCache::decode(&content).unwrap_or_default()
}

/// Decodes a snapshot's manifest and checks that its parts exist, without reading them.
fn load(path: &Path, id: SnapshotId, encoded: Vec<u8>) -> Result<StoredManifest, String> {
    let manifest = decode_manifest(id, &encoded).map_err(|error| error.to_string())?;
    check_lengths(&path.join(PARTS_DIRECTORY), &manifest)?;
    Ok(StoredManifest { manifest: Arc::new(manifest), encoded: encoded.into() })
}

/// Checks the existence and length of every part.
fn check_lengths(parts: &Path, manifest: &Manifest) -> Result<(), String> {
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
