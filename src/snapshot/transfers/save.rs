//! Turns a state into a stored snapshot, and back.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::Transfers;
use super::verify::verify_or_quarantine;
use crate::manifest::{ManifestError, is_safe_name};
use crate::store::{BuildOptions, build_manifest, copy, link_or_copy, link_parts, list_files};
use crate::{Index, Snapshot, SnapshotStore, StoreError, Term};

/// What a snapshot says about itself, besides its files. The Raft adapters make it for you.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SnapshotInfo {
    /// The state contains all entries up to this index, and none after.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// Anything that the receiver needs, such as the membership. At most 64 KiB.
    pub metadata: Bytes,
}

/// These methods read and write every byte, and block. In async code, use `spawn_blocking`.
///
/// A snapshot is a set of named files. As in Git, empty directories are not kept; nor are
/// permissions and times.
impl Transfers {
    /// Saves the files that `write` creates at the path that it gets, without a copy.
    ///
    /// The path is an empty directory. The snapshot is durable when this returns.
    ///
    /// # Errors
    ///
    /// `write` fails, the files would use the disk reserve, or the directory has a symbolic link, a special file or an
    /// [unsafe name](crate::manifest::is_safe_name). Nothing is stored then.
    pub fn save_with(
        &self,
        info: SnapshotInfo,
        write: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<Snapshot, StoreError> {
        let directory = self.store().building_directory()?;
        let written = fs::create_dir(&directory).and_then(|()| write(&directory));
        let saved = written
            .map_err(|cause| StoreError::io("writing a snapshot", cause))
            .and_then(|()| self.store().check_reserve())
            .and_then(|()| self.add(&directory, info));
        if saved.is_err() {
            self.store().remove_building(&directory);
        }
        saved
    }

    fn add(&self, directory: &Path, info: SnapshotInfo) -> Result<Snapshot, StoreError> {
        let config = &self.0.config;
        let now = self.0.clock.now();
        let options = BuildOptions {
            cluster: config.cluster,
            index: info.index,
            term: info.term,
            metadata: info.metadata,
            chunk_bytes: config.chunk_bytes,
            created_at: now.unix,
            is_immutable: config.is_immutable,
            generation: self.0.generation.load(Ordering::Relaxed),
        };
        let store = self.store();
        let manifest = build_manifest(directory, list_files(directory)?, options, store.digests())?;
        let snapshot = store.add_built(directory, &manifest)?;
        store.retain(now.instant);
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
                let put = if (self.0.config.is_immutable)(name) { link_or_copy } else { copy };
                create_parent(target, name)?;
                put(&source.join(name), &target.join(name))?;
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
            io::copy(&mut reader, &mut File::create(target.join(name))?).map(drop)
        })
    }

    /// Creates the directory `target` with the files of a snapshot, for the state machine to change.
    ///
    /// The files are durable when this returns. A crash before that leaves only some, so restore
    /// next to the live state, and then rename.
    ///
    /// # Errors
    ///
    /// `target` exists, the disk fails or is full, or the stored snapshot no longer matches its
    /// checksums. It is then quarantined, so that the next offer is pulled again.
    pub fn restore(&self, snapshot: &Snapshot, target: impl AsRef<Path>) -> Result<(), StoreError> {
        let target = target.as_ref();
        verify_or_quarantine(self.store(), snapshot.id())?;

        fs::create_dir(target)
            .map_err(|cause| StoreError::io(format!("creating {}", target.display()), cause))?;
        self.0.generation.fetch_add(1, Ordering::Relaxed);
        link_parts(snapshot.directory(), snapshot.manifest(), target, self.0.config.is_immutable)
    }
}

fn create_parent(root: &Path, name: &str) -> io::Result<()> {
    match name.rsplit_once('/') {
        Some((parent, _)) => fs::create_dir_all(root.join(parent)),
        None => Ok(()),
    }
}
