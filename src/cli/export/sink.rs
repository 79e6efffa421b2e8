//! Export targets: a directory tree, one file of lines, or stdout.

use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use super::columns::Columns;
use super::path::PathChecker;
use super::tree::{Content, TreeWriter, check_root, has_size};
use crate::export_marks::Marker;
use crate::failure::CliError;
use crate::format::Format;
use crate::output::{ContentWriter, output_error};
use crate::{file_lines, record_json, text};
use ratoon_api::diff::directory_of_marker;
use ratoon_api::types::{Code, Record};
use ratoon_client::Download;
use tokio_util::sync::CancellationToken;

/// The download of a file record's content, and the token that cancels it.
pub struct RemoteFile(pub Download, pub CancellationToken);

impl Content for RemoteFile {
    fn is_at(&self, path: &Path) -> bool {
        let digest = |file| Ok(blake3::Hasher::new().update_reader(file)?.finalize());
        has_size(path, self.0.file.size)
            && File::open(path)
                .and_then(digest)
                .is_ok_and(|it| self.0.file.blake3 == it.as_bytes()[..])
    }

    fn write_to(mut self, file: &mut File) -> io::Result<()> {
        loop {
            match tokio::runtime::Handle::current()
                .block_on(self.1.run_until_cancelled(self.0.next()))
            {
                Some(Ok(Some(data))) => file.write_all(&data)?,
                Some(Ok(None)) => return Ok(()),
                Some(Err(it)) if matches!(it.code, Code::Corrupt | Code::ChunkMissing) => {
                    return Err(io::Error::other(it));
                }
                Some(Err(failure)) => return Err(io::Error::other(CliError::from(failure))),
                None => return Err(io::Error::other(CliError::defect("the export was stopped"))),
            }
        }
    }
}

impl RemoteFile {
    /// The next lines of the file's content in the format jsonl. It blocks.
    fn next_lines(&mut self) -> Result<Option<Vec<u8>>, CliError> {
        let reading = self.1.run_until_cancelled(self.0.next_chunks());
        let chunks = tokio::runtime::Handle::current().block_on(reading);
        let chunks = chunks.ok_or_else(|| CliError::defect("the export was stopped"))??;
        Ok(chunks.map(|chunks| file_lines::encode(&chunks)))
    }
}

pub enum Sink {
    Tree(TreeWriter, PathChecker),
    Lines(Output, Format, Columns, Marker),
}

pub enum Output {
    /// A temporary file that is renamed to the path when it is complete.
    File(BufWriter<NamedTempFile>, PathBuf),
    Stdout(BufWriter<ContentWriter<io::Stdout>>),
    /// A pipe or a device, which must not be replaced by a file.
    Stream(BufWriter<File>),
}

/// Whether the path is a pipe or a device, which can be written to but not replaced.
fn is_stream(path: &Path) -> bool {
    let is_other = |metadata: fs::Metadata| !metadata.is_file() && !metadata.is_dir();
    fs::metadata(path).is_ok_and(is_other)
}

pub fn is_stdout(path: &Path) -> bool {
    path == Path::new("-")
}

/// Whether an export to this path writes temporary files, which it must remove after a signal.
pub fn has_temporary_files(path: &Path) -> bool {
    !is_stdout(path) && !is_stream(path)
}

/// Rejects an existing target unless `force` is set. Changes nothing.
pub fn check(path: &Path, format: Format, force: bool) -> Result<(), CliError> {
    match format {
        Format::Tree if is_stdout(path) => Err(CliError::usage(
            "a tree cannot be written to stdout",
            "name a directory, or add --format jsonl",
        )),
        Format::Tree => check_root(path, force),
        _ if is_stdout(path) || is_stream(path) => Ok(()),
        _ if fs::symlink_metadata(path).is_err() => Ok(()),
        _ if force && !path.is_dir() => Ok(()),
        _ => Err(CliError::refused(
            "target_exists",
            format!("{} exists", path.display()),
            "name another file, or add --force to replace a file",
        )),
    }
}

fn directory_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    }
}

impl Sink {
    /// `columns` is empty unless the format is CSV.
    pub fn open(path: &Path, format: Format, columns: Columns) -> Result<Self, CliError> {
        if format == Format::Tree {
            return Ok(Sink::Tree(TreeWriter::create(path)?, PathChecker::below(path)?));
        }

        let mut output = Output::open(path)?;
        output.write(&columns.header())?;
        Ok(Sink::Lines(output, format, columns, Marker::of(format)))
    }

    /// Writes one record; returns false if the target already had it, or if `finish` will list it
    /// as missing. Records must be passed in key order.
    pub fn write(&mut self, record: &Record, file: Option<RemoteFile>) -> Result<bool, CliError> {
        match self {
            Sink::Tree(tree, checker) => {
                if let Err(problem) = checker.check(&record.key) {
                    // The key was written after all keys were checked.
                    tree.skip(&record.key, problem);
                    return Ok(false);
                }

                if let Some(directory) = directory_of_marker(&record.key) {
                    if record.content_bytes() > 0 {
                        tree.skip(&record.key, "ends with a slash, but has content");
                        return Ok(false);
                    }
                    tree.create_directory(directory)?;
                    return Ok(true);
                }

                match file {
                    Some(file) => tree.write(&record.key, file),
                    None => tree.write(&record.key, &record.value),
                }
            }
            Sink::Lines(output, format, columns, marker) => {
                let line = line(record, *format, columns)?;
                if let Some(mut file) = file {
                    while let Some(content) = file.next_lines()? {
                        output.write(&marker.mark(content))?;
                    }
                }
                output.write(&marker.mark(line))?;
                Ok(true)
            }
        }
    }

