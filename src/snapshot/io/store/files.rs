//! Crash-safe file operations: files are synced, renamed, and then their directory is synced.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use ratoon_snapshot_proto::Digest;
use ratoon_snapshot_proto::manifest::{Manifest, Sums};
use ratoon_snapshot_proto::reuse::Ranges;
use rustix::buffer::spare_capacity;
use rustix::fs::OFlags;
use rustix::io::{pread, retry_on_intr};

use crate::failpoints::{self, at};
use crate::store::digest_cache::FileIdentity;
use crate::store::{PartReader, StoreError};

/// The maximum number of files that are synced one by one. For more files, one sync of the file
/// system is faster.
const FILES_SYNCED_SINGLY_MAX: usize = 64;

/// The unit in which file systems have holes.
const HOLE_BYTES: u64 = 4_096;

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

/// Creates a directory that only its owner may enter, unless it exists. Its files may be secret.
pub(super) fn create_private_directory(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    DirBuilder::new().recursive(true).mode(0o700).create(path)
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

/// Renames a corrupt file or directory, without overwriting earlier corrupt files.
pub(super) fn move_aside(path: &Path) -> io::Result<()> {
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
            return sync_directory_of(path);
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
    is_immutable: impl Fn(&str) -> bool,
) -> Result<(), StoreError> {
    create_directories(target, manifest)
        .map_err(|cause| StoreError::io(format!("creating {}", target.display()), cause))?;
    for name in manifest.parts.iter().map(|part| part.name.as_str()) {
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

    // The source of a hard link was already synced.
    sync_copies(target, manifest, |name| !is_immutable(name))
        .and_then(|()| failpoints::fail(at!("prepare.linked")))
        .map_err(|cause| StoreError::io(format!("syncing {}", target.display()), cause))
}

/// Makes a new directory with the parts of a snapshot durable.
pub(super) fn sync_copies(
    target: &Path,
    manifest: &Manifest,
    is_copy: impl Fn(&str) -> bool,
) -> io::Result<()> {
    let names = manifest.parts.iter().map(|part| part.name.as_str());
    sync_files(target, &Vec::from_iter(names.filter(|name| is_copy(name))))?;
    sync_directories(target, manifest)?;
    sync_directory_of(target)
}

pub(super) fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Hard-links a file. If the file system does not support hard links, copies and syncs it.
pub fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(error),
        Err(_) => {
            copy(from, to)?;
            open_part_file(to)?.sync_all()
        }
    }
}

/// Copies a file to a new name, with its mode and its holes.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = open_part_file(from)?;
    let metadata = source.metadata()?;
    let mut target = OpenOptions::new().write(true).create_new(true).mode(0o600).open(to)?;
    for data in data_of(&source)?.iter() {
        source.seek(SeekFrom::Start(data.start))?;
        target.seek(SeekFrom::Start(data.start))?;
        io::copy(&mut (&source).take(data.end - data.start), &mut target)?;
    }
    target.set_len(metadata.len())?;
    target.set_permissions(Permissions::from_mode(metadata.mode() & 0o777))
}

/// The bytes of a file that are not holes.
pub(super) fn data_of(file: &File) -> io::Result<Ranges> {
    use rustix::fs::{SeekFrom, seek};

    let mut data = Vec::new();
    let mut end = 0;
    loop {
        let start = match seek(file, SeekFrom::Data(end)) {
            Ok(start) => start,
            Err(rustix::io::Errno::NXIO) => return Ok(data.into_iter().collect()),
            // The file system knows no holes.
            Err(_) => return Ok((0..file.metadata()?.len()).into()),
        };
        end = seek(file, SeekFrom::Hole(start))?;
        data.push(start..end);
    }
}

/// Writes at an offset, but leaves a hole where both the bytes and the file have zeros.
pub(super) fn write_sparse(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    let head = (offset.next_multiple_of(HOLE_BYTES) - offset).min(bytes.len() as u64);
    let (head, rest) = bytes.split_at(head as usize);
    let blocks = std::iter::once(head).chain(rest.chunks(HOLE_BYTES as usize));
    let blocks: Vec<_> = blocks.map(|block| (is_zero(block), block.len())).collect();

    let mut done = 0;
    for run in blocks.chunk_by(|a, b| a.0 == b.0) {
        let content = &bytes[done..][..run.iter().map(|(_, length)| length).sum()];
        let at = offset + done as u64;
        done += content.len();

        if run[0].0 {
            let mut present = vec![0; content.len()];
            let filled = fill(file, at, &mut present)?;
            if filled < present.len() {
                file.set_len(at + present.len() as u64)?;
            }
            if is_zero(&present) {
                continue;
            }
        }
        file.write_all_at(content, at)?;
    }
    Ok(())
}
