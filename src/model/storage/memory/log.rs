//! An in-memory fake of the Raft log, with separate steps for writing and syncing.
//!
//! A crash keeps a prefix of the unsynced writes, as a disk may. Like `RaftLog`, the fake checks
//! every change with `LogBounds`.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use super::Fuse;
use super::state::mix;
use crate::kv::StoreFault;
use crate::log::{HardState, LogEntry, LogError, LogStart, LogStore, LogWrite};
use crate::log_bounds::LogBounds;
use crate::storage::{LogStorage, StorageError};
use crate::types::{Index, Term};

/// An in-memory Raft log. Clones share the log, like clones of `RaftLog`.
#[derive(Clone)]
pub struct MemoryLog {
    inner: Arc<Mutex<Inner>>,
    fuse: Fuse,
}

struct Inner {
    /// The content that survives any crash.
    synced: Image,
    /// Writes since the last sync, oldest first.
    unsynced: Vec<LogWrite>,
    /// The content that readers see.
    newest: Image,
    is_unreadable: bool,
}

#[derive(Clone)]
struct Image {
    bounds: LogBounds,
    /// Entries from `bounds.start.index + 1` to `bounds.last`.
    entries: VecDeque<LogEntry>,
}

impl Image {
    fn write(&mut self, write: &LogWrite) {
        let after = self.bounds.after_writes(std::slice::from_ref(write));
        if let Some(first) = write.entries.first() {
            self.entries.truncate((first.index - self.bounds.start.index - 1) as usize);
            self.entries.extend(write.entries.iter().cloned());
        }
        self.bounds = after;
    }

    fn compact_to(&mut self, index: Index) {
        let term = self.term(index).expect("the log cannot be compacted to a missing entry");
        let after = self.bounds.after_compaction(LogStart { index, term });
        self.entries.drain(..(index - self.bounds.start.index) as usize);
        self.bounds = after;
    }

    fn reset_to(&mut self, start: LogStart, hard_state: HardState) {
        self.bounds = self.bounds.after_reset(start, hard_state);
        self.entries.clear();
    }

    fn term(&self, index: Index) -> Option<Term> {
        let start = self.bounds.start;
        match index.checked_sub(start.index)? {
            0 => Some(start.term),
            nth => self.entries.get(nth as usize - 1).map(|entry| entry.term),
        }
    }
}

impl MemoryLog {
    pub fn create(start: LogStart, hard_state: HardState) -> Self {
        MemoryLog::with_fuse(start, hard_state, Fuse::default())
    }

    pub(super) fn with_fuse(start: LogStart, hard_state: HardState, fuse: Fuse) -> Self {
        let image = Image { bounds: LogBounds::empty(start, hard_state), entries: VecDeque::new() };
        MemoryLog::of_image(image, fuse)
    }

    /// An independent log with what would survive a crash now.
    pub(super) fn durable_copy(&self, fuse: Fuse) -> Self {
        MemoryLog::of_image(self.lock().synced.clone(), fuse)
    }

    fn of_image(image: Image, fuse: Fuse) -> Self {
        let inner = Inner {
            synced: image.clone(),
            unsynced: Vec::new(),
            newest: image,
            is_unreadable: false,
        };
        MemoryLog { inner: Arc::new(Mutex::new(inner)), fuse }
    }

    /// Makes reads fail, or work again.
    pub fn set_unreadable(&self, is_unreadable: bool) {
        self.lock().is_unreadable = is_unreadable;
    }

    pub fn is_unreadable(&self) -> bool {
        self.lock().is_unreadable
    }

    /// Adds a write, which readers see immediately. The rules are those of `RaftLog::write`.
    pub fn append(&self, write: &LogWrite) {
        let mut inner = self.lock();
        inner.newest.write(write);
        inner.unsynced.push(write.clone());
    }

    pub fn sync(&self) {
        let mut inner = self.lock();
        let all = inner.unsynced.len();
        inner.keep(all);
    }

    /// Drops all unsynced writes except a prefix chosen by the seed. Returns the remaining hard
    /// state, as opening a log does.
    pub fn crash(&self, seed: u64) -> HardState {
        let mut inner = self.lock();
        let choices = inner.unsynced.len() as u64 + 1;
        inner.keep((mix(seed) % choices) as usize);
        inner.unsynced.clear();
        inner.newest = inner.synced.clone();
        inner.synced.bounds.hard_state
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("a panic in the fake ends the simulation")
    }
}

impl Inner {
    fn check_readable(&self) -> Result<(), LogError> {
        if self.is_unreadable {
            return Err(LogError {
                attempted: "reading the Raft log".to_owned(),
                cause: "the disk failed".to_owned(),
                fault: StoreFault::Other,
            });
        }
        Ok(())
    }

    fn keep(&mut self, count: usize) {
        for write in self.unsynced.drain(..count) {
            self.synced.write(&write);
        }
    }
}

impl LogStorage for MemoryLog {
    fn write(&self, writes: &[LogWrite]) -> Result<(), StorageError> {
        for write in writes {
            self.fuse.operate()?;
            self.append(write);
        }
        self.fuse.operate()?;
        self.sync();
        Ok(())
    }

    fn compact_to(&self, index: Index) -> Result<(), StorageError> {
        self.fuse.operate()?;
        self.sync();
        let mut inner = self.lock();
        inner.newest.compact_to(index);
        inner.synced.compact_to(index);
        Ok(())
    }

    fn reset_to(&self, start: LogStart, hard_state: HardState) -> Result<(), StorageError> {
        self.fuse.operate()?;
        self.sync();
        let mut inner = self.lock();
        inner.newest.reset_to(start, hard_state);
        inner.synced.reset_to(start, hard_state);
        Ok(())
    }

    fn hard_state(&self) -> HardState {
        self.lock().newest.bounds.hard_state
    }

    fn bytes(&self) -> u64 {
        self.lock().newest.entries.iter().map(|entry| entry.bytes.len() as u64).sum()
    }
}

impl LogStore for MemoryLog {
    fn start(&self) -> LogStart {
        self.lock().newest.bounds.start
    }

    fn last_index(&self) -> Index {
        self.lock().newest.bounds.last
    }

    fn term(&self, index: Index) -> Result<Option<Term>, LogError> {
        self.lock().check_readable()?;
        Ok(self.lock().newest.term(index))
    }

    fn entries(&self, from: Index, to: Index, max_bytes: u64) -> Result<Vec<LogEntry>, LogError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let inner = self.lock();
        inner.check_readable()?;
        let LogBounds { start, last, .. } = inner.newest.bounds;
        assert!(
            from > start.index && to <= last + 1,
            "entries {from}..{to} lie outside of {start:?} to {last}"
        );
        let skip = (from - start.index - 1) as usize;
        let take = (to - from) as usize;
        let mut bytes = 0;
        let entries = inner.newest.entries.iter().skip(skip).take(take);
        let fitting = entries.enumerate().take_while(|(nth, entry)| {
            bytes += entry.bytes.len() as u64;
            *nth == 0 || bytes <= max_bytes
        });
        Ok(fitting.map(|(_, entry)| entry.clone()).collect())
    }
}
