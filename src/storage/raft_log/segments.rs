//! The open segment files of a Raft log, and reads of their entries.
//!
//! A segment only grows, and stays open after it is deleted. So readers need no lock against the
//! writer. A segment from before the node started is indexed when it is first read.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use ratoon_model::limits::{MIB, RAFT_SEGMENT_BYTES_MAX};
use ratoon_model::log::LogEntry;
use ratoon_model::storage::StorageError;
use ratoon_model::types::{Index, Term};

use super::format::{
    Frame, HEADER_FRAME_BYTES, Marks, Scan, SegmentName, WriteHeader, decode_frame, encode_write,
    is_header,
};

/// One read of a file takes about this much, or one larger entry.
const BLOCK_BYTES_MAX: u64 = MIB as u64;

pub struct Segment {
    pub name: SegmentName,
    pub path: PathBuf,
    pub file: File,
    /// The length of its complete writes.
    bytes: AtomicU64,
    /// The offset of its last write in this run; at first 0.
    last_write_at: AtomicU64,
    /// Whether a write has found the file truncated. It has its full length again afterwards.
    has_hole: AtomicBool,
    marks: Mutex<Option<Marks>>,
}

impl Segment {
    pub fn open(directory: &Path, name: SegmentName) -> Result<Segment, StorageError> {
        Segment::with(OpenOptions::new().read(true).write(true), directory, name, None)
    }

    /// Creates an empty segment. Its name is not durable yet.
    pub fn create(directory: &Path, name: SegmentName) -> Result<Segment, StorageError> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        Segment::with(&options, directory, name, Some(Marks::default()))
    }

    fn with(
        options: &OpenOptions,
        directory: &Path,
        name: SegmentName,
        marks: Option<Marks>,
    ) -> Result<Segment, StorageError> {
        let path = directory.join(name.to_string());
        let opened = options.open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (bytes, file) = opened.map_err(StorageError::io_at("opening", &path))?;
        Ok(Segment {
            name,
            path,
            file,
            bytes: bytes.into(),
            last_write_at: 0.into(),
            has_hole: false.into(),
            marks: Mutex::new(marks),
        })
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    pub fn last_write_at(&self) -> u64 {
        self.last_write_at.load(Ordering::Acquire)
    }

    /// Appends a write, but does not sync it. After an error, the file is as it was.
    pub fn append(&self, header: &WriteHeader, entries: &[&LogEntry]) -> Result<u64, StorageError> {
        let begin = self.bytes();
        if self.file.metadata().is_ok_and(|file| file.len() < begin) {
            self.has_hole.store(true, Ordering::Release);
        }

        let (bytes, offsets) = encode_write(self.name, begin, header, entries);
        if let Err(error) = self.file.write_all_at(&bytes, begin) {
            self.file.set_len(begin).map_err(|error| self.failed(error))?;
            return Err(StorageError::io_at("writing", &self.path)(error));
        }

        self.with_marks(|marks| {
            entries
                .iter()
                .zip(offsets)
                .for_each(|(entry, offset)| marks.push(entry.index, entry.term, offset));
            self.bytes.store(begin + bytes.len() as u64, Ordering::Release);
        })?;
        self.last_write_at.store(begin, Ordering::Release);
        Ok(bytes.len() as u64)
    }

    /// An error after which the content of the file is unknown, so that it must not be retried.
    pub fn failed(&self, error: io::Error) -> StorageError {
        StorageError::Failed {
            attempted: format!("writing {}", self.path.display()),
            cause: error.to_string(),
        }
    }

    /// Reads and checks the whole segment.
    pub fn scan(&self) -> Result<Scan, StorageError> {
        let length = self.bytes();
        if length > RAFT_SEGMENT_BYTES_MAX {
            return Err(self.corrupt(format!("{length} bytes exceed the limit")));
        }
        let bytes = self.read(0..length)?;
        let mut scan = Scan::of(self.name, &bytes);
        if (bytes.len() as u64) < length {
            scan.damaged_at.get_or_insert(bytes.len());
        }
        Ok(scan)
    }

    /// Spares the first read its own scan. Call it only before the segment is in use.
    pub fn set_marks(&self, marks: Marks) {
        *self.marks.lock() = Some(marks);
    }

    fn with_marks<T>(&self, take: impl FnOnce(&mut Marks) -> T) -> Result<T, StorageError> {
        let mut known = self.marks.lock();
        let marks = match known.take() {
            Some(marks) => marks,
            None => self.scan()?.marks,
        };
        Ok(take(known.insert(marks)))
    }

    /// Reads what the file has of a range.
    pub fn read(&self, range: Range<u64>) -> Result<Bytes, StorageError> {
        let read = || {
            let end = range.end.min(self.file.metadata()?.len());
            let mut bytes = vec![0; end.saturating_sub(range.start) as usize];
            self.file.read_exact_at(&mut bytes, range.start).map(|()| bytes.into())
        };
        read().map_err(|error| match error.raw_os_error() {
            // A disk reports a bad sector in this way.
            Some(code) if code == rustix::io::Errno::IO.raw_os_error() => self.corrupt(error),
            _ => StorageError::io_at("reading", &self.path)(error),
        })
    }

    /// Reads the first of these entries, and some of the others.
    fn read_block(
        &self,
        wanted: Range<Index>,
        bytes_max: u64,
    ) -> Result<Vec<LogEntry>, StorageError> {
        let unreadable = || self.corrupt(format!("entry {} is unreadable", wanted.start));
        let block =
            self.with_marks(|marks| marks.block(&wanted, bytes_max.min(BLOCK_BYTES_MAX)))?;
        let (mut offset, end) = block.ok_or_else(unreadable)?;
        let mut bytes = self.read(offset..end.unwrap_or(self.bytes()))?;

        let mut entries = Vec::new();
        let mut next = wanted.start;
        while next < wanted.end
            && let Some((frame, length)) = decode_frame(self.name, offset, &bytes)
        {
            let framed = bytes.split_to(length);
            offset += length as u64;
            if let Frame::Entry { index, term, data } = frame
                && index == next
            {
                entries.push(LogEntry { index, term, bytes: framed.slice(data) });
                next += 1;
            }
        }
        if entries.is_empty() { Err(unreadable()) } else { Ok(entries) }
    }

    /// Whether its path still leads to the open file, and that has a write at this offset.
    pub fn is_in_place(&self, write_at: u64) -> Result<bool, StorageError> {
        let bytes = self.bytes();
        let open = self.file.metadata().map_err(StorageError::io_at("reading", &self.path))?;
        let is_named = match fs::metadata(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            named => named.map_err(StorageError::io_at("reading", &self.path))?.ino() == open.ino(),
        };
        let header = self.read(write_at..write_at + HEADER_FRAME_BYTES as u64)?;
        let is_whole = open.len() >= bytes && !self.has_hole.load(Ordering::Acquire);
        Ok(is_named && is_whole && is_header(self.name, write_at, &header))
    }

    pub fn corrupt(&self, cause: impl ToString) -> StorageError {
        StorageError::corrupt(format!("reading the Raft log's {}", self.path.display()), cause)
    }
}

