//! The staging area: snapshots being pulled, and the result of the last pull.
//!
//! A staged snapshot has the files `<id>/manifest` and `<id>/record`, and its parts in
//! `<id>/partial/`. When everything is verified and synced, `partial` is renamed to `parts`, which
//! makes the snapshot durable. A record describes only bytes that were synced before it was
//! written.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use ratoon_snapshot_proto::limits::{
    DISK_RESERVE_BYTES_DEFAULT, MANIFEST_BYTES_MAX, MIB, PULL_RECORD_BYTES_MAX,
    STAGED_FILES_OPEN_MAX,
};
use ratoon_snapshot_proto::manifest::{Manifest, Part, decode_manifest};
use ratoon_snapshot_proto::receiver::StagedSnapshot;
use ratoon_snapshot_proto::record::{
    decode_last_status, decode_pull_record, encode_last_status, encode_pull_record,
};
use ratoon_snapshot_proto::{Digest, PullRecord, SnapshotId, TransferStatus};
use rustix::fs::OFlags;

use super::disk::{MANIFEST_FILE, PARTS_DIRECTORY, check_lengths};
use super::files::{
    FreeBytes, create_directories, create_private_directory, evict_from_page_cache, free_bytes,
    open_part_file, read_bounded, remove_directory, remove_if_there, sum_file, sync_directories,
    sync_directory, sync_files, write_atomically, write_sparse,
};
use crate::failpoints::{self, at};
use crate::logging::{Logger, emit};
use crate::store::{StoreError, StoredManifest};

pub(super) const PARTIAL_DIRECTORY: &str = "partial";
const RECORD_FILE: &str = "record";
const STATUS_FILE: &str = "last-status";
/// A file that may turn out to be a part. Parts are inspected one at a time.
const CANDIDATE_FILE: &str = "candidate";
/// Free space is checked again after this many written bytes.
const SPACE_CHECK_BYTES: u64 = 16 * MIB as u64;
const CACHED_BYTES_MAX_DEFAULT: u64 = 1024 * MIB as u64;

/// The settings of a [`Staging`].
#[derive(Clone)]
pub struct StagingOptions {
    /// Disk space to leave free.
    pub reserve_bytes: u64,
    /// Returns the free bytes of the disk.
    pub free_bytes: FreeBytes,
    /// The size limit for snapshots that stay in the page cache. The received parts of a larger
    /// snapshot leave the cache once they are verified and synced. They would displace everything
    /// else that the machine has cached, and the kernel would keep finding new pages for them.
    pub cached_bytes_max: u64,
}

impl Default for StagingOptions {
    fn default() -> Self {
        StagingOptions {
            reserve_bytes: DISK_RESERVE_BYTES_DEFAULT,
            free_bytes: Arc::new(free_bytes),
            cached_bytes_max: CACHED_BYTES_MAX_DEFAULT,
        }
    }
}

impl std::fmt::Debug for StagingOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StagingOptions")
            .field("reserve_bytes", &self.reserve_bytes)
            .field("cached_bytes_max", &self.cached_bytes_max)
            .finish_non_exhaustive()
    }
}

/// A directory for the snapshots that are being pulled. A pull resumes from it after a crash.
#[derive(Clone, Debug)]
pub struct Staging {
    lock: Option<Arc<File>>,
    root: PathBuf,
    options: StagingOptions,
    logger: Logger,
}

/// An open staged snapshot.
#[derive(Debug)]
pub struct StagedPull {
    pub(super) id: SnapshotId,
    pub(super) manifest: Arc<Manifest>,
    directory: PathBuf,
    options: StagingOptions,
    files: Mutex<OpenFiles>,
    /// Whether files were created in the directory of parts since its last sync.
    has_new_names: AtomicBool,
    /// Checked parts, which leave the page cache after the next sync; None if the snapshot is small.
    to_evict: Option<Mutex<Vec<u32>>>,
    /// Bytes that may be written before free space is checked again.
    allowance: AtomicU64,
    /// Whether the snapshot was removed. `persist` and `remove` run on different threads, and each
    /// holds this lock until it returns.
    removed: Mutex<bool>,
}

