//! Crash-safe file operations: files are synced, renamed, and then their directory is synced.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::fs::OFlags;
use rustix::io::{pread, retry_on_intr};

use ratoon_core::fault::{self, Point};
use ratoon_core::manifest::Manifest;
use ratoon_core::snapshots::{FileIdentity, PartReader, StoreError, Sums};
use ratoon_core::types::Digest;

/// Files synced one by one; above this number, one sync of the file system is faster.
const FILES_SYNCED_SINGLY_MAX: usize = 64;

/// Returns the free bytes of the disk that contains a path; replaced in tests.
pub type FreeBytes = Arc<dyn Fn(&Path) -> io::Result<u64> + Send + Sync>;

/// Replaces a file atomically: readers see either the old or the new content. The failpoint
/// `staged` fires before the rename.
pub(super) fn write_atomically(
    path: &Path,
    content: &[u8],
    staged: Point,
) -> Result<(), StoreError> {
    let temporary = path.with_extension("tmp");
    let attempt = || -> io::Result<()> {
        let mut file = File::create(&temporary)?;
        file.write_all(content)?;
        file.sync_all()?;
        drop(file);
        fault::fail(staged)?;
        fs::rename(&temporary, path)?;
        sync_directory_of(path)
    };
    attempt().map_err(|cause| StoreError::io(format!("writing {}", path.display()), cause))
}

/// Reads a file of at most `bytes_max`; a longer one is rejected before it is read.
pub(super) fn read_bounded(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let file = open_part_file(path)?;
    let length = file.metadata()?.len();
    if length > bytes_max {
        let problem = format!("{length} bytes are over the limit of {bytes_max}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
    }
    let mut content = Vec::with_capacity(length as usize);
    file.take(bytes_max).read_to_end(&mut content)?;
    Ok(content)
}

/// Identifies a version of a state file, so that its digest can be reused.
pub(super) fn identify(generation: u64, metadata: &Metadata) -> FileIdentity {
    let changed_ns =
        i128::from(metadata.mtime()) * 1_000_000_000 + i128::from(metadata.mtime_nsec());
    FileIdentity { generation, bytes: metadata.len(), inode: metadata.ino(), changed_ns }
}

/// Syncs a directory, so that its entries are durable.
pub(super) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn sync_directory_of(path: &Path) -> io::Result<()> {
    sync_directory(path.parent().expect("the path of a file has a parent"))
}

/// Syncs files that are on one file system. Many files are synced with a single `syncfs`.
pub(super) fn sync_files(directory: &Path, names: &[&str]) -> io::Result<()> {
    if names.len() > FILES_SYNCED_SINGLY_MAX && sync_file_system(directory)? {
        return Ok(());
    }
    for name in names {
        open_part_file(&directory.join(name))?.sync_all()?;
    }
    Ok(())
}

#[cfg(target_os = "linux")]
fn sync_file_system(directory: &Path) -> io::Result<bool> {
    rustix::fs::syncfs(File::open(directory)?)?;
    Ok(true)
}

#[cfg(not(target_os = "linux"))]
fn sync_file_system(_directory: &Path) -> io::Result<bool> {
    Ok(false)
}

/// Drops the pages of a file that are written to the disk.
#[cfg(target_os = "linux")]
pub(super) fn evict_from_page_cache(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::fadvise(open_part_file(path)?, 0, None, rustix::fs::Advice::DontNeed)?)
}

#[cfg(not(target_os = "linux"))]
pub(super) fn evict_from_page_cache(_path: &Path) -> io::Result<()> {
    Ok(())
}

/// Opens a file for reading; symbolic links are refused.
pub(super) fn open_part_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(OFlags::NOFOLLOW.bits() as i32).open(path)
}

/// Removes a directory tree. Succeeds if it does not exist.
pub(super) fn remove_directory(path: &Path) -> Result<(), StoreError> {
    match fs::remove_dir_all(path) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
            Err(StoreError::io(format!("removing {}", path.display()), cause))
        }
        _ => Ok(()),
    }
}

