//! Counts the range deletions that one page of a listing reads.
//!
//! A page consists of many scans or histories, and each of them may load the range deletions of all
//! its layers, however little it returns. The meter never fails a read. Instead, the listing checks
//! the meter, and ends the page when the limit is reached.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use ratoon_core::store::read::ROW_COST_BYTES;
use ratoon_model::empty_ranges::EmptyRanges;
use ratoon_model::kv::{Cursor, Family, KvError, View};
use ratoon_model::limits::SCAN_PAGE_READ_BYTES_MAX;
use ratoon_model::types::{RegisteredClient, UnixTime};

pub(super) struct RangeMeter<'a> {
    view: &'a dyn View,
    cost_bytes: AtomicU64,
    cost_bytes_max: u64,
}

struct MeteredCursor<'a> {
    cursor: Box<dyn Cursor + 'a>,
    cost_bytes: &'a AtomicU64,
}

impl<'a> RangeMeter<'a> {
    pub fn new(view: &'a dyn View) -> Self {
        Self::with_limit(view, SCAN_PAGE_READ_BYTES_MAX)
    }

    pub fn with_limit(view: &'a dyn View, cost_bytes_max: u64) -> Self {
        RangeMeter { view, cost_bytes: AtomicU64::new(0), cost_bytes_max }
    }

    pub fn restarted(&self) -> Self {
        Self::with_limit(self.view, self.cost_bytes_max)
    }

    pub fn cost_bytes(&self) -> u64 {
        self.cost_bytes.load(Ordering::Relaxed)
    }

    pub fn is_spent(&self) -> bool {
        self.cost_bytes() > self.cost_bytes_max
    }

    fn metered<'c>(&'c self, family: Family, cursor: Box<dyn Cursor + 'c>) -> Box<dyn Cursor + 'c> {
        match family {
            Family::Ranges => Box::new(MeteredCursor { cursor, cost_bytes: &self.cost_bytes }),
            _ => cursor,
        }
    }
}

impl View for RangeMeter<'_> {
    fn reader(&self) -> Option<&RegisteredClient> {
        self.view.reader()
    }

    fn time_of_day(&self) -> Option<UnixTime> {
        self.view.time_of_day()
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.view.get(family, key)
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        self.metered(family, self.view.cursor(family))
    }

    fn cursor_before<'a>(&'a self, family: Family, end: &[u8]) -> Box<dyn Cursor + 'a> {
        self.metered(family, self.view.cursor_before(family, end))
    }

    fn version_cursor<'a>(&'a self) -> Box<dyn Cursor + 'a> {
        self.view.version_cursor()
    }

    fn empty_ranges(&self) -> Option<&EmptyRanges> {
        self.view.empty_ranges()
    }
}

impl MeteredCursor<'_> {
    fn count_row(&self) {
        if let Some((key, value)) = self.cursor.entry() {
            let bytes = ROW_COST_BYTES + key.len() + value.len();
            self.cost_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }
}

impl Cursor for MeteredCursor<'_> {
    fn seek(&mut self, key: &[u8]) {
        self.cursor.seek(key);
    }

    fn seek_for_prev(&mut self, key: &[u8]) {
        self.cursor.seek_for_prev(key);
    }

    fn next(&mut self) {
        self.count_row();
        self.cursor.next();
    }

    fn prev(&mut self) {
        self.count_row();
        self.cursor.prev();
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.cursor.entry()
    }

    fn status(&self) -> Result<(), KvError> {
        self.cursor.status()
    }
}