#[derive(Default, Debug)]
struct OpenFiles {
    by_part: BTreeMap<u32, Arc<File>>,
}

impl Staging {
    /// Opens the staging area; creates its directory if it does not exist.
    pub fn open(
        root: &Path,
        options: StagingOptions,
        logger: impl Into<Logger>,
    ) -> Result<Self, StoreError> {
        create_private_directory(root)
            .map_err(|cause| StoreError::io(format!("opening {}", root.display()), cause))?;
        Ok(Staging { lock: None, root: root.to_owned(), options, logger: logger.into() })
    }

    /// Locks the directory against other users, until the last clone is dropped.
    pub fn lock(mut self) -> Result<Self, StoreError> {
        let failed = |cause| StoreError::io(format!("locking {}", self.root.display()), cause);
        let directory = File::open(&self.root).map_err(failed)?;
        match directory.try_lock() {
            Ok(()) => self.lock = Some(Arc::new(directory)),
            Err(TryLockError::WouldBlock) => return Err(StoreError::Locked(self.root)),
            Err(TryLockError::Error(cause)) => return Err(failed(cause)),
        }
        Ok(self)
    }

    /// Releases the lock for all clones. They must not be used any more.
    pub fn unlock(&self) -> io::Result<()> {
        self.lock.as_deref().map_or(Ok(()), File::unlock)
    }

    pub(super) fn options(&self) -> &StagingOptions {
        &self.options
    }

    /// Staged snapshots that a pull may resume, the best one first.
    pub fn found(&self) -> Vec<StagedSnapshot> {
        let mut found: Vec<StagedSnapshot> =
            self.ids().into_iter().filter_map(|id| self.find(id)).collect();
        found.sort_by_key(|staged| std::cmp::Reverse(staged.priority()));
        found
    }

    fn find(&self, id: SnapshotId) -> Option<StagedSnapshot> {
        let directory = self.directory(id);
        let record = read_record(&directory).unwrap_or_else(|problem| {
            // Without a record the source is unknown. The bytes are kept for its next offer.
            emit!(self.logger, Warn, "the record of a staged snapshot cannot be used",
                "snapshot" => id, "problem" => problem);
            None
        });
        let record = record.filter(|record| record.reference.id == id)?;
        // If the manifest cannot be read, the receiver requests it again.
        let encoded = read_bounded(&directory.join(MANIFEST_FILE), MANIFEST_BYTES_MAX as u64).ok();
        let manifest = encoded.as_ref().and_then(|bytes| decode_manifest(id, bytes).ok());
        let parts = directory.join(PARTS_DIRECTORY);
        let durable = manifest.as_ref().is_some_and(|manifest| check_parts(&parts, manifest));
        let manifest = if manifest.is_some() { encoded.map(Bytes::from) } else { None };
        Some(StagedSnapshot { record, manifest, durable })
    }

    /// Result of the last pull, if one was saved and is readable.
    pub fn last_status(&self) -> Option<TransferStatus> {
        let bytes =
            read_bounded(&self.root.join(STATUS_FILE), PULL_RECORD_BYTES_MAX as u64).ok()?;
        decode_last_status(&bytes).ok()
    }

    /// Replaces the result of the last pull.
    pub fn save_status(&self, status: &TransferStatus) -> Result<(), StoreError> {
        let content = encode_last_status(status);
        write_atomically(&self.root.join(STATUS_FILE), &content, at!("staging.status.staged"))?;
        failpoints::point(at!("staging.status.written"));
        Ok(())
    }

    /// Fails if writing this many bytes would use the disk reserve.
    pub fn check_space(&self, bytes: u64) -> Result<(), StoreError> {
        self.options.free_space(&self.root, bytes).map(|_| ())
    }

