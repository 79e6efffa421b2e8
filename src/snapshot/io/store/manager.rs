//! [`SnapshotManager`]: brings snapshots from the local disk into a store, and back.

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::ops::Deref;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ratoon_snapshot_proto::limits::{MIB, PULL_RECORD_BYTES_MAX};
use ratoon_snapshot_proto::manifest::{Manifest, Part};
use ratoon_snapshot_proto::{Instant, SnapshotId};

use super::disk::{BUILDING, remove_unfinished};
use super::files::{
    create_directories, create_private_directory, link_parts, read_bounded, remove_directory,
    sync_copies, write_atomically, write_sparse,
};
use super::{
    Catalog, DigestCache, DiskSnapshotStore, PinPolicy, Snapshot, SnapshotMeta, Staging,
    StoreError, StoredManifest,
};
use crate::failpoints::{self, at};
use crate::logging::{Logger, emit};

/// Digests of immutable files.
const DIGESTS_FILE: &str = "digests";

/// A [`Catalog`], to which it dereferences, with the local directories that every node needs whatever
/// its store: one in which snapshots are built, and the staging area of pulls.
#[derive(Debug)]
pub struct SnapshotManager {
    catalog: Arc<Catalog>,
    root: PathBuf,
    staging: Staging,
    builds: AtomicU64,
}

impl SnapshotManager {
    /// Opens a [`DiskSnapshotStore`] in `root`, where snapshots are built, too. `staging` should be on
    /// the same file system. Its disk reserve also applies to builds.
    pub fn open(
        root: &Path,
        staging: Staging,
        policy: PinPolicy,
        logger: impl Into<Logger>,
    ) -> Result<Self, StoreError> {
        let logger = logger.into();
        let store = Arc::new(DiskSnapshotStore::open_with(root, &logger)?);
        Self::with_store(root, staging, Catalog::open(store, policy, logger)?)
    }

    /// Like `open`, for any store. Snapshots are built in `root`.
    pub fn with_store(
        root: &Path,
        staging: Staging,
        mut catalog: Catalog,
    ) -> Result<Self, StoreError> {
        remove_unfinished(root, &catalog.logger)?;
        // A missing or corrupt file counts as empty.
        let digests = read_bounded(&root.join(DIGESTS_FILE), PULL_RECORD_BYTES_MAX as u64);
        catalog.digests = DigestCache::decode(&digests.unwrap_or_default()).unwrap_or_default();
        let catalog = Arc::new(catalog);
        Ok(SnapshotManager { catalog, root: root.to_owned(), staging, builds: AtomicU64::new(0) })
    }

    /// The catalog, for those who need no more.
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    /// The area for the snapshots that are being pulled.
    pub fn staging(&self) -> &Staging {
        &self.staging
    }

    /// Digests of immutable files, for [`build_manifest`](super::build_manifest).
    pub fn digests(&self) -> &DigestCache {
        &self.catalog.digests
    }

    /// Returns a path for a new checkpoint, which `save` will take over. Fails if free disk space
    /// is below the reserve.
    pub fn building_directory(&self) -> Result<PathBuf, StoreError> {
        self.check_space(0)?;
        self.unused_path()
    }

    /// Fails if a build of this many bytes would use the disk reserve, or if that is in use already.
    pub fn check_space(&self, bytes: u64) -> Result<(), StoreError> {
        self.staging.options().free_space(&self.root, bytes.max(1)).map(drop)
    }

    fn unused_path(&self) -> Result<PathBuf, StoreError> {
        let number = self.builds.fetch_add(1, Ordering::Relaxed) + 1;
        let path = self.root.join(format!("{BUILDING}{number}"));
        remove_directory(&path)?;
        Ok(path)
    }

