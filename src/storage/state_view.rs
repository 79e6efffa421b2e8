//! Reads of the state database: point-in-time views, the latest data, and cursors over both.
//!
//! Readers get a RocksDB snapshot, so they see whole batches of the applier and never block it. The applier
//! is the only writer, and needs no snapshot. A view's `Purpose` selects how it uses the block cache: a
//! scrub must not evict what clients read, and an async task must not wait for the disk.

use std::sync::Arc;

use bytes::Bytes;
use ratoon_model::kv::{Cursor, Family, KvError, StoreFault, View};
use rocksdb::{DBRawIterator, ErrorKind, ReadOptions, ReadTier, Snapshot};

use super::state_db::Inner;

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
        let inner = self.snapshot.borrow_owner();
        inner.check()?;
        self.snapshot
            .borrow_dependent()
            .get_pinned_cf_opt(inner.family(family), key, read_options(self.purpose))
            .map(|value| value.map(|slice| Bytes::copy_from_slice(&slice)))
            .map_err(|error| read_failure(inner, self.purpose, "reading a key of the state", error))
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        self.iterate(family, read_options(self.purpose))
    }

    fn cursor_before<'a>(&'a self, family: Family, end: &[u8]) -> Box<dyn Cursor + 'a> {
        self.iterate(family, bounded_options(self.purpose, end))
    }

    fn version_cursor<'a>(&'a self) -> Box<dyn Cursor + 'a> {
        let open = || self.iterate(Family::Records, lookup_options(self.purpose));
        match self.purpose {
            Purpose::Serving | Purpose::Cached => {
                with_cache(self.snapshot.borrow_owner(), self.sequence, open)
            }
            Purpose::Sweeping => open(),
        }
    }

    fn stored_bytes(&self, family: Family, start: &[u8], end: &[u8]) -> Result<u64, KvError> {
        let inner = self.snapshot.borrow_owner();
        inner.check()?;
        let range = rocksdb::Range::new(start, end);
        Ok(inner.database().get_approximate_sizes_cf(inner.family(family), &[range]).iter().sum())
    }
}

impl SnapshotView {
    fn iterate(&self, family: Family, options: ReadOptions) -> Box<dyn Cursor + '_> {
        let inner = self.snapshot.borrow_owner();
        let iterator =
            self.snapshot.borrow_dependent().raw_iterator_cf_opt(inner.family(family), options);
        Box::new(RocksCursor { iterator, inner, purpose: self.purpose, is_latest: false })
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
}

impl View for LatestView {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.inner.check()?;
        let options = read_options(Purpose::Serving);
        self.inner
            .database()
            .get_pinned_cf_opt(self.inner.family(family), key, &options)
            .map(|value| value.map(|slice| Bytes::copy_from_slice(&slice)))
            .map_err(|error| self.inner.fail("reading a key of the state", error))
            .map_err(|error| self.inner.misread.get_or_init(|| error).clone())
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        self.iterate(family, read_options(Purpose::Serving))
    }

    fn cursor_before<'a>(&'a self, family: Family, end: &[u8]) -> Box<dyn Cursor + 'a> {
        self.iterate(family, bounded_options(Purpose::Serving, end))
    }

    fn version_cursor<'a>(&'a self) -> Box<dyn Cursor + 'a> {
        let open = || self.iterate(Family::Records, lookup_options(Purpose::Serving));
        with_cache(&self.inner, self.inner.database().latest_sequence_number(), open)
    }
}

impl LatestView {
    fn iterate(&self, family: Family, options: ReadOptions) -> Box<dyn Cursor + '_> {
        let iterator =
            self.inner.database().raw_iterator_cf_opt(self.inner.family(family), options);
        Box::new(RocksCursor {
            iterator,
            inner: &self.inner,
            purpose: Purpose::Serving,
            is_latest: true,
        })
    }
}

/// Returns a cursor that reads through the cache of newest versions. It bypasses the cache if the
/// database has failed or was closed, because the read must then return that error, and no cached
/// rows.
fn with_cache<'a>(
    inner: &'a Inner,
    sequence: u64,
    open: impl Fn() -> Box<dyn Cursor + 'a> + Send + 'a,
) -> Box<dyn Cursor + 'a> {
    if inner.check().is_ok() { inner.newest_versions.cursor(sequence, open) } else { open() }
}

fn bounded_options(purpose: Purpose, end: &[u8]) -> ReadOptions {
    let mut options = read_options(purpose);
    options.set_iterate_upper_bound(end);
    options
}

/// Options for seeks to the versions of one record: bloom filters skip files without that record.
fn lookup_options(purpose: Purpose) -> ReadOptions {
    let mut options = read_options(purpose);
    options.set_total_order_seek(false);
    options.set_prefix_same_as_start(true);
    options
}

fn read_options(purpose: Purpose) -> ReadOptions {
    let mut options = ReadOptions::default();
    // `Records` has a prefix extractor; without this option an iterator could stop at the end of a
    // prefix.
    options.set_total_order_seek(true);
    match purpose {
        Purpose::Serving => {}
        Purpose::Cached => options.set_read_tier(ReadTier::BlockCache),
        Purpose::Sweeping => options.fill_cache(false),
    }
    options
}

/// Converts the error of a read, and records it as the database's failure. A cached read that would
/// need the disk is not recorded, because that is no fault of the database.
fn read_failure(
    inner: &Inner,
    purpose: Purpose,
    attempted: &str,
    error: rocksdb::Error,
) -> KvError {
    if purpose == Purpose::Cached && error.kind() == ErrorKind::Incomplete {
        return KvError {
            attempted: attempted.to_owned(),
            cause: error.into_string(),
            fault: StoreFault::Closed,
        };
    }
    inner.fail(attempted, error)
}

struct RocksCursor<'a> {
    iterator: DBRawIterator<'a>,
    inner: &'a Inner,
    purpose: Purpose,
    is_latest: bool,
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
        self.inner.check()?;
        match self.iterator.status().map_err(|error| {
            read_failure(self.inner, self.purpose, "iterating over the state", error)
        }) {
            Err(error) if self.is_latest => Err(self.inner.misread.get_or_init(|| error).clone()),
            status => status,
        }
    }
}
