//! One file of JSON or CSV: decompressed, and without a byte order mark.
//!
//! An import reads its input twice, so stdin and pipes are first copied: to memory, or if they are large,
//! to a temporary file.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::failure::CliError;

/// A copy smaller than this stays in memory, so that a small import needs no directory for
/// temporary files.
pub const SMALL_BYTES_MAX: usize = 1 << 20;
/// Bytes at the beginning of a file from which its format is detected. Also the size of the read
/// buffers.
const HEAD_BYTES: usize = 1 << 16;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

pub type Input = Box<dyn BufRead + Send>;

#[derive(Clone, Debug)]
pub struct Source {
    path: PathBuf,
    /// A copy of stdin or of a pipe.
    copy: Option<Spool>,
}

#[derive(Clone, Debug)]
enum Spool {
    Memory(Arc<[u8]>),
    File(Arc<File>),
}

/// Shows whether a file has changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileState {
    file: (u64, u64),
    size: u64,
    time: (i64, i64),
}

/// Names the source in messages.
impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if is_stdin(&self.path) { f.write_str("stdin") } else { self.path.display().fmt(f) }
    }
}

pub fn is_stdin(path: &Path) -> bool {
    path == Path::new("-")
}

impl Source {
    pub fn new(path: &Path) -> Result<Source, CliError> {
        let mut source = Source { path: path.to_owned(), copy: None };
        if let Some(stream) = source.stream().map_err(|cause| source.unreadable(cause))? {
            source.copy = Some(source.spool(stream)?);
        }
        Ok(source)
    }

    /// Whether it is empty, but has the name of a compressed file.
    pub fn is_empty_archive(&self) -> bool {
        let is_archive = self.path.extension().is_some_and(|it| it == "gz" || it == "zst");
        is_archive && self.copy.is_none() && self.path.metadata().is_ok_and(|file| file.len() == 0)
    }

    /// Opens the source if it is stdin or a pipe. Returns `None` for a file, which can be read
    /// twice.
    fn stream(&self) -> io::Result<Option<Box<dyn Read>>> {
        if is_stdin(&self.path) {
            return Ok(Some(Box::new(io::stdin().lock())));
        }
        if self.path.metadata()?.file_type().is_fifo() {
            return Ok(Some(Box::new(File::open(&self.path)?)));
        }
        Ok(None)
    }

    /// Copies a stream to memory or to a temporary file. It reads and writes in separate steps, so
    /// that an error names the side that has failed.
    fn spool(&self, mut stream: impl Read) -> Result<Spool, CliError> {
        let mut next_piece = || -> Result<Vec<u8>, CliError> {
            let mut piece = Vec::new();
            let read = stream.by_ref().take(SMALL_BYTES_MAX as u64).read_to_end(&mut piece);
            read.map(|_| piece).map_err(|cause| self.unreadable(cause))
        };
        let mut piece = next_piece()?;
        if piece.len() < SMALL_BYTES_MAX {
            return Ok(Spool::Memory(piece.into()));
        }
        let mut file = tempfile::tempfile().map_err(CliError::temporary)?;
        while !piece.is_empty() {
            file.write_all(&piece).map_err(CliError::temporary)?;
            piece = next_piece()?;
        }
        Ok(Spool::File(Arc::new(file)))
    }

    fn unreadable(&self, cause: io::Error) -> CliError {
        CliError::file(format!("could not read {self}"))(cause)
    }

    /// The file's identity, size and modification time, which change when somebody writes or
    /// replaces it. `None` for a copy of a stream.
    pub fn state(&self) -> Option<FileState> {
        if self.copy.is_some() {
            return None;
        }
        let metadata = self.path.metadata().ok()?;
        let size = metadata.len();
        let time = (metadata.mtime(), metadata.mtime_nsec());
        Some(FileState { file: (metadata.dev(), metadata.ino()), size, time })
    }

    /// Opens the source; returns its beginning, too. Only one reader may be open at a time.
    pub fn open(&self) -> io::Result<(Vec<u8>, Input)> {
        let mut input = match &self.copy {
            None => buffered(File::open(&self.path)?),
            Some(Spool::Memory(bytes)) => buffered(Cursor::new(bytes.clone())),
            Some(Spool::File(copy)) => {
                // The file offset is shared with earlier readers, which are done.
                let mut copy = copy.try_clone()?;
                copy.rewind()?;
                buffered(copy)
            }
        };
        let start = input.fill_buf()?;
        if start.starts_with(b"\x1f\x8b") {
            input = buffered(flate2::bufread::MultiGzDecoder::new(input));
        } else if start.starts_with(b"\x28\xb5\x2f\xfd") {
            input = buffered(zstd::Decoder::with_buffer(input)?);
        }
        let mut head = Vec::new();
        input.by_ref().take(HEAD_BYTES as u64).read_to_end(&mut head)?;
        if head.starts_with(BYTE_ORDER_MARK) {
            head.drain(..BYTE_ORDER_MARK.len());
        }
        Ok((head.clone(), Box::new(Cursor::new(head).chain(input))))
    }
}

fn buffered(input: impl Read + Send + 'static) -> Input {
    Box::new(BufReader::with_capacity(HEAD_BYTES, input))
}