    /// Removes the files of a build; the next start would remove them, too.
    pub fn remove_building(&self, directory: &Path) {
        if let Err(error) = remove_directory(directory) {
            emit!(self.logger, Warn, "the files of a build were not removed", "error" => error);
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
        let id = self.add_built(directory, manifest.clone())?.id();
        self.retain(now);
        self.metadata(id).ok_or(StoreError::Unknown(id))
    }

    /// Like `save`, but removes no snapshot.
    pub fn add_built(&self, directory: &Path, manifest: Manifest) -> Result<Snapshot, StoreError> {
        let snapshot = self.take_over(directory, Ok(StoredManifest::encode(manifest)?))?;
        let path = self.root.join(DIGESTS_FILE);
        match write_atomically(&path, &self.digests().encode(), at!("snapshot.digests.staged")) {
            Ok(()) => failpoints::point(at!("snapshot.digests.saved")),
            // After a restart without the cache, the next build has to read the files again.
            Err(error) => {
                emit!(self.logger, Warn, "the digests of immutable files were not saved", "error" => error);
            }
        }
        Ok(snapshot)
    }

    /// Adds a snapshot that a pull has made durable. The files are hard-linked, not moved:
    /// otherwise a crash in between would lose them.
    pub fn adopt(&self, id: SnapshotId) -> Result<Snapshot, StoreError> {
        let stored = self.staging.durable_manifest(id)?;
        let directory = self.unused_path()?;
        let linked =
            link_parts(&self.staging.durable_parts(id), &stored.manifest, &directory, |_| true);
        self.take_over(&directory, linked.map(|()| stored))
    }

    /// Like `adopt`, for a pull that has assembled files of its own, for example from rows. `link`
    /// creates the given directory, hard-links the files into it, and describes them. Unlike a
    /// build, this ignores the disk reserve, because the files take their space already.
    pub fn adopt_assembled(
        &self,
        link: impl FnOnce(&Path) -> Result<Manifest, StoreError>,
    ) -> Result<Snapshot, StoreError> {
        let directory = self.unused_path()?;
        self.take_over(&directory, link(&directory).and_then(StoredManifest::encode))
    }

    /// Saves a directory if it was filled without an error. In any case, it is gone afterwards.
    fn take_over(
        &self,
        directory: &Path,
        filled: Result<StoredManifest, StoreError>,
    ) -> Result<Snapshot, StoreError> {
        let added =
            filled.and_then(|stored| self.add(&stored, || self.store().save(&stored, directory)));
        self.remove_building(directory);
        added
    }

    /// Creates the directory `target` with the files of a snapshot, and their modes. Those for which
    /// `may_link` is true are hard-linked if possible. The files are durable when this returns.
    ///
    /// It fails before it would use the disk reserve. After a failure, `target` does not exist.
    pub fn restore(
        &self,
        snapshot: &Snapshot,
        target: &Path,
        may_link: impl Fn(&str) -> bool,
    ) -> Result<(), StoreError> {
        let failed = |cause| StoreError::io(format!("restoring to {}", target.display()), cause);
        if target.symlink_metadata().is_ok() {
            return Err(failed(io::ErrorKind::AlreadyExists.into()));
        }
        create_private_directory(target).map_err(failed)?;

        let restored = self.fill(snapshot, target, may_link).map_err(failed);
        if restored.is_err() {
            self.remove_building(target);
        }
        restored
    }

    fn fill(
        &self,
        snapshot: &Snapshot,
        target: &Path,
        may_link: impl Fn(&str) -> bool,
    ) -> io::Result<()> {
        let manifest = snapshot.manifest();
        let device = |directory: &Path| directory.metadata().ok().map(|metadata| metadata.dev());
        let can_link = snapshot.directory().and_then(device) == device(target);
        // All links of a file have one mode, and another of them may be in the live state.
        let would_change_others = |part: &&Part| {
            let stored = snapshot.directory().and_then(|it| it.join(&part.name).metadata().ok());
            let modes = stored.filter(|file| file.nlink() > 1).zip(mode_of(part));
            modes.is_some_and(|(file, mode)| file.mode() & 0o777 != mode)
        };
        let copied = manifest.parts.iter().filter(would_change_others);
        let copied: BTreeSet<&str> = copied.map(|part| part.name.as_str()).collect();
        let is_linked = |name: &str| can_link && may_link(name) && !copied.contains(name);
        let needed = manifest.disk_bytes(|part| !is_linked(&part.name));
        self.staging.options().free_space(target, needed)?;

        match snapshot.directory() {
            Some(directory) => link_parts(directory, manifest, target, is_linked)?,
            None => download(snapshot, target)?,
        }

        for part in &manifest.parts {
            let Some(mode) = mode_of(part) else { continue };
            let file = File::open(target.join(&part.name))?;
            if file.metadata()?.mode() & 0o777 != mode {
                file.set_permissions(Permissions::from_mode(mode))?;
                file.sync_all()?;
            }
        }
        Ok(())
    }
}

/// The mode of a restored file. Its owner can always read it, because the store may share it.
fn mode_of(part: &Part) -> Option<u32> {
    (part.mode != 0).then_some(part.mode | 0o400)
}

fn download(snapshot: &Snapshot, target: &Path) -> io::Result<()> {
    let manifest = snapshot.manifest();
    create_directories(target, manifest)?;
    let mut buffer = vec![0; MIB];
    for (position, part) in (0..).zip(&manifest.parts) {
        let mut reader = snapshot.open_part(position)?;
        let file = File::create_new(target.join(&part.name))?;
        let mut offset = 0;
        while let length @ 1.. = reader.read(&mut buffer)? {
            write_sparse(&file, offset, &buffer[..length])?;
            offset += length as u64;
        }
    }
    sync_copies(target, manifest, |_| true)
}

impl Deref for SnapshotManager {
    type Target = Catalog;

    fn deref(&self) -> &Catalog {
        &self.catalog
    }
}
