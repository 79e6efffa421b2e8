//! Writes the content of a record to a local file or an object. A local file resumes after an
//! interruption.

use std::fs;
use std::io::{self, Seek, Write as _};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::context::Context;
use crate::failure::CliError;
use crate::object;
use crate::progress::Progress;
use ratoon_api::limits::MIB;
use ratoon_api::objects::PutMode;
use ratoon_api::types::{Digest, Record};
use ratoon_client::Download;

/// A download fsyncs its partial file after this many bytes, and records the offset in the file's name.
const SYNC_BYTES: u64 = 64 * MIB as u64;
const SYNC_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Writes a range of the record's content to a file, which appears when it is complete.
pub async fn to_file(
    context: &Context,
    record: &Record,
    download: &mut Download,
    Range { start, end }: Range<u64>,
    path: &Path,
) -> Result<(), CliError> {
    if fs::metadata(path).is_ok_and(|it| !it.is_file()) {
        return Err(CliError::usage(
            format!("{} is not a regular file", path.display()),
            "name a file, or omit --output to write to stdout",
        ));
    }

    let failed = || CliError::file(format!("could not write {}", path.display()));
    let content =
        Digest::of(&[&record.value[..], &start.to_be_bytes(), &end.to_be_bytes()].concat());
    let mut partial = Partial::open(path, content).map_err(failed())?;

    let progress = Progress::bytes(context.output, "downloading", end - start);
    download.seek(start.saturating_add(partial.bytes)..end);
    while let Some(data) = download.next().await? {
        partial.append(&data).map_err(failed())?;
        progress.set(partial.bytes);
    }
    partial.finish(path).map_err(failed())
}

/// Writes the rest of a download, which has this many bytes, to an object.
pub async fn to_object(
    context: &Context,
    download: &mut Download,
    bytes: u64,
    url: &str,
) -> Result<(), CliError> {
    let progress = Progress::bytes(context.output, "copying", bytes);
    let fill = async |writer: &mut object::Writer| {
        while let Some(data) = download.next().await? {
            writer.write(&data).await?;
            progress.add(data.len() as u64);
        }
        Ok(())
    };
    object::write(context, url, PutMode::Overwrite, fill).await
}

/// An unfinished download. Its name encodes the target, the content, and how many bytes are durable.
struct Partial {
    file: fs::File,
    directory: PathBuf,
    prefix: String,
    bytes: u64,
    synced: (u64, Instant),
}

impl Partial {
    /// Opens or resumes the partial download of this content. Removes partial downloads of other
    /// content for the same target.
    fn open(target: &Path, content: Digest) -> io::Result<Partial> {
        let directory =
            std::path::absolute(target)?.parent().map(Path::to_owned).unwrap_or_default();
        let of_target =
            format!(".ratoon-{:?}-", Digest::of(target.file_name().unwrap_or_default().as_bytes()));
        let prefix = format!("{of_target}{content}-");
        let mut bytes = 0;
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            match name.strip_prefix(&prefix).and_then(|it| it.parse().ok()) {
                Some(durable @ 1..) if bytes == 0 && is_own(&entry.metadata()?, durable) => {
                    bytes = durable
                }
                _ if name.starts_with(&of_target) => {
                    fs::File::open(entry.path())?.try_lock().map_err(is_busy)?;
                    fs::remove_file(entry.path())?;
                }
                _ => {}
            }
        }
        let mut file = fs::File::options()
            .write(true)
            .create_new(bytes == 0)
            .mode(0o600)
            .open(directory.join(format!("{prefix}{bytes}")))?;
        file.try_lock().map_err(is_busy)?;
        file.set_len(bytes)?;
        file.seek(io::SeekFrom::End(0))?;
        Ok(Partial { file, directory, prefix, bytes, synced: (bytes, Instant::now()) })
    }

    fn path(&self, bytes: u64) -> PathBuf {
        self.directory.join(format!("{}{bytes}", self.prefix))
    }

    fn append(&mut self, data: &[u8]) -> io::Result<()> {
        self.file.write_all(data)?;
        self.bytes += data.len() as u64;
        if self.bytes >= self.synced.0 + SYNC_BYTES || self.synced.1.elapsed() >= SYNC_PAUSE_MAX {
            self.file.sync_data()?;
            fs::rename(self.path(self.synced.0), self.path(self.bytes))?;
            self.synced = (self.bytes, Instant::now());
        }
        Ok(())
    }

    fn finish(self, target: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(self.path(self.synced.0), target)?;
        fs::File::open(&self.directory)?.sync_all()
    }
}

fn is_own(metadata: &fs::Metadata, bytes: u64) -> bool {
    use std::os::unix::fs::MetadataExt;
    metadata.is_file()
        && metadata.len() >= bytes
        && metadata.uid() == rustix::process::geteuid().as_raw()
}

fn is_busy(_: fs::TryLockError) -> io::Error {
    io::Error::other("another download writes to it")
}
