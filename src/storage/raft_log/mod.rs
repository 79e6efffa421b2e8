//! The Raft log on disk: a sequence of segment files, each of which is written once.
//!
//! The Raft log is the write-ahead log of the node: a write is durable when the call returns.
//! There is one writer at a time, which does not block readers. After a failed write, all further
//! writes fail: it is unknown what reached the disk, and a failed fsync must not be retried. So a
//! write waits until the disk has enough space for it.
//!
//! | file | job |
//! |---|---|
//! | `format.rs` | the bytes of a segment |
//! | `segments.rs` | appends to segments, and reads entries |
//! | `check.rs` | finds the end of the log at a start |
//! | `replace.rs` | replaces a corrupt log |

mod check;
mod format;
pub mod replace;
mod segments;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use check::TORN_FILE;
use format::{SegmentName, WriteHeader};
use parking_lot::{Mutex, MutexGuard, RwLock};
use ratoon_api::fault::{self, Point};
use ratoon_model::kv::StoreFault;
use ratoon_model::limits::MIB;
use ratoon_model::log::{HardState, LogEntry, LogError, LogStart, LogStore, LogWrite};
use ratoon_model::log_bounds::LogBounds;
use ratoon_model::storage::{LogStorage, StorageError};
use ratoon_model::types::{Index, Term};
use segments::{Segment, Segments};

use super::witness::Witness;
use super::{Options, Shared, durable_file, free_bytes};

/// The space that a write leaves free, for small files and the file system's own records.
const SPACE_SPARE_BYTES: u64 = MIB as u64;
/// A compaction into the newest segment ends it if it has this size, so that its space is freed soon.
const COMPACTED_SEGMENT_BYTES_MIN: u64 = MIB as u64;
/// A check of the files waits this long for a write to complete.
const WRITER_PATIENCE: Duration = Duration::from_millis(500);

/// An open Raft log. Clones share it; each clone can read, and one at a time can write.
#[derive(Clone)]
pub struct RaftLog {
    inner: Arc<Inner>,
}

struct Inner {
    directory: PathBuf,
    shared: Shared,
    segment_bytes: u64,
    /// What is durable. Updated under `writer` after a write; readers do not wait for the writer.
    content: RwLock<(LogBounds, Segments)>,
    writer: Mutex<Writer>,
    syncs: AtomicU64,
    bytes: AtomicU64,
    /// The first corruption that a read has hit.
    corruption: OnceLock<String>,
    /// The last write that a check of the files has seen: the number of its segment, and its offset.
    checked_write: Mutex<(u64, u64)>,
}

struct Writer {
    witness: Witness,
    sequence: u64,
    /// The first error; all later writes fail.
    failed: Option<String>,
}

/// One write to the log.
struct Change<'a> {
    attempted: &'static str,
    /// The failpoint that fires before it.
    begun: Point,
    /// The last entries of the log after it.
    entries: &'a [&'a LogEntry],
    after: LogBounds,
    needs_new_segment: bool,
}

impl RaftLog {
    /// Creates a log without entries that starts after `start`. `directory` must not exist; it
    /// appears only when the log in it is complete.
    pub fn create(
        directory: &Path,
        shared: &Shared,
        options: &Options,
        start: LogStart,
        hard_state: HardState,
    ) -> Result<RaftLog, StorageError> {
        if directory.exists() {
            return Err(StorageError::Exists { path: directory.to_owned() });
        }
        let unfinished = directory.with_extension("creating");
        durable_file::remove_directory(&unfinished)?;
        fault::fail(Point::LogCreationBegun)
            .and_then(|()| fs::create_dir_all(&unfinished))
            .map_err(StorageError::io_at("creating the Raft log in", &unfinished))?;

        let header = WriteHeader {
            sequence: 1,
            first: start.index + 1,
            bounds: LogBounds::empty(start, hard_state),
        };
        let name = SegmentName { number: 1, first: header.first, log_id: rand::random() };
        let segment = Segment::create(&unfinished, name)?;
        segment.append(&header, &[])?;
        segment.file.sync_all().map_err(StorageError::io_at("syncing", &segment.path))?;

        // The outer copy of the witness has the same name for both directories.
        Witness::create(&unfinished, &name.log_id.to_le_bytes(), header.sequence)?;
        fault::point(Point::LogCreationWritten);
        durable_file::rename(&unfinished, directory)?;
        fault::point(Point::LogCreationNamed);
        Self::open(directory, shared, options).map(|(log, _)| log)
    }

