//! A plain durable log for openraft. Nothing in it is specific to out-of-band snapshots.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use parking_lot::Mutex;
use tokio::task::block_in_place;

use crate::Types;
use crate::story::Result;
use crate::story::log_file::LogFile;

#[derive(Clone)]
pub struct Log(Arc<Mutex<LogFile>>);

impl Log {
    pub fn open(path: &Path) -> Result<Log> {
        Ok(Log(Arc::new(Mutex::new(LogFile::open(path)?))))
    }

    fn read<T>(&self, read: impl FnOnce(&LogFile) -> T) -> T {
        block_in_place(|| read(&self.0.lock()))
    }

    fn write(&self, change: impl FnOnce(&LogFile) -> io::Result<()>) -> io::Result<()> {
        block_in_place(|| self.0.lock().atomically(change))
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<EntryOf<Types>>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => LogFile::END,
        };
        self.read(|file| file.entries(start..end))
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        self.read(|file| file.get("vote"))
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let last_purged_log_id = self.read(|file| file.get("purged"))?;
        let last: Option<EntryOf<Types>> = self.read(LogFile::last_entry)?;
        let last_log_id = last.map(|entry| entry.log_id).or(last_purged_log_id);
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.write(|file| file.set("vote", vote))
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
    {
        self.write(|file| {
            entries.into_iter().try_for_each(|entry| file.insert(entry.log_id.index(), &entry))
        })?;
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let first_removed = last.map_or(0, |id| id.index() + 1);
        self.write(|file| file.remove(first_removed..LogFile::END))
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        self.write(|file| {
            file.set("purged", &last)?;
            file.remove(0..last.index() + 1)
        })
    }
}
