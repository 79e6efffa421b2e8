//! A cache of the newest version of recently used records.
//!
//! Every get and every write first looks for the newest version of its key. In RocksDB that is a seek
//! through the memtables and several files, which costs more than all the rest of applying a put.
//! The cache has the rows as RocksDB has them, so without their large values.
//!
//! The cache never changes what a view returns. Each entry has the sequence number of RocksDB from
//! which it is valid, and older views ignore it. A batch updates the entries *before* RocksDB gets
//! it, so no view can contain a write that the cache lacks.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use ratoon_model::kv::{Cursor, KvError, VERSION_BYTES};
use ratoon_model::limits::KIB;

/// The size of the largest row that is cached. A larger row would evict many small rows, and its
/// seek is the smaller part of its cost.
const ROW_BYTES_MAX: usize = 2 * KIB;
/// The memory that an entry takes besides its data: its slot in a half-empty map, and the headers
/// of its two allocations.
const ENTRY_OVERHEAD_BYTES: usize = 160;

pub(super) struct NewestVersions(Mutex<Entries>);

/// The cached entries, in two generations. When the recent generation is full, it replaces the
/// older generation. Using an entry moves it to the recent generation.
#[derive(Default)]
struct Entries {
    /// The recent entries, by *record*: the key of a row without its version.
    recent: HashMap<Box<[u8]>, Entry>,
    older: HashMap<Box<[u8]>, Entry>,
    recent_bytes: usize,
    generation_bytes_max: usize,
    /// The sequence number from which a view contains all batches that the cache has seen.
    current: u64,
}

#[derive(Clone)]
struct Entry {
    since: u64,
    /// The newest version; `None` if the record has no version.
    newest: Option<Row>,
}

#[derive(Clone)]
struct Row {
    key_and_value: Arc<[u8]>,
    key_bytes: usize,
}

impl NewestVersions {
    pub fn new(bytes_max: usize) -> NewestVersions {
        let generation_bytes_max = bytes_max / 2;
        NewestVersions(Mutex::new(Entries { generation_bytes_max, ..Entries::default() }))
    }

    /// Updates the cache with a batch. Call it before the store gets a batch with these writes to
    /// `Family::Records`. `sequence` is the store's number before that batch. If the write fails,
    /// call `clear`.
    pub fn note_batch<'b>(
        &self,
        sequence: u64,
        deletions: impl Iterator<Item = &'b Vec<u8>>,
        puts: impl Iterator<Item = (&'b [u8], &'b [u8])>,
    ) {
        let mut entries = self.0.lock();
        entries.current = sequence + 1;
        // Only the first deletion of a record can delete its newest version.
        let mut previous = None;
        for key in deletions {
            if std::mem::replace(&mut previous, record_of(key)) != record_of(key) {
                entries.note_deletion(key);
            }
        }
        puts.for_each(|(key, value)| entries.note_put(key, value));
    }

    pub fn clear(&self) {
        let mut entries = self.0.lock();
        entries.recent.clear();
        entries.older.clear();
        entries.recent_bytes = 0;
    }

    /// A `View::version_cursor` for a view that contains at least the writes up to `sequence`. `open`
    /// creates the store's own cursor, if one is needed.
    pub fn cursor<'a>(
        &'a self,
        sequence: u64,
        open: impl Fn() -> Box<dyn Cursor + 'a> + Send + 'a,
    ) -> Box<dyn Cursor + 'a> {
        Box::new(CachingCursor { cache: self, sequence, open, store: None, at: Position::End })
    }

    fn get(&self, record: &[u8], sequence: u64) -> Option<Entry> {
        self.0.lock().get(record).filter(|entry| entry.since <= sequence)
    }

    /// Remembers what a view has found, unless a later batch may have changed it.
    fn remember(&self, record: &[u8], sequence: u64, newest: Option<Row>) {
        let mut entries = self.0.lock();
        if entries.current <= sequence {
            let since = entries.current;
            entries.remove(record);
            entries.insert(record.into(), Entry { since, newest });
        }
    }
}

impl Entries {
    fn get(&mut self, record: &[u8]) -> Option<Entry> {
        if let Some(entry) = self.recent.get(record) {
            return Some(entry.clone());
        }
        let (record, entry) = self.older.remove_entry(record)?;
        self.insert(record, entry.clone());
        Some(entry)
    }

    /// Adds an entry to the recent generation. The cache must not have the record yet.
    fn insert(&mut self, record: Box<[u8]>, entry: Entry) {
        let bytes = entry.bytes(&record);
        if self.recent_bytes + bytes > self.generation_bytes_max {
            std::mem::swap(&mut self.recent, &mut self.older);
            self.recent.clear();
            self.recent_bytes = 0;
        }
        self.recent_bytes += bytes;
        self.recent.insert(record, entry);
    }