    /// Creates the directory of a snapshot, or opens it and returns its record.
    pub fn begin(
        &self,
        id: SnapshotId,
        encoded: &[u8],
        manifest: Arc<Manifest>,
    ) -> Result<(StagedPull, Option<PullRecord>), StoreError> {
        assert_eq!(Digest::of(encoded), id, "a manifest is staged under its own digest");

        // Somebody may have deleted it to make room.
        create_private_directory(&self.root)
            .map_err(|cause| StoreError::io("staging a snapshot", cause))?;
        self.check_space(encoded.len() as u64)?;

        let directory = self.directory(id);
        let partial = directory.join(PARTIAL_DIRECTORY);
        let attempt = || -> io::Result<()> {
            fs::create_dir_all(&directory)?;
            let done = directory.join(PARTS_DIRECTORY);
            if fs::symlink_metadata(&done).is_ok() {
                // The snapshot was durable but unusable, so every part is verified again.
                fs::rename(&done, &partial)?;
                failpoints::fail(at!("staging.reopened"))?;
            }
            create_directories(&partial, &manifest)?;
            sync_directory(&directory)?;
            sync_directory(&self.root)?;
            failpoints::fail(at!("staging.opened"))
        };
        let failed = |cause| StoreError::io(format!("making {}", directory.display()), cause);
        attempt().map_err(failed)?;

        let path = directory.join(MANIFEST_FILE);
        write_atomically(&path, encoded, at!("staging.manifest.staged"))?;
        failpoints::point(at!("staging.manifest.written"));

        let record = read_record(&directory).unwrap_or_else(|problem| {
            emit!(self.logger, Warn, "a staged snapshot has no usable record; verifying its files",
                "snapshot" => id, "problem" => problem);
            None
        });
        Ok((self.staged(id, manifest), record))
    }

    fn staged(&self, id: SnapshotId, manifest: Arc<Manifest>) -> StagedPull {
        let is_large = manifest.total_bytes() > self.options.cached_bytes_max;
        StagedPull {
            id,
            manifest,
            directory: self.directory(id),
            options: self.options.clone(),
            files: Mutex::new(OpenFiles::default()),
            has_new_names: AtomicBool::new(false),
            to_evict: is_large.then(Mutex::default),
            allowance: AtomicU64::new(0),
            removed: Mutex::new(false),
        }
    }

    /// Directory of a durable snapshot's parts.
    pub fn durable_parts(&self, id: SnapshotId) -> PathBuf {
        self.directory(id).join(PARTS_DIRECTORY)
    }

    /// Reads the manifest of a staged snapshot. Fails if it is not the one with this id.
    pub fn durable_manifest(&self, id: SnapshotId) -> Result<StoredManifest, StoreError> {
        let path = self.directory(id).join(MANIFEST_FILE);
        let encoded = read_bounded(&path, MANIFEST_BYTES_MAX as u64)
            .map_err(|cause| StoreError::io(format!("reading {}", path.display()), cause))?;
        StoredManifest::decode(id, encoded.into())
    }

    /// Removes a staged snapshot that is not open.
    pub fn remove(&self, id: SnapshotId) -> Result<(), StoreError> {
        remove_staged(&self.directory(id))
    }

    /// Removes all staged snapshots, except those in `keep`.
    pub fn remove_others(&self, keep: &[SnapshotId]) -> Result<(), StoreError> {
        self.ids().into_iter().filter(|id| !keep.contains(id)).try_for_each(|id| self.remove(id))
    }

    /// The directory of a staged snapshot's files. They may be incomplete, and are not verified.
    pub(super) fn files_of(&self, id: SnapshotId) -> PathBuf {
        let durable = self.durable_parts(id);
        if durable.exists() { durable } else { self.directory(id).join(PARTIAL_DIRECTORY) }
    }

    fn directory(&self, id: SnapshotId) -> PathBuf {
        self.root.join(id.to_string())
    }