    /// Opens the log in `directory` and returns it with its hard state. Fails with `Missing` if it
    /// was never created, and with `Corrupt` if synced data is corrupt. A torn write is cut off.
    pub fn open(
        directory: &Path,
        shared: &Shared,
        options: &Options,
    ) -> Result<(RaftLog, HardState), StorageError> {
        let (segments, WriteHeader { sequence, bounds, .. }) =
            check::open_segments(directory, shared.logger())?;
        let witness =
            Witness::create(directory, &segments.newest().name.log_id.to_le_bytes(), sequence)?;
        let inner = Inner {
            directory: directory.to_owned(),
            shared: shared.clone(),
            segment_bytes: options.log_segment_bytes as u64,
            content: RwLock::new((bounds, segments)),
            writer: Mutex::new(Writer { witness, sequence, failed: None }),
            syncs: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            corruption: OnceLock::new(),
            checked_write: Mutex::default(),
        };

        // Reading the first entry's term also finds its offset, which the size depends on.
        let log = RaftLog { inner: Arc::new(inner) };
        if bounds.last > bounds.start.index {
            log.inner.content().1.term(bounds.start.index + 1)?;
        }
        log.inner.measure();
        Ok((log, bounds.hard_state))
    }

    /// Says what is wrong with a segment, which only `replace::rewrite` repairs; `None` if nothing is.
    pub fn find_lost_file(&self) -> Result<Option<String>, StorageError> {
        let (_, segments) = self.inner.content();
        let newest = segments.newest();
        let last_write = (newest.name.number, newest.last_write_at());
        let (number, offset) = std::mem::replace(&mut *self.inner.checked_write.lock(), last_write);

        for segment in segments.0.iter() {
            let is_in_place =
                segment.is_in_place(if segment.name.number == number { offset } else { 0 })?;
            // A compaction may have deleted it meanwhile.
            if !is_in_place && segment.name >= self.inner.content().1.0[0].name {
                self.inner
                    .corruption
                    .get_or_init(|| format!("{} was deleted or changed", segment.path.display()));
            }
        }
        Ok(self.inner.corruption.get().cloned())
    }

    /// Writes the witness again if it is lost, and says what was wrong.
    pub fn restore_witness(&self) -> Result<Option<String>, StorageError> {
        // A write may wait for disk space indefinitely.
        let writer = self.inner.writer.try_lock_for(WRITER_PATIENCE);
        let Some(mut writer) = writer.filter(|writer| writer.failed.is_none()) else {
            return Ok(None);
        };

        let lost = writer.witness.find_lost(writer.sequence)?;
        if lost.is_some() {
            let log_id = self.inner.content().1.newest().name.log_id;
            writer.witness =
                Witness::create(&self.inner.directory, &log_id.to_le_bytes(), writer.sequence)?;
        }
        Ok(lost)
    }

    /// Reads and verifies all that the next start will read.
    pub fn verify_recent(&self) -> Result<(), StorageError> {
        check::verify_recent(&self.inner.content().1, 0)
    }

    /// Lets all further writes fail.
    pub(crate) fn seal(&self, cause: &str) {
        self.inner.writer.lock().failed.get_or_insert_with(|| cause.to_owned());
    }

    /// Number of synced writes since the log was opened.
    pub fn sync_count(&self) -> u64 {
        self.inner.syncs.load(Ordering::Relaxed)
    }
}

impl LogStorage for RaftLog {
    /// Writes all of `writes` in order, with one fsync. An empty list costs no fsync.
    ///
    /// The first entry of a write may be at or below the last index: then all entries from there on
    /// are replaced. Panics if the write would leave a gap.
    fn write(&self, writes: &[LogWrite]) -> Result<(), StorageError> {
        let mut writer = self.inner.lock_writer()?;
        let before = self.inner.bounds();
        let after = before.after_writes(writes);

        // Omit the entries that a later one of these writes replaces.
        let mut entries: Vec<&LogEntry> = Vec::new();
        for write in writes {
            if let Some(first) = write.entries.first() {
                entries.truncate(entries.partition_point(|entry| entry.index < first.index));
            }
            entries.extend(&write.entries);
        }
        if entries.is_empty() && after == before {
            return Ok(());
        }

        // The entries of one segment ascend.
        let change = Change {
            attempted: "writing entries to the Raft log",
            begun: Point::LogAppendBegun,
            needs_new_segment: entries.first().is_some_and(|first| first.index <= before.last),
            entries: &entries,
            after,
        };
        self.inner.commit(&mut writer, &change)?;
        fault::point(Point::LogAppendDone);
        Ok(())
    }