    fn remove(&mut self, record: &[u8]) -> Option<Box<[u8]>> {
        let Some((record, entry)) = self.recent.remove_entry(record) else {
            return self.older.remove_entry(record).map(|(record, _)| record);
        };
        self.recent_bytes -= entry.bytes(&record);
        Some(record)
    }

    /// The record of a row, if the cache has it and the row is not older than its newest version.
    fn affected_record<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let record = record_of(key)?;
        let entry = self.recent.get(record).or_else(|| self.older.get(record))?;
        // Newer versions sort first.
        entry.newest.as_ref().is_none_or(|newest| key <= newest.key()).then_some(record)
    }

    fn note_deletion(&mut self, key: &[u8]) {
        if let Some(record) = self.affected_record(key) {
            self.remove(record);
        }
    }

    /// Updates a cached record with a put. An uncached record is not added, because only the store
    /// knows whether this version is its newest.
    fn note_put(&mut self, key: &[u8], value: &[u8]) {
        let removed = self.affected_record(key).and_then(|record| self.remove(record));
        if let Some(record) = removed
            && let Some(row) = Row::if_small(key, value)
        {
            self.insert(record, Entry { since: self.current, newest: Some(row) });
        }
    }
}

impl Entry {
    fn bytes(&self, record: &[u8]) -> usize {
        let row_bytes = self.newest.as_ref().map_or(0, |row| row.key_and_value.len());
        ENTRY_OVERHEAD_BYTES + record.len() + row_bytes
    }
}

impl Row {
    fn if_small(key: &[u8], value: &[u8]) -> Option<Row> {
        let is_small = key.len() + value.len() <= ROW_BYTES_MAX;
        is_small.then(|| Row { key_and_value: [key, value].concat().into(), key_bytes: key.len() })
    }

    fn key(&self) -> &[u8] {
        &self.key_and_value[..self.key_bytes]
    }
}

fn record_of(key: &[u8]) -> Option<&[u8]> {
    key.split_last_chunk::<VERSION_BYTES>().map(|(record, _)| record)
}

struct CachingCursor<'a, Open> {
    cache: &'a NewestVersions,
    sequence: u64,
    open: Open,
    store: Option<Box<dyn Cursor + 'a>>,
    at: Position,
}

enum Position {
    End,
    Cached(Row),
    /// The position is wherever the store's cursor is.
    Store,
}

impl<'a, Open: Fn() -> Box<dyn Cursor + 'a>> CachingCursor<'a, Open> {
    /// The store's cursor, which has the position from now on.
    fn in_store(&mut self) -> &mut (dyn Cursor + 'a) {
        self.at = Position::Store;
        self.store.get_or_insert_with(&self.open).as_mut()
    }

    /// Seeks to `key`, and caches the newest version of its record. It seeks that version first,
    /// because only that version can be cached, and it is nearly always the wanted version.
    fn seek_and_remember(&mut self, record: &[u8], key: &[u8]) {
        let cache = self.cache;
        let sequence = self.sequence;
        let store = self.in_store();
        store.seek(&[record, &[0; VERSION_BYTES]].concat());
        match store.entry().filter(|(found, _)| record_of(found) == Some(record)) {
            Some((found, value)) => {
                if let Some(row) = Row::if_small(found, value) {
                    cache.remember(record, sequence, Some(row));
                }
                if found < key {
                    store.seek(key);
                }
            }
            None if store.status().is_ok() => {
                cache.remember(record, sequence, None);
                self.at = Position::End;
            }
            // The caller finds the error with `status`.
            None => {}
        }
    }
}