    /// The snapshots of which something is staged.
    pub fn ids(&self) -> Vec<SnapshotId> {
        let Ok(entries) = fs::read_dir(&self.root) else { return Vec::new() };
        let names = entries.filter_map(Result::ok).map(|entry| entry.file_name());
        let mut ids: Vec<SnapshotId> =
            names.filter_map(|name| name.to_string_lossy().parse().ok()).collect();
        ids.sort_unstable();
        ids
    }
}

impl StagingOptions {
    /// Returns the free bytes above the reserve; fails if they are fewer than `needed`.
    pub(super) fn free_space(&self, path: &Path, needed: u64) -> Result<u64, StoreError> {
        let free = (self.free_bytes)(path)
            .map_err(|cause| StoreError::io("measuring free space", cause))?
            .saturating_sub(self.reserve_bytes);
        if free < needed {
            return Err(StoreError::DiskFull { needed, free });
        }
        Ok(free)
    }
}

/// Verifies the digests of a durable snapshot's parts. Reads all of them, because nothing reads
/// them again before they become live state.
fn check_parts(parts: &Path, manifest: &Manifest) -> bool {
    check_lengths(parts, manifest).is_ok()
        && manifest.parts.iter().all(|part| {
            let sums = open_part_file(&parts.join(&part.name))
                .and_then(|file| sum_file(&file, manifest.chunk_bytes));
            sums.is_ok_and(|sums| sums.digest == part.digest)
        })
}

fn remove_staged(directory: &Path) -> Result<(), StoreError> {
    failpoints::point(at!("staging.removal.begun"));
    remove_directory(directory)?;
    failpoints::point(at!("staging.removal.done"));
    Ok(())
}

fn read_record(directory: &Path) -> Result<Option<PullRecord>, String> {
    match read_bounded(&directory.join(RECORD_FILE), PULL_RECORD_BYTES_MAX as u64) {
        Ok(bytes) => decode_pull_record(&bytes).map(Some).map_err(|error| error.to_string()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.to_string()),
    }
}

impl StagedPull {
    /// Writes bytes of a part in place. A file that is hard-linked to another snapshot is replaced
    /// first.
    pub fn write(&self, part: u32, offset: u64, bytes: &[u8]) -> Result<(), StoreError> {
        let known = &self.manifest.parts[part as usize];
        assert!(offset + bytes.len() as u64 <= known.bytes, "a write past part {}", known.name);
        self.reserve_space(bytes.len() as u64)?;
        let attempt = || {
            failpoints::fail(at!("staging.write.begun"))?;
            write_sparse(&*self.file(part)?, offset, bytes)
        };
        attempt().map_err(|cause| self.failed("writing", part, cause))?;
        failpoints::point(at!("staging.write.done"));
        Ok(())
    }

    /// The manifest of the snapshot.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// What the manifest says about a part.
    pub fn part(&self, part: u32) -> &Part {
        &self.manifest.parts[part as usize]
    }

    fn reserve_space(&self, bytes: u64) -> Result<(), StoreError> {
        let left = self.allowance.load(Ordering::Relaxed);
        if left >= bytes {
            self.allowance.store(left - bytes, Ordering::Relaxed);
            return Ok(());
        }
        let free_space = self.options.free_space(&self.directory, bytes)?;
        self.allowance.store((free_space - bytes).min(SPACE_CHECK_BYTES), Ordering::Relaxed);
        Ok(())
    }

    /// Opens the file of a part for writing.
    pub(super) fn file(&self, part: u32) -> io::Result<Arc<File>> {
        let mut files = self.lock_files();
        if let Some(file) = files.by_part.get(&part) {
            return Ok(Arc::clone(file));
        }
        let path = self.path(part);
        match fs::symlink_metadata(&path) {
            Ok(metadata) if metadata.nlink() > 1 => fs::remove_file(&path)?,
            _ => {}
        }
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .custom_flags(OFlags::NOFOLLOW.bits() as i32)
            .open(&path)?;
        self.has_new_names.store(true, Ordering::Relaxed);
        if files.by_part.len() >= STAGED_FILES_OPEN_MAX {
            files.by_part.pop_first();
        }
        let file = Arc::new(file);
        files.by_part.insert(part, Arc::clone(&file));
        Ok(file)
    }