    /// Durably drops all entries up to and including `index`; the log then starts there. The
    /// dropped entries must be applied. They are therefore committed, and the hard state's commit
    /// index is raised to `index` if it is lower. Panics unless `start <= index <= last`.
    fn compact_to(&self, index: Index) -> Result<(), StorageError> {
        let mut writer = self.inner.lock_writer()?;
        let (before, segments) = self.inner.content();
        if index == before.start.index {
            return Ok(());
        }
        assert!(
            before.start.index < index && index <= before.last,
            "the log cannot be compacted to {index}: {before:?}"
        );

        let term = self.inner.noting_corruption(segments.term(index))?;
        let newest = segments.newest();
        let change = Change {
            attempted: "compacting the Raft log",
            begun: Point::LogCompactionBegun,
            entries: &[],
            after: before.after_compaction(LogStart { index, term }),
            needs_new_segment: newest.name.first <= index
                && newest.bytes() >= COMPACTED_SEGMENT_BYTES_MIN,
        };
        self.inner.commit(&mut writer, &change)?;
        fault::point(Point::LogCompactionDone);
        self.inner.measure();
        Ok(())
    }

    /// Durably drops all entries, because a snapshot replaces them: the log restarts after `start`.
    /// Idempotent.
    fn reset_to(&self, start: LogStart, hard_state: HardState) -> Result<(), StorageError> {
        let mut writer = self.inner.lock_writer()?;
        let change = Change {
            attempted: "resetting the Raft log to a snapshot",
            begun: Point::LogResetBegun,
            entries: &[],
            after: self.inner.bounds().after_reset(start, hard_state),
            needs_new_segment: true,
        };
        self.inner.commit(&mut writer, &change)?;
        fault::point(Point::LogResetDone);
        self.inner.measure();
        Ok(())
    }

    /// The latest hard state.
    fn hard_state(&self) -> HardState {
        self.inner.bounds().hard_state
    }

    /// Approximate bytes of all entries; decreases as soon as entries are dropped.
    fn bytes(&self) -> u64 {
        self.inner.bytes.load(Ordering::Relaxed)
    }
}

impl LogStore for RaftLog {
    fn start(&self) -> LogStart {
        self.inner.bounds().start
    }

    fn last_index(&self) -> Index {
        self.inner.bounds().last
    }

    fn term(&self, index: Index) -> Result<Option<Term>, LogError> {
        let (bounds, segments) = self.inner.content();
        if index == bounds.start.index {
            return Ok(Some(bounds.start.term));
        }
        if index < bounds.start.index || index > bounds.last {
            return Ok(None);
        }
        Ok(Some(self.inner.noting_corruption(segments.term(index))?))
    }

    fn entries(&self, from: Index, to: Index, max_bytes: u64) -> Result<Vec<LogEntry>, LogError> {
        // Reads on other threads may start after a compaction has dropped the entries.
        let (bounds, segments) = self.inner.content();
        if from < to && (from <= bounds.start.index || to > bounds.last + 1) {
            return Err(LogError {
                attempted: format!("reading entries {from}..{to} of the Raft log"),
                cause: format!("they were dropped in the meantime; the log now has {bounds:?}"),
                fault: StoreFault::Other,
            });
        }

        let mut entries = Vec::new();
        let mut bytes = 0;
        while from + (entries.len() as u64) < to {
            let block = segments
                .read_block(from + entries.len() as u64..to, max_bytes.saturating_sub(bytes));
            for entry in self.inner.noting_corruption(block)? {
                bytes += entry.bytes.len() as u64;
                if bytes > max_bytes && !entries.is_empty() {
                    return Ok(entries);
                }
                entries.push(entry);
            }
        }
        Ok(entries)
    }
}

impl Inner {
    fn bounds(&self) -> LogBounds {
        self.content.read().0
    }

