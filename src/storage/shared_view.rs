//! One view for all reads between two writes.
//!
//! A get needs a snapshot, the applied index and its collection before it can look for its record. These
//! cost more than the record, and are the same for all gets until the next write.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use ratoon_model::empty_ranges::EmptyRanges;
use ratoon_model::kv::{Cursor, Family, KvError, View};

/// A view that has remembered this many rows clears them.
const ROWS_MAX: usize = 64;
const ROW_BYTES_MAX: usize = 1024;

/// The newest view, with RocksDB's sequence number from before its creation.
pub(super) struct SharedView<V>(Mutex<Option<(u64, Arc<Memoized<V>>)>>);

/// A view that remembers small rows of `Family::Meta`.
struct Memoized<V> {
    view: V,
    /// The remembered rows; `None` records that a row does not exist.
    rows: Mutex<BTreeMap<Vec<u8>, Option<Bytes>>>,
}

impl<V> Default for SharedView<V> {
    fn default() -> Self {
        SharedView(Mutex::new(None))
    }
}

impl<V: View + 'static> SharedView<V> {
    /// A view that contains all writes up to `sequence`.
    pub fn at(&self, sequence: u64, create: impl FnOnce() -> V) -> Arc<dyn View> {
        let mut newest = self.0.lock();
        if let Some((_, view)) = newest.as_ref().filter(|(known, _)| *known >= sequence) {
            return view.clone();
        }
        let view = Arc::new(Memoized { view: create(), rows: Mutex::default() });
        *newest = Some((sequence, view.clone()));
        view
    }

    /// Drops the shared view. Call it after a write, because a view keeps rows on the disk even
    /// after they are deleted.
    pub fn release(&self) {
        self.0.lock().take();
    }
}

impl<V: View> View for Memoized<V> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        if family != Family::Meta {
            return self.view.get(family, key);
        }
        if let Some(row) = self.rows.lock().get(key) {
            return Ok(row.clone());
        }
        let row = self.view.get(family, key)?;
        if row.as_ref().map_or(0, Bytes::len) <= ROW_BYTES_MAX {
            let mut rows = self.rows.lock();
            if rows.len() >= ROWS_MAX {
                rows.clear();
            }
            rows.insert(key.to_vec(), row.clone());
        }
        Ok(row)
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        self.view.cursor(family)
    }

    fn cursor_before<'a>(&'a self, family: Family, end: &[u8]) -> Box<dyn Cursor + 'a> {
        self.view.cursor_before(family, end)
    }

    fn version_cursor<'a>(&'a self) -> Box<dyn Cursor + 'a> {
        self.view.version_cursor()
    }

    fn empty_ranges(&self) -> Option<&EmptyRanges> {
        self.view.empty_ranges()
    }

    fn stored_bytes(&self, family: Family, start: &[u8], end: &[u8]) -> Result<u64, KvError> {
        self.view.stored_bytes(family, start, end)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;

    /// Each row is as long as its key, and consists of the number of earlier reads.
    #[derive(Default)]
    struct Counting(AtomicU8);

    impl View for Counting {
        fn get(&self, _: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
            Ok(Some(vec![self.0.fetch_add(1, Ordering::Relaxed); key.len()].into()))
        }

        fn cursor<'a>(&'a self, _: Family) -> Box<dyn Cursor + 'a> {
            unreachable!("these tests read single rows")
        }
    }

    #[test]
    fn readers_share_a_view_until_the_next_write() {
        let shared = SharedView::default();
        let [first, same, newer] = [1, 1, 2].map(|sequence| shared.at(sequence, Counting::default));
        assert!(Arc::ptr_eq(&first, &same) && !Arc::ptr_eq(&first, &newer));
        shared.release();
        assert_eq!(Arc::strong_count(&newer), 1);
    }

    #[test]
    fn only_a_few_small_rows_of_metadata_are_remembered() {
        let view = SharedView::default().at(1, Counting::default);
        let get = |family, key_bytes| view.get(family, &vec![0; key_bytes]).unwrap();
        let first = get(Family::Meta, 1);
        assert_eq!(get(Family::Meta, 1), first);
        assert_ne!(get(Family::Records, 1), get(Family::Records, 1));
        assert_ne!(get(Family::Meta, ROW_BYTES_MAX + 1), get(Family::Meta, ROW_BYTES_MAX + 1));
        (0..ROWS_MAX).for_each(|number| drop(get(Family::Meta, 2 + number)));
        assert_ne!(get(Family::Meta, 1), first);
    }
}