    pub(super) fn path(&self, part: u32) -> PathBuf {
        self.partial().join(&self.manifest.parts[part as usize].name)
    }

    pub(super) fn candidate_path(&self) -> PathBuf {
        self.directory.join(CANDIDATE_FILE)
    }

    fn partial(&self) -> PathBuf {
        self.directory.join(PARTIAL_DIRECTORY)
    }

    /// Removes the file of a part if it exists.
    pub(super) fn remove_part(&self, part: u32) -> io::Result<()> {
        self.lock_files().by_part.remove(&part);
        remove_if_there(&self.path(part))
    }

    pub(super) fn failed(&self, attempted: &str, part: u32, cause: io::Error) -> StoreError {
        let name = &self.manifest.parts[part as usize].name;
        StoreError::io(format!("{attempted} part {name} of {}", self.id), cause)
    }

    pub(super) fn note_new_name(&self) {
        self.has_new_names.store(true, Ordering::Relaxed);
    }

    /// Notes that a part was read for the last time, so that it can leave the page cache.
    pub(super) fn note_checked(&self, part: u32) {
        if let Some(parts) = &self.to_evict {
            parts.lock().push(part);
        }
    }

    fn evict_checked(&self) {
        let Some(parts) = &self.to_evict else { return };
        let parts = std::mem::take(&mut *parts.lock());
        for part in parts {
            // The part may have been discarded, and a page that stays does no harm.
            let _advised = evict_from_page_cache(&self.path(part));
        }
    }

    /// Syncs parts, then replaces the record. Does nothing if the snapshot was removed.
    pub fn persist(&self, parts: &[u32], record: &PullRecord) -> Result<(), StoreError> {
        let names: Vec<&str> =
            parts.iter().map(|part| self.manifest.parts[*part as usize].name.as_str()).collect();
        let removed = self.lock_removed();
        if *removed {
            return Ok(());
        }
        let partial = self.partial();
        let attempt = || -> io::Result<()> {
            failpoints::fail(at!("staging.sync.begun"))?;
            sync_files(&partial, &names)?;
            if self.has_new_names.swap(false, Ordering::Relaxed) {
                sync_directories(&partial, &self.manifest)?;
            }
            failpoints::fail(at!("staging.sync.done"))
        };
        attempt().map_err(|cause| StoreError::io(format!("syncing {}", self.id), cause))?;
        self.evict_checked();
        let path = self.directory.join(RECORD_FILE);
        write_atomically(&path, &encode_pull_record(record), at!("staging.record.staged"))?;
        failpoints::point(at!("staging.record.written"));
        Ok(())
    }

    /// Syncs everything and publishes the parts.
    pub fn finish(&self, record: &PullRecord) -> Result<(), StoreError> {
        let all: Vec<u32> = (0..self.manifest.parts.len() as u32).collect();
        self.note_new_name();
        self.persist(&all, record)?;
        let publish = || -> io::Result<()> {
            failpoints::fail(at!("staging.finish.begun"))?;
            fs::rename(self.partial(), self.directory.join(PARTS_DIRECTORY))?;
            failpoints::fail(at!("staging.published"))?;
            sync_directory(&self.directory)
        };
        publish().map_err(|cause| StoreError::io(format!("publishing {}", self.id), cause))
    }

    /// Removes all its files.
    pub fn remove(&self) -> Result<(), StoreError> {
        let mut removed = self.lock_removed();
        *removed = true;
        self.lock_files().by_part.clear();
        remove_staged(&self.directory)
    }

    fn lock_files(&self) -> MutexGuard<'_, OpenFiles> {
        self.files.lock()
    }

    fn lock_removed(&self) -> MutexGuard<'_, bool> {
        self.removed.lock()
    }
}