    /// Makes the export durable, and renames a file to its final name.
    pub fn finish(self) -> Result<(), CliError> {
        match self {
            Sink::Tree(tree, _) => tree.finish(),
            Sink::Lines(mut output, .., marker) => {
                output.write(&marker.end())?;
                output.finish()
            }
        }
    }
}

impl Output {
    fn open(path: &Path) -> Result<Self, CliError> {
        if is_stdout(path) {
            return Ok(Output::Stdout(BufWriter::new(ContentWriter::stdout())));
        }
        if is_stream(path) {
            let stream = File::options().write(true).open(path);
            let stream =
                stream.map_err(CliError::file(format!("could not open {}", path.display())))?;
            return Ok(Output::Stream(BufWriter::new(stream)));
        }
        let file = tempfile::Builder::new()
            .prefix(".ratoon-")
            .permissions(Permissions::from_mode(0o600))
            .tempfile_in(directory_of(path))
            .map_err(CliError::file(format!("could not create {}", path.display())))?;
        Ok(Output::File(BufWriter::new(file), path.to_owned()))
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        match self {
            Output::File(file, path) => file
                .write_all(bytes)
                .map_err(CliError::file(format_args!("could not write {}", path.display()))),
            Output::Stream(stream) => stream.write_all(bytes).map_err(stream_failed()),
            Output::Stdout(stdout) => stdout.write_all(bytes).map_err(output_error),
        }
    }

    fn finish(self) -> Result<(), CliError> {
        match self {
            Output::Stream(mut stream) => stream.flush().map_err(stream_failed()),
            Output::Stdout(mut stdout) => stdout.flush().map_err(output_error),
            Output::File(file, path) => {
                let failed = || CliError::file(format!("could not write {}", path.display()));
                let file = file.into_inner().map_err(|error| failed()(error.into_error()))?;
                file.as_file().sync_all().map_err(failed())?;
                file.persist(&path).map_err(|error| failed()(error.error))?;
                let directory = File::open(directory_of(&path)).map_err(failed())?;
                directory.sync_all().map_err(failed())
            }
        }
    }
}

fn stream_failed() -> impl FnOnce(io::Error) -> CliError {
    CliError::file("could not write to the pipe or device")
}

/// Encodes a record as one line.
pub fn line(record: &Record, format: Format, columns: &Columns) -> Result<Vec<u8>, CliError> {
    if format != Format::Jsonl && record.file().is_some() {
        let message = format!(
            "{} is a file, whose content does not fit into a line",
            text::escape(&record.key)
        );
        return Err(CliError::refused(
            "not_a_line",
            message,
            "the formats jsonl and tree support files",
        ));
    }

    let mut line = match format {
        Format::Csv => return columns.row(record),
        Format::Jsonl => record_json::encode(record, true).to_string().into_bytes(),
        Format::Lines | Format::Tree => {
            let problem = if record.value.contains(&b'\n') {
                "has a newline in its value"
            } else if record.value.trim_ascii().is_empty() {
                "has a blank value"
            } else {
                ""
            };
            if !problem.is_empty() {
                return Err(CliError::refused(
                    "not_a_line",
                    format!(
                        "the record {} {problem}, so it cannot be one line",
                        text::escape(&record.key)
                    ),
                    "--format jsonl supports any value",
                ));
            }
            record.value.to_vec()
        }
    };

    line.push(b'\n');
    Ok(line)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn record(key: &'static str, value: &'static str) -> Record {
        Record { key: key.into(), value: value.into(), version: 3, ..Record::default() }
    }

    #[test]
    fn a_file_appears_under_its_name_only_when_it_is_complete() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("out");
        let mut open = Sink::open(&path, Format::Lines, Columns::default()).unwrap();
        open.write(&record("a", "{1}"), None).unwrap();
        drop(open);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0, "no temporary file remains");

        let mut open = Sink::open(&path, Format::Lines, Columns::default()).unwrap();
        open.write(&record("a", "{1}"), None).unwrap();
        open.write(&record("b", "{2}\r"), None).unwrap();
        assert!(!path.exists());
        open.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"{1}\n{2}\r\n");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn existing_targets_are_replaced_only_with_force() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("out");
        fs::write(&path, "old").unwrap();
        assert_eq!(check(&path, Format::Jsonl, false).unwrap_err().code, "target_exists");
        check(&path, Format::Jsonl, true).unwrap();
        assert!(check(directory.path(), Format::Jsonl, true).is_err());
        assert!(check(Path::new("-"), Format::Tree, true).is_err());
        check(Path::new("-"), Format::Lines, false).unwrap();
    }

    #[test]
    fn values_that_are_not_lines_are_refused_with_their_key() {
        for value in ["a\nb", "", " \t"] {
            let error = line(&record("k", value), Format::Lines, &Columns::default()).unwrap_err();
            assert_eq!((error.exit, error.code), (3, "not_a_line"));
        }
        let json = line(&record("k", "a\nb"), Format::Jsonl, &Columns::default()).unwrap();
        let expected =
            r#"{"content_type":"","key":"k","value":"a\nb","value_bytes":3,"version":3}"#;
        assert_eq!(json, format!("{expected}\n").into_bytes());
    }

    #[test]
    fn an_unsafe_key_does_not_stop_an_export_that_has_already_started() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("out");
        let mut open = Sink::open(&root, Format::Tree, Columns::default()).unwrap();
        open.write(&record("a", "1"), None).unwrap();
        assert!(!open.write(&record("a/b", "1"), None).unwrap());
        assert!(open.write(&record("b", "1"), None).unwrap());
        let error = open.finish().unwrap_err();
        assert!(error.exit == 6 && error.message.contains("a/b (is below"), "{error}");
    }
}
