//! A replica of the state that can crash and restart. It stores its data either in RocksDB or in
//! the in-memory fake.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Result, ensure};
use ratoon_core::FEATURES;
use ratoon_core::store::{Genesis, Outcome, State, genesis};
use ratoon_history::random::Random;
use ratoon_model::kv::{Batch, View};
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::{MemoryCheckpoint, MemoryState};
use ratoon_model::types::Committed;
use ratoon_simulation::model::reference::Actual;
use ratoon_storage::{Options, Shared, StateDb};
use slog::{Discard, Logger, o};
use tempfile::TempDir;

/// Maximum number of entries that a restarted replica writes in one batch.
const BATCH_ENTRIES_MAX: u64 = 8;

pub struct Replica {
    store: Store,
    state: State,
    batch: Batch,
    checkpoint: Option<Checkpoint>,
}

enum Store {
    Memory(MemoryState),
    Disk(Disk),
}

enum Checkpoint {
    Memory(MemoryCheckpoint),
    Disk(PathBuf),
}

/// RocksDB in a temporary directory.
struct Disk {
    root: TempDir,
    /// None only inside `reopen`.
    state: Option<StateDb>,
    path: PathBuf,
    /// Number of state directories created so far.
    directories: u32,
    options: Options,
    shared: Shared,
}

impl Disk {
    fn new() -> Result<Disk> {
        let root = tempfile::tempdir()?;
        let options = Options::small();
        let shared = Shared::new(&options, Logger::root(Discard, o!()));
        let path = root.path().join("0");
        let state = Some(StateDb::create(&path, &shared, &options)?);
        Ok(Disk { root, state, path, directories: 1, options, shared })
    }

    fn next_path(&mut self) -> PathBuf {
        self.directories += 1;
        self.root.path().join(self.directories.to_string())
    }

    fn state(&self) -> &StateDb {
        self.state.as_ref().expect("the database is open except inside `reopen`")
    }

    /// Discards unflushed writes, then opens the database in `path`.
    fn reopen(&mut self, path: PathBuf) -> Result<()> {
        if let Some(state) = self.state.take() {
            state.discard();
        }
        self.state = Some(StateDb::open(&path, &self.shared, &self.options)?);
        self.path = path;
        Ok(())
    }
}

impl Replica {
    pub fn new(founded: &Genesis, on_disk: bool) -> Result<Replica> {
        let store = match on_disk {
            false => Store::Memory(MemoryState::new()),
            true => Store::Disk(Disk::new()?),
        };
        let batch = genesis(founded);
        match &store {
            Store::Memory(db) => {
                db.write(&batch)?;
                db.flush()?;
            }
            Store::Disk(disk) => {
                disk.state().write(&batch)?;
                disk.state().flush()?;
            }
        }
        let state = State::load(&*view_of(&store), FEATURES)?;
        Ok(Replica { store, state, batch: Batch::default(), checkpoint: None })
    }

    /// The written entries. Fails if applied entries wait in the batch.
    pub fn view(&self) -> Result<Arc<dyn View>> {
        ensure!(self.batch.is_empty(), "a read does not see the unwritten batch");
        Ok(view_of(&self.store))
    }

    /// Applies the next entry and adds its writes to the batch.
    pub fn apply(&mut self, entry: &Committed) -> Result<Actual> {
        let outcome = match &self.store {
            Store::Memory(db) => self.state.apply(&db.latest(), &mut self.batch, entry)?,
            Store::Disk(disk) => {
                self.state.apply(&disk.state().latest(), &mut self.batch, entry)?
            }
        };
        let Outcome { index, reply, .. } = outcome;
        Ok((index, reply.map_err(|failure| failure.code)))
    }

    /// Writes the batch.
    pub fn write(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        match &self.store {
            Store::Memory(db) => db.write(&batch)?,
            Store::Disk(disk) => disk.state().write(&batch)?,
        }
        Ok(())
    }

    /// Flushes all writes. The in-memory fake may flush only some of them.
    pub fn flush(&mut self, random: &mut Random) -> Result<()> {
        match &self.store {
            Store::Memory(db) => db.flush_some(random.next_u64()),
            Store::Disk(disk) => disk.state().flush()?,
        }
        Ok(())
    }

    /// Creates the checkpoint that `install` will use.
    pub fn take_checkpoint(&mut self) -> Result<()> {
        self.checkpoint = Some(match &mut self.store {
            Store::Memory(db) => Checkpoint::Memory(db.checkpoint()?),
            Store::Disk(disk) => {
                let path = disk.next_path();
                disk.state().checkpoint(&path)?;
                Checkpoint::Disk(path)
            }
        });
        Ok(())
    }

    /// Replaces the state with the checkpoint, like a lagging node that installs a snapshot, and
    /// applies the rest of the log. Returns false if there is no checkpoint.
    pub fn install(&mut self, log: &[(Committed, Actual)], random: &mut Random) -> Result<bool> {
        let Some(checkpoint) = self.checkpoint.take() else { return Ok(false) };
        match (&mut self.store, checkpoint) {
            (Store::Memory(db), Checkpoint::Memory(checkpoint)) => {
                *db = MemoryState::from_checkpoint(&checkpoint);
            }
            (Store::Disk(disk), Checkpoint::Disk(path)) => {
                let old = std::mem::take(&mut disk.path);
                disk.reopen(path)?;
                std::fs::remove_dir_all(old)?;
            }
            _ => anyhow::bail!("the checkpoint belongs to another kind of store"),
        }
        self.catch_up(log, random)?;
        Ok(true)
    }

    /// Crashes, restarts with the flushed data, and applies the rest of the log. Returns the number
    /// of entries that the crash had lost.
    pub fn crash(&mut self, log: &[(Committed, Actual)], random: &mut Random) -> Result<u64> {
        match &mut self.store {
            Store::Memory(db) => db.crash(),
            Store::Disk(disk) => {
                let path = disk.path.clone();
                disk.reopen(path)?;
            }
        }
        self.catch_up(log, random)
    }

    fn catch_up(&mut self, log: &[(Committed, Actual)], random: &mut Random) -> Result<u64> {
        self.batch = Batch::default();
        self.state = State::load(&*view_of(&self.store), FEATURES)?;
        let applied = self.state.applied();
        let entries = log.iter().skip_while(|(entry, _)| entry.index <= applied);
        let mut lost = 0;
        let mut batch_left = 1;
        for (entry, before) in entries {
            let now = self.apply(entry)?;
            ensure!(now == *before, "entry {} first gave {before:?}, now {now:?}", entry.index);
            lost += 1;
            batch_left -= 1;
            if batch_left == 0 {
                self.write()?;
                batch_left = random.between(1, BATCH_ENTRIES_MAX);
            }
        }
        self.write()?;
        Ok(lost)
    }
}

fn view_of(store: &Store) -> Arc<dyn View> {
    match store {
        Store::Memory(db) => db.view(),
        Store::Disk(disk) => disk.state().view(),
    }
}