/// Segments with consecutive numbers, the oldest first. There is at least one.
#[derive(Clone)]
pub struct Segments(pub Arc<[Arc<Segment>]>);

impl Segments {
    /// The names of the segments in a directory, sorted.
    pub fn names(directory: &Path) -> Result<Vec<SegmentName>, StorageError> {
        let entries =
            match fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                entries => entries.map_err(StorageError::io_at("listing", directory))?,
            };
        let names =
            entries.iter().filter_map(|entry| SegmentName::parse(entry.file_name().to_str()?));
        let mut names = Vec::from_iter(names);
        names.sort_unstable();
        Ok(names)
    }

    pub fn newest(&self) -> &Arc<Segment> {
        self.0.last().expect("a log has a segment")
    }

    /// The position of the segment with an entry, and the index at which a later one takes over.
    pub fn locate(&self, index: Index) -> Option<(usize, Index)> {
        let position = self.0.iter().rposition(|segment| segment.name.first <= index)?;
        let later = self.0[position + 1..].iter().map(|segment| segment.name.first);
        Some((position, later.min().unwrap_or(Index::MAX)))
    }

    fn require(&self, index: Index) -> Result<(&Segment, Index), StorageError> {
        let missing =
            || StorageError::corrupt("reading the Raft log", format!("entry {index} is missing"));
        let (position, end) = self.locate(index).ok_or_else(missing)?;
        Ok((&self.0[position], end))
    }

    pub fn term(&self, index: Index) -> Result<Term, StorageError> {
        let (segment, _) = self.require(index)?;
        let term = segment.with_marks(|marks| marks.term(index))?;
        term.ok_or_else(|| segment.corrupt(format!("entry {index} is unreadable")))
    }

    /// Reads the first of these entries, and those that follow in a block of about `bytes_max`.
    pub fn read_block(
        &self,
        wanted: Range<Index>,
        bytes_max: u64,
    ) -> Result<Vec<LogEntry>, StorageError> {
        let (segment, end) = self.require(wanted.start)?;
        segment.read_block(wanted.start..wanted.end.min(end), bytes_max)
    }

    /// About how many bytes the entries from an index on take.
    pub fn bytes_from(&self, index: Index) -> u64 {
        let Some((position, _)) = self.locate(index) else { return 0 };
        let block = self.0[position]
            .marks
            .lock()
            .as_ref()
            .and_then(|marks| marks.block(&(index..index), 0));
        let all: u64 = self.0[position..].iter().map(|segment| segment.bytes()).sum();
        all - block.map_or(0, |(begin, _)| begin)
    }
}
