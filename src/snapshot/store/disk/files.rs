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

use crate::Digest;
use crate::failpoints::{self, at};
use crate::manifest::Manifest;
use crate::store::digest_cache::FileIdentity;
use crate::store::{PartReader, StoreError, Sums};

/// The maximum number of files that are synced one by one. For more files, one sync of the file
/// system is faster.
const FILES_SYNCED_SINGLY_MAX: usize = 64;

/// Returns the free bytes of the disk that contains a path; replaced in tests.
pub type FreeBytes = Arc<dyn Fn(&Path) -> io::Result<u64> + Send + Sync>;

pub(super) fn free_bytes(path: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(path)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Replaces a file atomically: readers see either the old or the new content. The failpoint
/// `staged` fires before the rename.
pub(super) fn write_atomically(
    path: &Path,
    content: &[u8],
    staged: &'static str,
) -> Result<(), StoreError> {
    let temporary = path.with_extension("tmp");
    let attempt = || -> io::Result<()> {
        let mut file = File::create(&temporary)?;
        file.write_all(content)?;
        file.sync_all()?;
        drop(file);
        failpoints::fail(staged)?;
        fs::rename(&temporary, path)?;
        sync_directory_of(path)
    };
    attempt().map_err(|cause| StoreError::io(format!("writing {}", path.display()), cause))
}

/// Reads a file of at most `bytes_max`; a longer file is rejected before it is read.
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

/// Creates `root`, and the directories of all parts below it.
pub(super) fn create_directories(root: &Path, manifest: &Manifest) -> io::Result<()> {
    fs::create_dir_all(root)?;
    manifest.directories().into_iter().try_for_each(|name| fs::create_dir_all(root.join(name)))
}

/// Makes the names of all parts durable.
pub(super) fn sync_directories(root: &Path, manifest: &Manifest) -> io::Result<()> {
    sync_files(root, &Vec::from_iter(manifest.directories()))?;
    sync_directory(root)
}

fn sync_directory_of(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => sync_directory(parent),
        _ => sync_directory(Path::new(".")),
    }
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

/// Renames a corrupt file or directory, without overwriting earlier corrupt files. Returns the new
/// path.
pub(super) fn move_aside(path: &Path) -> io::Result<PathBuf> {
    failpoints::fail(at!("snapshot.aside.begun"))?;
    let name = path
        .file_name()
        .expect("a quarantined path has a file name")
        .to_string_lossy()
        .into_owned();
    for number in 0_u32.. {
        let target = path.with_file_name(format!("corrupt-{number}-{name}"));
        if fs::symlink_metadata(&target).is_err() {
            fs::rename(path, &target)?;
            failpoints::fail(at!("snapshot.aside.moved"))?;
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
    // Zeroing a whole chunk buffer would take longer than reading a small file.
    let mut buffer = vec![0; u64::from(chunk_bytes).min(file.metadata()?.len() + 1) as usize];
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

/// Puts the files of a snapshot, which are in `parts`, into `target`. It hard-links the immutable
/// files, copies the others, and replaces files of the same names. The files are durable when this
/// returns.
pub fn link_parts(
    parts: &Path,
    manifest: &Manifest,
    target: &Path,
    is_immutable: fn(&str) -> bool,
) -> Result<(), StoreError> {
    create_directories(target, manifest)
        .map_err(|cause| StoreError::io(format!("creating {}", target.display()), cause))?;
    let names = manifest.parts.iter().map(|part| part.name.as_str());
    for name in names.clone() {
        let attempt = || -> io::Result<()> {
            remove_if_there(&target.join(name))?;
            let put = if is_immutable(name) { link_or_copy } else { copy };
            put(&parts.join(name), &target.join(name))?;
            failpoints::fail(at!("prepare.part.linked"))
        };
        attempt().map_err(|cause| {
            StoreError::io(format!("linking {name} into {}", target.display()), cause)
        })?;
    }
    let sync = || -> io::Result<()> {
        // The source of a hard link was already synced.
        let copied: Vec<&str> = names.filter(|name| !is_immutable(name)).collect();
        sync_files(target, &copied)?;
        sync_directories(target, manifest)?;
        sync_directory_of(target)?;
        failpoints::fail(at!("prepare.linked"))
    };
    sync().map_err(|cause| StoreError::io(format!("syncing {}", target.display()), cause))
}

pub(super) fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Hard-links a file. If the file system does not support hard links, copies and syncs it.
pub(crate) fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(error),
        Err(_) => {
            copy(from, to)?;
            open_part_file(to)?.sync_all()
        }
    }
}

pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = open_part_file(from)?;
    let mut target = OpenOptions::new().write(true).create_new(true).open(to)?;
    io::copy(&mut source, &mut target).map(|_| ())
}
