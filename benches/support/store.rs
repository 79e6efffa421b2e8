//! The state machine of one replica and its database, without Raft. Writes to the database are not
//! synced, as in a node. There the Raft log is the write-ahead log, so the database needs no sync.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ratoon_core::FEATURES;
use ratoon_core::store::{Genesis, State, genesis, read};
use ratoon_model::codec::{encode_entry, encode_request};
use ratoon_model::kv::Batch;
use ratoon_model::limits::SCAN_PAGE_BYTES_MAX;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{
    Addresses, CloneCollection, ClusterId, ClusterTime, CollectionName, Command, Committed,
    Keyring, Node, NodeId, Payload, RegisteredClient, Release, Request, Revision, ScanOptions,
    SettingsChange, UnixTime,
};
use ratoon_storage::{Options, Shared, StateDb};
use slog::{Discard, Logger, o};

use crate::support::Failed;
use crate::support::cluster::{batch, key};

/// Number of records in each batch of `fill`.
const FILL_BATCH: u64 = 1_000;
/// Commit time before the first entry, ms since 1970. Each entry is 1 ms later than the previous one.
const BEGIN_UNIX_MS: u64 = 1_800_000_000_000;

pub struct Store {
    db: StateDb,
    state: State,
    value_bytes: usize,
    random: StdRng,
}

/// Cost of one entry.
pub struct Cost {
    /// Time to apply the entry and write the changes to the database.
    pub duration: Duration,
    pub batch: Batch,
}

pub struct Reads {
    pub duration: Duration,
    pub records: u64,
}

impl Store {
    /// Creates `directory` with an empty state.
    pub fn create(directory: &Path, value_bytes: usize) -> Result<Store, Failed> {
        let options = Options::default();
        let shared = Shared::new(&options, Logger::root(Discard, o!()));
        let db = StateDb::create(directory, &shared, &options)?;
        db.write(&genesis(&Genesis {
            cluster: ClusterId([1; 16]),
            node: Node {
                id: NodeId(1),
                addresses: Addresses::default(),
                learner: false,
                lacks_packs: false,
                priority: 0,
            },
            keyring: Keyring::of_node((NodeId(1), [0; 32])),
            created_at: UnixTime::from_millis(BEGIN_UNIX_MS),
            client: RegisteredClient::first([0; 32]),
            feature_level: Release::THIS.levels.highest,
        }))?;
        let state = State::load(&*db.view(), FEATURES)?;
        Ok(Store { db, state, value_bytes, random: StdRng::seed_from_u64(1) })
    }

    /// Applies one command as a replica does.
    pub fn apply(&mut self, command: Command) -> Result<Cost, Failed> {
        let index = self.state.applied() + 1;
        let request = encode_request(&Request::from(command));
        let entry = Committed {
            index,
            term: self.state.applied_term(),
            payload: Payload::Command(encode_entry(
                ClusterTime::from_millis(BEGIN_UNIX_MS + index),
                &request,
            )),
        };
        let latest = self.db.latest();
        let mut batch = Batch::default();
        let started = Instant::now();
        let outcome = self.state.apply(&latest, &mut batch, &entry)?;
        self.db.write(&batch)?;
        let duration = started.elapsed();
        outcome.reply?;
        Ok(Cost { duration, batch })
    }

    /// Creates a collection with `records` random values and flushes them to table files.
    pub fn fill(&mut self, collection: &CollectionName, records: u64) -> Result<(), Failed> {
        self.apply(Command::create_collection(collection.clone()))?;
        for first in (0..records).step_by(FILL_BATCH as usize) {
            let numbers = first..records.min(first + FILL_BATCH);
            self.put(collection, numbers)?;
        }
        Ok(self.db.flush()?)
    }

    /// Writes new random values to the records with these numbers, in one batch.
    pub fn put(
        &mut self,
        collection: &CollectionName,
        numbers: impl Iterator<Item = u64>,
    ) -> Result<(), Failed> {
        let batch = batch(collection, numbers, self.value_bytes, &mut self.random);
        self.apply(Command::write(batch))?;
        Ok(())
    }

    /// Clones a collection as it is now.
    pub fn clone(
        &mut self,
        source: &CollectionName,
        target: &CollectionName,
    ) -> Result<Cost, Failed> {
        self.apply(Command::clone_collection(CloneCollection {
            source: source.clone(),
            revision: Revision::Now,
            target: target.clone(),
            settings: SettingsChange::default(),
        }))
    }

    /// Gets `count` random records. Each get opens its own view, as a request does.
    pub fn gets(
        &mut self,
        collection: &CollectionName,
        records: u64,
        count: u64,
    ) -> Result<Reads, Failed> {
        let keys: Vec<Bytes> =
            (0..count).map(|_| key(self.random.random_range(0..records))).collect();
        let mut found = 0;
        let started = Instant::now();
        for key in &keys {
            let view = self.db.view();
            found += u64::from(read::get(&*view, collection, key, &Revision::Now)?.is_some());
        }
        let duration = started.elapsed();
        if found < count {
            return Err(format!("{collection} lacks {} of {count} records", count - found).into());
        }
        Ok(Reads { duration, records: found })
    }

    /// Scans `pages` pages of `limit` records each, from random keys.
    pub fn scans(
        &mut self,
        collection: &CollectionName,
        records: u64,
        (pages, limit): (u64, u32),
    ) -> Result<Reads, Failed> {
        let start_max = records.saturating_sub(limit.into()).max(1);
        let starts: Vec<Bytes> =
            (0..pages).map(|_| key(self.random.random_range(0..start_max))).collect();
        let mut found = 0;
        let started = Instant::now();
        for start in starts {
            let options = ScanOptions { start, limit, ..ScanOptions::default() };
            found += read::scan(&*self.db.view(), collection, &options)?.records.len() as u64;
        }
        let duration = started.elapsed();
        let expected = pages * records.min(limit.into());
        if found != expected && self.value_bytes * (limit as usize) < SCAN_PAGE_BYTES_MAX {
            return Err(format!("{collection}: found {found} of {expected} records").into());
        }
        Ok(Reads { duration, records: found })
    }

    /// Flushes the memtables, so that all layers are read from table files.
    pub fn flush(&self) -> Result<(), Failed> {
        Ok(self.db.flush()?)
    }
}