/// Names a format that an import does not read, with what to do; None if it may be text.
pub fn foreign_format(head: &[u8]) -> Option<(&'static str, &'static str)> {
    const UNPACK: &str = "unpack it first; gzip and zstd are unpacked by the import itself";
    const CONVERT: &str = "convert it to JSON lines or CSV first";
    const ENCODING: &str = "convert it: iconv -f UTF-16 -t UTF-8 FILE | ratoon import - ...";
    const MAGIC: [(&[u8], &str, &str); 12] = [
        (b"PK\x03\x04", "a ZIP archive or an office document", "unpack it, or save it as CSV"),
        (b"\xfd7zXZ\0", "compressed with xz", UNPACK),
        (b"BZh", "compressed with bzip2", UNPACK),
        (b"\x04\x22\x4d\x18", "compressed with lz4", UNPACK),
        (b"7z\xbc\xaf\x27\x1c", "a 7z archive", UNPACK),
        (b"\xff\xfe", "UTF-16 text", ENCODING),
        (b"\xfe\xff", "UTF-16 text", ENCODING),
        (b"PAR1", "a Parquet file", CONVERT),
        (b"Obj\x01", "an Avro file", CONVERT),
        (b"SQLite format 3\0", "an SQLite database", CONVERT),
        (b"%PDF", "a PDF document", CONVERT),
        (b"---", "YAML", CONVERT),
    ];
    let known = MAGIC.iter().find(|(magic, ..)| head.starts_with(magic));
    if let Some((_, what, hint)) = known {
        return Some((what, hint));
    }
    if head.get(257..262) == Some(b"ustar") {
        return Some(("a tar archive", "unpack it, then import the directory"));
    }
    if head.trim_ascii_start().starts_with(b"<") {
        return Some(("XML or HTML", CONVERT));
    }
    head.contains(&0).then_some(("binary data", CONVERT))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn content(bytes: &[u8]) -> io::Result<String> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f");
        std::fs::write(&path, bytes).unwrap();
        let (_, mut input) = Source::new(&path).unwrap().open()?;
        let mut text = String::new();
        input.read_to_string(&mut text)?;
        Ok(text)
    }

    fn gzip(text: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(text).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn compressed_files_and_byte_order_marks_are_recognized_by_content() {
        let text = "line\n".repeat(100_000);
        let with_mark = [BYTE_ORDER_MARK, text.as_bytes()].concat();
        // Compressed files can be concatenated.
        let twice = text.repeat(2);
        let zstd = |bytes: &[u8]| zstd::encode_all(bytes, 1).unwrap();
        assert_eq!(content(&with_mark).unwrap(), text);
        assert_eq!(content(&gzip(&with_mark)).unwrap(), text);
        assert_eq!(content(&gzip(text.as_bytes()).repeat(2)).unwrap(), twice);
        assert_eq!(content(&zstd(text.as_bytes()).repeat(2)).unwrap(), twice);
        assert_eq!(content(b"").unwrap(), "");
    }

    #[test]
    fn a_truncated_compressed_file_is_an_error() {
        let whole = gzip("line\n".repeat(1000).as_bytes());
        assert!(content(&whole[..whole.len() - 9]).is_err());
        let whole = zstd::encode_all(&b"line\n"[..], 1).unwrap();
        assert!(content(&whole[..whole.len() - 2]).is_err());
    }

    #[test]
    fn a_pipe_can_be_read_twice() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pipe");
        let made = std::process::Command::new("mkfifo").arg(&path).status().unwrap();
        assert!(made.success());
        let writer = std::thread::spawn({
            let path = path.clone();
            move || std::fs::write(path, "text").unwrap()
        });
        let source = Source::new(&path).unwrap();
        writer.join().unwrap();
        for _ in 0..2 {
            assert_eq!(source.open().unwrap().0, b"text");
        }
    }

    #[test]
    fn a_stream_is_copied_whole_to_memory_or_to_a_file() {
        let stdin = Source { path: "-".into(), copy: None };
        for size in [0, SMALL_BYTES_MAX - 1, SMALL_BYTES_MAX, 2 * SMALL_BYTES_MAX + 1] {
            let bytes: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
            let spool = stdin.spool(&bytes[..]).unwrap();
            assert_eq!(matches!(spool, Spool::Memory(_)), size < SMALL_BYTES_MAX);
            let source = Source { copy: Some(spool), ..stdin.clone() };
            for _ in 0..2 {
                let mut read = Vec::new();
                source.open().unwrap().1.read_to_end(&mut read).unwrap();
                assert!(read == bytes, "{size} bytes");
            }
        }
    }

    #[test]
    fn foreign_formats_are_named() {
        let mut tar = vec![b'a'; 600];
        tar[257..262].copy_from_slice(b"ustar");
        let cases: [(&[u8], &str); 6] = [
            (b"PK\x03\x04...", "ZIP"),
            (b"BZh9", "bzip2"),
            (b"\xff\xfe{\0", "UTF-16"),
            (b"\n<?xml?>", "XML"),
            (b"{\0\"\0", "binary"),
            (&tar, "tar"),
        ];
        for (head, expected) in cases {
            assert!(foreign_format(head).unwrap().0.contains(expected), "{expected}");
        }
        for text in ["", "{}", "[", "id,name", "-1;x"] {
            assert_eq!(foreign_format(text.as_bytes()), None);
        }
    }
}
