//! A plain durable log for raft-rs. Nothing in it is specific to out-of-band snapshots.

use std::io;
use std::path::Path;

use protobuf::Message as _;
use raft::prelude::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Ready, Storage, StorageError};

use crate::story::Result;
use crate::story::log_file::LogFile;
use crate::story::rpc::Blob;

pub struct Log {
    file: LogFile,
    /// The index and the term of the entry before the first.
    start: (u64, u64),
    hard_state: HardState,
    members: ConfState,
}

impl Log {
    pub fn open(path: &Path) -> Result<Log> {
        let file = LogFile::open(path)?;
        let start = file.get("start")?.unwrap_or_default();
        let hard_state = file.get("hard_state")?.map(parse).transpose()?.unwrap_or_default();
        Ok(Log { file, start, hard_state, members: ConfState::default() })
    }

    /// Takes what the state machine knows better than the log: the membership, and that the applied
    /// entries are committed.
    pub fn resume(&mut self, applied: u64, members: ConfState) {
        self.hard_state.commit = self.hard_state.commit.max(applied);
        self.members = members;
    }

    /// Records the snapshot, the entries and the vote of a `Ready`.
    pub fn persist(&mut self, ready: &Ready) -> io::Result<()> {
        self.file.atomically(|file| {
            if !ready.snapshot().is_empty() {
                let snapshot = ready.snapshot().get_metadata();
                self.start = (snapshot.index, snapshot.term);
                file.set("start", &self.start)?;
                file.remove(0..LogFile::END)?;
            }

            if let Some(first) = ready.entries().first() {
                file.remove(first.index..LogFile::END)?;
            }
            for entry in ready.entries() {
                file.insert(entry.index, &Blob(entry.write_to_bytes()?))?;
            }

            match ready.hs() {
                Some(hard_state) => file.set("hard_state", &Blob(hard_state.write_to_bytes()?)),
                None => Ok(()),
            }
        })
    }

    /// Removes the entries up to and including `index`.
    pub fn compact(&mut self, index: u64) -> Result<()> {
        if index > self.start.0 {
            self.start = (index, self.term(index)?);
            self.file.atomically(|file| {
                file.set("start", &self.start)?;
                file.remove(0..index + 1)
            })?;
        }
        Ok(())
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.members.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.start.0 {
            return Err(StorageError::Compacted.into());
        }
        let entries = self.file.entries(low..high)?.into_iter().map(parse);
        let mut entries = entries.collect::<raft::Result<_>>()?;
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.start.0 {
            return Ok(self.start.1);
        }
        let entries = self.entries(index, index + 1, None, GetEntriesContext::empty(false))?;
        Ok(entries.first().ok_or(StorageError::Unavailable)?.term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.start.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        let last: Option<Entry> = self.file.last_entry()?.map(parse).transpose()?;
        Ok(last.map_or(self.start.0, |entry| entry.index))
    }

    /// The gate answers in its place.
    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

fn parse<M: protobuf::Message>(blob: Blob) -> raft::Result<M> {
    Ok(M::parse_from_bytes(&blob.0)?)
}