    fn content(&self) -> (LogBounds, Segments) {
        self.content.read().clone()
    }

    fn measure(&self) {
        let (LogBounds { start, last, .. }, segments) = self.content();
        let bytes = if last > start.index { segments.bytes_from(start.index + 1) } else { 0 };
        self.bytes.store(bytes, Ordering::Relaxed);
    }

    /// Lets `find_lost_file` report the corruption that a read has hit.
    fn noting_corruption<T>(&self, read: Result<T, StorageError>) -> Result<T, StorageError> {
        if let Err(error @ StorageError::Corrupt { .. }) = &read {
            self.corruption.get_or_init(|| error.to_string());
        }
        read
    }

    /// Locks the writer; fails if an earlier write failed.
    fn lock_writer(&self) -> Result<MutexGuard<'_, Writer>, StorageError> {
        let writer = self.writer.lock();
        match &writer.failed {
            None => Ok(writer),
            Some(cause) => Err(StorageError::Failed {
                attempted: "using the Raft log after a failed write".to_owned(),
                cause: cause.clone(),
            }),
        }
    }

    /// Makes a change durable, shows it to readers, and deletes the segments that it makes obsolete.
    fn commit(&self, writer: &mut Writer, change: &Change<'_>) -> Result<(), StorageError> {
        let (_, before) = self.content();
        let written = self.write_synced(writer, change, before.newest());
        let segment = written.inspect_err(|error| writer.failed = Some(error.to_string()))?;
        self.syncs.fetch_add(1, Ordering::Relaxed);

        let mut all = before;
        if segment.name != all.newest().name {
            all = Segments(all.0.iter().cloned().chain([segment]).collect());
        }
        let (obsolete, _) = all.locate(change.after.start.index + 1).unwrap_or_default();
        let needed = if obsolete == 0 { all.clone() } else { Segments(all.0[obsolete..].into()) };
        *self.content.write() = (change.after, needed);

        for segment in &all.0[..obsolete] {
            // The next start deletes what remains.
            let _removed = fs::remove_file(&segment.path);
        }
        Ok(())
    }

    /// Returns the segment that has got the change.
    fn write_synced(
        &self,
        writer: &mut Writer,
        change: &Change<'_>,
        newest: &Arc<Segment>,
    ) -> Result<Arc<Segment>, StorageError> {
        let Change { attempted, begun, entries, after, .. } = *change;
        let pass = |point| fault::fail(point).map_err(|error| StorageError::io(attempted, error));
        let first = entries.first().map_or(after.last + 1, |entry| entry.index);
        let header = WriteHeader { sequence: writer.sequence + 1, first, bounds: after };
        let is_new = change.needs_new_segment || newest.bytes() >= self.segment_bytes;

        pass(begun)?;
        let (segment, bytes) = self.shared.retry_while_full(|| {
            self.check_space(
                attempted,
                entries.iter().map(|entry| entry.bytes.len() as u64).sum(),
            )?;
            let segment = if is_new {
                let name = SegmentName { number: newest.name.number + 1, first, ..newest.name };
                Arc::new(Segment::create(&self.directory, name)?)
            } else {
                newest.clone()
            };
            segment.append(&header, entries).map(|bytes| (segment, bytes))
        })?;

        segment.file.sync_data().map_err(StorageError::io_at("syncing", &segment.path))?;
        if is_new {
            durable_file::sync_directory(&self.directory)?;
        }
        pass(Point::LogBatchSynced)?;
        writer.sequence = header.sequence;
        writer.witness.note(header.sequence)?;
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(segment)
    }

    /// Checks that a write of this many bytes fits on the disk. Some file systems report a full disk
    /// only at the fsync, which cannot be retried.
    fn check_space(&self, attempted: &str, bytes: u64) -> Result<(), StorageError> {
        // If only this directory was deleted, the node can still save the log.
        let measured = free_bytes(&self.directory)
            .or_else(|_| free_bytes(durable_file::parent(&self.directory)));
        let free = measured.map_err(StorageError::io_at("measuring", &self.directory))?;
        let needed = bytes + SPACE_SPARE_BYTES;
        if free < needed {
            let cause = format!("{needed} bytes are needed, {free} are free");
            return Err(StorageError::DiskFull { attempted: attempted.to_owned(), cause });
        }
        Ok(())
    }
}
