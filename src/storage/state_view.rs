//! Reads of the state database: point-in-time views, the latest data, and cursors over both.
//!
//! Readers get a RocksDB snapshot, so they see whole batches of the applier and never block it. The applier
//! is the only writer, and needs no snapshot. A view's `Purpose` selects how it uses the block cache: a
//! scrub must not evict what clients read, and an async task must not wait for the disk.

use std::sync::Arc;

use bytes::Bytes;
use ratoon_model::empty_ranges::EmptyRanges;
use ratoon_model::kv::{Cursor, Family, KvError, StoreFault, View};
use rocksdb::{
    ColumnFamily, DBPinnableSlice, DBRawIterator, ErrorKind, ReadOptions, ReadTier, Snapshot,
};

use super::state_db::Inner;
use super::value_files;
use super::values::{AttachingCursor, Detached, ValueSource};

/// The size of the large values in a range of records is exact for this many rows.
const SUMMED_ROWS_MAX: usize = 20_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    /// Point reads and short scans, through the block cache.
    Serving,
    /// Point reads that must not wait for the disk: they fail with `StoreFault::Closed` instead.
    Cached,
    /// Full scans, which do not fill the block cache.
    Sweeping,
}

self_cell::self_cell!(
    /// A RocksDB snapshot together with the database that it borrows, so that it can move between threads.
    struct OwnedSnapshot {
        owner: Arc<Inner>,
        #[covariant]
        dependent: Snapshot,
    }
);

/// A point-in-time view of the state.
pub(super) struct SnapshotView {
    snapshot: OwnedSnapshot,
    /// The snapshot contains at least the writes up to this number.
    sequence: u64,
    purpose: Purpose,
}

impl SnapshotView {
    pub(super) fn new(inner: Arc<Inner>, purpose: Purpose) -> Self {
        let sequence = inner.database().latest_sequence_number();
        let snapshot = OwnedSnapshot::new(inner, |inner| inner.database().snapshot());
        SnapshotView { snapshot, sequence, purpose }
    }
}

impl View for SnapshotView {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.reader().get(family, key)
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        self.reader().cursor(family, None)
    }

    fn cursor_before<'a>(&'a self, family: Family, end: &[u8]) -> Box<dyn Cursor + 'a> {
        self.reader().cursor(family, Some(end))
    }

    fn version_cursor<'a>(&'a self) -> Box<dyn Cursor + 'a> {
        self.reader().version_cursor(self.sequence)
    }

    fn empty_ranges(&self) -> Option<&EmptyRanges> {
        Some(&self.snapshot.borrow_owner().empty_ranges)
    }

    fn stored_bytes(&self, family: Family, start: &[u8], end: &[u8]) -> Result<u64, KvError> {
        let reader = self.reader();
        reader.inner.check()?;
        let values_bytes =
            if family == Family::Records { reader.values_bytes(start, end)? } else { 0 };
        Ok(reader.table_bytes(reader.inner.family(family), start, end) + values_bytes)
    }
}

impl SnapshotView {
    fn reader(&self) -> Reader<'_> {
        let snapshot = Some(self.snapshot.borrow_dependent());
        Reader { inner: self.snapshot.borrow_owner(), snapshot, purpose: self.purpose }
    }
}

/// The latest data at each call, for the single writer. A cursor sees the data as of its creation,
/// and must not be used after the next write.
pub struct LatestView {
    inner: Arc<Inner>,
}

impl LatestView {
    pub(super) fn new(inner: Arc<Inner>) -> Self {
        LatestView { inner }
    }

    fn reader(&self) -> Reader<'_> {
        Reader { inner: &self.inner, snapshot: None, purpose: Purpose::Serving }
    }
}

impl View for LatestView {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.reader().get(family, key)
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        self.reader().cursor(family, None)
    }

    fn cursor_before<'a>(&'a self, family: Family, end: &[u8]) -> Box<dyn Cursor + 'a> {
        self.reader().cursor(family, Some(end))
    }

    fn version_cursor<'a>(&'a self) -> Box<dyn Cursor + 'a> {
        self.reader().version_cursor(self.inner.database().latest_sequence_number())
    }
}

/// The reads of both kinds of views.
#[derive(Clone, Copy)]
struct Reader<'a> {
    inner: &'a Inner,
    /// None: the latest data.
    snapshot: Option<&'a Snapshot<'a>>,
    purpose: Purpose,
}

impl<'a> Reader<'a> {
    fn get(self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        let Some(row) = self.get_stored(self.inner.family(family), key)? else { return Ok(None) };
        match Detached::parse(&row).filter(|_| family == Family::Records) {
            Some(detached) => self.attach(key, detached).map(Some),
            None => Ok(Some(Bytes::copy_from_slice(&row))),
        }
    }

