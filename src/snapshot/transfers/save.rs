//! Turns a state into a stored snapshot, and back.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use ratoon_snapshot_io::store::{BuildOptions, build_manifest, copy, link_or_copy, list_files};
use ratoon_snapshot_proto::UnixTime;
use ratoon_snapshot_proto::limits::MIB;
use ratoon_snapshot_proto::manifest::{ManifestError, is_safe_name};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::Transfers;
use crate::{RestoreMode, Snapshot, StoreError};

/// A reader of unknown length is copied in steps of this size, each after a check of the free space.
const STEP_BYTES: u64 = 4 * MIB as u64;

/// What a snapshot says about itself, besides its files. The Raft adapters make it for you.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct SnapshotInfo {
    /// The state contains all entries up to this index, and none after.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// Anything that the receiver needs, such as the membership. At most 64 KiB.
    pub metadata: Bytes,
}

impl SnapshotInfo {
    /// Describes a state by its last entry.
    pub fn new(index: u64, term: u64) -> SnapshotInfo {
        SnapshotInfo { index, term, metadata: Bytes::new() }
    }

    /// Sets the metadata.
    #[must_use]
    pub fn with_metadata(self, metadata: impl Into<Bytes>) -> SnapshotInfo {
        SnapshotInfo { metadata: metadata.into(), ..self }
    }
}

