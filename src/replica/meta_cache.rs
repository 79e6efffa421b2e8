//! Makes reads of the applier cheap. Caches rows of `Family::Meta`, because most entries read the
//! same collections and sessions. Reuses one cursor for all lookups of records.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use ratoon_model::kv::{Batch, Cursor, Family, KvError, RowHead, View};
use ratoon_model::limits::MIB;

/// The size at which the cache is full. A full cache is cleared.
const BYTES_MAX: usize = 4 * MIB;
/// The memory that a row takes in addition to its key and its value.
const ROW_OVERHEAD_BYTES: usize = 128;

#[derive(Default)]
struct Rows {
    /// The cached rows; `None` records that a row does not exist.
    by_key: BTreeMap<Vec<u8>, Option<Bytes>>,
    bytes: usize,
}

impl Rows {
    fn insert(&mut self, key: &[u8], value: Option<Bytes>) {
        self.bytes += ROW_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len);
        self.by_key.insert(key.to_vec(), value);
        self.clear_if_full();
    }

    /// Updates a cached row. Does nothing unless the row is cached.
    fn update(&mut self, key: &[u8], value: Option<&[u8]>) {
        let Some(row) = self.by_key.get_mut(key) else { return };
        self.bytes -= row.as_ref().map_or(0, Bytes::len);
        self.bytes += value.map_or(0, <[u8]>::len);
        *row = value.map(Bytes::copy_from_slice);
        self.clear_if_full();
    }

    fn clear_if_full(&mut self) {
        if self.bytes > BYTES_MAX {
            *self = Rows::default();
        }
    }
}

#[derive(Default)]
pub struct MetaCache {
    rows: Mutex<Rows>,
}

impl MetaCache {
    fn lock(&self) -> MutexGuard<'_, Rows> {
        self.rows.lock()
    }

    /// A view that reads through the cache. `view` must contain all batches that were passed to
    /// `note_written`. Use the returned view only until the next batch is written.
    pub fn view<'a, V: View>(&'a self, view: &'a V) -> CachedView<'a, V> {
        CachedView { cache: self, view, idle: Mutex::new(None) }
    }

    /// Updates the cache with a batch that the store has written.
    pub fn note_written(&self, batch: &Batch) {
        let mut rows = self.lock();
        let writes = batch.family(Family::Meta);
        for key in writes.deletions.keys() {
            rows.update(key, None);
        }
        for (key, value) in &writes.puts {
            rows.update(key, Some(value));
        }
    }
}

pub struct CachedView<'a, V> {
    cache: &'a MetaCache,
    view: &'a V,
    /// The cursor of an earlier lookup. A seek costs less than a new cursor.
    idle: Mutex<Option<Box<dyn Cursor + 'a>>>,
}

impl<'a, V> CachedView<'a, V> {
    fn idle(&self) -> MutexGuard<'_, Option<Box<dyn Cursor + 'a>>> {
        self.idle.lock()
    }
}

impl<V: View> View for CachedView<'_, V> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        if family != Family::Meta {
            return self.view.get(family, key);
        }
        let mut rows = self.cache.lock();
        if let Some(row) = rows.by_key.get(key) {
            return Ok(row.clone());
        }
        let row = self.view.get(family, key)?;
        rows.insert(key, row.clone());
        Ok(row)
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        self.view.cursor(family)
    }

    fn cursor_before<'a>(&'a self, family: Family, end: &[u8]) -> Box<dyn Cursor + 'a> {
        self.view.cursor_before(family, end)
    }

    fn version_cursor<'b>(&'b self) -> Box<dyn Cursor + 'b> {
        let idle = self.idle().take();
        let cursor = Some(idle.unwrap_or_else(|| self.view.version_cursor()));
        Box::new(LookupCursor { cursor, idle: &self.idle })
    }
}

/// A cursor that is returned to its view when it is dropped.
struct LookupCursor<'b, 'a> {
    /// The cursor; `Some` until the drop.
    cursor: Option<Box<dyn Cursor + 'a>>,
    idle: &'b Mutex<Option<Box<dyn Cursor + 'a>>>,
}

impl<'a> LookupCursor<'_, 'a> {
    fn inner(&self) -> &(dyn Cursor + 'a) {
        self.cursor.as_deref().expect("the cursor is only taken by the drop")
    }

    fn inner_mut(&mut self) -> &mut (dyn Cursor + 'a) {
        self.cursor.as_deref_mut().expect("the cursor is only taken by the drop")
    }
}

impl Cursor for LookupCursor<'_, '_> {
    fn seek(&mut self, key: &[u8]) {
        self.inner_mut().seek(key);
    }

    fn seek_for_prev(&mut self, key: &[u8]) {
        self.inner_mut().seek_for_prev(key);
    }

    fn next(&mut self) {
        self.inner_mut().next();
    }

    fn prev(&mut self) {
        self.inner_mut().prev();
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.inner().entry()
    }

    fn status(&self) -> Result<(), KvError> {
        self.inner().status()
    }

    fn head(&self) -> Option<RowHead<'_>> {
        self.inner().head()
    }
}

impl Drop for LookupCursor<'_, '_> {
    fn drop(&mut self) {
        *self.idle.lock() = self.cursor.take();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use ratoon_model::storage::StateStorage;
    use ratoon_model::storage::memory::MemoryState;

    use super::*;

    #[test]
    fn the_cache_follows_written_batches() {
        let store = MemoryState::new();
        let cache = MetaCache::default();
        let get = || cache.view(&store.latest()).get(Family::Meta, b"a").unwrap();
        let write = |change: &dyn Fn(&mut Batch)| {
            let mut batch = Batch::default();
            change(&mut batch);
            store.write(&batch).unwrap();
            cache.note_written(&batch);
        };
        assert_eq!(get(), None);
        write(&|batch| drop(batch.put(Family::Meta, b"a".to_vec(), b"1".to_vec())));
        assert_eq!(get().unwrap(), "1");
        write(&|batch| {
            batch.delete(Family::Meta, b"a".to_vec());
            batch.put(Family::Meta, b"a".to_vec(), b"2".to_vec());
        });
        assert_eq!(get().unwrap(), "2");
        write(&|batch| drop(batch.delete(Family::Meta, b"a".to_vec())));
        assert_eq!(get(), None);
    }
}
