//! `file put` and `file get`. Both resume an interrupted transfer when they are run again.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Seek, Write as _};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use futures::TryStreamExt;

use crate::address::{self, Address};
use crate::content::{self, ExpectedDigest};
use crate::context::Context;
use crate::failure::CliError;
use crate::location::{self, Location};
use crate::progress::Progress;
use crate::{object, parse, record_json, text};
use ratoon_api::limits::MIB;
use ratoon_api::objects::PutMode;
use ratoon_api::types::{Action, Condition, Digest, Expiry, Record, Write};
use ratoon_client::{Download, File};

/// A download fsyncs its partial file after this many bytes, and records the offset in the file's name.
const SYNC_BYTES: u64 = 64 * MIB as u64;
const SYNC_PAUSE_MAX: Duration = Duration::from_secs(1);

const PUT_EXAMPLES: &str = "\
The file appears when it is complete. Only content that the cluster lacks is sent, so the same
command resumes an interrupted upload, and a new version costs about the size of its changes.

Examples:
  ratoon file put lab/models v2/weights.bin weights.bin
  ratoon file put lab/dumps today.sql - --ttl 30d < dump.sql
  ratoon file put lab/images base.iso https://example.com/base.iso --digest sha256:9f86...";

const GET_EXAMPLES: &str = "\
The file or object appears when it is complete, and replaces an existing one. The same command
resumes an interrupted download to a local file.

Examples:
  ratoon file get lab/models v2/weights.bin weights.bin
  ratoon file get lab/dumps@-10m today.sql - --length 1KiB";

#[derive(Debug, Args)]
#[command(after_help = PUT_EXAMPLES)]
pub struct PutArguments {
    /// The collection.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    target: Address,
    /// The key of the file, like docs/plan.pdf.
    key: OsString,
    /// A local file, `-` for stdin, or an https, http, s3, gs or az URL.
    #[arg(value_parser = location::readable())]
    source: Location,
    /// Write nothing unless the content has this digest: sha256:HEX or blake3:HEX.
    #[arg(long, value_parser = content::expected_digest)]
    digest: Option<ExpectedDigest>,
    /// MIME type to store with the file.
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    /// Metadata to store with the file; may be repeated.
    #[arg(long, value_name = "NAME=VALUE", value_parser = pair)]
    metadata: Vec<(String, String)>,
    /// Write only if the key does not exist.
    #[arg(long, conflicts_with = "if_version")]
    if_absent: bool,
    /// Write only if the file has this version.
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
    /// Time to live: the file expires this long after the write.
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    ttl: Option<Duration>,
}

#[derive(Debug, Args)]
#[command(after_help = GET_EXAMPLES)]
pub struct GetArguments {
    /// The collection.
    #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::collection_with_revision)]
    pub target: Address,
    /// The key of the file.
    pub key: OsString,
    /// A local file, `-` for stdout, or an s3, gs or az URL.
    #[arg(value_parser = location::writable())]
    pub path: Location,
    /// Skip this many bytes.
    #[arg(long, value_name = "BYTES", value_parser = parse::byte_count)]
    offset: Option<u64>,
    /// Read at most this many bytes.
    #[arg(long, value_name = "BYTES", value_parser = parse::byte_count)]
    length: Option<u64>,
}

impl PutArguments {
    fn condition(&self) -> Condition {
        match self.if_absent {
            true => Condition::Absent,
            false => self.if_version.map_or(Condition::Always, Condition::Version),
        }
    }
}

fn pair(text: &str) -> Result<(String, String), String> {
    text.split_once('=')
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .ok_or("expected NAME=VALUE".to_owned())
}

pub async fn put(context: &Context, arguments: PutArguments) -> Result<(), CliError> {
    let condition = arguments.condition();
    let target = &arguments.target;
    let source = &arguments.source;
    let client = context.client(target)?;
    let key = parse::key(&arguments.key, false)?;
    let content = content::open(context, source, arguments.digest)?;
    let write = Write { condition, ..Write::new(&target.collection, key.clone(), Action::Check) };
    // Fail early: do not upload content for a write that would be rejected.
    client.write([write.clone()]).await?;
    let metadata = match source {
        Location::Local(path) => fs::metadata(path).ok(),
        Location::Url(_) => None,
    };
    let progress = match metadata {
        Some(local) if local.is_file() => Progress::bytes(context.output, "uploading", local.len()),
        _ => Progress::unbounded(context.output, "uploading"),
    };
    let content_type = arguments.content_type.unwrap_or_default();
    let metadata = arguments.metadata.into_iter().collect();
    let client = context.patient(&client);
    let attributes = File { content_type, metadata, ..File::default() };
    let content = content.inspect_ok(move |data| progress.add(data.len() as u64));
    let mut file = client.upload_file(&target.collection.namespace, attributes, content).await?;
    file.modified_unix_ms = client.describe_collection(&target.collection).await?.now_unix_ms;
    let expiry =
        arguments.ttl.map_or(Expiry::Never, |ttl| Expiry::AfterMs(parse::milliseconds(ttl)));
    let version =
        client.write([Write { action: file.put(), ..write }.expires(expiry)]).await?.version;
    let document = record_json::encode_file(&Record { key, version, ..Record::default() }, &file);
    context.output.result(document, &format!("version {version}, {}", text::size(file.size)))
}

/// Writes the content to stdout.
pub async fn print(context: &Context, mut download: Download) -> Result<(), CliError> {
    while let Some(data) = download.next().await? {
        context.output.bytes(&data)?;
    }
    Ok(())
}

pub async fn get(context: &Context, arguments: GetArguments) -> Result<(), CliError> {
    let GetArguments { target, key, path, offset, length } = arguments;
    let client = context.client(&target)?;
    let record = super::find(&client, &target, &key).await?;
    let mut download =
        context.patient(&client).read_file(&target.collection, &record, &target.revision)?;
    let start = offset.unwrap_or(0).min(download.file.size);
    let Range { start, end } =
        start..start.saturating_add(length.unwrap_or(u64::MAX)).min(download.file.size);
    download.seek(start..end);
    let path = match path {
        Location::Local(path) => path,
        Location::Url(url) => {
            copy_to_object(context, &mut download, &url, end - start).await?;
            let shown = format!("wrote {} to {url}", text::size(end - start));
            return context
                .output
                .result(record_json::encode_file(&record, &download.file), &shown);
        }
    };
    if path == Path::new("-") {
        return print(context, download).await;
    }
    if fs::metadata(&path).is_ok_and(|it| !it.is_file()) {
        return Err(CliError::usage(
            format!("{} is not a regular file", path.display()),
            "name a file, or `-` for stdout",
        ));
    }
    let failed = || CliError::file(format!("could not write {}", path.display()));
    let content =
        Digest::of(&[&record.value[..], &start.to_be_bytes(), &end.to_be_bytes()].concat());
    let mut partial = Partial::open(&path, content).map_err(failed())?;
    let progress = Progress::bytes(context.output, "downloading", end - start);
    download.seek(start.saturating_add(partial.bytes)..end);
    while let Some(data) = download.next().await? {
        partial.append(&data).map_err(failed())?;
        progress.set(partial.bytes);
    }
    partial.finish(&path).map_err(failed())?;
    drop(progress);
    let shown = format!("wrote {} to {}", text::size(end - start), path.display());
    context.output.result(record_json::encode_file(&record, &download.file), &shown)
}

async fn copy_to_object(
    context: &Context,
    download: &mut Download,
    url: &str,
    bytes: u64,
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