    fn get_stored(
        self,
        family: &ColumnFamily,
        key: &[u8],
    ) -> Result<Option<DBPinnableSlice<'a>>, KvError> {
        self.inner.check()?;
        let row = self.inner.database().get_pinned_cf_opt(family, key, &self.options());
        row.map_err(|error| self.failure("reading a key of the state", error))
    }

    fn cursor(self, family: Family, end: Option<&[u8]>) -> Box<dyn Cursor + 'a> {
        let mut options = self.options();
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
        }
        let stored = self.stored_cursor(self.inner.family(family), options);
        if family == Family::Records { AttachingCursor::boxed(stored, self) } else { stored }
    }

    /// `sequence` is a number up to which the reader sees all writes.
    fn version_cursor(self, sequence: u64) -> Box<dyn Cursor + 'a> {
        let open = move || {
            // Bloom filters skip the files without the record.
            let mut options = self.options();
            options.set_total_order_seek(false);
            options.set_prefix_same_as_start(true);
            self.stored_cursor(self.inner.family(Family::Records), options)
        };

        // A database that has failed or was closed must return that error, and no cached rows.
        let uses_cache = self.purpose != Purpose::Sweeping && self.inner.check().is_ok();
        let stored =
            if uses_cache { self.inner.newest_versions.cursor(sequence, open) } else { open() };
        AttachingCursor::boxed(stored, self)
    }

    fn stored_cursor(self, family: &ColumnFamily, options: ReadOptions) -> Box<dyn Cursor + 'a> {
        let iterator = self.inner.database().raw_iterator_cf_opt(family, options);
        Box::new(RocksCursor { iterator, reader: self })
    }

    fn table_bytes(self, family: &ColumnFamily, start: &[u8], end: &[u8]) -> u64 {
        self.inner
            .database()
            .get_approximate_sizes_cf(family, &[rocksdb::Range::new(start, end)])
            .iter()
            .sum()
    }

    /// The space that the large values of a range of records take.
    fn values_bytes(self, start: &[u8], end: &[u8]) -> Result<u64, KvError> {
        let values = value_files::family(self.inner.database());
        let all_keys_bytes = self.table_bytes(values, &[], &[0xff; 9]);
        if all_keys_bytes == 0 {
            return Ok(0);
        }

        // Sum up the first rows.
        let mut options = self.options();
        options.set_iterate_upper_bound(end);
        let mut rows = self.stored_cursor(self.inner.family(Family::Records), options);
        let mut bytes = 0;
        rows.seek(start);
        for _ in 0..SUMMED_ROWS_MAX {
            let Some((_, row)) = rows.entry() else { break };
            bytes += Detached::parse(row).map_or(0, |detached| detached.stored_bytes as u64);
            rows.next();
        }

        // Assume that the other values have the average size.
        let Some(next) = rows.key() else { return rows.status().map(|()| bytes) };
        let files = value_files::list(self.inner.database())
            .map_err(|error| self.failure("measuring the state", error))?;
        let live_bytes: u64 = files.iter().map(|file| file.bytes - file.garbage_bytes).sum();
        let share = self.table_bytes(values, next, end) as f64 / all_keys_bytes as f64;
        Ok(bytes + (live_bytes as f64 * share) as u64)
    }

    fn options(self) -> ReadOptions {
        let mut options = ReadOptions::default();
        // `Records` has a prefix extractor; without this option an iterator could stop at the end of a
        // prefix.
        options.set_total_order_seek(true);
        if let Some(snapshot) = self.snapshot {
            options.set_snapshot(snapshot);
        }
        match self.purpose {
            Purpose::Serving => {}
            Purpose::Cached => options.set_read_tier(ReadTier::BlockCache),
            Purpose::Sweeping => options.fill_cache(false),
        }
        options
    }

    /// Converts the error of a read, and records it as the database's failure. A cached read that
    /// would need the disk is not recorded, because that is no fault of the database.
    fn failure(self, attempted: &str, error: rocksdb::Error) -> KvError {
        if self.purpose == Purpose::Cached && error.kind() == ErrorKind::Incomplete {
            return KvError {
                attempted: attempted.to_owned(),
                cause: error.into_string(),
                fault: StoreFault::Closed,
            };
        }
        self.misread(self.inner.fail(attempted, error))
    }

    /// Records an error if it is one of the writer.
    fn misread(self, error: KvError) -> KvError {
        if self.snapshot.is_some() {
            error
        } else {
            self.inner.misread.get_or_init(|| error).clone()
        }
    }
}

impl<'a> ValueSource<'a> for Reader<'a> {
    fn attach(&self, key: &[u8], detached: Detached<'_>) -> Result<Bytes, KvError> {
        let stored = self.get_stored(value_files::family(self.inner.database()), key)?;
        self.inner.attach(detached, stored.as_deref()).map_err(|error| self.misread(error))
    }

    fn values(&self) -> Box<dyn Cursor + 'a> {
        // The values of a scan would push the heads of all records out of the cache.
        let mut options = self.options();
        options.fill_cache(false);
        self.stored_cursor(value_files::family(self.inner.database()), options)
    }
}

struct RocksCursor<'a> {
    iterator: DBRawIterator<'a>,
    reader: Reader<'a>,
}

impl Cursor for RocksCursor<'_> {
    fn seek(&mut self, key: &[u8]) {
        self.iterator.seek(key);
    }

    fn seek_for_prev(&mut self, key: &[u8]) {
        self.iterator.seek_for_prev(key);
    }

    fn next(&mut self) {
        // RocksDB may crash when an invalid iterator is moved.
        if self.iterator.valid() {
            self.iterator.next();
        }
    }

    fn prev(&mut self) {
        if self.iterator.valid() {
            self.iterator.prev();
        }
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.iterator.item()
    }

    fn status(&self) -> Result<(), KvError> {
        self.reader.inner.check()?;
        self.iterator
            .status()
            .map_err(|error| self.reader.failure("iterating over the state", error))
    }

    fn key(&self) -> Option<&[u8]> {
        self.iterator.key()
    }
}