impl<'a, Open: Fn() -> Box<dyn Cursor + 'a> + Send> Cursor for CachingCursor<'a, Open> {
    fn seek(&mut self, key: &[u8]) {
        let Some(record) = record_of(key) else { return self.in_store().seek(key) };
        match self.cache.get(record, self.sequence).map(|entry| entry.newest) {
            None => self.seek_and_remember(record, key),
            Some(None) => self.at = Position::End,
            Some(Some(newest)) if newest.key() >= key => self.at = Position::Cached(newest),
            Some(Some(_too_new)) => self.in_store().seek(key),
        }
    }

    fn next(&mut self) {
        match std::mem::replace(&mut self.at, Position::End) {
            Position::End => {}
            Position::Cached(row) => {
                self.in_store().seek(row.key());
                self.in_store().next();
            }
            Position::Store => self.in_store().next(),
        }
    }

    fn seek_for_prev(&mut self, _: &[u8]) {
        unreachable!("a version cursor only moves forward")
    }

    fn prev(&mut self) {
        unreachable!("a version cursor only moves forward")
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        match &self.at {
            Position::End => None,
            Position::Cached(row) => Some(row.key_and_value.split_at(row.key_bytes)),
            Position::Store => self.store.as_ref()?.entry(),
        }
    }

    fn status(&self) -> Result<(), KvError> {
        match (&self.at, &self.store) {
            (Position::Store, Some(store)) => store.status(),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use proptest::prelude::*;
    use ratoon_model::kv::{Batch, Family, View};
    use ratoon_model::storage::StateStorage;
    use ratoon_model::storage::memory::MemoryState;

    use super::*;

    type Rows = Vec<(Vec<u8>, Vec<u8>)>;
    /// A view with its sequence number.
    type Snapshot = (u64, Arc<dyn View>);

    struct Store {
        state: MemoryState,
        cache: NewestVersions,
        sequence: u64,
    }

    impl Store {
        fn new(cache_bytes: usize) -> Store {
            let cache = NewestVersions::new(cache_bytes);
            Store { state: MemoryState::new(), cache, sequence: 0 }
        }

        fn snapshot(&self) -> Snapshot {
            (self.sequence, self.state.view())
        }

        /// `meanwhile` runs when the cache has the write, and the state does not. None deletes the row.
        fn write(&mut self, key: Vec<u8>, value: Option<Vec<u8>>, meanwhile: impl Fn(&Store)) {
            let mut batch = Batch::default();
            match value {
                Some(value) => batch.put(Family::Records, key, value),
                None => batch.delete(Family::Records, key),
            };
            let writes = batch.family(Family::Records);
            let puts = writes.puts.iter().map(|(key, value)| (&key[..], &value[..]));
            self.cache.note_batch(self.sequence, writes.deletions.keys(), puts);
            meanwhile(self);
            self.state.write(&batch).unwrap();
            self.sequence += 1;
        }

        fn assert_reads_like_the_store(&self, (sequence, view): &Snapshot, key: &[u8]) {
            let cached = self.cache.cursor(*sequence, || view.version_cursor());
            assert_eq!(versions_from(cached, key), versions_from(view.version_cursor(), key));
        }

        fn is_cached(&self, key: &[u8]) -> bool {
            let (sequence, view) = self.snapshot();
            let has_opened = AtomicBool::new(false);
            let open = || {
                has_opened.store(true, Ordering::Relaxed);
                view.version_cursor()
            };
            self.cache.cursor(sequence, open).seek(key);
            !has_opened.load(Ordering::Relaxed)
        }
    }

    fn row(record: u8, version: u64) -> Vec<u8> {
        [&[record][..], &(!version).to_be_bytes()].concat()
    }

    fn versions_from(mut cursor: Box<dyn Cursor + '_>, key: &[u8]) -> Rows {
        let mut rows = Rows::new();
        cursor.seek(key);
        while let Some((found, value)) = cursor.entry().filter(|(found, _)| found[0] == key[0]) {
            rows.push((found.to_vec(), value.to_vec()));
            cursor.next();
        }
        rows
    }

    #[test]
    fn a_record_that_was_read_stays_cached_through_writes_until_its_newest_version_is_deleted() {
        let mut store = Store::new(KIB);
        let now = row(1, 9);
        assert_eq!([store.is_cached(&now), store.is_cached(&now)], [false, true]);
        for version in [1, 2] {
            store.write(row(1, version), Some(vec![7]), |_| ());
            assert!(store.is_cached(&now));
        }
        store.write(row(1, 1), None, |_| ());
        assert!(store.is_cached(&now));
        store.write(row(1, 2), None, |_| ());
        assert!(!store.is_cached(&now));
    }

    #[test]
    fn a_full_cache_keeps_the_records_that_are_in_use() {
        let store = Store::new(4 * KIB);
        store.is_cached(&row(0, 9));
        for record in 1..100 {
            store.is_cached(&row(record, 9));
            assert!(store.is_cached(&row(0, 9)));
        }
        assert!(!store.is_cached(&row(1, 9)));
    }

    proptest! {
        #[test]
        fn views_of_any_age_read_the_same_with_and_without_the_cache(
            cache_bytes in 0..4 * KIB,
            steps in prop::collection::vec(
                ((0..4_u8, 0..4_u64), prop::option::of(0..10_usize), (0..4_u8, 0..5_u64)),
                1..40,
            ),
        ) {
            let mut store = Store::new(cache_bytes);
            let mut snapshots = vec![store.snapshot()];
            for ((record, version), size, (read_record, read_version)) in steps {
                let read_all = |store: &Store, snapshots: &[Snapshot]| {
                    for snapshot in snapshots {
                        store.assert_reads_like_the_store(snapshot, &row(read_record, read_version));
                    }
                };
                // The largest values are not cached.
                let value = size.map(|size| vec![size as u8; size * size * ROW_BYTES_MAX / 80]);
                store.write(row(record, version), value, |store| read_all(store, &snapshots));
                snapshots.push(store.snapshot());
                read_all(&store, &snapshots);
            }
        }
    }
}