/// Renames a damaged file or directory, without overwriting earlier damaged ones. Returns the new
/// path.
pub(super) fn move_aside(path: &Path) -> io::Result<PathBuf> {
    fault::fail(Point::SnapshotAsideBegun)?;
    let name = path
        .file_name()
        .expect("a quarantined path has a file name")
        .to_string_lossy()
        .into_owned();
    for number in 0_u32.. {
        let target = path.with_file_name(format!("damaged-{number}-{name}"));
        if fs::symlink_metadata(&target).is_err() {
            fs::rename(path, &target)?;
            fault::fail(Point::SnapshotAsideMoved)?;
            sync_directory_of(path)?;
            return Ok(target);
        }
    }
    unreachable!("some number is free")
}

/// Reads a file once; returns its length, its digest, and the CRC32C of each chunk.
pub(super) fn sum_file(file: &File, chunk_bytes: u32) -> io::Result<Sums> {
    let mut sums = Sums { bytes: 0, digest: Digest([0; 32]), chunk_crc32c: Vec::new() };
    let mut hasher = blake3::Hasher::new();
    let mut buffer = vec![0; chunk_bytes as usize];
    loop {
        let filled = fill(file, sums.bytes, &mut buffer)?;
        if filled == 0 {
            break;
        }
        hasher.update(&buffer[..filled]);
        sums.chunk_crc32c.push(crc32c::crc32c(&buffer[..filled]));
        sums.bytes += filled as u64;
        if filled < buffer.len() {
            break;
        }
    }
    sums.digest = Digest(*hasher.finalize().as_bytes());
    Ok(sums)
}

/// Reads from `offset` until the buffer is full or the file ends.
pub(super) fn fill(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match FileExt::read_at(file, &mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

pub(super) struct PartFile(pub File);

impl PartReader for PartFile {
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        // The standard library reads only into initialized memory, which costs a pass over all bytes.
        let mut content = Vec::with_capacity(length);
        while content.len() < length {
            let at = offset + content.len() as u64;
            if retry_on_intr(|| pread(&self.0, spare_capacity(&mut content), at))? == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the part is too short"));
            }
        }
        content.truncate(length);
        Ok(content.into())
    }
}

/// Installs every part of a snapshot in an existing directory, which will become the live state.
/// SST files are immutable and therefore linked; the few small others are copied, because RocksDB
/// appends to them. Existing files of the same names are replaced. Durable when this returns.
pub fn link_parts(parts: &Path, manifest: &Manifest, target: &Path) -> Result<(), StoreError> {
    let attempt = |name: &str| -> io::Result<()> {
        let from = parts.join(name);
        let to = target.join(name);
        match fs::remove_file(&to) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        if name.ends_with(".sst") { link_or_copy(&from, &to) } else { copy(&from, &to) }?;
        fault::fail(Point::PreparePartLinked)
    };
    for part in &manifest.parts {
        attempt(&part.name).map_err(|cause| {
            let attempted = format!("linking {} into {}", part.name, target.display());
            StoreError::io(attempted, cause)
        })?;
    }
    let sync = || -> io::Result<()> {
        // The source of a linked SST was already synced.
        let copied: Vec<&str> = manifest
            .parts
            .iter()
            .map(|part| part.name.as_str())
            .filter(|name| !name.ends_with(".sst"))
            .collect();
        sync_files(target, &copied)?;
        sync_directory(target)?;
        sync_directory_of(target)?;
        fault::fail(Point::PrepareLinked)
    };
    sync().map_err(|cause| StoreError::io(format!("syncing {}", target.display()), cause))
}

/// Links a file. If the file system does not support links, copies and syncs it.
pub(super) fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(error),
        Err(_) => {
            copy(from, to)?;
            open_part_file(to)?.sync_all()
        }
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = open_part_file(from)?;
    let mut target = OpenOptions::new().write(true).create_new(true).open(to)?;
    io::copy(&mut source, &mut target).map(|_| ())
}