/// These methods read and write every byte, and block. In async code, use `spawn_blocking`.
///
/// A snapshot is a set of named files, with their permissions and holes. Empty directories, owners and
/// times are not kept.
impl Transfers {
    /// Saves the files that `write` creates at the path that it gets, without a copy.
    ///
    /// The path is an empty directory. The snapshot is durable when this returns.
    ///
    /// # Errors
    ///
    /// `write` fails, the files would use the disk reserve, or the directory has a symbolic link, a special file, or a
    /// name with a backslash or a control character. Nothing is stored then.
    pub fn save_with(
        &self,
        info: SnapshotInfo,
        write: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<Snapshot, StoreError> {
        let _working = self.begin_work()?;
        let snapshots = &self.0.snapshots;
        let directory = snapshots.building_directory()?;
        let written = fs::create_dir(&directory).and_then(|()| write(&directory));
        let saved = written
            .map_err(|cause| StoreError::io("writing a snapshot", cause))
            .and_then(|()| snapshots.check_space(0))
            .and_then(|()| self.add(&directory, info));
        if saved.is_err() {
            snapshots.remove_building(&directory);
        }
        saved
    }

    fn add(&self, directory: &Path, info: SnapshotInfo) -> Result<Snapshot, StoreError> {
        let config = &self.0.config;
        let options = BuildOptions {
            cluster: config.cluster,
            index: info.index,
            term: info.term,
            metadata: info.metadata,
            chunk_bytes: config.chunk_bytes,
            // So that equal states have the same id.
            created_at: UnixTime::ZERO,
            is_immutable: &*config.is_immutable,
            generation: self.0.generation.load(Ordering::Relaxed),
        };
        let snapshots = &self.0.snapshots;
        let mut manifest =
            build_manifest(directory, list_files(directory)?, options, snapshots.digests())?;
        for part in &mut manifest.parts {
            let metadata = directory.join(&part.name).symlink_metadata();
            part.mode =
                metadata.map_err(|cause| StoreError::io("reading a mode", cause))?.mode() & 0o777;
        }

        let snapshot = snapshots.add_built(directory, manifest)?;
        snapshots.retain(self.now());
        Ok(snapshot)
    }

    /// Saves a copy of all files below `source`, which must not change meanwhile.
    ///
    /// # Errors
    ///
    /// See [`save_with`](Self::save_with).
    pub fn save_directory(
        &self,
        info: SnapshotInfo,
        source: impl AsRef<Path>,
    ) -> Result<Snapshot, StoreError> {
        let source = source.as_ref();
        let names = list_files(source)?;
        self.save_with(info, |target| {
            for name in &names {
                let from = source.join(name);
                create_parent(target, name)?;
                if (self.0.config.is_immutable)(name) {
                    link_or_copy(&from, &target.join(name))?;
                } else {
                    self.0.snapshots.check_space(from.symlink_metadata()?.blocks() * 512)?;
                    copy(&from, &target.join(name))?;
                }
            }
            Ok(())
        })
    }

    /// Saves everything that `reader` returns, as one file with this name.
    ///
    /// # Errors
    ///
    /// See [`save_with`](Self::save_with).
    pub fn save_reader(
        &self,
        info: SnapshotInfo,
        name: &str,
        mut reader: impl Read,
    ) -> Result<Snapshot, StoreError> {
        if !is_safe_name(name) {
            return Err(ManifestError::PartName(name.to_owned()).into());
        }
        self.save_with(info, |target| {
            create_parent(target, name)?;
            let mut file = File::create(target.join(name))?;
            while io::copy(&mut reader.by_ref().take(STEP_BYTES), &mut file)? == STEP_BYTES {
                self.0.snapshots.check_space(STEP_BYTES)?;
            }
            Ok(())
        })
    }

    /// Creates the directory `target` with the files of a snapshot, for the state machine to change. Only
    /// its owner may enter it. See [`RestoreMode`] for how the files get there.
    ///
    /// The files are durable when this returns. A crash before that leaves only some, so restore
    /// next to the live state, and then rename.
    ///
    /// # Errors
    ///
    /// `target` exists, the disk fails, or the files would use its reserve. Or the stored snapshot no longer
    /// matches its checksums: it is then quarantined, so that the next offer is pulled again. No error
    /// leaves a new file behind.
    pub fn restore(&self, snapshot: &Snapshot, target: impl AsRef<Path>) -> Result<(), StoreError> {
        let _working = self.begin_work()?;
        let target = target.as_ref();
        let (config, snapshots) = (&self.0.config, &self.0.snapshots);
        let is_move = config.restore == RestoreMode::Move;

        // A download is checked on its way.
        if snapshot.directory().is_some() {
            self.verify(snapshot)?;
        }
        let has_one_link = |name: &str| {
            let metadata =
                snapshot.directory().and_then(|directory| directory.join(name).metadata().ok());
            metadata.is_some_and(|metadata| metadata.nlink() == 1)
        };
        let names = snapshot.manifest().parts.iter().map(|part| part.name.as_str());
        let linked: BTreeSet<&str> = names
            .filter(|name| (config.is_immutable)(name) || (is_move && has_one_link(name)))
            .collect();

        self.0.generation.fetch_add(1, Ordering::Relaxed);
        let restored = snapshots.restore(snapshot, target, |name| linked.contains(name));
        if snapshot.directory().is_none()
            && restored.as_ref().is_err_and(|error| !error.is_disk_full() && !error.is_transient())
        {
            // It quarantines the snapshot if that was the cause.
            self.verify(snapshot)?;
        }
        restored?;

        if is_move && snapshot.directory().is_some() {
            // The state machine must not change files that the store still has.
            let mut moved = linked.iter().filter(|name| !(config.is_immutable)(name));
            let removed = snapshots.remove(snapshot.id()).and_then(|()| {
                let unshared = moved.try_for_each(|name| self.unshare(&target.join(name)));
                unshared.map_err(|cause| StoreError::io("copying a shared file", cause))
            });
            removed.inspect_err(|_| snapshots.remove_building(target))?;
        }
        Ok(())
    }

    /// Replaces a moved file by a copy if a pull has linked it before it left the store.
    fn unshare(&self, file: &Path) -> io::Result<()> {
        let metadata = file.metadata()?;
        if metadata.nlink() == 1 {
            return Ok(());
        }

        let snapshots = &self.0.snapshots;
        snapshots.check_space(metadata.blocks() * 512)?;
        let directory = snapshots.building_directory()?;
        let own = directory.join("copy");
        let replace = || {
            fs::create_dir(&directory)?;
            copy(file, &own)?;
            File::open(&own)?.sync_all()?;
            fs::rename(&own, file)?;
            File::open(file.with_file_name("."))?.sync_all()
        };
        let replaced = replace();
        snapshots.remove_building(&directory);
        replaced
    }

    /// Fails after a shutdown, which otherwise waits until the result is dropped.
    pub(super) fn begin_work(&self) -> Result<TaskTrackerToken, StoreError> {
        let token = self.0.work.token();
        if self.0.stopping.is_cancelled() {
            return Err(StoreError::io(
                "using the store",
                io::Error::other("the transfers have stopped"),
            ));
        }
        Ok(token)
    }
}

fn create_parent(root: &Path, name: &str) -> io::Result<()> {
    match name.rsplit_once('/') {
        Some((parent, _)) => fs::create_dir_all(root.join(parent)),
        None => Ok(()),
    }
}
